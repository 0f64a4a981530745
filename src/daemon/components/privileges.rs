//! `--user`: starts the root helper, gives up root, and ties the two processes' lives together.

use std::process::Child;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use nix::unistd::geteuid;
use vxmesh_datapath::workers;

use crate::api;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::monitor::systemd;
use crate::host::config::DaemonOptions;
use crate::host::config::user_dirs::UserDirs;
use crate::host::error::{Error, failed};
use crate::host::helper;
use crate::host::helper::protocol::HelperSetup;
use crate::host::os::descriptors;
use crate::host::privsep::confinement::{self, data_dir};
use crate::host::storage::data_path;

/// The helper only removes some sockets before it exits.
const HELPER_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static CONFINEMENT: OnceLock<api::Confinement> = OnceLock::new();
static IS_ENDING: AtomicBool = AtomicBool::new(false);

/// Dropping this ends the root helper, and waits for it.
pub(in crate::daemon) struct HelperGuard {
    ended: Receiver<()>,
}

/// Gives up root for `--user`: starts a helper process that stays root for the few privileged operations, and then
/// confines this process as user `name`. The process must still have only one thread, because Linux keeps privileges
/// per thread.
///
/// Returns the helper's guard. If `name` is `root`, changes nothing and returns `None`: that is how a configuration
/// overrides `--default-user`.
pub(in crate::daemon) fn drop_root(
    name: &str,
    options: &DaemonOptions,
    socket_group: Option<u32>,
) -> Result<Option<HelperGuard>, Error> {
    // The uid alone does not prove root: under `podman unshare`, a plain user has uid 0. `UserDirs::find` detects that
    // case.
    if !geteuid().is_root() || UserDirs::find().is_some() {
        return Err(Error::Setup(format!("only root can switch to user {name:?}: run this as root, or omit --user")));
    }
    if name == "root" {
        return Ok(None);
    }

    let user = confinement::find_user(name)?;
    let dir = &options.data_dir;
    let token_file = options.fleet.as_ref().map(|fleet| fleet.token_file.clone());
    // Let the user's group write the data directory, and keep the directory open for use after root is given up.
    data_dir::share(dir, user.gid.as_raw(), &options.config_file)?;
    data_path::pin(dir).map_err(failed(format!("cannot open the data directory {}", dir.display())))?;

    let setup = HelperSetup {
        data_dir: dir.clone(),
        api_socket: options.socket.clone(),
        socket_group,
        dockerd: options.docker.clone(),
        readable: token_file.into_iter().chain([options.config_file.clone()]).collect(),
        flow_log: options.flow_log.clone(),
    };
    let helper = helper::start(&setup, options.log_format.name()).map_err(failed("cannot start the root helper"))?;

    // The confined process cannot create io_uring instances, so create the workers' rings now. Each costs a file
    // descriptor, so do it only for the workers that the limit on open files lets start.
    workers::reserve_rings(descriptors::workers_within_limit(options.workers));
    systemd::connect_before_confinement();

    let confinement = confinement::confine(&user, &[dir]).map_err(|e| {
        Error::Setup(format!(
            "cannot switch to user {name:?} ({e}): give the daemon CAP_SETUID and CAP_SETGID, or omit --user"
        ))
    })?;
    CONFINEMENT.get_or_init(|| confinement);
    // From now on, the daemon exits if the helper dies, since only root could start another.
    watch(helper).map(Some)
}

/// Ends the daemon if the helper ends first: only root could start another.
fn watch(mut helper: Child) -> Result<HelperGuard, Error> {
    let started = Instant::now();
    let (tell, ended) = mpsc::channel();
    let thread = thread::Builder::new().name("helper-end".to_owned()).spawn(move || {
        let how = helper.wait().map_or_else(|e| e.to_string(), |status| status.to_string());
        if !IS_ENDING.load(Relaxed) {
            let why = format!("the root helper exited ({how}), so the daemon is exiting too: start the daemon again");
            tracing::error!("{why}");
            systemd::give_up(started, &why);
            std::process::exit(1);
        }
        drop(tell);
    });
    thread.map_err(failed("cannot start a thread"))?;
    Ok(HelperGuard { ended })
}

impl Drop for HelperGuard {
    fn drop(&mut self) {
        IS_ENDING.store(true, Relaxed);
        if let Some(client) = helper::client() {
            client.hang_up();
        }
        let _ = self.ended.recv_timeout(HELPER_EXIT_TIMEOUT);
    }
}

/// `None` without `--user`.
pub(in crate::daemon) fn in_force() -> Option<api::Confinement> {
    CONFINEMENT.get().cloned()
}

pub(in crate::daemon) fn problem() -> Option<ActiveProblem> {
    CONFINEMENT.get()?.seccomp_error.as_ref().map(codes::seccomp_missing)
}
