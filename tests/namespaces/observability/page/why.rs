//! The Why? button of a refusal, and the command that its answer advises.

mod long {
    use std::io::{Read, Write};
    use std::net::{SocketAddr, TcpListener, TcpStream};

    use crate::edge::basics::see;
    use crate::observability::browser::{Browser, ENTER};
    use crate::observability::page::can_browse;
    use crate::observability::page::long_names::{DB, LongNamesLab, WEB_1, WORKER};
    use support::dns::{self, ELSEWHERE};
    use support::fabric::Fabric;
    use support::{SHORT_WAIT, wait_until};

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_copied_command_allows_the_connection_and_why_tests_it_again() {
        need!(can_browse());
        let lab = LongNamesLab::start();
        let browser = lab.browse("");
        let _server = lab.containers[DB].bind(|| TcpListener::bind(("0.0.0.0", 80)));
        see(&lab.containers[WORKER], lab.at(DB, 80)).unwrap_err();
        browser.wait_text("#refused", "once, last seen ");
        browser.wait_text("#refused", " s ago");
        browser.click("#pause");

        browser.tab_to("#refused button");
        browser.press(" ");
        let command = format!("vxmesh policy allow {WORKER} {DB}:80");
        browser.wait_text("#command", &command);
        assert!(browser.is_in_view("#copy"));
        browser.picture("advice");
        browser.click("#copy");
        browser.wait_text("#copy", "Copied");
        assert_eq!(browser.clipboard(), command);

        lab.hosts[0].ok(command.strip_prefix("vxmesh ").unwrap());
        browser.value("document.querySelector('#refused button').focus()");
        browser.press(ENTER);
        browser.wait_text("#cause", "All steps passed");
        assert_eq!(browser.value("document.getElementById('copy').checkVisibility()"), false);
    }

    /// Presses the button of the refusal that has these words.
    fn ask_why(browser: &Browser, words: &str) {
        browser.wait_text("#refused", words);
        browser.click(&format!("#refused button[aria-label*='{words}']"));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn why_finds_the_rule_for_a_ping_an_http_host_and_an_outside_client() {
        need!(can_browse().and(dns::can()));
        let lab = LongNamesLab::start();
        let (host, browser) = (&lab.hosts[0], lab.browse(""));

        host.ok(&format!("policy deny {WEB_1} {DB}/icmp"));
        assert!(!lab.containers[WEB_1].try_run(&format!("ping -c 1 -W 1 {}", lab.at(DB, 0).ip())).ok());
        ask_why(&browser, "(ICMPv4)");
        browser.wait_text("#cause", &format!("deny {DB}/icmp"));
        browser.wait_text("#command", "vxmesh policy rm ");

        // Both sites have the same address, and only example.com is allowed.
        let _site = lab.outside.ns.bind(|| TcpListener::bind(("0.0.0.0", 80)));
        assert_eq!(dns::data(&lab.containers[WORKER], "example.com"), [ELSEWHERE]);
        let mut stream = lab.containers[WORKER].enter(|| TcpStream::connect((ELSEWHERE, 80)).unwrap());
        stream.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nHost: pypi.org\r\n\r\n").unwrap();
        let _ = stream.read(&mut [0; 100]);
        ask_why(&browser, "pypi.org:80");
        browser.wait_text("#command", &format!("vxmesh policy allow {WORKER} pypi.org:80"));

        host.ok(&format!("policy allow --ingress {DB} {WEB_1}:5432"));
        see(&lab.outside.ns, SocketAddr::new(Fabric::vtep(1), 5432)).unwrap_err();
        ask_why(&browser, "outside → ");
        let client = Fabric::vtep(99);
        browser.wait_text("#command", &format!("vxmesh policy allow --ingress {DB} {client}:5432"));
        browser.picture("outside-client");

        browser.open(&format!("{}#filter={client}", lab.served.url));
        wait_until("the client's address finds its refusal", || browser.count("#refused li button") == 1);
    }
}
