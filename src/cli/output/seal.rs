//! Encrypted networks in the tables of `status` and `node`.

use super::{TableRows, duration, headed, row};
use crate::api;
use crate::cli::output;

/// The ciphers that this host offers.
pub(in crate::cli) fn ciphers(encrypted: &api::Encrypted) -> TableRows {
    let ciphers = encrypted.ciphers.iter();
    ciphers.map(|cipher| row([&cipher.name, &format!("{} ns per full-size packet", cipher.nanoseconds)])).collect()
}

/// Encrypted networks with their traffic, and the hosts that they do not reach.
pub(in crate::cli) fn networks(encrypted: &api::Encrypted) -> TableRows {
    let header = ["NETWORK", "SEALED", "OPENED", "CLEAR REFUSED", "CLEAR SENT", "CLEAR TAKEN", "STATE"];
    headed(row(header), encrypted.networks.iter().map(network_row).collect())
}

fn network_row(network: &api::EncryptedNetwork) -> Vec<String> {
    vec![
        network.name.clone(),
        network.sealed.to_string(),
        network.opened.to_string(),
        network.clear_refused.to_string(),
        network.clear_sent.to_string(),
        network.clear_accepted.to_string(),
        reach(network),
    ]
}

fn reach(network: &api::EncryptedNetwork) -> String {
    if network.unreachable.is_empty() {
        return "ok".to_owned();
    }
    let sentences = network.unreachable.iter().map(|host| format!("no traffic to {}: {}", host.node, host.reason));
    sentences.collect::<Vec<_>>().join("; ")
}

/// The sessions with other hosts.
pub(in crate::cli) fn sessions(encrypted: &api::Encrypted) -> TableRows {
    let header = ["NODE", "CIPHER", "AGE", "HANDSHAKE", "SEALED", "OPENED", "DROPPED", "TROUBLE"];
    headed(row(header), encrypted.sessions.iter().map(session_row).collect())
}

fn session_row(session: &api::Session) -> Vec<String> {
    vec![
        session.node.clone(),
        cipher(Some(session)),
        session.age.map_or("-".into(), duration),
        session.handshake.map_or("-".into(), |seconds| format!("{} ago", duration(seconds))),
        session.sealed.to_string(),
        session.opened.to_string(),
        drops(session),
        session.trouble.clone().unwrap_or_default(),
    ]
}

/// The cipher; `-` if no session is needed, `none` if a needed one is missing.
pub(in crate::cli) fn cipher(session: Option<&api::Session>) -> String {
    let cipher = session.and_then(|s| s.cipher.as_deref());
    let wanted = session.is_some_and(|s| s.wanted);
    cipher.unwrap_or(if wanted { "none" } else { "-" }).to_owned()
}

/// A session on the lines of a node's summary.
pub(in crate::cli) fn summary(session: Option<&api::Session>) -> TableRows {
    let mut rows = vec![row(["SEAL", &cipher(session)])];
    let Some(session) = session else { return rows };

    if let (Some(age), Some(handshake)) = (session.age, session.handshake) {
        rows.push(row(["SEALED FOR", &duration(age)]));
        let handshakes = format!("{}, the last {} ago", session.handshakes, duration(handshake));
        rows.push(row(["HANDSHAKES", &handshakes]));
    }

    rows.push(row(["SEALED", &session.sealed.to_string()]));
    rows.push(row(["OPENED", &session.opened.to_string()]));
    rows.push(row(["DROPPED", &drops(session)]));
    if let Some(trouble) = &session.trouble {
        rows.push(row(["TROUBLE", trouble]));
    }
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
