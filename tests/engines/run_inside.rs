//! `vxmesh run` in a Docker container.

use support::engines::{self, Host, Underlay};
use support::host::binary;

#[test]
fn each_lack_of_a_container_gets_the_options_with_which_run_works() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let host = Host::start(&underlay, 1);

    // The image has neither /run nor a C library.
    let libraries = host.run(&format!("ldd {} | grep -o '/[^ ]*' | sed 's/.*/-v &:&:ro/' | xargs", binary()));
    let docker_run = |options: &str| {
        format!(
            "docker run --rm --network none {libraries} -v {}:/vxmesh:ro {options} busybox \
             /vxmesh run --allow @pypi -- sh -c 'test ! -e /run && cat /etc/resolv.conf'",
            binary()
        )
    };

    let mut advice = Vec::new();
    for options in ["", "--device /dev/net/tun", "--device /dev/net/tun --security-opt seccomp=unconfined"] {
        let refused = host.try_run(&docker_run(options));
        let said = String::from_utf8(refused.stderr).unwrap();
        assert!(refused.status.code() == Some(125) && said.lines().count() == 1, "{options}: {said}");
        assert!(!said.contains("as root"), "{options}: {said}");
        advice.push(said.split_once("start it with ").expect(&said).1.trim().to_owned());
    }

    advice.dedup();
    assert_eq!(advice.len(), 1, "{advice:?}");
    assert!(host.run(&docker_run(&advice[0])).contains("nameserver 127.0.0.11"));
}
