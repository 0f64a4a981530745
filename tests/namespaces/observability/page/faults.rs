//! The page does not look healthy while a backend, a host or its own daemon has failed.

mod long {
    use serde_json::json;

    use crate::observability::browser::Browser;
    use crate::observability::page::long_names::{BACKUP, LongNamesLab, WEB, WEB_1, WEB_2};
    use crate::observability::page::{can_browse, group};

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_failing_backend_shows_in_the_header_on_the_map_and_in_the_panel() {
        need!(can_browse());
        let mut lab = LongNamesLab::start();
        let health_of_second = lab.health.pop();
        let browser = lab.browse("");
        browser.wait_text("#verdict", "no problems");

        drop(health_of_second);
        browser.wait_text("#verdict", "1 of 2 ready");
        assert_eq!(browser.text("#verdict"), format!("{WEB}: 1 of 2 ready"));
        // The service has no traffic, and is on the map all the same.
        assert_eq!(browser.text(&format!("{}.degraded .badge", group(WEB))), "1 of 2 ready");

        let fault = format!("{WEB_2} on host-b: it is failing its health check (tcp:80)");
        browser.click("#verdict a");
        assert_eq!(browser.text("#panel-name"), WEB_2);
        assert!(browser.text(&format!(".member[title='{WEB_2}']")).contains("not ready"));
        browser.wait_text("#faults", &fault);
        browser.wait_text("#faults", "read its log");

        browser.click(&format!(".member[title='{WEB_1}']"));
        assert_eq!(browser.text("#panel-name"), WEB_1);
        browser.wait_text("#faults", &fault);
    }

    /// The containers in the header, in the lists of hosts and of networks, and in the list of workloads.
    fn assert_counts_agree(browser: &Browser) {
        let total = |list: &str, column: usize| {
            let cells = format!("[...document.querySelectorAll('{list} td:nth-child({column})')]");
            browser.value(&format!("{cells}.reduce((sum, it) => sum + Number(it.textContent), 0)"))
        };
        assert!(browser.text("#summary").contains("5 containers (2 unreachable)"), "{}", browser.text("#summary"));
        assert_eq!((total("#host-list", 9), total("#network-list", 3)), (json!(5), json!(5)));
        assert_eq!(browser.count("#workloads .single"), 3);
        assert!(browser.text(&format!("#workloads [data-key='group {WEB}']")).contains("2 containers"));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_silent_host_keeps_its_containers_and_a_stopped_daemon_is_always_in_view() {
        need!(can_browse());
        let lab = LongNamesLab::start();
        let browser = lab.browse(&format!("container={BACKUP}"));
        browser.wait_text("#facts", "Addresses");
        let address = lab.at(BACKUP, 0).ip().to_string();
        let stop = |host: usize| nix::sys::signal::kill(lab.hosts[host].pid(), nix::sys::signal::SIGKILL).unwrap();

        stop(1);
        browser.wait_text("#panel", "Its host, host-b, does not answer");
        assert_counts_agree(&browser);

        // A page that never saw the container says the same.
        browser.wait_text("#host-list", "down");
        lab.load(&browser, &format!("container={BACKUP}"));
        browser.wait_text("#panel", "Its host, host-b, does not answer");
        assert!(browser.text("#panel").contains(&address));
        assert_counts_agree(&browser);
        browser.picture("silent-host");

        browser.value("scrollTo(0, document.documentElement.scrollHeight)");
        stop(0);
        browser.wait_text("#failure", "Not up to date");
        browser.picture("stopped-daemon");
        for screen in [(1366, 657), (390, 800)] {
            browser.screen(screen, "light");
            for top in [100_000, 500, 0] {
                browser.value(&format!("scrollTo(0, {top})"));
                assert!(browser.is_in_view("#failure"), "at {top} on {screen:?}");
            }
        }
    }
}
