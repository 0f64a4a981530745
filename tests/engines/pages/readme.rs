//! "Get started" in README.md.

use super::read;

const PAGE: &str = "README.md";

/// The gate follows compose.md, and so also these steps of the README.
#[test]
fn the_readme_starts_its_service_as_the_compose_page_does() {
    let page: String = read("docs/engines/compose.md").blocks.into_iter().map(|block| block.text).collect();
    let readme: String = read(PAGE).blocks.into_iter().map(|block| block.text).collect();
    let (steps, _) = readme.split_once("vxmesh service ps").unwrap();

    assert!(steps.contains("--opt encrypted") && steps.contains("docker compose up"), "{steps}");
    for line in steps.lines() {
        assert!(page.lines().any(|other| other == line), "docs/engines/compose.md does not have {line}");
    }
}

mod long {
    use std::path::Path;

    use support::docs::output::compare;
    use support::docs::page::{Kind, Page};
    use support::engines::{self, Host, Underlay};
    use support::wait_until;

    use super::PAGE;
    use crate::pages::docker::serves;
    use crate::pages::{Reader, compose};
    use crate::swarm::eventually;

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_readme_leads_to_a_service_on_two_hosts_and_on_through_the_compose_page() {
        need!(engines::can_run());
        need!(engines::has_compose());
        let mut page = Reader::open(PAGE, &[]);
        let underlay = Underlay::new();
        let hosts = compose::hosts_with_service(&mut page, &underlay, Host::add_servers);
        let [a, b] = &hosts;

        let up = format!("cd\n{}", page.next());
        a.run(&up);
        b.run(&up);
        serves(&underlay, [a, b], 8080, 4);
        let printed = page.run(a);
        assert_eq!(printed.matches("shop-web-").count(), 4, "{printed}");
        a.run("vxmesh network verify shop");

        for host in [a, b] {
            host.run("cd ~/shop; docker compose down");
        }
        let explain = format!("! {} 2>&1", page.next().trim());
        let blocks = Page::read(Path::new(support::ROOT), PAGE).blocks;
        let shown = blocks.into_iter().rfind(|block| block.kind == Kind::Output).unwrap().text;
        let shown = shown.replace("host-a", "host-1").replace("host-b", "host-2");
        wait_until(&format!("explain prints {shown}"), || compare(&shown, &a.run(&explain)).is_ok());

        page.run(a);
        for host in &hosts {
            eventually(host, "! docker network inspect shop");
        }

        // The hosts form a cluster already.
        let mut page = compose::open();
        page.skip_section();
        compose::create_service(&mut page, &hosts);
        compose::follow_from_first_file(&mut page, &underlay, &hosts);
    }
}
