//! What the page's filter finds, and what it says about the rest.

mod long {
    use serde_json::json;

    use crate::observability::page::can_browse;
    use crate::observability::page::long_names::{BACKUP, DB, LongNamesLab, WORKER};

    #[test]
    #[ignore = "tests/long runs it"]
    fn ports_and_addresses_match_whole_and_hidden_refusals_are_counted() {
        need!(can_browse());
        let lab = LongNamesLab::start();
        let browser = lab.browse("");
        assert_eq!(browser.text("#refusals h2"), "Refused (0)");
        lab.make_traffic();
        browser.wait_text("#refusals h2", "Refused (1)");
        browser.wait_text("#links", BACKUP);
        browser.wait_text("#links", ":8000");
        browser.click("#pause");
        let search = |filter: &str| browser.open(&format!("{}#filter={filter}", lab.served.url));
        let ends = "it => it.textContent.split(': ')[0]";
        let lines = || browser.value(&format!("[...document.querySelectorAll('#map .line')].map({ends})"));

        for filter in ["80", ":80", &format!("{DB}:80")] {
            search(filter);
            assert_eq!(lines(), json!([format!("{WORKER} → {DB}:80")]), "{filter}");
        }
        search(&lab.at(BACKUP, 0).ip().to_string());
        assert_eq!(lines(), json!([format!("{BACKUP} → {DB}:5432")]));

        search("zzz");
        assert_eq!(browser.text("#refusals h2"), "Refused (0 of 1)");
        for (list, hidden) in [("#refused", "1 refusal"), ("#rule-list .quiet", "3 rules")] {
            assert_eq!(browser.text(list), format!("Nothing matches the filter, which hides {hidden}."));
        }
        assert!(browser.text("#links").starts_with("Nothing matches the filter, which hides "));

        for (filter, text, is_found) in [
            ("53", "dns:53/udp", true),
            ("53/udp", "dns:5353/udp", false),
            ("80", "10.1.0.80", false),
            ("10.1.0.2", "10.1.0.20", false),
            ("10.1.0.2", "10.1.0.2:80", true),
            ("10.1.0", "10.1.0.20", true),
            ("fd00::1", "fd00::1a", false),
            ("fd00::1", "[fd00::1]:80", true),
            ("(", "db (icmpv4)", true),
        ] {
            let matcher = format!("it.matcher({{ workloads: [], containers: [], networks: [] }}, {filter:?})");
            let found = browser.value(&format!("import('./filter.js').then(it => {matcher}([{text:?}]))"));
            assert_eq!(found, is_found, "{filter} in {text}");
        }
    }
}
