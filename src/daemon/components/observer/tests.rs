//! Links of large clusters.

use std::collections::BTreeMap;

use super::LinkFolding;
use super::named::bare;
use crate::api::{Amounts, Fate, Link, LinkReport, Party, PartyKind, Verdict, Workloads};

/// A link of 500 containers in 25 services on 10 hosts. Service 3 is refused.
fn link(client: usize, server: usize) -> LinkReport {
    let [(source, source_workload), (destination, destination_workload)] = [client, server].map(|n| {
        let (service, node_name) = (Some(format!("s{}", n / 20)), Some(format!("h{}", n % 10)));
        (Party { service: service.clone(), node_name, ..bare(PartyKind::Container, format!("c{n}")) }, service)
    });
    let (verdict, sent_bytes) =
        if client / 20 == 3 { (Verdict::Refused, 0) } else { (Verdict::Forwarded, (client * server) as u64) };
    let link = Link {
        source,
        destination,
        destination_service: None,
        destination_ip: Some((server as u32).to_be_bytes().into()),
        protocol: Some("TCP".into()),
        destination_port: Some(80),
        fate: Fate { verdict, drop_reason_desc: None, reason: None },
        connections: 1,
        amounts: Amounts { sent_bytes, ..Amounts::default() },
    };
    let workloads = Workloads { source_workload, destination_workload };
    LinkReport { link, source_ip: None, last_seen_seconds: None, workloads, refusal: Default::default() }
}

fn sums(links: &[LinkReport]) -> BTreeMap<(Workloads, &'static str), (u64, u64)> {
    let mut sums = BTreeMap::<_, (u64, u64)>::new();
    for LinkReport { link, workloads, .. } in links {
        let sum = sums.entry((workloads.clone(), link.fate.verdict.name())).or_default();
        *sum = (sum.0 + link.amounts.bytes(), sum.1 + link.connections);
    }
    sums
}

#[test]
fn folded_links_of_500_containers_have_each_byte_and_each_refusal_with_its_workloads() {
    let (mut whole, mut gathered) = (Vec::new(), Vec::new());
    for host in 0..10 {
        let servers = |client: usize| (20..80).map(move |n| link(client, (client / 20 * 20 + n) % 500));
        let mut links: Vec<_> = (host..500).step_by(10).flat_map(servers).collect();
        whole.extend(links.clone());
        let name = format!("h{host}");
        let folded = LinkFolding { max_links: 2000, focus: "s0", host: Some(&name) }.apply(&mut links);
        assert!(links.len() <= 2000 && folded as usize == 3000 - links.len());
        assert!(links.iter().all(|it| it.link.source.node_name.as_ref() == Some(&name)), "other hosts believe them");
        gathered.extend(links);
    }
    LinkFolding { max_links: 4000, focus: "c1", host: None }.apply(&mut gathered);
    assert!(gathered.len() <= 4000);
    assert_eq!(sums(&gathered), sums(&whole));
    assert_eq!(gathered.iter().filter(|it| it.link.source.name == "c1").count(), 60, "the focus stays whole");
}

#[test]
fn links_without_anything_in_common_still_fit_and_keep_their_bytes() {
    let lone = |n: usize| {
        let mut lone = link(n % 50 * 10, n);
        (lone.workloads, lone.link.destination_port) = (Workloads::default(), Some(n as u16));
        lone
    };
    let mut links: Vec<_> = (0..3000).map(lone).collect();
    let before = sums(&links);
    LinkFolding { max_links: 40, focus: "", host: Some("h0") }.apply(&mut links);
    assert!(links.len() <= 40 && links.iter().all(|it| it.link.source.node_name.is_some()), "{}", links.len());
    assert_eq!(sums(&links), before);
}
