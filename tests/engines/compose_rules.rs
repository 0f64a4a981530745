//! Rules by command, and hooks, while Compose replaces containers and networks.

use serde_json::{Value, json};
use support::engines::{self, Docker, Host, Underlay};

use crate::swarm::eventually;

/// Says at once whether the container reaches the underlay's router, which no rule here allows.
const PROBE: &str = "ping -c 1 -W 2 -w 3 192.0.2.254 >/dev/null && echo open || echo closed";

/// A host with the Compose project `shop`.
struct Shop {
    host: Host,
}

/// A service whose containers print the result of [`PROBE`].
fn probing_service() -> Value {
    json!({ "image": "busybox", "command": ["sh", "-c", format!("{PROBE}; exec web")], "stop_grace_period": "0s" })
}

impl Shop {
    fn start(underlay: &Underlay, docker: Docker) -> Shop {
        let host = Host::start_with(underlay, 1, docker);
        host.start_vxmesh();
        Shop { host }
    }

    fn write(&self, services: &Value) {
        let network = json!({ "driver": "vxmesh", "ipam": { "driver": "vxmesh" } });
        let file = json!({ "version": "2.4", "services": services, "networks": { "default": network } });
        self.host.run("mkdir -p /run/shop /run/other /run/shared");
        self.host.run(&format!("tee /run/shop/compose.yml >/run/other/compose.yml <<'END'\n{file}\nEND"));
    }

    fn compose_in(&self, directory: &str, arguments: &str) -> String {
        self.host.run(&format!("cd /run/{directory}; {} -p shop -f compose.yml {arguments}", self.host.compose()))
    }

    fn compose(&self, arguments: &str) -> String {
        self.compose_in("shop", arguments)
    }

    /// Compose 1 joins the parts of a name with underscores.
    fn name(&self, service: &str, number: u32) -> String {
        self.host.run(&format!("docker ps --format '{{{{.Names}}}}' | grep -x 'shop.{service}.{number}'"))
    }

    /// Runs `vxmesh policy` for a replica of `web`, once that is described and has probed.
    fn policy(&self, verb: &str, number: u32, targets: &str) {
        let name = self.name("web", number);
        eventually(&self.host, &format!("docker logs {name} | grep . && vxmesh endpoint inspect {name}"));
        self.host.run(&format!("vxmesh policy {verb} {name} {targets}"));
    }

    /// Checks that a replica of `web` was closed at its first packet, and has no way around its rules.
    fn assert_closed(&self, number: u32) {
        assert_eq!(self.probe_of(number), "closed");
        self.host.run(&format!("! docker exec {} ip link show eth1", self.name("web", number)));
    }

    fn probe_of(&self, number: u32) -> String {
        let logs = format!("docker logs --tail 1 {}", self.name("web", number));
        eventually(&self.host, &format!("{logs} | grep ."));
        self.host.run(&logs)
    }
}

#[test]
fn rules_by_command_outlast_down_and_up_until_they_are_removed() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let shop = Shop::start(&underlay, Docker::Current);
    shop.write(&json!({ "web": probing_service() }));
    shop.compose("up -d");
    shop.policy("allow", 1, "192.0.2.99");
    let name = shop.name("web", 1);

    shop.compose("down");
    shop.host.kill_vxmesh();
    shop.host.start_vxmesh();
    shop.host.run(&format!("vxmesh policy ls {name} | grep '192.0.2.99.*kept'"));
    shop.compose("up -d");
    shop.assert_closed(1);

    shop.host.run("vxmesh policy deny network:shop_default 192.0.2.98");
    shop.compose("down");
    shop.host.run(&format!("vxmesh policy rm {name} 192.0.2.99"));
    shop.compose("up -d");
    assert_eq!(shop.probe_of(1), "open");
    shop.host.run("vxmesh policy ls network:shop_default | grep '192.0.2.98.*enforced'");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn each_new_container_of_a_service_is_closed_from_its_first_packet() {
        need!(engines::can_run());
        for docker in [Docker::Current, Docker::Oldest] {
            let underlay = Underlay::new();
            let mut shop = Shop::start(&underlay, docker);
            let mut web = probing_service();
            web["restart"] = json!("always");
            web["labels"] = json!({ "vxmesh.deny": "192.0.2.97" });
            shop.write(&json!({ "web": web }));
            shop.compose("up -d");
            shop.policy("allow", 1, "192.0.2.99");

            web["labels"] = json!({});
            shop.write(&json!({ "web": web }));
            shop.compose("up -d");
            shop.assert_closed(1);
            shop.host.run("! vxmesh policy ls | grep 192.0.2.97");

            shop.compose("up -d --scale web=2");
            shop.assert_closed(2);
            assert_eq!(shop.compose(&format!("run --rm -T web sh -c '{PROBE}'")), "closed");

            shop.host.reboot();
            shop.host.start_vxmesh();
            shop.host.start_docker();
            eventually(&shop.host, "test $(docker ps --quiet | wc -l) = 2");
            eventually(&shop.host, &format!("test $(docker logs {} | wc -l) = 2", shop.name("web", 2)));
            shop.assert_closed(2);
            shop.write(&json!({ "web": web }));

            // The daemon sees neither the removal nor the creation.
            shop.compose("stop");
            shop.host.stop_vxmesh();
            shop.compose("up --no-start --force-recreate");
            shop.host.start_vxmesh();
            shop.compose("start");
            shop.assert_closed(1);
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn only_the_project_in_the_same_directory_gets_the_host_back() {
        need!(engines::can_run());
        let underlay = Underlay::new();
        let shop = Shop::start(&underlay, Docker::Current);
        shop.write(&json!({ "web": probing_service() }));
        shop.compose("up -d");
        shop.policy("allow", 1, "host:8001");
        shop.host.run("vxmesh policy allow network:shop_default host:8002");
        let count_of_host_rules = || shop.host.run("vxmesh policy ls | grep -c 'host.*enforced' || true");

        shop.compose("down");
        shop.compose("up -d");
        shop.assert_closed(1);
        assert_eq!(count_of_host_rules(), "2");

        shop.compose("down");
        shop.compose_in("other", "up -d");
        shop.assert_closed(1);
        assert_eq!(count_of_host_rules(), "0");
        shop.host.run("vxmesh status | grep 'has not inherited'; vxmesh status | grep 'has not got back'");

        shop.host.run("vxmesh policy rm $(vxmesh policy ls | awk '/kept/ { print $1 }')");
        shop.host.run("! vxmesh status | grep 'has not got back'");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_hook_obeys_each_kind_of_rule_of_its_services_container() {
        need!(engines::can_run());
        need!(engines::has_compose());
        need!(engines::has_current_docker());
        let underlay = Underlay::new();
        let shop = Shop::start(&underlay, Docker::Current);
        let probe_of_hook = |settings: Value| {
            let mut web = probing_service();
            web["volumes"] = json!(["/run/shared:/shared"]);
            web["pre_start"] = json!([{ "command": ["sh", "-c", format!("({PROBE}) >/shared/probe")] }]);
            web.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
            shop.write(&json!({ "web": web }));
            shop.compose("rm --stop --force; rm -f /run/shared/probe");
            shop.compose("up -d");
            shop.host.run("cat /run/shared/probe")
        };

        assert_eq!(probe_of_hook(json!({ "labels": { "vxmesh.allow": "192.0.2.99" } })), "closed");
        let options = json!({ "default": { "driver_opts": { "allow": "192.0.2.99" } } });
        assert_eq!(probe_of_hook(json!({ "networks": options })), "closed");
        assert_eq!(probe_of_hook(json!({})), "open");

        shop.policy("allow", 1, "192.0.2.99");
        assert_eq!(probe_of_hook(json!({})), "closed");
        shop.policy("rm", 1, "--all");

        shop.host.run("vxmesh service create app --network shop_default; vxmesh policy allow app 192.0.2.99");
        assert_eq!(probe_of_hook(json!({ "labels": { "vxmesh.service": "app" } })), "closed");

        shop.host.run("vxmesh policy allow team=video 192.0.2.99");
        assert_eq!(probe_of_hook(json!({ "labels": { "team": "video" } })), "closed");
    }
}
