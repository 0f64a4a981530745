//! The rules about names of all DNS clients, and the way from an answer to the data plane.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use tokio::sync::watch;
use tokio::time::timeout;
use vxmesh_controlplane::dns::aliases::Aliases;
use vxmesh_controlplane::dns::forward::UPSTREAM_TOTAL_TIMEOUT;
use vxmesh_controlplane::dns::gate::{NameGate, NameRefusal, ReviewedAnswer, as_server_failure};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::workers::Dataplane;

use super::client::DnsClient;
use super::clients::{ClientPorts, DnsClients};

/// `None` for a client whose rules do not concern names.
type GatesByClient = BTreeMap<DnsClient, Option<Arc<NameGate>>>;

/// The clients for which the outside may be asked. A query can outlive its client's attachment, and with it the rules
/// that refuse it, so nothing is asked for any other client.
#[derive(Debug, Default)]
pub(crate) struct NameGates {
    /// Wakes its receivers only if a client's rules have arrived, or have begun or ceased to be enforced.
    gates: watch::Sender<GatesByClient>,
    /// Of clients with a gate. Locked only briefly.
    aliases: Mutex<BTreeMap<DnsClient, Aliases>>,
    dataplane: OnceLock<Weak<Dataplane>>,
}

impl NameGates {
    /// Sets the data plane that learns of opened addresses.
    pub(crate) fn connect(&self, dataplane: &Arc<Dataplane>) {
        self.dataplane.get_or_init(|| Arc::downgrade(dataplane));
    }

    /// Rebuilds the gates of the clients that have changed since those `before`.
    pub(super) fn publish(&self, clients: &DnsClients, before: &DnsClients) {
        self.gates.send_if_modified(|gates| {
            let mut has_new_mode = false;
            for client in clients.changed_since(before) {
                let ClientPorts { ports, has_egress } = clients.ports_of(&client);
                let gate = NameGate::new(ports).map(Arc::new);
                has_new_mode |= gate_of(gates, &client).map(mode) != gate.as_deref().map(mode);

                // For a client without an entry, no query goes upstream.
                if has_egress || gate.is_some() {
                    gates.insert(client, gate);
                } else {
                    gates.remove(&client);
                }
            }
            has_new_mode
        });

        let gates = self.gates.borrow();
        self.aliases().retain(|client, _| gate_of(&gates, client).is_some());
    }

    fn aliases(&self) -> MutexGuard<'_, BTreeMap<DnsClient, Aliases>> {
        self.aliases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn of(&self, client: &DnsClient) -> Option<Arc<NameGate>> {
        self.gates.borrow().get(client).cloned().flatten()
    }

    /// See [`NameGate::block`].
    pub(super) fn block(&self, client: &DnsClient, query: &[u8], now: Now) -> Option<Vec<u8>> {
        let Some(gate) = self.gates.borrow().get(client).cloned() else { return Some(as_server_failure(query)) };
        gate?.block(query, self.aliases().entry(client.clone()).or_default(), now)
    }

    /// Whether another resolver may get a client's queries.
    pub(super) fn is_open(&self, client: &DnsClient) -> bool {
        self.gates.borrow().get(client).is_some_and(|gate| gate.as_ref().is_none_or(|gate| !gate.is_enforced()))
    }

    /// Whether only this server may answer a client.
    pub(super) fn confines(&self, client: &DnsClient) -> bool {
        self.of(client).is_some_and(|gate| gate.is_enforced())
    }

    /// Waits until [`NameGates::confines`] is no longer `known`.
    pub(super) async fn await_change(&self, client: &DnsClient, known: bool) {
        let mut receiver = self.gates.subscribe();
        // Fails only without a sender, which is `self`.
        let _ = receiver.wait_for(|gates| gate_of(gates, client).is_some_and(NameGate::is_enforced) != known).await;
    }

    /// Waits for a client's rules, if they have not arrived. A container may ask before its engine has told its
    /// labels, and few programs try again after an error.
    pub(super) async fn settle(&self, client: &DnsClient) {
        let has_arrived = |gates: &GatesByClient| !gate_of(gates, client).is_some_and(NameGate::is_pending);
        if !has_arrived(&self.gates.borrow()) {
            let _ = timeout(UPSTREAM_TOTAL_TIMEOUT, self.gates.subscribe().wait_for(has_arrived)).await;
        }
    }

    /// Opens the addresses in a response about an outside name, or reports that the name is refused. Returns what the
    /// client gets, and the refusal.
    pub(super) fn review(&self, client: &DnsClient, answer: Vec<u8>, now: Now) -> (Vec<u8>, Option<NameRefusal>) {
        let Some(gate) = self.of(client) else { return (answer, None) };
        let ReviewedAnswer { answer, name, opened_at, addresses, ttl, refusal } =
            gate.review(answer, self.aliases().entry(client.clone()).or_default(), now);

        let Some(dataplane) = self.dataplane.get().and_then(Weak::upgrade) else { return (answer, refusal) };
        if let Some(NameRefusal { port, cause, dry_run }) = refusal {
            dataplane.refuse_name(port, name, cause, dry_run);
        }

        let is_opened =
            opened_at.into_iter().all(|(port, name)| dataplane.open_addresses(port, name, addresses.clone(), ttl));
        if !is_opened && gate.is_enforced() {
            // The client would keep addresses that it cannot reach.
            return (as_server_failure(&answer), refusal);
        }
        (answer, refusal)
    }
}

fn gate_of<'a>(gates: &'a GatesByClient, client: &DnsClient) -> Option<&'a NameGate> {
    gates.get(client)?.as_deref()
}

/// What the receivers of [`NameGates::gates`] wait for.
fn mode(gate: &NameGate) -> (bool, bool) {
    (gate.is_pending(), gate.is_enforced())
}
