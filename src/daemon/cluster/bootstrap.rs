//! Automatic bootstrap: joins or founds the configured cluster, retrying with backoff. See
//! [`vxmesh_controlplane::cluster::bootstrap`].

use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::sync::Semaphore;
use vxmesh_controlplane::cluster::bootstrap::{AddressAnswer, BootstrapAnswer, BootstrapRound, BootstrapStep, pause};
use vxmesh_controlplane::cluster::entry::ClusterSecret;
use vxmesh_controlplane::cluster::rpc::RpcRequest;
use vxmesh_controlplane::cluster::secret::token::JoinToken;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_datapath::core::hidden::{is_candidate, is_in_name_range};
use zeroize::Zeroizing;

use super::join::resolve;
use crate::api;
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::{DaemonState, random};
use crate::host::config::AutoJoinConfig;
use crate::host::error::{Error, failed};
use crate::host::helper;
use crate::host::net::netlink::Netlink;
use crate::host::net::peer_rpc;
use crate::host::os::text;
use crate::host::thread_pools::blocking;

/// The limit of concurrent DNS lookups. Each blocks a thread while the resolver does not answer.
const MAX_BOOTSTRAP_LOOKUPS: usize = 8;
/// The most addresses of one name that are asked. All hosts take the same ones.
const MAX_ADDRESSES_PER_NAME: usize = 32;
/// How many unreachable hosts a message lists.
const MAX_LISTED_SILENT_HOSTS: usize = 5;
/// The most that is read of a token file, in bytes: more than a token has.
const MAX_TOKEN_FILE_LEN: u64 = 4096;

/// Starts the task that joins or founds the configured cluster, unless this host is a member already. `options.fleet`
/// has the settings for this automatic join. Call this function before other hosts can connect.
pub(in crate::daemon) fn start(control: &Arc<Control>) -> Result<(), Error> {
    let Some(fleet) = control.options.fleet.clone() else { return Ok(()) };
    warn_if_exposed(&fleet.token_file);
    let token = read_token(&fleet.token_file);

    // There is nothing to join if this host has peers, is in the token's cluster already, or was removed. A tag is a
    // cluster's random id, which its token carries.
    let state = control.lock();
    let machine = &state.node.machine;
    let is_own_token = token.map(|token| token.tag().0 == state.cluster.stored_identity.tag);
    let has_joined = machine.replica().members().count() > 1;
    if has_joined && matches!(is_own_token, Ok(false)) {
        tracing::warn!(
            "this host is staying in its cluster, but {} contains another cluster's token: run `vxmesh cluster token \
             --quiet` to get the correct token",
            fleet.token_file.display()
        );
    }
    if has_joined || matches!(is_own_token, Ok(true)) || machine.removed_by().is_some() {
        return Ok(());
    }
    drop(state);

    // Until the task has joined or founded the cluster, this host waits: it admits no members.
    control.change_nowait(|state| control.begin_to_wait(state))?;
    tokio::spawn(run(control.clone(), fleet));
    Ok(())
}

/// Restarts the automatic join if this host has founded a cluster, and then finds another one with the same token. That
/// happens only while it has no peers and no networks, so that it loses nothing by joining the other.
pub(super) async fn resume(control: &Arc<Control>) -> Result<(), Error> {
    // `fleet` has the settings of the automatic join. Without them, joining is up to the user.
    let Some(fleet) = control.options.fleet.clone() else { return Ok(()) };
    if !control.lock().node.machine.should_join_other_cluster(control.now()) {
        return Ok(());
    }

    // After `cluster leave` or a rotation, the file has a token that this host has given up.
    let path = fleet.token_file.clone();
    let configured = blocking(move || read_token(&path)).await?;
    if control.token().is_none_or(|token| token.psk() != configured.psk()) {
        return Ok(());
    }

    let unfounded_tag = random()?;
    let is_resumed = control.change_nowait(|state| {
        // Check again, since the lock was not held while the file was read.
        if !state.node.machine.should_join_other_cluster(control.now()) {
            return false;
        }
        // A tag is a cluster's random id, which its token carries. Replace the stored one, or this host would still
        // count as a member of the token's cluster. While it is waiting to join, it admits no members.
        state.cluster.stored_identity.tag = unfounded_tag;
        state.bootstrap_failure = None;
        state.node.machine.set_waiting(true);
        true
    });
    if is_resumed {
        tracing::info!("this host is leaving its empty cluster to join another one with the same token");
        tokio::spawn(run(control.clone(), fleet));
    }
    Ok(())
}

async fn run(control: Arc<Control>, fleet: AutoJoinConfig) {
    for round in 0.. {
        let attempt = attempt(&control, &fleet, round).await;
        if !control.lock().node.machine.is_waiting() {
            return;
        }
        if let Err(why) = attempt {
            control.lock().bootstrap_failure = Some(why.to_string());
        }
        let [chance] = random().unwrap_or_default();
        tokio::time::sleep(pause(round, chance)).await;
    }
}

/// Makes one attempt at auto-join, in which hosts that share a token and a list of hosts (`fleet`) form a cluster by
/// themselves. Polls the hosts, and by their answers either joins an existing cluster or founds it. If it is too early
/// for both, the error says what this host waits for. `round` counts the attempts.
async fn attempt(control: &Arc<Control>, fleet: &AutoJoinConfig, round: u32) -> Result<(), Error> {
    let path = fleet.token_file.clone();
    let token = blocking(move || read_token(&path)).await?;
    // From now on, answer the polls of other hosts that have this token.
    control.expect_token(&token);

    let (answers, replies) = poll_hosts(control, &token, &fleet.join).await?;
    let control = control.clone();
    match answers.step() {
        BootstrapStep::Join => {
            let hosts = members_to_ask(&answers, round);
            let request = api::ClusterJoin { token: token.reveal().to_string(), hosts };
            // The request has only addresses. Save the listed DNS names too, by which members can be found again.
            let names = fleet.join.clone();
            blocking(move || control.cluster_join(request).and_then(|_| control.keep_join_hosts(&names))).await
        }
        BootstrapStep::Found => blocking(move || control.found_cluster()).await,
        BootstrapStep::Wait => Err(why_waiting(&answers, &fleet.join, &replies, control.options.gossip_port)),
    }
}

/// Polls the listed `hosts`, and the hosts of other clusters that it has met lately, which may not be on the list.
/// Returns all answers, and the replies of each listed host, which also say why it has given none.
async fn poll_hosts(
    control: &Arc<Control>,
    token: &JoinToken,
    hosts: &[String],
) -> Result<(BootstrapRound, Vec<Vec<Reply>>), Error> {
    let replies = ask_all_listed(control, token, hosts).await?;
    let sighted = control.lock().node.machine.sighted_hosts(control.now());
    let callers = join_all(sighted.into_iter().map(|at| ask_caller(control, token, at))).await;

    let answers = {
        let machine = &control.lock().node.machine;
        let listed = replies.iter().map(|of_host| of_host.iter().map(Reply::answer).collect()).collect();
        BootstrapRound { me: machine.me(), is_ipv4: machine.own().control.is_ipv4(), listed, callers }
    };
    Ok((answers, replies))
}

/// The members that have answered, beginning with another one in each round: a refusal ends the join, so one member
/// that always refuses would otherwise keep this host out.
fn members_to_ask(answers: &BootstrapRound, round: u32) -> Vec<String> {
    let mut hosts: Vec<String> = answers.members().iter().map(SocketAddr::to_string).collect();
    let first = round as usize % hosts.len().max(1);
    hosts.rotate_left(first);
    hosts
}

/// Asks all addresses of all `hosts` at once. Returns the replies of each host.
async fn ask_all_listed(control: &Arc<Control>, token: &JoinToken, hosts: &[String]) -> Result<Vec<Vec<Reply>>, Error> {
    let lister = control.clone();
    let local = blocking(move || lister.own.run(|| Netlink::open()?.addresses())).await?;
    let local: Vec<IpAddr> = local.iter().map(|address| address.net.addr()).collect();

    let resolved = hosts.iter().zip(resolve_all(control, hosts).await);
    Ok(join_all(resolved.map(|(host, addresses)| ask_listed(control, token, host, addresses, &local))).await)
}

/// Why a round has neither found a cluster nor lets this host found one. `replies` are those of each of `hosts`.
fn why_waiting(answers: &BootstrapRound, hosts: &[String], replies: &[Vec<Reply>], port: u16) -> Error {
    if answers.callers.iter().any(|caller| is_in_name_range(caller.at.ip())) {
        return Error::conflict(
            "this host is waiting for its cluster, whose members are behind NAT: on one of them, run `vxmesh cluster \
             invite HOST` with this host's address",
        );
    }

    let mut silent = Vec::new();
    for (host, replies) in hosts.iter().zip(replies) {
        silent.extend(silences(answers, host, replies));
    }
    for caller in answers.callers.iter().filter(|caller| caller.answer == BootstrapAnswer::Nothing) {
        silent.push(format!(
            "the member at {} can connect to this host, but does not answer connections from it",
            caller.at
        ));
    }
    Error::Failed(reason(hosts, port, &silent))
}

/// The addresses of each host, those of this host's family first. A name that cannot be resolved has none.
pub(super) async fn resolve_all(control: &Control, hosts: &[String]) -> Vec<Vec<SocketAddr>> {
    let is_ipv4 = control.lock().vtep().is_ipv4();
    let port = control.options.gossip_port;
    let permits = Semaphore::new(MAX_BOOTSTRAP_LOOKUPS);
    join_all(hosts.iter().cloned().map(|host| resolve_listed(&permits, host, port, is_ipv4))).await
}

async fn resolve_listed(permits: &Semaphore, host: String, port: u16, is_ipv4: bool) -> Vec<SocketAddr> {
    let _permit = permits.acquire().await;
    let resolved = blocking(move || resolve(&host, port).map_err(Error::Failed)).await;
    let mut addresses = resolved
        .inspect_err(|error| tracing::debug!("cannot join through a host listed in `join`: {error}"))
        .unwrap_or_default();

    addresses.order_by_key(|at| (at.is_ipv4() != is_ipv4, *at));
    addresses.dedup();
    addresses.truncate(MAX_ADDRESSES_PER_NAME);
    addresses
}

/// What an address has answered, or a few words on why it has not.
struct Reply {
    at: SocketAddr,
    result: Result<BootstrapAnswer, &'static str>,
}

const NO_ANSWER: &str = "does not answer";

impl Reply {
    fn answer(&self) -> AddressAnswer {
        AddressAnswer { at: self.at, answer: self.result.unwrap_or(BootstrapAnswer::Nothing) }
    }
}

/// Asks all addresses of a listed host. `local` are those of this host's interfaces.
async fn ask_listed(
    control: &Control,
    token: &JoinToken,
    host: &str,
    addresses: Vec<SocketAddr>,
    local: &[IpAddr],
) -> Vec<Reply> {
    let (me, own) = {
        let machine = &control.lock().node.machine;
        (machine.me(), machine.own().clone())
    };

    // This host does not ask itself: neither at its advertised address, nor at a second one that its name has.
    let is_own_name = addresses.iter().any(|at| is_own(host, *at, &own.name, own.control));
    let (here, elsewhere): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|at| {
        let is_local =
            local.contains(&at.ip()) && at.port() == own.control.port() && at.is_ipv4() == own.vtep.is_ipv4();
        is_own(host, *at, &own.name, own.control) || is_own_name && is_local
    });
    let mut replies = join_all(elsewhere.into_iter().map(|at| ask(control, token, at))).await;
    replies.extend(here.into_iter().map(|at| Reply { at, result: Ok(BootstrapAnswer::Waiting(me)) }));
    replies
}

async fn ask_caller(control: &Control, token: &JoinToken, at: SocketAddr) -> AddressAnswer {
    if !is_candidate(at) {
        return AddressAnswer { at, answer: BootstrapAnswer::Nothing };
    }
    ask(control, token, at).await.answer()
}

async fn ask(control: &Control, token: &JoinToken, at: SocketAddr) -> Reply {
    let result = match peer_rpc::join(&control.identity(), token, at, &RpcRequest::Ping).await {
        Ok(response) => {
            control.with_machine(|machine, now| machine.surveyed(now, at, &response));
            match BootstrapAnswer::of(&response) {
                BootstrapAnswer::Nothing => Err("was removed from the cluster"),
                answer => Ok(answer),
            }
        }
        Err(e) if peer_rpc::is_wrong_token(&e) => Err("has a different token"),
        Err(_) => Err(NO_ANSWER),
    };
    Reply { at, result }
}

/// A few words on each host of a listed name that has not answered.
fn silences(round: &BootstrapRound, host: &str, replies: &[Reply]) -> Vec<String> {
    if replies.is_empty() {
        return vec![format!("{host} has no address")];
    }
    let counted = round.hosts_among(&Vec::from_iter(replies.iter().map(Reply::answer)));
    if counted.is_empty() {
        let telling = replies.iter().filter_map(|reply| reply.result.err()).find(|why| *why != NO_ANSWER);
        return vec![format!("{host} {}", telling.unwrap_or(NO_ANSWER))];
    }
    let replies = replies.iter().filter(|reply| counted.contains(&reply.answer()));
    replies.filter_map(|reply| Some(format!("{host} at {} {}", reply.at.ip(), reply.result.err()?))).collect()
}

/// Whether an address of a listed host is this host's. Debian's /etc/hosts gives the host's own
/// name a loopback address. A copied /etc/hosts may give one to another host's name.
fn is_own(listed: &str, at: SocketAddr, name: &str, control: SocketAddr) -> bool {
    at == control || (at.ip().is_loopback() && at.port() == control.port() && first_label(listed) == first_label(name))
}

/// A host's name without its domain and port, in lower case.
fn first_label(name: &str) -> String {
    name.split(['.', ':']).next().unwrap_or_default().to_lowercase()
}

/// Why the hosts of the list are no cluster yet, and what to do.
fn reason(hosts: &[String], port: u16, silent: &[String]) -> String {
    if hosts.is_empty() {
        return "this host is waiting for its cluster: on a member, run `vxmesh cluster invite HOST` with this host's \
            address"
            .to_owned();
    }
    if silent.is_empty() {
        let first = hosts.first().map_or("", |host| host);
        return format!("this host is waiting for its cluster: {first} is about to set it up");
    }
    let more = match silent.len().saturating_sub(MAX_LISTED_SILENT_HOSTS) {
        0 => String::new(),
        more => format!(", and {more} more"),
    };
    let named = silent[..silent.len().min(MAX_LISTED_SILENT_HOSTS)].join(", ");
    format!(
        "this host is waiting for its cluster: {named}{more}; start the daemons on those hosts with the same token, \
         check that they --advertise these addresses, and open UDP and TCP port {port}"
    )
}

pub(super) fn read_token(path: &Path) -> Result<JoinToken, Error> {
    let mut saved = Zeroizing::new(Vec::new());
    let read = helper::open_settings(path).and_then(|file| file.take(MAX_TOKEN_FILE_LEN).read_to_end(&mut saved));
    let path = path.display();
    read.map_err(failed(format!("this host cannot join its cluster without the token in {path}")))?;

    let token = text::decode(&saved).and_then(|text| JoinToken::parse(&text).map_err(|error| error.to_string()));
    token.map_err(|why| Error::invalid(format!("this host cannot join its cluster using {path}: {why}")))
}

fn warn_if_exposed(path: &Path) {
    let is_open_to_others = std::fs::metadata(path).is_ok_and(|file| file.permissions().mode() & 0o007 != 0);
    if is_open_to_others {
        let path = path.display();
        tracing::warn!(
            "every user on this host can read {path}, and anyone with the token can join the cluster: run `chmod 600 \
             {path}`"
        );
    }
}

/// The wait as `status` shows it.
pub(in crate::daemon) fn problem(state: &DaemonState) -> Option<ActiveProblem> {
    if !state.node.machine.is_waiting() {
        return None;
    }
    Some(state.bootstrap_failure.as_ref().map_or_else(codes::cluster_sought, codes::cluster_awaited))
}

/// Refuses the first network of a host that waits: the network would keep the host from joining.
pub(in crate::daemon) fn check_settled(state: &DaemonState) -> Result<(), Error> {
    match problem(state).filter(|_| state.node.tables.networks().next().is_none()) {
        None => Ok(()),
        Some(wait) => Err(Error::conflict(format!("cannot create a network yet: {}", wait.what))),
    }
}

impl Control {
    /// Answers hosts that have this token from now on.
    fn expect_token(&self, token: &JoinToken) {
        self.change_nowait(|state| {
            if state.node.machine.is_waiting() {
                state.cluster.tag = token.tag();
                state.node.machine.set_token(self.now(), ClusterSecret(*token.psk()));
            }
        });
    }

    /// Founds the configured cluster, with this host as its first member. The host keeps its networks.
    pub(super) fn found_cluster(&self) -> Result<(), Error> {
        if self.options.fleet.as_ref().is_some_and(|fleet| fleet.join.is_empty()) {
            return Err(Error::conflict(
                "this host has the token of a cluster that may already exist, so it will not set up a second one: run \
                 `vxmesh cluster invite HOST` on a member, or restart the daemon without token-file",
            ));
        }
        // No undo after a disk error: the host admits no members until the state is written.
        self.change_without_rollback(|state| {
            let cluster = &mut state.cluster;
            if cluster.stored_identity.tag == cluster.tag.0 {
                let why = problem(state).map_or_else(String::new, |wait| wait.what);
                return Err(Error::conflict(format!("cannot set up a cluster yet: {why}")));
            }
            cluster.stored_identity.tag = cluster.tag.0;
            state.node.machine.set_waiting(false);
            state.journal.rewrite_all_entries();
            Ok(())
        })?;
        tracing::info!("set up the cluster described in the configuration");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_knows_itself_on_the_list() {
        let own =
            |listed: &str, at: &str| is_own(listed, at.parse().unwrap(), "host-a", "192.0.2.1:7946".parse().unwrap());
        assert!(own("192.0.2.1", "192.0.2.1:7946"));
        assert!(own("Host-A.example:7946", "127.0.1.1:7946"));
        assert!(!own("host-b", "127.0.1.1:7946"), "a copied /etc/hosts");
        assert!(!own("host-a", "127.0.1.1:7947"), "another daemon of this machine");
        assert!(!own("host-a", "192.0.2.2:7946"));
    }

    #[test]
    fn the_reason_names_a_few_hosts() {
        let hosts: Vec<String> = (0..9).map(|n| format!("h{n}")).collect();
        let silent = |host: &String| format!("{host} does not answer");
        let all: Vec<_> = hosts.iter().map(silent).collect();
        let why = reason(&hosts, 7946, &all);
        assert!(why.contains("h4 does not answer, and 4 more;") && !why.contains("h5"), "{why}");
        assert!(reason(&hosts, 7946, &[]).contains("h0 is about to set it up"));
    }

    #[test]
    fn a_token_file_is_read_as_people_save_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let token = JoinToken::new([7; 32], vxmesh_controlplane::cluster::secret::token::ClusterTag(*b"mesh1"));
        std::fs::write(file.path(), format!("{}\n", *token.reveal())).unwrap();
        assert_eq!(read_token(file.path()).unwrap().psk(), token.psk());
        let saved = format!("\u{feff}To add a host, run:\r\n{}\r\n", *token.reveal());
        let saved: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(file.path(), saved).unwrap();
        assert_eq!(read_token(file.path()).unwrap().psk(), token.psk());
        std::fs::write(file.path(), "secret").unwrap();
        let why = read_token(file.path()).unwrap_err().to_string();
        assert!(why.contains("not a join token") && !why.contains("secret"), "{why}");
        let why = read_token(Path::new("/no/token")).unwrap_err().to_string();
        assert!(why.contains("/no/token"), "{why}");
    }
}
