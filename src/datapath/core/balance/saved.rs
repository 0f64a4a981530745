//! Saves the conntrack table, and restores it in the next daemon.
//!
//! The saved bytes are a format number, and then a record for each plain flow. After [`SECTION_SEPARATOR`] come the
//! other flows, with their ports for the backend. After a second [`SECTION_SEPARATOR`] come the switch's return paths.
//! Records have ages instead of times, because the next daemon has another clock. Reading stops at a record that cannot
//! be read, and keeps those before it.
//!
//! Return paths have no end mark, so the clients' affinities are found from the end:
//! a third separator, their records, the length of these in four bytes, and [`AFFINITY_TRAILER`].

use std::net::IpAddr;
use std::time::Duration;

use super::affinity::SavedAffinity;
use super::balancer::Balancer;
use super::context::SocketPair;
use super::flow::{ConntrackEntry, FlowOrigin, SavedFlow, SavedFlowWithPorts};
use super::slab::FlowIndex;
use crate::core::Now;
use crate::core::collections::map;
use crate::core::conntrack::{FlowSide, FlowTuple, SaveRank, select_for_checkpoint};
use crate::core::plan::PortId;
use crate::core::shard::{PerShard, ShardId};
use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

/// The number of the format that is written. [`read`] reads earlier formats too, so that connections
/// survive an upgrade.
const SAVED_FLOWS_FORMAT: u8 = 1;

/// The separator of sections. No record begins with these bytes: they are not a valid 32-bit varint.
const SECTION_SEPARATOR: [u8; 5] = [0xff; 5];

const AFFINITY_TRAILER: &[u8] = b"affinity";

/// How long after a restart the plan may be incomplete. During this time, restored flows keep
/// backends that the plan does not have yet.
const RESTORED_FLOW_GRACE: Duration = Duration::from_secs(60);

/// The parts of saved bytes.
#[derive(Default)]
struct SavedSections<'a> {
    /// All flows up to the first unreadable one.
    flows: Vec<SavedFlowWithPorts>,
    return_paths: &'a [u8],
    affinities: Vec<SavedAffinity>,
    is_damaged: bool,
}

fn read(bytes: &[u8]) -> SavedSections<'_> {
    match bytes.split_first() {
        None => SavedSections::default(),
        // A later format gets a number and a line of its own.
        Some((1, records)) => read_records(records),
        Some(_) => SavedSections { is_damaged: true, ..SavedSections::default() },
    }
}

/// Decodes the file of saved flows after its format number. At an unreadable flow, it returns the flows before that one
/// and sets `is_damaged`, so that their connections survive the restart.
fn read_records(mut rest: &[u8]) -> SavedSections<'_> {
    let mut flows = Vec::new();

    // The plain flows come first. After one separator (`later`) come all other flows, and after a
    // second one the return paths and affinities.
    let mut later = false;
    while !rest.is_empty() {
        if let Some(records) = rest.strip_prefix(&SECTION_SEPARATOR) {
            if later {
                let (return_paths, affinities) = split_affinities(records).unwrap_or((records, Vec::new()));
                return SavedSections { flows, return_paths, affinities, is_damaged: false };
            }
            rest = records;
            later = true;
            continue;
        }

        let record = match later {
            true => postcard::take_from_bytes(rest).ok(),
            false => take_plain_flow(rest),
        };
        let Some((flow, after)) = record else {
            return SavedSections { flows, is_damaged: true, ..SavedSections::default() };
        };
        flows.push(flow);
        rest = after;
    }
    SavedSections { flows, ..SavedSections::default() }
}

/// Reads a record of the first section, whose flows have the same ports before and after NAT.
fn take_plain_flow(bytes: &[u8]) -> Option<(SavedFlowWithPorts, &[u8])> {
    let (saved, rest): (SavedFlow, _) = postcard::take_from_bytes(bytes).ok()?;
    let inner = saved.ports;
    Some((SavedFlowWithPorts { saved, inner }, rest))
}

/// The return paths, and the affinities behind them. `None` if there are none, or they cannot be read.
fn split_affinities(bytes: &[u8]) -> Option<(&[u8], Vec<SavedAffinity>)> {
    let (rest, len) = bytes.strip_suffix(AFFINITY_TRAILER)?.split_last_chunk::<4>()?;
    let start = rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?;
    let (rest, records) = rest.split_at(start);

    let return_paths = rest.strip_suffix(&SECTION_SEPARATOR)?;
    Some((return_paths, postcard::from_bytes(records).ok()?))
}

/// Encodes flows, return paths and affinities for the next daemon. The result is empty if there is nothing to save.
///
/// The plain flows come first. The other flows, the return paths and the affinities follow in `later`, each section
/// behind a separator.
fn write(
    flows: &mut dyn Iterator<Item = SavedFlowWithPorts>,
    return_paths: &[u8],
    affinities: &[SavedAffinity],
) -> Vec<u8> {
    let mut out = vec![SAVED_FLOWS_FORMAT];
    let mut later = SECTION_SEPARATOR.to_vec();
    for record in flows {
        // Writing numbers and addresses to memory cannot fail.
        let (out, bytes) = match record.is_plain() {
            true => (&mut out, postcard::to_vec(&record.saved)),
            false => (&mut later, postcard::to_vec(&record)),
        };
        out.extend(bytes.unwrap_or_default());
    }

    if !return_paths.is_empty() || !affinities.is_empty() {
        later.extend(SECTION_SEPARATOR.iter().chain(return_paths));
    }

    // Return paths have no end mark, so a reader finds the affinities from the file's end, by their length and a
    // trailer.
    if !affinities.is_empty() {
        let records = postcard::to_vec(affinities).unwrap_or_default();
        later.extend(SECTION_SEPARATOR.iter().chain(&records));
        later.extend((records.len() as u32).to_le_bytes());
        later.extend(AFFINITY_TRAILER);
    }

    if later.len() > SECTION_SEPARATOR.len() {
        out.append(&mut later);
    }
    // The format number alone is not worth saving.
    if out.len() > 1 { out } else { Vec::new() }
}

/// Joins what the balancers of all shards have saved. The next daemon may have other shards.
pub fn join_saved(mut parts: Vec<Vec<u8>>) -> Vec<u8> {
    parts.retain(|part| !part.is_empty());
    if parts.len() == 1 {
        return parts.remove(0);
    }
    let parts: Vec<SavedSections> = parts.iter().map(|part| read(part)).collect();
    let return_paths: Vec<u8> = parts.iter().flat_map(|part| part.return_paths).copied().collect();
    let affinities: Vec<SavedAffinity> = parts.iter().flat_map(|part| &part.affinities).cloned().collect();
    write(&mut parts.into_iter().flat_map(|part| part.flows), &return_paths, &affinities)
}

/// Splits saved flows by the shards of their clients; the common shard gets the return paths. Also returns whether all
/// flows could be read.
pub fn split_saved_by_shard(bytes: &[u8], shard_of: &dyn Fn(Vni, IpAddr) -> ShardId) -> (PerShard<Vec<u8>>, bool) {
    let SavedSections { flows, return_paths, affinities, is_damaged } = read(bytes);
    let mut affinities_by_shard: PerShard<Vec<SavedAffinity>> = Default::default();
    for affinity in affinities {
        affinities_by_shard[shard_of(affinity.vni, affinity.client).index()].push(affinity);
    }

    let mut dealt: PerShard<Vec<SavedFlowWithPorts>> = Default::default();
    for flow in flows {
        let shard = flow.client().map_or(ShardId::COMMON, |(vni, client)| shard_of(vni, client));
        dealt[shard.index()].push(flow);
    }

    let parts = std::array::from_fn(|at| {
        let return_paths = if at == ShardId::COMMON.index() { return_paths } else { &[] };
        write(&mut std::mem::take(&mut dealt[at]).into_iter(), return_paths, &affinities_by_shard[at])
    });
    (parts, !is_damaged)
}

impl Balancer {
    /// Saves all flows for the next daemon. `edge` is the TAP of external clients.
    pub fn save(&self, edge: Option<PortId>, now: Now) -> Vec<u8> {
        self.save_with(&[], usize::MAX, edge, now)
    }

    /// Saves at most `limit` flows and as many affinities, with the switch's return paths between them.
    pub(crate) fn save_with(&self, return_paths: &[u8], limit: usize, edge: Option<PortId>, now: Now) -> Vec<u8> {
        let tracked = self.flows_to_save(limit, now);

        // This daemon may exit before the edge process has reported these.
        let unadopted = self.unadopted.values().filter(|flow| !flow.is_expired(now));

        let mut flows = tracked.into_iter().chain(unadopted).take(limit).map(|flow| flow.save(edge, now));
        let affinities: Vec<SavedAffinity> = self.affinity.save(now).take(limit).collect();
        write(&mut flows, return_paths, &affinities)
    }

    fn flows_to_save(&self, limit: usize, now: Now) -> Vec<&ConntrackEntry> {
        // Closed flows only keep new ones off ports in TIME-WAIT. On a busy host they are nearly all flows, and every
        // shard would fill each checkpoint with them.
        let with_closed = self.flows.len_of_host() <= limit;

        let ranked = (0..self.flows.end()).filter_map(|id| {
            let flow = self.flows.get(id)?;
            if (!with_closed && flow.state.is_closed()) || flow.is_expired(now) {
                return None;
            }
            let newer_flows = self.flows.serial().wrapping_sub(flow.number);
            Some((SaveRank::new(flow.save_priority(now), newer_flows.into()), id))
        });
        select_for_checkpoint(ranked, limit).into_iter().filter_map(|id| self.unless_replaced(id)).collect()
    }

    /// The flow `id`, unless it has ended and its client has another flow with the same ports by now.
    fn unless_replaced(&self, id: FlowIndex) -> Option<&ConntrackEntry> {
        let flow = self.flows.get(id)?;
        let (latest, _) = self.flows.find(&flow.original_tuple())?;
        if latest == id { Some(flow) } else { None }
    }

    /// A number that changes with each new flow, also a direct one.
    pub(crate) fn flow_serial(&self) -> u32 {
        self.flows.serial()
    }

    /// Restores the result of [`Balancer::save`], `elapsed` after it was saved. Returns the number
    /// of flows, and whether all could be read.
    ///
    /// External clients may have closed their flows since, and may reuse the ports. Such flows wait until the edge
    /// process reports the ones that are still open ([`Balancer::adopt`]).
    pub fn restore(&mut self, bytes: &[u8], elapsed: Duration, now: Now) -> (usize, bool) {
        self.restore_with(bytes, elapsed, now).0
    }

    /// As [`Balancer::restore`]. Also returns the bytes of the switch's return paths.
    pub(crate) fn restore_with<'a>(
        &mut self,
        bytes: &'a [u8],
        elapsed: Duration,
        now: Now,
    ) -> ((usize, bool), &'a [u8]) {
        let SavedSections { flows, return_paths, affinities, is_damaged } = read(bytes);
        for affinity in &affinities {
            self.affinity.restore(affinity, elapsed, now);
        }

        for flow in flows.iter().filter_map(|saved| ConntrackEntry::restore(saved, elapsed, now)) {
            match flow.is_outside() {
                true => drop(self.unadopted.insert(flow.original_tuple(), flow)),
                false => self.take_over(flow, now),
            }
        }
        let restored = self.flows.len() + self.unadopted.len();
        if restored > 0 {
            self.grace = Some(now + RESTORED_FLOW_GRACE);
        }
        ((restored, !is_damaged), return_paths)
    }

    /// Takes over the flow of an external client. The edge process knows its backend.
    pub fn adopt(&mut self, vni: Vni, protocol: u8, ends: SocketPair, backend: IpAddr, now: Now) {
        let client = ends.0.ip();
        let called = ends.1.ip();
        let ports = (ends.0.port(), ends.1.port());
        let opening = FlowOrigin { vni, port: None, protocol, client, called, ports };
        let flow = ConntrackEntry::of_edge(&opening, backend, now);
        let saved = self.unadopted.remove(&flow.original_tuple()).filter(|saved| saved.backend() == backend);
        self.take_over(saved.unwrap_or(flow), now);
        self.grace = Some(now + RESTORED_FLOW_GRACE);
    }

    /// Closes an external client's connection when the edge process reports its end. After a restart, the packets alone
    /// do not show the end, because one side's FIN may have passed before.
    pub fn close(&mut self, vni: Vni, ends: SocketPair) {
        let tuple = FlowTuple::between(vni, protocol::TCP, ends);
        if let Some((id, FlowSide::Client)) = self.flows.find(&tuple) {
            self.flows.close(id);
        }
    }

    /// Drops the saved flows that the edge process has not reported.
    pub(crate) fn all_adopted(&mut self) {
        self.unadopted = map::map(self.seed);
    }

    fn take_over(&mut self, flow: ConntrackEntry, now: Now) {
        // If two flows claim the same packets, the first stays.
        if !self.is_free(&flow, now) {
            return;
        }
        self.remove_colliding(&flow);
        self.scheduler_state((flow.vni, flow.called()), 0);
        let _ = self.flows.insert(flow, now); // fails if the table is full
    }
}
