//! `vxmesh apply` and `vxmesh export`.

use std::fs;
use std::io::{Seek, Write};

use serde_json::Value;

use support::host::Host;
use support::lab::{Family, Pair, one_host, wait_network};
use support::netns::{Netns, Output};
use support::{root, wait_until};

/// Runs `apply -f -` with more options.
fn try_apply(host: &Host, text: &str, options: &str) -> Output {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file.rewind().unwrap();
    let output = host.command(&["apply", "-f", "-"]).args(options.split_whitespace()).stdin(file).output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    Output { code: output.status.code(), out, err }
}

fn apply(host: &Host, text: &str, options: &str) -> String {
    let output = try_apply(host, text, options);
    assert!(output.ok(), "{text}\n{}", output.err);
    output.out
}

/// Fails unless the file is refused with all these words, in a dry run too, and nothing has changed.
fn refused(host: &Host, text: &str, options: &str, says: &[&str]) {
    let before = host.ok("export");
    for dry_run in ["--dry-run", ""] {
        let output = try_apply(host, text, &format!("{options} {dry_run}"));
        assert!(output.code == Some(1) && says.iter().all(|words| output.err.contains(words)), "{says:?}: {output:?}");
    }
    assert_eq!(host.ok("export"), before);
}

#[test]
fn an_export_gives_the_same_export_in_an_empty_cluster() {
    need!(root());
    let (old, container) = (one_host(), Netns::new("box"));
    for line in [
        "network create plain",
        "network create a.b --internal --ipv6",
        "network create red --subnet 10.1.0.0/24 --gateway 10.1.0.254 --ip-range 10.1.0.64/26 --vni 7000 \
         --opt com.docker.network.driver.mtu=1300 --opt encrypted --opt multicast --label com.example.team=Köln",
        "network update red --subnet 10.0.9.0/24 --gateway 10.0.9.9 --label tier",
        "service create shop --network red --scheduler maglev --affinity client-ip --drain 0 --alias z --alias a \
         --health http:80/ready,interval=1s --publish 80 --publish 20000-20099:100-199/udp",
        "service update shop --network-add plain --publish-add mode=host,published=81,target=81,bind=10.99.0.1",
        "service create peers --network a.b --endpoint-mode dnsrr",
        &format!("attach red --netns {} --name box --alias plain --allow example.org", container.name()),
        "policy allow network:red pypi.org *.github.com:443 shop:80 network:a.b [2001:db8::/32]:53/udp",
        "policy deny network:red private",
        // The container, which the new cluster lacks, and not the network.
        "policy deny service:shop plain",
        "policy allow --ingress --dry-run service:shop team=video:80",
        "policy deny team=video any",
    ] {
        old.ok(line);
    }
    let export = old.ok("export");
    for line in ["mtu = 1300", "encrypted = true", "\"30000:80\"", "\"20000-20099:100-199/udp\"", "\"10.0.9.9\""] {
        assert!(export.contains(line), "{line}: {export}");
    }
    assert!(export.contains("deny = [\"name:plain\"]") && export.matches("[[rules]]").count() == 4, "{export}");
    assert!(old.try_line("export").err.contains("left out: the rules of container:box"));
    assert!(apply(&old, &export, "--prune").starts_with("0 created, 0 changed, 0 removed"));

    // As PowerShell saves it. The second host must ask the first for each VNI and subnet.
    let new = Pair::start(Family::V4, &[], &[]);
    let file = tempfile::NamedTempFile::new().unwrap();
    let saved = format!("\u{feff}{}", export.replace('\n', "\r\n"));
    fs::write(&file, saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).unwrap();
    new.b.ok(&format!("apply -f {}", file.path().display()));
    assert_eq!(new.b.ok("export"), export);
    assert!(apply(&new.a, &export, "").starts_with("0 created, 0 changed, 0 removed"));
    assert_eq!(new.a.ok("export"), export);
}

#[test]
fn a_file_changes_what_it_says_and_removes_only_on_request() {
    need!(root());
    let host = one_host();
    // `a`, `b` and the bare port would be given what `c` and `two` name.
    let first = "[networks.a]\n[networks.b]\nsubnets = '10.0.0.0/24'\n[networks.c]\nvni = 4096\n\
                 [services.one]\nnetworks = 'a'\npublish = [80, '81:81']\naliases = 'x'\n\
                 [services.two]\nnetworks = 'a'\npublish = ['30000:80', '82:82']\ndrain = 5";
    assert!(apply(&host, first, "--dry-run").contains("+ network b\n+   subnets = [\"10.0.0.0/24\"]\n+ network c\n"));
    assert_eq!(host.networks(), []);
    assert!(apply(&host, first, "").ends_with("5 created, 0 changed, 0 removed, 0 unchanged\n"));
    let (export, services) = (host.ok("export"), host.ok("service ls -q"));
    assert_eq!(apply(&host, first, ""), "0 created, 0 changed, 0 removed, 5 unchanged\n");

    // The services swap a port and an alias.
    let second = "[networks.a]\nlabels = { team = 'shop' }\n\
                  [services.one]\nnetworks = 'a'\npublish = [80, '82:81']\naliases = []\n\
                  [services.two]\nnetworks = 'a'\npublish = '81:82'\naliases = 'x'";
    let difference = r#"~ network a
+   labels = { team = "shop" }
~ service one
-   aliases = ["x"]
-   publish = ["81:81", "30001:80"]
+   publish = ["82:81", "30001:80"]
~ service two
-   publish = ["82:82", "30000:80"]
+   aliases = ["x"]
+   publish = ["81:82"]
Not in the file, but kept without --prune: `drain` of service two, network b, network c
"#;
    let summary = "Dry run: 0 to create, 3 to change, 0 to remove, 0 unchanged\n";
    assert_eq!(apply(&host, second, "--dry-run"), format!("{difference}{summary}"));
    assert_eq!(host.ok("export"), export);
    assert!(apply(&host, second, "").starts_with(difference));
    assert_eq!((host.ok("service ls -q"), host.networks().len()), (services, 3));

    // A renamed network takes the subnet of the old one, and a service leaves a network that goes.
    let third = "[networks.new]\nsubnets = '10.0.0.0/24'\n[services.two]\nnetworks = 'new'";
    let container = Netns::new("box");
    host.attach("c", &container, "");
    refused(&host, third, "--prune", &["network c: ", container.name()]);
    refused(&host, "", "", &["stdin is empty"]);
    refused(&host, "# nothing", "--prune", &["would remove everything"]);
    host.ok("detach --all");
    let done: Value = serde_json::from_str(&apply(&host, third, "--prune --format json")).unwrap();
    assert_eq!(done["changes"].as_array().unwrap().iter().filter(|change| change["action"] == "remove").count(), 4);
    assert_eq!(done["changes"][3]["after"]["subnets"][0], "10.0.0.0/24", "{done}");
    let export = host.ok("export");
    assert!(export.ends_with("\n\n[services.two]\nnetworks = [\"new\"]\n") && host.networks().len() == 1, "{export}");
}

#[test]
fn the_rules_of_a_file_are_added_and_others_go_only_on_request() {
    need!(root());
    let host = one_host();
    // `web` is a network before it is a service too.
    let file = "[networks.web]\n[services.web]\nnetworks = 'web'\n\
                [[rules]]\nsubject = 'network:web'\nallow = ['https://PyPI.org/simple', 'web:80,443']";
    let rules = "+ rule network:web allow name:web:443\n+ rule network:web allow name:web:80\n\
                 + rule network:web allow pypi.org:443/tcp\n";
    for options in ["--dry-run", ""] {
        let difference = apply(&host, file, options);
        assert!(difference.contains(rules), "{difference}");
    }
    host.ok("policy deny network:web private");
    host.ok("policy deny team=video any");
    let kept = "Not in the file, but kept without --prune: rule network:web deny private, rule team=video deny any\n";
    assert_eq!(apply(&host, file, ""), format!("{kept}0 created, 0 changed, 0 removed, 5 unchanged\n"));
    assert!(host.ok("policy ls").contains("private"));
    assert!(apply(&host, file, "--prune").ends_with("0 created, 0 changed, 2 removed, 5 unchanged\n"));
    let listed = host.ok("policy ls");
    assert!(listed.contains("pypi.org") && !listed.contains("deny"), "{listed}");
    apply(&host, &format!("{file}\ndry-run = true"), "");
    assert!(host.ok("export").contains("dry-run = true\nallow = [\"pypi.org:443/tcp\", "));
}

#[test]
fn a_mistake_anywhere_in_a_file_changes_nothing() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24 --vni 7000");
    let container = Netns::new("box");
    host.ok(&format!("attach red --netns {} --name db --publish 8080:80", container.name()));
    let long_label = format!("[networks.z]\nlabels = {{ a = '{}' }}", "x".repeat(100_000));
    for (rest, says) in [
        ("[networks.z]\nsubnet = '10.3.0.0/24'", &["line 4", "did you mean `subnets`"][..]),
        ("[networks.z]\nsubnets = '10.2.0.0/25'", &["stdin, line 3: network z: ", "overlaps 10.2.0.0/24"]),
        ("[networks.z]\nsubnets = '10.99.0.0/24'\n[services.a]\nnetworks = 'z'", &["this host's route"]),
        (&long_label, &["too large"]),
        (
            "[networks.red]\nvni = 7001\nencrypted = true\nsubnets = '10.3.0.0/24'",
            &["in place: vni from 7000 to 7001, encrypted from false to true, the removal of subnet 10.1.0.0/24"],
        ),
        ("[services.a]\nnetworks = 'rde'\n[services.db]\nnetworks = 'red'", &["no network \"rde\"", "endpoint db"]),
        ("[[rules]]\nsubject = 'db'\ndeny = 'any'", &["line 3: rules of db: ", "a container label"]),
        ("[services.a]\nnetworks = 'good'\npublish = '8080:80'", &["port 8080/tcp is already published by"]),
        (
            "[networks.z]\nsubnets = '10.3.0.0/30'\n[services.a]\nnetworks = 'z'\n[services.b]\nnetworks = 'z'",
            &["service b: no address is free"],
        ),
    ] {
        refused(&host, &format!("[networks.good]\nsubnets = '10.2.0.0/24'\n{rest}"), "", says);
    }
    let request = serde_json::json!({ "manifest": { "networks": { "good": {}, "red": { "vni": 1 } } } });
    assert_eq!(host.api("POST", "/v1/manifest/apply", &request).status, 409);
    assert_eq!(host.networks().len(), 1);
}

#[test]
fn a_file_that_needs_a_range_of_a_stopped_host_changes_nothing() {
    need!(root());
    let Pair { a, mut b } = Pair::start(Family::V4, &[], &[]);
    apply(&a, "[networks.old]\n[services.legacy]\nnetworks = 'old'\npublish = '8080:80'", "");
    // Of a larger subnet, the other host would get a range unasked within a second.
    b.ok("network create theirs --subnet 10.9.0.0/29");
    wait_network("theirs", &[&a]);
    b.terminate();
    let file = "[networks.theirs]\n[services.modern]\nnetworks = 'theirs'\npublish = '8080:80'";
    refused(&a, file, "--prune", &["line 2: service modern", "vxmesh node rm"]);
    b.restart();
    wait_until("the host answers again", || try_apply(&a, file, "--prune --dry-run").ok());
    // The check has got the range.
    b.terminate();
    apply(&a, file, "--prune");
    assert!(a.ok("export").contains("modern") && a.networks().len() == 1);
}
