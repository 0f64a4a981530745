//! The page on small screens, scrolled as a user scrolls it.

mod long {
    use serde_json::json;

    use crate::observability::browser::Browser;
    use crate::observability::page::can_browse;
    use crate::observability::page::long_names::{BACKUP, DB, LongNamesLab, WEB_2, WORKER};
    use support::wait_until;

    /// A telephone, and what a browser leaves of two laptops' screens.
    const SCREENS: [(u32, u32); 3] = [(390, 800), (1280, 800), (1366, 657)];

    fn resize(browser: &Browser, screen: (u32, u32), scheme: &str) {
        browser.screen(screen, scheme);
        wait_until("the window has its size", || browser.value("[innerWidth, innerHeight]") == json!(screen));
        browser.value("dispatchEvent(new Event('resize'))");
    }

    /// Checks the layout at each half screen from the top to the bottom, on each screen.
    fn scroll_through(browser: &Browser, name: &str) {
        let find_faults = format!("(\n{})", include_str!("layout_faults.js"));
        for (screen @ (width, height), scheme) in SCREENS.into_iter().flat_map(|it| [(it, "light"), (it, "dark")]) {
            resize(browser, screen, scheme);
            let end = browser.value("document.documentElement.scrollHeight - innerHeight").as_u64().unwrap();
            assert!(end > 0, "the page fits on {width}x{height}, so nothing scrolls");

            for top in (0..end).step_by(height as usize / 2).chain([end]) {
                browser.value(&format!("scrollTo(0, {top})"));
                let place = format!("{name}-{width}x{height}-{scheme}-{top}");
                browser.picture(&place);
                assert_eq!(browser.value(&find_faults), json!([]), "{place}");
            }
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn nothing_covers_anything_and_no_word_breaks_wherever_the_page_is_scrolled() {
        need!(can_browse());
        let mut lab = LongNamesLab::start();
        lab.health.pop();
        lab.hosts[0].ok(&format!("policy deny {BACKUP} {DB}:22 fd12:3456:789a:bcde::/64"));
        lab.hosts[0].ok(&format!("policy deny --dry-run --ingress {DB} {BACKUP}:5432"));
        lab.hosts[0].ok(&format!("policy deny {WORKER} {}.example.com:443", "x".repeat(60)));
        let browser = lab.browse("");
        lab.make_traffic();
        browser.wait_text("#refused", &format!("{WORKER} → {DB}:80"));
        browser.wait_text("#verdict", "1 of 2 ready");
        browser.click("#pause");

        scroll_through(&browser, "overview");

        browser.click(&format!("#refused button[data-from='{WORKER}']"));
        browser.wait_text("#command", "vxmesh policy allow");
        scroll_through(&browser, "answer");

        for container in [WORKER, WEB_2] {
            browser.open(&format!("{}#container={container}&open=myshop_storefront", lab.served.url));
            browser.wait_text("#facts", "Addresses");
            scroll_through(&browser, container);
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn an_answer_and_a_panel_come_into_view() {
        need!(can_browse());
        let lab = LongNamesLab::start();
        let browser = lab.browse("");

        for screen in SCREENS {
            resize(&browser, screen, "light");
            lab.make_traffic();
            lab.load(&browser, "");
            browser.wait_text("#refused", "Why?");
            browser.click("#refused button");
            browser.wait_text("#cause", "Problem");
            assert!(browser.is_in_view("#cause") && browser.is_in_view("#copy"), "the answer on {screen:?}");

            lab.load(&browser, &format!("from={WORKER}&to={DB}:80"));
            browser.wait_text("#cause", "Problem");
            assert!(browser.is_in_view("#cause"), "a URL's answer on {screen:?}");

            lab.load(&browser, &format!("container={BACKUP}"));
            browser.wait_text("#facts", "Addresses");
            assert!(browser.is_in_view("#panel-name") && browser.is_in_view("#facts"), "a URL's panel on {screen:?}");

            browser.click(&format!("#workloads a[href$='container={DB}']"));
            browser.wait_text("#facts", "published 5432");
            assert!(browser.is_in_view("#panel-name") && browser.is_in_view("#facts"), "a link's panel on {screen:?}");
        }
    }
}
