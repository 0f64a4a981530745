//! Captures, as tshark and tcpdump read them.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use super::{Running, at, named};
use crate::edge::basics::{AddressMirror, PORT, see};
use support::cluster::wait_settled;
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::wait_network;
use support::netns::{Netns, Output};
use support::transfer::transfer;
use support::{root, tool, wait_until};

/// `web` on host-a and `db` on host-b. Only host-b lets others capture all.
fn lab(fabric: &Fabric, options: &str) -> ([Host; 2], [Netns; 2]) {
    let hosts = [(1, "host-a", "plain"), (2, "host-b", "all")].map(|(number, name, remote)| {
        Host::start(fabric.plug(number), Fabric::vtep(number), &["--name", name, "--remote-capture", remote])
    });
    hosts[1].join(&hosts[0]);
    wait_settled(&hosts.each_ref());
    hosts[0].ok(&format!("network create red --subnet 10.1.0.0/24 {options}"));
    wait_network("red", &hosts.each_ref());
    let boxes = [(0, "web"), (1, "db")].map(|(host, name)| named(&hosts, host, "red", name, ""));
    boxes[0].ping(at(&hosts[0], "db", 0).ip());
    (hosts, boxes)
}

fn capture(host: &Host, line: &str) -> Running {
    let running = Running::start(&mut host.command(&format!("capture {line}").split(' ').collect::<Vec<_>>()));
    running.line_with("capturing on ");
    running
}

/// The fields of each packet, divided by `|`, with the names that the file has.
fn fields(file: &Path, filter: &str, fields: &[&str]) -> String {
    let mut tshark = Command::new("tshark");
    tshark.arg("-r").arg(file).args(["-N", "n", "-Y", filter, "-T", "fields", "-E", "separator=|"]);
    Output::of(tshark.args(fields.iter().flat_map(|field| ["-e", field]))).out
}

#[test]
fn a_capture_of_an_encrypted_network_has_names_verdicts_and_readable_payload() {
    need!(root().and(tool("tshark")).and(tool("tcpdump")));
    let (fabric, dir) = (Fabric::new(), tempfile::tempdir().unwrap());
    let (hosts, [web, db]) = lab(&fabric, "--opt encrypted");
    let (file, _mirror) = (dir.path().join("web.pcapng"), AddressMirror::start(&db));
    let writer = capture(&hosts[0], &format!("web -w {}", file.display()));
    let printer = capture(&hosts[0], "db");
    let (client, _) = see(&web, at(&hosts[0], "db", PORT)).unwrap();
    see(&web, SocketAddr::new(Fabric::vtep(1), 22)).unwrap_err();
    wait_until("the refusal is written", || !fields(&file, "icmp.type == 3", &["ip.src"]).is_empty());
    drop(writer);

    let shown = ["frame.interface_name", "ip.src_host", "ip.dst_host", "frame.comment", "tcp.payload"];
    let payload = data_encoding::HEXLOWER.encode(client.to_string().as_bytes());
    // On a loaded machine, TCP's tail loss probe sends a segment again.
    let once = "tcp.len > 0 && !tcp.analysis.retransmission && !tcp.analysis.out_of_order";
    let segments = fields(&file, once, &shown).replace('\n', "");
    assert_eq!(segments.split("host-a/web/eth0|db|web|db > web: forwarded|").collect::<String>(), payload);
    assert_eq!(
        fields(&file, "tcp.dstport == 22 && !icmp", &["frame.packet_flags_direction", "frame.comment"]),
        "0x00000002|web > 10.99.0.1: dropped: egress (the host blocks this destination (see daemon --allow-egress))\n"
    );
    assert!(Output::of(Command::new("tcpdump").arg("-nr").arg(&file)).out.contains(&format!(".{}", client.port())));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    let line = printer.line_with("tcp [S]");
    assert!(line.ends_with(&format!(" web:{} > db:80: tcp [S], 0 bytes, forwarded", client.port())), "{line}");
    assert!(hosts[1].ok("events --here").contains("capture started   by=host-a   endpoint=db"));
    let refused = hosts[1].try_line("capture web");
    let sentence = "vxmesh: host host-a does not allow other hosts to capture frames on encrypted networks: \
                    run the capture on host-a, or set remote-capture = \"all\" in its vxmesh.toml and restart its \
                    daemon\n";
    assert_eq!((refused.code, &*refused.err), (Some(1), sentence));
    hosts[1].ok("detach db");
    printer.line_with("vxmesh: ");
}

#[test]
fn by_default_only_a_containers_own_host_captures() {
    need!(root());
    let fabric = Fabric::new();
    let hosts = fabric.cluster::<2>();
    let [own, other] = &hosts;

    for (network, options, setting) in [("red", "", "plain"), ("sealed", "--opt encrypted", "all")] {
        own.ok(format!("network create {network} {options}").trim_end());
        wait_network(network, &hosts.each_ref());
        let name = format!("{network}-web");
        let _web = named(&hosts, 0, network, &name, "");

        let refusal = other.try_line(&format!("capture {name}")).err;
        assert!(refusal.contains(&format!("run the capture on {}", own.status().name)), "{refusal}");
        assert!(refusal.contains(&format!("remote-capture = \"{setting}\"")), "{refusal}");
        capture(own, &name);
    }
}

#[test]
fn super_frames_are_captured_whole_and_a_reader_that_stops_holds_up_nobody() {
    need!(root().and(tool("tshark")));
    let (fabric, dir) = (Fabric::new(), tempfile::tempdir().unwrap());
    let (hosts, [web, db]) = lab(&fabric, "");
    let (file, to) = (dir.path().join("web.pcapng"), at(&hosts[0], "web", 0).ip());
    let mut writer = capture(&hosts[1], &format!("web -c 50 -w {}", file.display()));
    let begun = hosts[0].api("POST", "/v1/endpoints/web/capture", &serde_json::json!({})).body;
    transfer(&db, &web, to, 40 << 20);
    assert!(writer.succeeds());
    let lengths = fields(&file, "!_ws.malformed", &["frame.len", "ip.len"]);
    let lengths: Vec<Vec<usize>> = lengths.lines().map(|line| line.split('|').flat_map(str::parse).collect()).collect();
    assert!(lengths.len() == 50 && lengths.iter().any(|len| len[0] > 2000), "{lengths:?}");
    assert!(lengths.iter().all(|len| len.get(1).is_none_or(|ip| ip + 14 == len[0])), "{lengths:?}");

    let next = |endpoint: &str| {
        hosts[0].api("POST", &format!("/v1/endpoints/{endpoint}/capture"), &serde_json::json!({"id": begun["id"]}))
    };
    let late = next("web");
    // On a very busy machine, the capture has ended meanwhile.
    assert!(late.body["lost"].as_u64() > Some(0) || late.message().contains("it was not read"), "{late:?}");
    if late.body["lost"].is_u64() {
        assert_eq!(hosts[0].counter("tap_big_writes"), 0, "a captured frame has its IP length");
    }
    assert!(next("db").message().starts_with("the capture ended"));
}

#[test]
fn only_root_may_capture() {
    need!(root());
    let (fabric, dir) = (Fabric::new(), tempfile::tempdir().unwrap());
    let (hosts, _boxes) = lab(&fabric, "");
    let (program, socket) = (dir.path().join("vxmesh"), hosts[0].socket());
    // Another test's child may inherit a file that this process writes, and the file could not be run then.
    assert!(Output::of(Command::new("cp").arg(binary()).arg(&program)).ok());
    for place in [dir.path(), socket.parent().unwrap(), &socket] {
        fs::set_permissions(place, fs::Permissions::from_mode(0o777)).unwrap();
    }
    let as_nobody =
        |line: &[&str]| Output::of(Command::new(&program).arg("--socket").arg(&socket).args(line).uid(65534));
    assert!(as_nobody(&["top"]).ok());
    for endpoint in ["web", "db"] {
        let refused = as_nobody(&["capture", endpoint, "-w", "-"]);
        let sentence =
            "vxmesh: only root can capture packets, because a capture reveals all of a container's traffic: use sudo\n";
        assert_eq!((refused.code, &*refused.out, &*refused.err), (Some(1), "", sentence));
    }
}

#[test]
fn wireshark_lists_containers_and_captures_there() {
    need!(root().and(tool("tshark")).and(tool("unshare")));
    let fabric = Fabric::new();
    let (hosts, [web, _db]) = lab(&fabric, "");
    let _pings = Running::inside(&web, &format!("ping -i 0.1 -w 60 {}", at(&hosts[0], "db", 0).ip()));
    // The directory of this machine's Wireshark stays as it is.
    let script = format!(
        r#"set -e
        directory=$(tshark -G folders | sed -n 's/^\(Global \)\?Extcap path:\s*//p')
        mount -t tmpfs none "$directory"
        {vxmesh} install wireshark
        tshark -D
        timeout 60 tshark -i vxmesh-{:.12} -c 4 -T fields -e frame.comment
        {vxmesh} uninstall wireshark
        echo "left: $(ls "$directory")""#,
        hosts[0].endpoint("db").id,
        vxmesh = binary()
    );
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--net", "sh", "-c", &script]).env("VXMESH_SOCKET", hosts[0].socket());
    let output = Output::of(&mut shell);
    for words in
        ["(Container web on red, this host)", "(Container db on red, host-b)", "web > db: forwarded\n", "left: \n"]
    {
        assert!(output.ok() && output.out.contains(words), "{words}: {output:?}");
    }
}
