//! The service manager that has started the daemon, if there is one: sd_notify(3).

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

use nix::poll::{PollTimeout, poll};

/// A managed daemon that fails lives at least this long. systemd starts it again a moment later,
/// for ever, and without this time would do so many times a second.
const LEAST_LIFE: Duration = Duration::from_secs(2);

/// Sends a state to the service manager.
pub(super) fn notify(state: &str) {
    let Some(address) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let sent =
        address_of(&address).and_then(|address| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address));
    if let Err(e) = sent {
        tracing::warn!("cannot tell the service manager {state}: {e}");
    }
}

/// As [`notify`], for a state that repeats. It is lost if the manager does not read, as during its reload.
pub(super) fn try_notify(state: &str) {
    let Some(address) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let sent = address_of(&address).and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        socket.send_to_addr(state.as_bytes(), &address)
    });
    if let Err(e) = sent {
        tracing::debug!("cannot tell the service manager {state}: {e}");
    }
}

/// The unit's `WatchdogSec`, if the service manager watches this process: sd_watchdog_enabled(3).
pub(super) fn watchdog_timeout() -> Option<Duration> {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let is_ours = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    number("WATCHDOG_USEC").filter(|usec| is_ours && *usec > 0).map(Duration::from_micros)
}

/// Tells the service manager why the daemon ends, for `systemctl status`. Then waits, if the daemon
/// has `started` only just. A signal ends the wait.
pub fn give_up(started: Instant, why: &str) {
    // Each line would be a state of its own.
    notify(&format!("STATUS={}", why.replace('\n', " ")));
    let left = LEAST_LIFE.saturating_sub(started.elapsed());
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        // Unlike a sleep, this ends with a signal that has a handler.
        let _ = poll(&mut [], PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO));
    }
}

/// A leading `@` stands for the zero byte of an abstract address.
fn address_of(text: &std::ffi::OsStr) -> io::Result<SocketAddr> {
    match text.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(text),
    }
}
