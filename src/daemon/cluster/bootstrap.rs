//! Automatic bootstrap: joins or founds the configured cluster, retrying with backoff. See
//! [`crate::core::cluster::bootstrap`].

use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

use super::join::resolve;
use crate::api;
use crate::core::cluster::bootstrap::{BootstrapAnswer, BootstrapStep, decide, pause};
use crate::core::cluster::entry::ClusterSecret;
use crate::core::cluster::rpc::RpcRequest;
use crate::core::cluster::secret::token::JoinToken;
use crate::daemon::Control;
use crate::daemon::problem::{ActiveProblem, codes};
use crate::daemon::state::{DaemonState, random};
use crate::host::config::AutoJoinConfig;
use crate::host::error::{Error, blocking, failed};
use crate::host::{helper, peer_rpc, text};

/// The limit of concurrent DNS lookups. Each blocks a thread while the resolver does not answer.
const MAX_BOOTSTRAP_LOOKUPS: usize = 8;
/// How many unreachable hosts a message lists.
const MAX_LISTED_SILENT_HOSTS: usize = 5;
/// The most that is read of a token file, in bytes: more than a token has.
const MAX_TOKEN_FILE_LEN: u64 = 4096;

/// Starts the search for the configured cluster, unless this host is a member already. Call this
/// function before other hosts can connect.
pub(in crate::daemon) fn start(control: &Arc<Control>) -> Result<(), Error> {
    let Some(fleet) = control.options.fleet.clone() else { return Ok(()) };
    warn_if_exposed(&fleet.token_file);
    let token = read_token(&fleet.token_file);
    let state = control.lock();
    let machine = &state.host.machine;
    let same = token.map(|token| token.tag().0 == state.cluster.stored_identity.tag);
    let joined = machine.replica().members().count() > 1;
    if joined && matches!(same, Ok(false)) {
        tracing::warn!(
            "this host stays in its cluster, and {} has the token of another one: `vxmesh cluster token --quiet` \
             prints the right one",
            fleet.token_file.display()
        );
    }
    if joined || matches!(same, Ok(true)) || machine.removed_by().is_some() {
        return Ok(());
    }
    drop(state);
    control.change_nowait(|state| control.begin_to_wait(state))?;
    tokio::spawn(run(control.clone(), fleet));
    Ok(())
}

async fn run(control: Arc<Control>, fleet: AutoJoinConfig) {
    for round in 0.. {
        let attempt = attempt(&control, &fleet, round).await;
        if !control.lock().host.machine.is_waiting() {
            return;
        }
        if let Err(why) = attempt {
            control.lock().bootstrap_failure = Some(why.to_string());
        }
        let [chance] = random().unwrap_or_default();
        tokio::time::sleep(pause(round, chance)).await;
    }
}

/// Asks all hosts of the list once. Fails with the reason to wait.
async fn attempt(control: &Arc<Control>, fleet: &AutoJoinConfig, round: u32) -> Result<(), Error> {
    let path = fleet.token_file.clone();
    let token = blocking(move || read_token(&path)).await?;
    control.expect_token(&token);
    let lookups = Semaphore::new(MAX_BOOTSTRAP_LOOKUPS);
    let answers = join_all(fleet.join.iter().map(|host| ask(control, &token, host, &lookups))).await;
    let said: Vec<BootstrapAnswer> =
        answers.iter().map(|answer| *answer.as_ref().unwrap_or(&BootstrapAnswer::Nothing)).collect();
    let me = control.lock().host.machine.me();
    let control = control.clone();
    match decide(me, &said) {
        BootstrapStep::Join => {
            let all = fleet.join.iter().zip(said);
            let members = all.filter(|(_, said)| *said == BootstrapAnswer::Member).map(|(host, _)| host);
            let mut hosts: Vec<String> = members.cloned().collect();
            // A member that refuses this host is not the first to be asked again.
            let first = round as usize % hosts.len().max(1);
            hosts.rotate_left(first);
            let request = api::ClusterJoin { token: token.reveal().to_string(), hosts };
            blocking(move || control.cluster_join(request)).await.map(drop)
        }
        BootstrapStep::Found => blocking(move || control.found_cluster()).await,
        BootstrapStep::Wait => {
            let port = control.options.gossip_port;
            Err(Error::Failed(reason(&fleet.join, port, &answers)))
        }
    }
}

/// The answer of a host, or a few words on why there is none.
async fn ask(control: &Control, token: &JoinToken, host: &str, lookups: &Semaphore) -> Result<BootstrapAnswer, String> {
    let own = control.lock().host.machine.own().clone();
    let (name, port) = (host.to_owned(), control.options.gossip_port);
    let permit = lookups.acquire().await;
    let found = blocking(move || resolve(&name, port).map_err(Error::Failed)).await;
    drop(permit);
    let mut why = format!("{host} does not answer");
    for at in found.map_err(|_| format!("{host} has no address"))? {
        if is_own(host, at, &own.name, own.control) {
            return Ok(BootstrapAnswer::Waiting(control.lock().host.machine.me()));
        }
        match peer_rpc::join(&control.identity(), token, at, &RpcRequest::Ping).await {
            Ok(response) => match BootstrapAnswer::of(&response) {
                BootstrapAnswer::Nothing => why = format!("{host} was removed from the cluster"),
                answer => return Ok(answer),
            },
            Err(e) if peer_rpc::is_wrong_token(&e) => why = format!("{host} has another token"),
            Err(_) => {}
        }
    }
    Err(why)
}

/// Whether an address of a listed host is this host's. Debian's /etc/hosts gives the host's own
/// name a loopback address. A copied /etc/hosts may give one to another host's name.
fn is_own(listed: &str, at: SocketAddr, name: &str, control: SocketAddr) -> bool {
    let label = |name: &str| name.split(['.', ':']).next().unwrap_or_default().to_lowercase();
    at == control || (at.ip().is_loopback() && at.port() == control.port() && label(listed) == label(name))
}

/// Why the hosts of the list are no cluster yet, and what to do.
fn reason(hosts: &[String], port: u16, answers: &[Result<BootstrapAnswer, String>]) -> String {
    if hosts.is_empty() {
        return "this host waits for its cluster: run `vxmesh cluster invite` with its address on a member".to_owned();
    }
    let silent: Vec<&str> = answers.iter().filter_map(|a| a.as_ref().err()).map(|w| &**w).collect();
    if silent.is_empty() {
        let first = hosts.first().map_or("", |host| host);
        return format!("this host waits for its cluster: {first} is about to set it up");
    }
    let more = match silent.len().saturating_sub(MAX_LISTED_SILENT_HOSTS) {
        0 => String::new(),
        more => format!(", and {more} more"),
    };
    let named = silent[..silent.len().min(MAX_LISTED_SILENT_HOSTS)].join(", ");
    format!(
        "this host waits for its cluster: {named}{more}; start the daemons there with the same token, see that they \
         --advertise these addresses, and open UDP and TCP port {port}"
    )
}

fn read_token(path: &Path) -> Result<JoinToken, Error> {
    let mut saved = Zeroizing::new(Vec::new());
    let read = helper::open_settings(path).and_then(|file| file.take(MAX_TOKEN_FILE_LEN).read_to_end(&mut saved));
    let path = path.display();
    read.map_err(failed(format!("this host cannot join its cluster without the token in {path}")))?;
    let wrong = |why| Error::invalid(format!("this host cannot join its cluster by {path}: {why}"));
    let text = text::decode(&saved).map_err(wrong)?;
    JoinToken::parse(&text).map_err(|e| wrong(e.to_string()))
}

fn warn_if_exposed(path: &Path) {
    let others = |file: std::fs::Metadata| file.permissions().mode() & 0o007 != 0;
    if std::fs::metadata(path).is_ok_and(others) {
        let path = path.display();
        tracing::warn!(
            "every user of this host can open {path}, and whoever has the token can join the cluster: run \
             `chmod 600 {path}`"
        );
    }
}

/// The wait as `status` shows it.
pub(in crate::daemon) fn problem(state: &DaemonState) -> Option<ActiveProblem> {
    let problem = || state.bootstrap_failure.as_ref().map_or_else(codes::cluster_sought, codes::cluster_awaited);
    state.host.machine.is_waiting().then(problem)
}

/// Refuses the first network of a host that waits: the network would keep the host from joining.
pub(in crate::daemon) fn check_settled(state: &DaemonState) -> Result<(), Error> {
    match problem(state).filter(|_| state.host.tables.networks().next().is_none()) {
        None => Ok(()),
        Some(wait) => Err(Error::conflict(format!("no network can be created yet: {}", wait.what))),
    }
}

impl Control {
    /// Answers hosts that have this token from now on.
    fn expect_token(&self, token: &JoinToken) {
        self.change_nowait(|state| {
            if state.host.machine.is_waiting() {
                state.cluster.tag = token.tag();
                state.host.machine.set_token(self.now(), ClusterSecret(*token.psk()));
            }
        });
    }

    /// Founds the configured cluster, with this host as its first member. The host keeps its networks.
    pub(super) fn found_cluster(&self) -> Result<(), Error> {
        if self.options.fleet.as_ref().is_some_and(|fleet| fleet.join.is_empty()) {
            return Err(Error::conflict(
                "this host has the token of a cluster that may exist, and must not set up a second one: run `vxmesh \
                 cluster invite` on a member, or restart the daemon without token-file",
            ));
        }
        // No undo after a disk error: the host admits no members until the state is written.
        self.change_without_rollback(|state| {
            let cluster = &mut state.cluster;
            if cluster.stored_identity.tag == cluster.tag.0 {
                let why = problem(state).map_or_else(String::new, |wait| wait.what);
                return Err(Error::conflict(format!("no cluster can be set up yet: {why}")));
            }
            cluster.stored_identity.tag = cluster.tag.0;
            state.host.machine.set_waiting(false);
            state.journal.rewrite_all_entries();
            Ok(())
        })?;
        tracing::info!("set up the cluster of the configuration");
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
        let silent = |host: &String| Err(format!("{host} does not answer"));
        let all: Vec<_> = hosts.iter().map(silent).collect();
        let why = reason(&hosts, 7946, &all);
        assert!(why.contains("h4 does not answer, and 4 more;") && !why.contains("h5"), "{why}");
        assert!(reason(&hosts, 7946, &[Ok(BootstrapAnswer::Nothing)]).contains("h0 is about to set it up"));
    }

    #[test]
    fn a_token_file_is_read_as_people_save_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let token = JoinToken::new([7; 32], crate::core::cluster::secret::token::ClusterTag(*b"mesh1"));
        std::fs::write(file.path(), format!("{}\n", &*token.reveal())).unwrap();
        assert_eq!(read_token(file.path()).unwrap().psk(), token.psk());
        let saved = format!("\u{feff}To add a host, run:\r\n{}\r\n", &*token.reveal());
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
