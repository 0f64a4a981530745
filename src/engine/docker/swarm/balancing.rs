//! The labels by which a service of Swarm chooses how it is balanced.

use vxmesh_controlplane::tables::{ServiceRecord, parse_affinity, parse_seconds};
use vxmesh_datapath::core::balance::Scheduler;
use vxmesh_datapath::core::limits::abridge::abridge;

use super::objects::SwarmService;
use crate::engine::settings::{BALANCING_KEYS, after_vxmesh};
use crate::engine::typos;

/// Words that people try instead, anywhere in the key.
const BALANCING_SYNONYMS: [(&str, &str); 4] =
    [("sticky", "affinity"), ("affinity", "affinity"), ("local", "prefer-local"), ("algorithm", "scheduler")];
const SCHEDULERS: [Scheduler; 3] = [Scheduler::RoundRobin, Scheduler::Maglev, Scheduler::LeastConn];
const MAX_DRAIN_SECS: u32 = 86_400;

/// Applies the labels of `from`. A wrong one leaves the default. Returns the faults, as the ends of sentences.
pub(super) fn apply(from: &SwarmService, service: &mut ServiceRecord) -> Vec<String> {
    let mut faults = Vec::new();
    for (key, value) in &from.spec.labels {
        let Some(meant) = meant(key) else { continue };
        let outcome = match key.strip_prefix("vxmesh.") == Some(meant) {
            true => set(service, meant, value, from.is_dnsrr()),
            false => Err(format!("use vxmesh.{meant}")),
        };
        if let Err(why) = outcome {
            faults.push(format!("ignores its label {}: {why}", abridge(&format!("{key}={value}"))));
        }
    }

    for key in from.spec.task_template.container_spec.labels.keys().filter(|key| meant(key).is_some()) {
        faults.push(format!(
            "ignores the container label {}: set it with --label, or under deploy.labels in a stack file",
            abridge(key)
        ));
    }
    faults
}

/// The key that a label has, or was probably meant to have.
fn meant(key: &str) -> Option<&'static str> {
    let name = after_vxmesh(key)?;
    let exact = BALANCING_KEYS.into_iter().find(|known| *known == name);
    if let Some(known) = exact.or_else(|| typos::meant(name, &BALANCING_KEYS)) {
        return Some(known);
    }

    let letters = typos::letters(name);
    BALANCING_SYNONYMS.into_iter().find(|(word, _)| letters.contains(*word)).map(|(_, known)| known)
}

fn set(service: &mut ServiceRecord, key: &str, value: &str, is_dnsrr: bool) -> Result<(), String> {
    match (key, value) {
        ("affinity", "none") | ("scheduler", "rr") => {}
        ("affinity" | "scheduler", _) if is_dnsrr => {
            return Err("with dnsrr, clients choose the backend themselves; use --endpoint-mode vip".to_owned());
        }
        ("affinity", _) => service.affinity = Some(parse_affinity(value)?),
        ("scheduler", _) => {
            let named = SCHEDULERS.into_iter().find(|scheduler| scheduler.name() == value);
            service.scheduler = named.ok_or("use rr, maglev or least-conn")?;
        }
        ("drain", _) => {
            let seconds = parse_seconds(value).ok().filter(|seconds| *seconds <= MAX_DRAIN_SECS);
            service.drain = seconds.ok_or_else(|| format!("use whole seconds, up to {MAX_DRAIN_SECS}"))?;
        }
        _ => service.prefer_local = value.parse().map_err(|_| "use true or false")?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use vxmesh_controlplane::tables::{Id, ServiceCreate};

    fn applied(mut spec: Value) -> (ServiceRecord, Vec<String>) {
        spec["Name"] = "web".into();
        spec["TaskTemplate"]["Networks"] = Value::Null;
        let from = serde_json::from_value(json!({"ID": "s1", "CreatedAt": "", "Spec": spec})).unwrap();
        let mut service = ServiceCreate::default().record(Id([0; 32]), String::new(), Vec::new());
        let faults = apply(&from, &mut service);
        (service, faults)
    }

    #[test]
    fn labels_choose_the_balancing() {
        let (service, faults) = applied(json!({"Labels": {
            "vxmesh.scheduler": "maglev", "vxmesh.affinity": "client-ip:60", "vxmesh.drain": "30s",
            "vxmesh.prefer-local": "true", "vxmesh.publish": "80:80", "vxmesh.context": "", "vxmesh.ingress": "n1",
            "traefik.http.services.vxmesh.loadbalancer.sticky": "true",
        }}));
        assert_eq!(faults, [""; 0]);
        let ServiceRecord { scheduler, affinity, drain, prefer_local, .. } = service;
        assert_eq!((scheduler, affinity, drain, prefer_local), (Scheduler::Maglev, Some(60), 30, true));
    }

    #[test]
    fn a_wrong_label_keeps_the_default_and_says_what_to_write() {
        let label = |key: &str, value: &str| json!({"Labels": {key: value}});
        for (spec, advice) in [
            (label("vxmesh.afinity", "client-ip"), "use vxmesh.affinity"),
            (label("vxmesh.sticky-sessions", "true"), "use vxmesh.affinity"),
            (label("vxmesh.prefer_local", "true"), "use vxmesh.prefer-local"),
            (label("io.vxmesh.drain", "5"), "use vxmesh.drain"),
            (label("vxmesh.affinity", "true"), "use client-ip"),
            (label("vxmesh.scheduler", "random"), "least-conn"),
            (label("vxmesh.drain", "86401"), "whole seconds"),
            (label("vxmesh.prefer-local", "yes"), "true or false"),
            (json!({"Labels": {"vxmesh.affinity": "client-ip"}, "EndpointSpec": {"Mode": "dnsrr"}}), "mode vip"),
            (json!({"TaskTemplate": {"ContainerSpec": label("vxmesh.affinity", "client-ip")}}), "under deploy"),
        ] {
            let (service, faults) = applied(spec);
            assert!(matches!(&faults[..], [fault] if fault.contains(advice)), "{faults:?}");
            assert_eq!(service, applied(json!({})).0);
        }
    }
}
