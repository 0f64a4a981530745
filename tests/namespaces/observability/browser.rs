//! Headless Chromium, driven by WebDriver.

use std::path::Path;
use std::process::Command;

use data_encoding::BASE64;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::Running;
use support::netns::{Netns, Output};
use support::{SHORT_WAIT, holds_within};

/// WebDriver's codes of keys.
pub(super) const TAB: &str = "\u{e004}";
pub(super) const ENTER: &str = "\u{e007}";
pub(super) const ESCAPE: &str = "\u{e00c}";

/// A browser in a namespace that has nothing but its loopback.
pub(super) struct Browser<'a> {
    ns: &'a Netns,
    session: String,
    _driver: Running,
    _profile: TempDir,
}

impl Browser<'_> {
    pub(super) fn start(ns: &Netns) -> Browser<'_> {
        let profile = tempfile::tempdir().unwrap();
        let driver = ns.enter(|| {
            let mut driver = Command::new("chromedriver");
            Running::start(driver.arg("--port=9515").env("HOME", profile.path()).env("TMPDIR", profile.path()))
        });
        driver.line_with("started successfully");
        // These tests run as root, for whom Chromium has no sandbox.
        let args =
            ["--headless", "--no-sandbox", "--disable-gpu", "--disable-background-networking", "--hide-scrollbars"];
        let wanted = json!({"goog:chromeOptions": {"args": args}, "goog:loggingPrefs": {"browser": "ALL"}});
        let mut browser = Browser { ns, session: String::new(), _driver: driver, _profile: profile };
        let begun = browser.call("", &json!({"capabilities": {"alwaysMatch": wanted}}));
        browser.session = format!("/{}", begun["sessionId"].as_str().unwrap());
        browser
    }

    fn curl(&self, what: &str, arguments: &[&str]) -> Output {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--max-time", "120"]).args(arguments);
        curl.arg(format!("http://127.0.0.1:9515/session{}{what}", self.session));
        self.ns.enter(|| Output::of(&mut curl))
    }

    fn call(&self, what: &str, body: &Value) -> Value {
        let answer = self.curl(what, &["--json", &body.to_string()]);
        let mut answer: Value = serde_json::from_str(&answer.out).unwrap_or_else(|e| panic!("{what}: {e}"));
        assert!(answer["value"]["error"].is_null(), "{what} {body}: {answer}");
        answer["value"].take()
    }

    fn devtools(&self, cmd: &str, params: Value) -> Value {
        self.call("/goog/cdp/execute", &json!({"cmd": cmd, "params": params}))
    }

    pub(super) fn open(&self, url: &str) {
        self.call("/url", &json!({"url": url}));
    }

    /// Sets the screen's size, and `light` or `dark`.
    pub(super) fn screen(&self, (width, height): (u32, u32), scheme: &str) {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", metrics);
        self.devtools(
            "Emulation.setEmulatedMedia",
            json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}),
        );
    }

    /// The value of an expression of JavaScript.
    pub(super) fn value(&self, expression: &str) -> Value {
        self.call("/execute/sync", &json!({"script": format!("return {expression}"), "args": []}))
    }

    /// The visible text of the first element that a selector finds.
    pub(super) fn text(&self, selector: &str) -> String {
        let text = self.value(&format!("document.querySelector({selector:?})?.innerText"));
        text.as_str().unwrap_or_default().to_owned()
    }

    pub(super) fn count(&self, selector: &str) -> u64 {
        self.value(&format!("document.querySelectorAll({selector:?}).length")).as_u64().unwrap()
    }

    pub(super) fn wait_text(&self, selector: &str, words: &str) {
        let is_shown = holds_within(SHORT_WAIT, || self.text(selector).contains(words));
        assert!(is_shown, "{selector} has no {words:?}:\n{}\n{:?}", self.text("body"), self.complaints());
    }

    /// Whether all of an element is on the screen.
    pub(super) fn is_in_view(&self, selector: &str) -> bool {
        let is_inside = "it => it.height > 0 && it.top >= 0 && it.bottom <= innerHeight + 1";
        self.value(&format!("({is_inside})(document.querySelector({selector:?}).getBoundingClientRect())")) == true
    }

    pub(super) fn clipboard(&self) -> Value {
        self.devtools("Browser.grantPermissions", json!({"permissions": ["clipboardReadWrite"]}));
        self.value("navigator.clipboard.readText()")
    }

    /// Clicks with the mouse, so the element must be visible and not covered.
    pub(super) fn click(&self, selector: &str) {
        let found = self.call("/element", &json!({"using": "css selector", "value": selector}));
        let id = found.as_object().unwrap().values().next().unwrap().as_str().unwrap();
        self.call(&format!("/element/{id}/click"), &json!({}));
    }

    /// Presses Tab until the focus is on an element that the selector finds.
    pub(super) fn tab_to(&self, selector: &str) {
        let is_reached = (0..60).any(|_| {
            self.press(TAB);
            self.value(&format!("document.activeElement.matches({selector:?})")) == true
        });
        assert!(is_reached, "Tab does not lead to {selector}");
    }

    /// Presses keys, one after the other.
    pub(super) fn press(&self, keys: &str) {
        let press = |key: char| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key}));
        let actions: Vec<Value> = keys.chars().flat_map(press).collect();
        self.call("/actions", &json!({"actions": [{"type": "key", "id": "keys", "actions": actions}]}));
    }

    /// Errors of scripts, and requests that have failed or were forbidden, since the last call.
    pub(super) fn complaints(&self) -> Vec<Value> {
        serde_json::from_value(self.call("/se/log", &json!({"type": "browser"}))).unwrap()
    }

    /// Saves a picture of the screen, if VXMESH_PICTURES names a directory.
    pub(super) fn picture(&self, name: &str) {
        let Some(directory) = std::env::var_os("VXMESH_PICTURES") else { return };
        let data = self.devtools("Page.captureScreenshot", json!({}))["data"].take();
        let picture = BASE64.decode(data.as_str().unwrap().as_bytes()).unwrap();
        std::fs::write(Path::new(&directory).join(format!("{name}.png")), picture).unwrap();
    }
}

impl Drop for Browser<'_> {
    fn drop(&mut self) {
        self.curl("", &["--request", "DELETE"]);
        for process in self.ns.processes() {
            let _ = nix::sys::signal::kill(process, nix::sys::signal::SIGKILL);
        }
    }
}
