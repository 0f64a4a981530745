//! The rules about names of all DNS clients, and the way from an answer to the data plane.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use tokio::sync::watch;
use tokio::time::timeout;

use super::client::DnsClient;
use crate::core::compact::CollectBTree;
use crate::core::dns::forward::UPSTREAM_TOTAL_TIMEOUT;
use crate::core::dns::gate::{GatedPort, NameGate, NameRefusal, ReviewedAnswer, as_server_failure};
use crate::core::node::NodeState;
use crate::dataplane::Dataplane;

type GatesByClient = BTreeMap<DnsClient, Arc<NameGate>>;

/// The clients whose rules concern names.
#[derive(Debug, Default)]
pub(crate) struct NameGates {
    /// Wakes its receivers only if a client's rules have arrived, or have begun or ceased to be enforced.
    gates: watch::Sender<GatesByClient>,
    dataplane: OnceLock<Weak<Dataplane>>,
}

impl NameGates {
    /// Sets the data plane that learns of opened addresses.
    pub(crate) fn connect(&self, dataplane: &Arc<Dataplane>) {
        self.dataplane.get_or_init(|| Arc::downgrade(dataplane));
    }

    /// Takes the rules of the host's endpoints.
    pub(super) fn publish(&self, host: &NodeState) {
        let tables = &host.tables;
        let mut ports: BTreeMap<DnsClient, Vec<GatedPort>> = BTreeMap::new();
        if host.attachments.keys().any(|id| tables.endpoint_policy(id).is_some()) {
            for (id, attachment) in &host.attachments {
                let network = tables.get_endpoint(id).and_then(|endpoint| tables.get_network(&endpoint.network));
                let Some((port, network)) = tables.port(id).zip(network) else { continue };
                let gated = GatedPort { port, internal: network.internal, policy: tables.endpoint_policy(id) };
                ports.entry(DnsClient::Sandbox(attachment.namespace)).or_default().push(gated.clone());
                ports.insert(DnsClient::Endpoint(*id), vec![gated]);
            }
        }
        let gates = ports.into_iter().filter_map(|(client, ports)| Some((client, Arc::new(NameGate::new(ports)?))));
        let gates: GatesByClient = gates.into_map();
        self.gates.send_if_modified(|known| {
            let before = std::mem::replace(known, gates);
            !before.iter().map(mode).eq(known.iter().map(mode))
        });
    }

    pub(super) fn of(&self, client: &DnsClient) -> Option<Arc<NameGate>> {
        self.gates.borrow().get(client).cloned()
    }

    /// See [`NameGate::block`].
    pub(super) fn block(&self, client: &DnsClient, query: &[u8]) -> Option<Vec<u8>> {
        self.of(client)?.block(query)
    }

    /// Whether only this server may answer a client.
    pub(super) fn confines(&self, client: &DnsClient) -> bool {
        self.gates.borrow().get(client).is_some_and(|gate| gate.is_enforced())
    }

    /// Waits until [`NameGates::confines`] is no longer `known`.
    pub(super) async fn await_change(&self, client: &DnsClient, known: bool) {
        let is_changed = |gates: &GatesByClient| gates.get(client).is_some_and(|gate| gate.is_enforced()) != known;
        // Fails only without a sender, which is `self`.
        let _ = self.gates.subscribe().wait_for(is_changed).await;
    }

    /// Waits for a client's rules, if they have not arrived. A container may ask before its engine has told its
    /// labels, and few programs try again after an error.
    pub(super) async fn settle(&self, client: &DnsClient) {
        let has_arrived = |gates: &GatesByClient| gates.get(client).is_none_or(|gate| !gate.is_pending());
        if !has_arrived(&self.gates.borrow()) {
            let _ = timeout(UPSTREAM_TOTAL_TIMEOUT, self.gates.subscribe().wait_for(has_arrived)).await;
        }
    }

    /// Opens the addresses in a response about an outside name, or reports that the name is refused. Returns what the
    /// client gets, and the refusal.
    pub(super) fn review(&self, client: &DnsClient, answer: Vec<u8>) -> (Vec<u8>, Option<NameRefusal>) {
        let Some(gate) = self.of(client) else { return (answer, None) };
        let ReviewedAnswer { answer, name, opened_at, addresses, ttl, refusal } = gate.review(answer);
        let Some(dataplane) = self.dataplane.get().and_then(Weak::upgrade) else { return (answer, refusal) };
        if let Some(NameRefusal { port, cause, dry_run }) = refusal {
            dataplane.refuse_name(port, name.clone(), cause, dry_run);
        }
        let is_told =
            opened_at.iter().all(|port| dataplane.open_addresses(*port, name.clone(), addresses.clone(), ttl));
        // The client would keep addresses that it cannot reach.
        (if is_told || !gate.is_enforced() { answer } else { as_server_failure(&answer) }, refusal)
    }
}

/// What the receivers of [`NameGates::gates`] wait for.
fn mode<'a>((client, gate): (&'a DnsClient, &Arc<NameGate>)) -> (&'a DnsClient, bool, bool) {
    (client, gate.is_pending(), gate.is_enforced())
}
