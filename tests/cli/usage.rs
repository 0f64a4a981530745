//! Help, bad usage, completion and manual pages: no daemon needed.

use clap::CommandFactory;
use vxmesh::cli::Cli;

use crate::{err, ok, run, text};

pub(crate) const VERBS: &[&[&str]] = &[
    &[],
    &["daemon"],
    &["cluster"],
    &["cluster", "init"],
    &["cluster", "token"],
    &["cluster", "rotate-key"],
    &["cluster", "join"],
    &["cluster", "invite"],
    &["cluster", "leave"],
    &["cluster", "recover"],
    &["cluster", "inspect"],
    &["install"],
    &["install", "docker"],
    &["install", "podman"],
    &["install", "cni"],
    &["install", "wireshark"],
    &["uninstall"],
    &["uninstall", "docker"],
    &["uninstall", "podman"],
    &["uninstall", "cni"],
    &["uninstall", "wireshark"],
    &["node"],
    &["node", "ls"],
    &["node", "inspect"],
    &["node", "drain"],
    &["node", "update"],
    &["node", "rm"],
    &["network"],
    &["network", "create"],
    &["network", "update"],
    &["network", "ls"],
    &["network", "inspect"],
    &["network", "rm"],
    &["network", "prune"],
    &["network", "connect"],
    &["network", "disconnect"],
    &["network", "verify"],
    &["attach"],
    &["detach"],
    &["endpoint"],
    &["endpoint", "ls"],
    &["endpoint", "inspect"],
    &["endpoint", "drain"],
    &["endpoint", "undrain"],
    &["service"],
    &["service", "create"],
    &["service", "update"],
    &["service", "ls"],
    &["service", "ps"],
    &["service", "inspect"],
    &["service", "rm"],
    &["policy"],
    &["policy", "allow"],
    &["policy", "deny"],
    &["policy", "ls"],
    &["policy", "rm"],
    &["policy", "check"],
    &["policy", "suggest"],
    &["policy", "presets"],
    &["vtep"],
    &["vtep", "add"],
    &["vtep", "rm"],
    &["vtep", "ls"],
    &["apply"],
    &["export"],
    &["tap-socket"],
    &["ping"],
    &["status"],
    &["version"],
    &["events"],
    &["top"],
    &["flows"],
    &["explain"],
    &["capture"],
    &["ui"],
    &["doctor"],
    &["report"],
    &["demo"],
    &["run"],
    &["bench"],
    &["completion"],
    &["man"],
];

#[test]
fn every_verb_has_help_with_examples() {
    for verb in VERBS {
        let help = run(&[*verb, &["--help"]].concat());
        let help = ok(&help);
        let name = ["vxmesh"].iter().chain(*verb).copied().collect::<Vec<_>>().join(" ");
        assert!(help.contains(&format!("Usage: {name}")), "{name}: {help}");
        assert!(help.contains("\nExamples:\n  "), "{name} has no examples");
        assert!(!help.starts_with("Usage"), "{name} has no description");
        assert!(!help.contains('\x1b'), "{name}: colours in a pipe");
    }
}

/// Without its port, a name opens every site that shares its address.
#[test]
fn examples_allow_a_domain_only_with_its_port() {
    for verb in VERBS {
        let help = run(&[*verb, &["--help"]].concat());
        let examples = ok(&help).lines().filter(|line| line.starts_with("  ") && line.contains("vxmesh "));
        for line in examples.filter(|line| line.contains(" --allow ") || line.contains(" policy allow ")) {
            let mut words = line.split([' ', ',', '\'']);
            assert!(!words.any(|word| word.ends_with(".org") || word.ends_with(".com")), "{line}");
        }
    }
}

/// Returns the verbs under all headings of a help page.
fn listed_verbs(help: &str) -> Vec<&str> {
    let lists = help.split("ommands:\n").skip(1);
    let lines = lists.flat_map(|list| list.lines().take_while(|line| !line.is_empty()));
    // Further lines of long descriptions have a larger indent.
    let lines = lines.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    let verbs: Vec<&str> = lines.map(|line| line.split_whitespace().next().unwrap()).collect();
    assert!(!verbs.is_empty(), "{help}");
    verbs
}

#[test]
fn help_groups_the_verbs_and_begins_with_the_demo() {
    for (arguments, status) in [(&["--help"][..], 0), (&["-h"], 0), (&["help"], 0), (&[], 2)] {
        let output = run(arguments);
        let help = if status == 0 { ok(&output) } else { err(&output, status) };
        let headings: Vec<&str> = help.lines().filter_map(|line| line.strip_suffix(" commands:")).collect();
        assert_eq!(headings, ["Common", "Management", "Troubleshooting", "Other"], "{help}");
        assert_eq!(listed_verbs(help)[0], "demo");
        assert!(help.contains("Global options:\n") && help.contains("--socket"), "{help}");
    }
}

#[test]
fn each_verb_is_in_one_group_of_the_help() {
    let (program, help) = (Cli::command(), run(&["--help"]));
    let verbs = program.get_subcommands().filter(|verb| !verb.is_hide_set());
    let (mut verbs, mut listed) = (verbs.map(|verb| verb.get_name()).collect::<Vec<_>>(), listed_verbs(ok(&help)));
    verbs.sort_unstable();
    listed.sort_unstable();
    assert_eq!(listed, verbs, "see VERB_GROUPS in src/cli/output/help.rs");
}

#[test]
fn the_list_of_verbs_above_is_complete() {
    let mut unlisted = Vec::new();
    let groups = ["cluster", "node", "network", "endpoint", "service", "vtep", "install", "uninstall"];
    for group in std::iter::once(&[][..]).chain(groups.iter().map(std::slice::from_ref)) {
        let help = run(&[group, &["--help"]].concat());
        for verb in listed_verbs(text(&help.stdout)) {
            let path = [group, &[verb]].concat();
            if verb != "help" && !VERBS.contains(&&path[..]) {
                unlisted.push(path.join(" "));
            }
        }
    }
    assert_eq!(unlisted, [""; 0]);
}

#[test]
fn the_options_of_networks_are_explained() {
    let help = run(&["network", "create", "--help"]);
    for part in ["--opt encrypted", "`encrypted` encrypts all", "It cannot be changed later"] {
        assert!(ok(&help).contains(part), "{part}");
    }
}

#[test]
fn hidden_verbs_are_not_advertised() {
    let help = run(&["--help"]);
    assert!(!ok(&help).contains("\n  man"));
}

#[test]
fn bad_usage_is_explained_with_status_2() {
    let cases: &[(&[&str], &str)] = &[
        (&[], "Usage: vxmesh"),
        (&["frobnicate"], "unrecognized subcommand"),
        (&["daemon", "--data-port", "0"], "0 is not in 1..=65535"),
        (&["daemon", "--gossip-port", "0"], "0 is not in 1..=65535"),
        (&["cluster", "init", "--default-addr-pool", "fd00::/8"], "not an IPv4 pool: write"),
        (&["cluster", "init", "--default-addr-pool-mask-length", "31"], "31 is not in 1..=30"),
        (&["cluster", "join", "host-b"], "--token <TOKEN>"),
        (&["cluster", "join", "--token", "t"], "<HOST[:PORT]>..."),
        (&["cluster", "join", "--token", "t", "host-b:0"], "not a host: write"),
        (&["node", "inspect"], "<NODE>"),
        (&["node", "rm"], "<NODE>"),
        (&["daemon", "--offload", "maybe"], "auto, off"),
        (&["daemon", "--cipher", "null"], "auto, aes-256-gcm, chacha20-poly1305"),
        (&["network", "create"], "<NAME>"),
        (&["network", "create", "n", "--subnet", "10.1.0.0"], "not a subnet: write"),
        (&["network", "create", "n", "--gateway", "10.1.0.1/24"], "not an IP address: write"),
        (&["network", "create", "n", "--vni", "16777216"], "does not fit in 24 bits"),
        (&["network", "create", "n", "--mtu", "65536"], "65536"),
        (&["network", "create", "n", "--opt", "=x"], "write KEY=VALUE"),
        (&["network", "create", "n", "-d", "bridge"], "vxmesh, vxmesh:swarm, overlay"),
        (&["network", "ls", "--format", "xml"], "table, json"),
        (&["network", "ls", "--format", "{{if .A}}"], "{{if .A}} is not supported"),
        (&["network", "inspect"], "<NETWORK>"),
        (&["attach", "web"], "<--netns <NAME|PATH>|--pid <PID>|--tap <IFNAME>>"),
        (&["attach", "web", "--netns", "a", "--pid", "1"], "cannot be used with"),
        (&["attach", "web", "--tap", "t0", "--ifname", "eth0"], "cannot be used with"),
        (&["attach", "web", "--pid", "0"], "0"),
        (&["attach", "web", "--netns", "a", "--mac", "2:3"], "six pairs of hexadecimal digits"),
        (&["attach", "web", "--netns", "/proc/self/ns/net"], "--pid"),
        (&["attach", "web", "--netns", "a", "--weight", "2"], "--service"),
        (&["attach", "web", "--netns", "a", "--service", "s", "--weight", "65536"], "65536"),
        (&["detach"], "<ENDPOINT>"),
        (&["detach", "box1", "--all"], "cannot be used with"),
        (&["service", "create", "s"], "--network <NETWORK>"),
        (&["service", "create", "--network", "web"], "<NAME>"),
        (&["service", "create", "s", "--network", "web", "--endpoint-mode", "lvs"], "vip, dnsrr"),
        (&["service", "create", "s", "--network", "web", "--scheduler", "wlc"], "rr, maglev, least"),
        (&["service", "create", "s", "--network", "web", "--affinity", "ip"], "client-ip:SECONDS"),
        (&["service", "create", "s", "--network", "web", "--affinity", "none"], "client-ip:SECONDS"),
        (&["service", "create", "s", "--network", "web", "--health", "tcp:0"], "not a health check"),
        (&["service", "create", "s", "--network", "web", "--health", "tcp:1,x=2"], "interval=5s"),
        (&["service", "create", "s", "--network", "web", "--publish", "0:80"], "from 1 to 65535"),
        (&["service", "create", "s", "--network", "web", "--drain", "soon"], "soon"),
        (&["service", "update"], "<SERVICE>"),
        (&["service", "update", "s", "--weight", "box1"], "write ENDPOINT=N"),
        (&["service", "update", "s", "--publish-rm", "80:0"], "from 1 to 65535"),
        (&["service", "inspect"], "<SERVICE>"),
        (&["vtep", "add", "web", "switch7"], "not an IP address: write"),
        (&["status", "--format", "xml"], "table, json"),
        (&["completion", "tcsh"], "bash"),
    ];
    for (args, hint) in cases {
        let output = run(args);
        let stderr = err(&output, 2);
        assert!(stderr.contains(hint), "{args:?}: {stderr}");
    }
}

#[test]
fn a_slip_gets_one_tip_that_leads_on() {
    for (line, tip) in [
        ("join 192.0.2.1", "'vxmesh cluster join'?"),
        ("token", "'vxmesh cluster token'?"),
        ("node leave", "'vxmesh cluster leave'?"),
        ("cluster status", "'vxmesh status --cluster'?"),
        ("list", "'vxmesh node ls', 'vxmesh network ls'"),
        ("stauts", "'status'"),
        ("service udpaet shop", "'update'?"),
        ("status --clsuter", "'--cluster'?"),
        ("node undrain h2", "subcommands of 'vxmesh node' are ls, "),
        ("service rename shop store", "subcommands of 'vxmesh service' are create, "),
        ("policy add db app:5432", "subcommands of 'vxmesh policy' are allow, "),
        ("peers", "'vxmesh --help' lists"),
        ("reinstall docker", "'vxmesh --help' lists"),
        ("service update shop --publish 9090:80", "use '--publish-add'"),
        ("--socket /s service update shop --network=web", "use '--network-add'"),
        ("network create red --encrypted", "use '--opt encrypted'"),
    ] {
        let output = run(&Vec::from_iter(line.split(' ')));
        let tips = Vec::from_iter(err(&output, 2).lines().filter(|line| line.contains("tip: ")));
        assert!(tips.len() == 1 && tips[0].contains(tip), "{line}: {tips:?}");
    }
}

#[test]
fn an_option_that_is_no_slip_gets_no_guess() {
    let output = run(&["cluster", "join", "--behind-nat", "--token", "-", "192.0.2.1"]);
    assert!(!err(&output, 2).contains("tip: "), "{}", err(&output, 2));
}

#[test]
fn the_daemon_refuses_a_configuration_with_a_mistake() {
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("vxmesh.toml");
    let arg = config.to_str().unwrap();
    let output = run(&["daemon", "--config", arg]);
    let expected = format!("vxmesh: cannot read the configuration file {arg}: ");
    assert!(err(&output, 78).starts_with(&expected), "{}", text(&output.stderr));
    std::fs::write(&config, "name = \"a\"\ndata-prt = 4789\n").unwrap();
    let output = run(&["daemon", "--config", arg]);
    assert!(err(&output, 78).starts_with(&format!("vxmesh: {arg}, line ")));
    assert!(text(&output.stderr).contains("data-prt"), "{}", text(&output.stderr));
}

#[test]
fn a_failed_start_is_a_line_of_json_if_the_log_is() {
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("vxmesh.toml");
    std::fs::write(&config, "log-format = \"json\"\nname = \"\"\n").unwrap();
    let config = config.to_str().unwrap();
    let missing = ["daemon", "--log-format", "json", "--config", "/nonexistent.toml"];
    for (args, says) in [
        (&["daemon", "--config", config][..], "the host's name is empty"),
        (&missing, "cannot read the configuration file /nonexistent.toml"),
    ] {
        let output = run(args);
        let line: serde_json::Value = serde_json::from_str(err(&output, 78)).unwrap();
        assert_eq!(line["level"], "error");
        assert!(line["message"].as_str().unwrap().starts_with(says), "{line}");
    }
}

#[test]
fn the_example_configuration_holds_what_it_says() {
    let example = include_str!("../../dist/vxmesh.toml");
    let settings = example.lines().filter_map(|line| line.strip_prefix('#'));
    let settings: Vec<&str> = settings.filter(|line| line.contains(" = \"") || line.contains("-port = ")).collect();
    assert_eq!(settings.len(), 25);
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("vxmesh.toml");
    std::fs::write(&config, settings.join("\n")).unwrap();
    let settings = vxmesh::host::config::DaemonSettings::load(&config).unwrap();
    let described = vxmesh::host::config::DaemonSettings {
        name: None,
        advertise: None,
        listen: None,
        docker: None,
        metrics: None,
        flow_log: None,
        token_file: None,
        forget_after: None,
        uplink: None,
        user: None,
        socket_group: None,
        ..settings
    };
    assert_eq!(described.resolve().unwrap(), vxmesh::host::config::DaemonSettings::default().resolve().unwrap());
}
