//! What a compromised daemon sends its root helper: a request, or a call of Docker's API as `METHOD PATH BODY`.
#![no_main]

#[path = "../../src/engine/docker/privileged/allowed_calls.rs"]
mod allowed_calls;
#[path = "../../src/host/helper/filter_rules.rs"]
#[allow(dead_code, reason = "the firewalls, which are not compiled here, use the methods")]
mod filter_rules;
#[path = "../../src/host/helper/protocol.rs"]
#[allow(dead_code, reason = "the daemon and the helper, which are not compiled here, use the rest")]
mod protocol;

use std::path::Path;

use allowed_calls::AllowedDockerCall;
use libfuzzer_sys::fuzz_target;
use protocol::{HelperRequest, HelperSetup, MAX_HELPER_REQUEST_LEN, NamespaceRequest};
use serde_json::Value;

fuzz_target!(|input: &[u8]| {
    // As it is, and behind the right length, which the fuzzer would rarely guess.
    request(input);
    request(&[&(input.len() as u32).to_ne_bytes(), input].concat());
    if let Ok([method, path, body]) =
        <[&str; 3]>::try_from(Vec::from_iter(String::from_utf8_lossy(input).splitn(3, ' ')))
    {
        docker_call(method, path, body);
    }
});

fn request(mut wire: &[u8]) {
    let Ok(request) = protocol::decode::<HelperRequest>(&mut wire, MAX_HELPER_REQUEST_LEN) else { return };
    let setup = HelperSetup { readable: vec!["/etc/vxmesh/token".into()], ..HelperSetup::default() };
    if request.check(&setup).is_err() {
        return;
    }
    match &request {
        HelperRequest::ReadResolverFile(path) => {
            assert!(matches!(names(path)[..], [.., "resolv.conf"] | ["etc", "netns", _, "hosts"]));
        }
        HelperRequest::WriteResolvConf(path, _) => assert!(matches!(names(path)[..], [.., "resolv.conf"])),
        HelperRequest::RemoveResolvConf(path) => {
            assert!(matches!(names(path)[..], ["etc", "netns", name, "resolv.conf"] if name != ".."));
        }
        HelperRequest::MakeEtcNetns(path) | HelperRequest::RemoveEtcNetns(path) => {
            assert!(matches!(names(path)[..], ["etc", "netns", name] if name != ".."));
        }
        HelperRequest::OpenSettings(path) => assert_eq!(names(path), ["etc", "vxmesh", "token"]),
        HelperRequest::InNamespace(NamespaceRequest::ThreadedNapi(name)) => assert!(stays_in_directory(name)),
        HelperRequest::WriteGatewayFiles(networks) => assert!(networks.keys().all(|name| stays_in_directory(name))),
        _ => {}
    }
}

fn stays_in_directory(name: &str) -> bool {
    names(&Path::new("/").join(name)) == [name] && name != ".."
}

/// The names that the kernel would look up, from the root directory on.
fn names(path: &Path) -> Vec<&str> {
    let path = path.to_str().and_then(|path| path.strip_prefix('/')).expect("an absolute path");
    path.split('/').filter(|name| !["", "."].contains(name)).collect()
}

fn docker_call(method: &str, path: &str, body: &str) {
    let Some(call) = AllowedDockerCall::of(method, path, body.as_bytes(), "vxmesh") else { return };
    assert!(!path.contains(['%', '?', '\r', '\n']) && !path.contains("/.") && !path.contains("//"));
    match call {
        AllowedDockerCall::Read | AllowedDockerCall::SwarmId => assert_eq!(method, "GET"),
        AllowedDockerCall::RemoveNetwork(id) | AllowedDockerCall::StartContainer(id) => assert!(!id.contains('/')),
        AllowedDockerCall::CreateNetwork(network) => {
            let Ok(Value::Object(network)) = serde_json::from_str(&network) else { panic!("{network}") };
            // As dockerd finds the key.
            let drivers = network.iter().filter(|(key, _)| key.eq_ignore_ascii_case("driver"));
            assert!(drivers.map(|(_, driver)| driver).eq(["vxmesh"]));
        }
    }
}
