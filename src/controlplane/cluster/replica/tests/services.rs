//! The services that members may write.

use super::super::rules::{MAX_ENTRY_LEN, shape};
use super::*;
use crate::tables::{Bind, Health, Probe, Protocol, PublishMode, Published, ServiceBody};

pub(super) fn service() -> ServiceBody {
    ServiceBody {
        id: Id([9; 32]),
        name: "shop".into(),
        created: "2024-05-01T00:00:00Z".into(),
        mode: Default::default(),
        scheduler: Default::default(),
        affinity: None,
        health: Some(Health {
            probe: Probe::Http { port: 80, path: "/ready?x=1".into() },
            interval_ms: 5000,
            timeout_ms: 2000,
            retries: 3,
        }),
        drain: 10,
        aliases: vec!["front".into()],
        published: vec![Published::tcp(None, 80)],
        networks: vec![Id([1; 32])],
        weights: Default::default(),
    }
}

/// A change that makes a service invalid.
type Change = Box<dyn FnOnce(&mut ServiceBody)>;

const KEY: EntryKey = EntryKey::Service(Id([9; 32]));

/// Sends a service from host 2 to host 1. Returns whether host 1 takes the service, and how many entries it
/// has refused.
fn told(service: ServiceBody) -> (bool, u64) {
    let mut replicas = cluster(2);
    let entry = identity(2).sign_entry(KEY, EntryVersion(50), Some(EntryBody::Service(service)));
    replicas[0].accept(id(2), vec![entry]);
    (replicas[0].get(&KEY).is_some(), refusals(&replicas[0], 2, EntryRefusal::Malformed))
}

#[test]
fn services_that_no_host_would_write_are_refused() {
    assert_eq!(told(service()), (true, 0));
    let probe = |probe| {
        move |s: &mut ServiceBody| {
            if let Some(health) = &mut s.health {
                health.probe = probe;
            }
        }
    };
    let health = |change: fn(&mut Health)| {
        move |s: &mut ServiceBody| {
            if let Some(health) = &mut s.health {
                change(health);
            }
        }
    };
    let changes: Vec<Change> = vec![
        Box::new(|s| s.id = Id([8; 32])),
        Box::new(|s| s.name = "a.b".into()),
        Box::new(|s| s.name = String::new()),
        Box::new(|s| s.name = "shop\u{1b}[31m".into()),
        Box::new(|s| s.name = "Tasks".into()),
        Box::new(|s| s.created = "\n".into()),
        Box::new(|s| s.aliases = vec!["tasks.shop".into()]),
        Box::new(|s| s.aliases = vec!["a".into(); 65]),
        Box::new(|s| s.published[0].target = 0),
        Box::new(|s| s.affinity = Some(0)),
        Box::new(|s| s.drain = u32::MAX),
        Box::new(move |s| s.networks = vec![Id([1; 32]); 2]),
        Box::new(probe(Probe::Tcp(0))),
        Box::new(probe(Probe::Http { port: 80, path: "ready".into() })),
        Box::new(probe(Probe::Http { port: 80, path: "/ HTTP/1.1\r\nHost: x".into() })),
        Box::new(probe(Probe::Http { port: 80, path: format!("/{}", "x".repeat(256)) })),
        // No service can make hosts test backends without a pause or an end.
        Box::new(health(|h| h.interval_ms = 0)),
        Box::new(health(|h| h.timeout_ms = 0)),
        Box::new(health(|h| h.timeout_ms = u32::MAX)),
        Box::new(health(|h| h.retries = 0)),
    ];
    for (i, change) in changes.into_iter().enumerate() {
        let mut service = service();
        change(&mut service);
        assert_eq!(told(service), (false, 1), "change {i}");
    }
    let mut replicas = cluster(2);
    let entry = identity(2).sign_entry(KEY, EntryVersion(50), Some(network(9, "shop")));
    replicas[0].accept(id(2), vec![entry]);
    assert!(replicas[0].get(&KEY).is_none(), "a network under a service's key");
}

/// A host accepts a change by its user only if other hosts will accept the entry.
#[test]
fn the_largest_service_fits_an_entry() {
    let mut large = service();
    large.networks = (0..32).map(|n| Id([n; 32])).collect();
    large.name = "n".repeat(63);
    large.aliases = (0..64).map(|n| format!("{n:063}")).collect();
    let port = |n: u16| Published {
        protocol: Protocol::Udp,
        mode: PublishMode::Host,
        bind: Some(Bind::Interface("i".repeat(15))),
        ..Published::tcp(60_000 + n, 60_000 + n)
    };
    large.published = (0..64).map(port).collect();
    large.weights = (0..64).map(|n| (Id([n; 32]), u16::MAX)).collect();
    large.health = Some(Health {
        probe: Probe::Http { port: u16::MAX, path: format!("/{}", "x".repeat(255)) },
        interval_ms: 3_600_000,
        timeout_ms: 60_000,
        retries: u8::MAX,
    });
    large.check().unwrap();
    let entry =
        |s: &ServiceBody| identity(2).sign_entry(KEY, EntryVersion(u64::MAX), Some(EntryBody::Service(s.clone())));
    assert_eq!(shape(&entry(&large)), Ok(()));
    let len = postcard::to_vec(&entry(&large)).unwrap().len();
    assert!((MAX_ENTRY_LEN / 2..MAX_ENTRY_LEN).contains(&len), "{len}");
    large.weights.insert(Id([99; 32]), 1);
    large.check().unwrap_err();
}

#[test]
fn deletion_beats_a_later_change_in_whatever_order() {
    let deleted = identity(1).sign_entry(KEY, EntryVersion(50), None);
    let changed = identity(2).sign_entry(KEY, EntryVersion(99), Some(EntryBody::Service(service())));
    for order in [[&deleted, &changed], [&changed, &deleted]] {
        let mut replicas = cluster(2);
        for entry in order {
            replicas[0].accept(id(2), vec![entry.clone()]);
        }
        assert_eq!(replicas[0].entry(&KEY), Some(&deleted));
    }
    // A sync brings the deletion to the host with the change, whichever of the two begins.
    for [asks, answers] in [[0, 1], [1, 0]] {
        let mut replicas = cluster(2);
        replicas[0].accept(id(1), vec![deleted.clone()]);
        replicas[1].accept(id(2), vec![changed.clone()]);
        let (a, b) = pair(&mut replicas, asks, answers).unwrap();
        sync(a, b);
        assert_eq!([a.entry(&KEY), b.entry(&KEY)], [Some(&deleted); 2]);
    }
    let again = identity(2).sign_entry(KEY, EntryVersion(60), None);
    assert!(again.supersedes(&deleted) && !deleted.supersedes(&again), "of two deletions the later one");
}
