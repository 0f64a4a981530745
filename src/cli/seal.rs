//! Encrypted networks in the tables of `status` and `node`.

use super::output::{self, TableRows, duration, headed, row};
use crate::api;

/// The ciphers that this host offers.
pub(super) fn ciphers(e: &api::Encrypted) -> TableRows {
    let of = |c: &api::Cipher| row([&c.name, &format!("{} ns for a full packet", c.nanoseconds)]);
    e.ciphers.iter().map(of).collect()
}

/// Encrypted networks with their traffic, and the hosts that they do not reach.
pub(super) fn networks(e: &api::Encrypted) -> TableRows {
    let header = ["NETWORK", "SEALED", "OPENED", "CLEAR REFUSED", "CLEAR SENT", "CLEAR TAKEN", "STATE"];
    let of = |n: &api::EncryptedNetwork| {
        let counts = [n.sealed, n.opened, n.clear_refused, n.clear_sent, n.clear_accepted];
        let counts = counts.map(|n| n.to_string());
        [n.name.clone()].into_iter().chain(counts).chain([reach(n)]).collect()
    };
    headed(row(header), e.networks.iter().map(of).collect())
}

fn reach(network: &api::EncryptedNetwork) -> String {
    let missing = |u: &api::Unreachable| format!("no traffic to {}: {}", u.node, u.reason);
    match &network.unreachable[..] {
        [] => "ok".to_owned(),
        missed => missed.iter().map(missing).collect::<Vec<_>>().join("; "),
    }
}

/// The sessions with other hosts.
pub(super) fn sessions(e: &api::Encrypted) -> TableRows {
    let header = ["NODE", "CIPHER", "AGE", "HANDSHAKE", "SEALED", "OPENED", "DROPPED", "TROUBLE"];
    let of = |s: &api::Session| {
        vec![
            s.node.clone(),
            cipher(Some(s)),
            s.age.map_or("-".into(), duration),
            s.handshake.map_or("-".into(), |seconds| format!("{} ago", duration(seconds))),
            s.sealed.to_string(),
            s.opened.to_string(),
            drops(s),
            s.trouble.clone().unwrap_or_default(),
        ]
    };
    headed(row(header), e.sessions.iter().map(of).collect())
}

/// The cipher; `-` if no session is needed, `none` if a needed one is missing.
pub(super) fn cipher(session: Option<&api::Session>) -> String {
    let cipher = session.and_then(|s| s.cipher.as_deref());
    let wanted = session.is_some_and(|s| s.wanted);
    cipher.unwrap_or(if wanted { "none" } else { "-" }).to_owned()
}

/// A session on the lines of a node's summary.
pub(super) fn summary(session: Option<&api::Session>) -> TableRows {
    let mut rows = vec![row(["SEAL", &cipher(session)])];
    let Some(s) = session else { return rows };
    if let (Some(age), Some(handshake)) = (s.age, s.handshake) {
        rows.push(row(["SEALED FOR", &duration(age)]));
        let handshakes = format!("{}, the last {} ago", s.handshakes, duration(handshake));
        rows.push(row(["HANDSHAKES", &handshakes]));
    }
    rows.push(row(["SEALED", &s.sealed.to_string()]));
    rows.push(row(["OPENED", &s.opened.to_string()]));
    rows.push(row(["DROPPED", &drops(s)]));
    rows.extend(s.trouble.as_ref().map(|trouble| row(["TROUBLE", trouble])));
    rows
}

fn drops(session: &api::Session) -> String {
    output::list(session.drops.iter().map(|(reason, n)| format!("{reason}={n}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(cipher: Option<&str>, wanted: bool) -> api::Session {
        api::Session {
            node: "b".into(),
            wanted,
            cipher: cipher.map(str::to_owned),
            age: cipher.map(|_| 3723),
            age_seconds: None,
            handshake: cipher.map(|_| 59),
            handshake_seconds: None,
            handshakes: 32,
            sealed: 7,
            opened: 8,
            drops: [("replayed".to_owned(), 9), ("bad-seal".to_owned(), 1)].into(),
            trouble: None,
        }
    }

    #[test]
    fn the_cipher_says_whether_there_is_trouble() {
        let of = |session: &api::Session| cipher(Some(session));
        assert_eq!(of(&session(Some("AES-256-GCM"), true)), "AES-256-GCM");
        assert_eq!(of(&session(Some("AES-256-GCM"), false)), "AES-256-GCM", "it runs out");
        assert_eq!(of(&session(None, true)), "none");
        assert_eq!(of(&session(None, false)), "-");
        assert_eq!(cipher(None), "-");
    }

    #[test]
    fn nothing_makes_no_table() {
        let nothing = api::Encrypted::default();
        assert_eq!((networks(&nothing), sessions(&nothing)), (TableRows::new(), TableRows::new()));
        let e = api::Encrypted { sessions: vec![session(None, true)], ..nothing };
        assert_eq!(sessions(&e)[1], ["b", "none", "-", "-", "7", "8", "bad-seal=1,replayed=9", ""]);
    }

    #[test]
    fn every_host_that_is_not_reached_is_named() {
        let host = |n: &str| api::Unreachable { node: n.into(), reason: format!("{n} sleeps") };
        let network = |unreachable| api::EncryptedNetwork {
            name: "red".into(),
            id: String::new(),
            sealed: 0,
            opened: 0,
            clear_refused: 0,
            clear_sent: 0,
            clear_accepted: 0,
            unreachable,
        };
        assert_eq!(reach(&network(Vec::new())), "ok");
        assert_eq!(reach(&network(vec![host("b"), host("c")])), "no traffic to b: b sleeps; no traffic to c: c sleeps");
    }
}
