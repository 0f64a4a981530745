//! systemd integration: readiness, status and watchdog messages, by the protocol of sd_notify(3).

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use nix::poll::{PollTimeout, poll};
use socket2::Socket;

/// Under a service manager, a failing daemon stays alive this long. systemd restarts it almost at once and without a
/// limit, so it would otherwise crash-loop many times a second.
const MIN_UPTIME_BEFORE_EXIT: Duration = Duration::from_secs(2);

/// See [`connect_before_confinement`].
static CONNECTED_SOCKET: OnceLock<Socket> = OnceLock::new();

/// Sends `state`, such as `READY=1`, to `$NOTIFY_SOCKET` if that is set.
pub(in crate::daemon) fn notify(state: &str) {
    if let Err(e) = send(state, 0) {
        tracing::warn!("cannot send {state} to the service manager: {e}");
    }
}

/// A non-blocking [`notify`] for periodic messages. The message is lost if the manager is not reading, as during its
/// own reload.
pub(in crate::daemon) fn try_notify(state: &str) {
    if let Err(e) = send(state, libc::MSG_DONTWAIT) {
        tracing::debug!("cannot send {state} to the service manager: {e}");
    }
}

/// Landlock lets a confined daemon send to an abstract address only through a socket that is connected already. A
/// socket at a path is connected anew for each message, since the manager may have replaced it.
pub(in crate::daemon) fn connect_before_confinement() {
    let Some(address) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if !address.as_encoded_bytes().starts_with(b"@") {
        return;
    }

    // `notify` meets the same error, and logs it.
    if let Ok(socket) = connect(&address) {
        CONNECTED_SOCKET.get_or_init(|| socket);
    }
}

fn send(state: &str, flags: libc::c_int) -> io::Result<()> {
    let Some(address) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    match CONNECTED_SOCKET.get() {
        Some(socket) => socket.send_with_flags(state.as_bytes(), flags)?,
        None => connect(&address)?.send_with_flags(state.as_bytes(), flags)?,
    };
    Ok(())
}

fn connect(address: &std::ffi::OsStr) -> io::Result<Socket> {
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address_of(address)?)?;
    Ok(socket.into())
}

/// The unit's `WatchdogSec`, if the service manager watches this process: sd_watchdog_enabled(3).
pub(in crate::daemon) fn watchdog_timeout() -> Option<Duration> {
    let is_ours = env_number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    env_number("WATCHDOG_USEC").filter(|usec| is_ours && *usec > 0).map(Duration::from_micros)
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Reports why the daemon exits, for `systemctl status`. Then waits until `MIN_UPTIME_BEFORE_EXIT` has passed since
/// `started`, or a signal arrives.
pub fn give_up(started: Instant, why: &str) {
    // A newline would start another assignment in the message.
    notify(&format!("STATUS={}", why.replace('\n', " ")));
    let left = MIN_UPTIME_BEFORE_EXIT.saturating_sub(started.elapsed());
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        // Unlike `thread::sleep`, poll(2) is not resumed after a signal handler has run.
        let _ = poll(&mut [], PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO));
    }
}

/// A leading `@` means an address in the abstract namespace: see unix(7).
fn address_of(text: &std::ffi::OsStr) -> io::Result<SocketAddr> {
    match text.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(text),
    }
}
