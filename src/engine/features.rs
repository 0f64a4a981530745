//! Maps missing kernel features to the Docker, Podman and Kubernetes features that they break, for `vxmesh doctor`.

use std::path::Path;

use serde::Serialize;

use crate::host::kernel::bridging;
use crate::host::kernel::{KernelFinding, KernelPart};

/// Software that provides container networking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Engine {
    Vxmesh,
    /// Docker, with Swarm and without.
    Docker,
    Podman,
    /// Kubernetes, of any distribution.
    Kubernetes,
}

/// A feature that does not work on this kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct BrokenEngineFeature {
    pub engine: Engine,
    /// The feature, as users know it.
    pub feature: &'static str,
    /// The missing part of the kernel.
    pub lacks: KernelPart,
    /// Whether the engine reports success all the same.
    pub silent: bool,
    /// A workaround that works on this kernel.
    pub instead: Option<&'static str>,
}

struct EngineFeature {
    engine: Engine,
    name: &'static str,
    needs: &'static [KernelPart],
    instead: Option<&'static str>,
}

const fn feature(
    engine: Engine,
    name: &'static str,
    needs: &'static [KernelPart],
    instead: Option<&'static str>,
) -> EngineFeature {
    EngineFeature { engine, name, needs, instead }
}

const SWARM_PUBLISH_FEATURE: &str = "docker service: --publish";
const SWARM_DRIVER_WORKAROUND: Option<&str> = Some("-d vxmesh:swarm");
const CONTEXT_WORKAROUND: Option<&str> = Some("docker context vxmesh");

/// vxmesh must be the first entry: [`failures`] relies on that.
const ENGINE_FEATURES: &[EngineFeature] = &[
    feature(Engine::Vxmesh, "vxmesh: all networks", &[KernelPart::Namespaces, KernelPart::Tun], None),
    feature(
        Engine::Docker,
        "docker run: Docker's bridge",
        &[KernelPart::Namespaces, KernelPart::Veth, KernelPart::Bridge, KernelPart::Nat],
        CONTEXT_WORKAROUND,
    ),
    feature(Engine::Docker, "docker network: -d overlay", &[KernelPart::Vxlan], SWARM_DRIVER_WORKAROUND),
    feature(
        Engine::Docker,
        "docker network: --opt encrypted",
        &[KernelPart::Vxlan, KernelPart::Esp],
        SWARM_DRIVER_WORKAROUND,
    ),
    feature(
        Engine::Docker,
        "docker service: virtual IPs",
        &[KernelPart::Vxlan, KernelPart::IpVs],
        SWARM_DRIVER_WORKAROUND,
    ),
    // Docker's `ingress` network needs the vxlan module; the Docker context `vxmesh` replaces that network.
    feature(Engine::Docker, SWARM_PUBLISH_FEATURE, &[KernelPart::Vxlan], CONTEXT_WORKAROUND),
    feature(Engine::Docker, SWARM_PUBLISH_FEATURE, &[KernelPart::IpVs], SWARM_DRIVER_WORKAROUND),
    feature(
        Engine::Podman,
        "podman run: Podman's bridge",
        &[KernelPart::Namespaces, KernelPart::Veth, KernelPart::Bridge, KernelPart::Nat],
        Some("vxmesh install podman"),
    ),
    feature(Engine::Podman, "podman run, not as root", &[KernelPart::Namespaces, KernelPart::Tun], None),
    feature(
        Engine::Kubernetes,
        "kubernetes: pods, services",
        &[KernelPart::Namespaces, KernelPart::Veth, KernelPart::Nat],
        None,
    ),
    feature(Engine::Kubernetes, "kubernetes: flannel's VXLAN", &[KernelPart::Vxlan], None),
    feature(Engine::Kubernetes, "kube-proxy --proxy-mode=ipvs", &[KernelPart::IpVs], Some("--proxy-mode=iptables")),
];

/// The engines that this host has; vxmesh is always the first.
pub fn installed() -> Vec<Engine> {
    let programs: [(Engine, &[&str]); 3] = [
        (Engine::Docker, &["dockerd"]),
        (Engine::Podman, &["podman"]),
        (Engine::Kubernetes, &["kubelet", "k3s", "k0s", "rke2"]),
    ];
    let found = programs.into_iter().filter(|(_, names)| names.iter().any(|name| is_program(name)));
    std::iter::once(Engine::Vxmesh).chain(found.map(|(engine, _)| engine)).collect()
}

/// Also searches the sbin directories, which a user's PATH often lacks.
fn is_program(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/local/bin", "/usr/sbin", "/sbin"];
    let mut all = std::env::split_paths(&path).chain(system.map(|dir| Path::new(dir).to_owned()));
    all.any(|directory| directory.join(name).is_file())
}

/// The features of these engines that fail, by what was found in the kernel.
pub fn failures(engines: &[Engine], findings: &[KernelFinding]) -> Vec<BrokenEngineFeature> {
    // No workaround is offered on a kernel on which vxmesh itself fails.
    let vxmesh_works = ENGINE_FEATURES[0].missing_part(findings).is_none();

    let mut failures = Vec::new();
    for feature in ENGINE_FEATURES.iter().filter(|feature| engines.contains(&feature.engine)) {
        let Some(lacks) = feature.missing_part(findings) else { continue };
        let EngineFeature { engine, name, .. } = *feature;
        let instead = feature.instead.filter(|_| vxmesh_works);
        // Without IPVS or ESP, Docker still starts a service's containers and reports success.
        let silent = engine == Engine::Docker && matches!(lacks, KernelPart::IpVs | KernelPart::Esp);
        failures.push(BrokenEngineFeature { engine, feature: name, lacks, silent, instead });
    }

    failures.dedup_by_key(|failure| failure.feature);
    failures
}

/// The settings that an engine needs on this kernel, in a sentence. `None` if it runs as it is.
pub(crate) fn needed_settings(engine: Engine, findings: &[KernelFinding]) -> Option<String> {
    let missing: Vec<KernelPart> = bridging::missing_in(findings).collect();
    let lacks_nat = missing.contains(&KernelPart::Nat);
    let settings = match engine {
        Engine::Docker if lacks_nat => {
            "dockerd needs `--iptables=false --ip6tables=false --bridge=none`, and Compose needs the context vxmesh"
        }
        Engine::Docker if !missing.is_empty() => "dockerd needs `--bridge=none`, and Compose needs the context vxmesh",
        Engine::Podman if lacks_nat => {
            "Podman needs `firewall_driver = \"none\"` under [network] in containers.conf, and a network from `vxmesh \
             install podman`"
        }
        _ => return None,
    };

    let names: Vec<&str> = missing.iter().map(|part| part.name()).collect();
    Some(format!("this kernel lacks {}, so {settings}", names.join(", ")))
}

impl EngineFeature {
    /// The first part that the feature needs, and that was found not to work.
    fn missing_part(&self, findings: &[KernelFinding]) -> Option<KernelPart> {
        let mut needs = self.needs.iter().copied();
        needs.find(|part| findings.iter().any(|finding| finding.part == *part && finding.works == Some(false)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn without(missing: &[KernelPart]) -> Vec<KernelFinding> {
        let finding = |part| KernelFinding { part, works: Some(!missing.contains(&part)), why: None };
        KernelPart::ALL.map(finding).into()
    }

    #[test]
    fn docker_is_silent_about_ip_vs_and_esp_only() {
        let engines = [Engine::Vxmesh, Engine::Docker];
        let found = failures(&engines, &without(&[KernelPart::IpVs, KernelPart::Esp]));
        let names: Vec<&str> = found.iter().map(|f| f.feature).collect();
        let expected = ["docker network: --opt encrypted", "docker service: virtual IPs", "docker service: --publish"];
        assert_eq!(names, expected);
        assert!(found.iter().all(|f| f.silent));
        let found = failures(&engines, &without(&[KernelPart::Vxlan, KernelPart::IpVs]));
        assert_eq!(found.len(), 4);
        assert!(found.iter().all(|f| f.lacks == KernelPart::Vxlan && !f.silent));
    }

    #[test]
    fn an_engine_is_told_only_the_settings_that_its_kernel_asks_for() {
        let of = |engine, missing: &[KernelPart]| needed_settings(engine, &without(missing));
        assert_eq!(of(Engine::Docker, &[KernelPart::Vxlan, KernelPart::IpVs]), None);
        assert_eq!(of(Engine::Podman, &[KernelPart::Bridge]), None);

        let without_bridge = of(Engine::Docker, &[KernelPart::Bridge]).unwrap();
        assert!(without_bridge.contains("`--bridge=none`") && !without_bridge.contains("iptables"), "{without_bridge}");
        let bare = [KernelPart::Veth, KernelPart::Bridge, KernelPart::Nat];
        assert!(of(Engine::Docker, &bare).unwrap().contains("veth, bridge, nat, so dockerd needs `--iptables=false"));
        assert!(of(Engine::Podman, &bare).unwrap().contains("firewall_driver = \"none\""));
    }

    #[test]
    fn only_installed_engines_and_known_lacks_count() {
        assert_eq!(failures(&[Engine::Vxmesh, Engine::Podman], &without(&[KernelPart::Vxlan])), []);
        let unknown = KernelFinding { part: KernelPart::Tun, works: None, why: None };
        assert_eq!(failures(&[Engine::Vxmesh], &[unknown]), []);
        let found = failures(&[Engine::Vxmesh, Engine::Docker], &without(&[KernelPart::Tun, KernelPart::Esp]));
        assert_eq!(found.len(), 2);
        assert!(found.iter().all(|f| f.instead.is_none()), "vxmesh does not work either");
        assert_eq!(installed()[0], Engine::Vxmesh);
    }
}
