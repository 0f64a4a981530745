//! The event log behind `vxmesh events`: a ring buffer of log records at level INFO and above. Nodes fetch each other's
//! events, so any node can show those of the whole cluster.
//!
//! `tracing` has one subscriber per process, so the buffer is a static.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};

use crate::api;
use crate::daemon::Control;
use crate::daemon::cluster::verbs::find_node;
use crate::daemon::shared::fan_out::MAX_CONCURRENT_CALLS;
use crate::daemon::shared::state::locked;
use crate::host::error::Error;

const MAX_LOGGED_EVENTS: usize = 1000;
/// Counts messages and fields only.
const MAX_EVENT_LOG_BYTES: usize = 256 << 10;
/// The long-poll timeout for API clients. Shorter than the request timeout of `client::ProxyClient`.
const EVENT_POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// The long-poll timeout for peers.
const PEER_EVENT_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Beyond this many long-polling peers, a request is answered at once.
const MAX_EVENT_POLLERS: usize = 32;
/// How long a peer is long-polled if there are more peers than calls at a time. Then the next one has its turn.
const SHARED_EVENT_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request for a peer's events waits for its turn.
const EVENT_TURN_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest response accepted from a peer: enough for [`MAX_EVENT_LOG_BYTES`] of escaped text.
const MAX_EVENTS_JSON: usize = 2 << 20;

static EVENT_LOG: EventLog = EventLog::new();
static EVENT_POLLERS: Semaphore = Semaphore::const_new(MAX_EVENT_POLLERS);
/// `vxmesh events` asks for the events of all hosts at once.
static EVENT_CALLS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_CALLS);

/// A ring buffer, bounded in events and in bytes.
struct EventLog {
    kept: Mutex<EventRing>,
    news: Notify,
}

struct EventRing {
    events: VecDeque<api::Event>,
    bytes: usize,
    last: u64,
}

impl EventLog {
    const fn new() -> EventLog {
        let kept = EventRing { events: VecDeque::new(), bytes: 0, last: 0 };
        EventLog { kept: Mutex::new(kept), news: Notify::const_new() }
    }

    /// Events with a higher id than `after`, the oldest first.
    fn after(&self, after: u64) -> Vec<api::Event> {
        let kept = locked(&self.kept);
        let start = kept.events.partition_point(|event| event.id <= after);
        kept.events.range(start..).cloned().collect()
    }

    /// As [`EventLog::after`], but waits for an event if there is none; empty if none comes.
    async fn wait(&self, after: u64, timeout: Duration) -> Vec<api::Event> {
        let end = Instant::now() + timeout;
        loop {
            // Create the future before the check, so that an event in between is not missed.
            let news = self.news.notified();
            let events = self.after(after);
            if !events.is_empty() || timeout_at(end, news).await.is_err() {
                return events;
            }
        }
    }

    fn add(&self, mut event: api::Event, now: SystemTime) {
        let since = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let mut kept = locked(&self.kept);
        // Ids are timestamps so that they keep rising across restarts. `max` covers a clock that was set back.
        event.id = u64::try_from(since.as_micros()).unwrap_or(u64::MAX).max(kept.last + 1);
        kept.last = event.id;
        kept.bytes += size(&event);
        kept.events.push_back(event);
        while (kept.events.len() > MAX_LOGGED_EVENTS || kept.bytes > MAX_EVENT_LOG_BYTES)
            && let Some(oldest) = kept.events.pop_front()
        {
            kept.bytes -= size(&oldest);
        }
        drop(kept);
        self.news.notify_waiters();
    }
}

impl Control {
    /// Events of this host. With `after`, those with a higher id; waits if there is none.
    pub(in crate::daemon) async fn events(&self, after: Option<u64>) -> Vec<api::Event> {
        let mut events = match after {
            Some(after) => EVENT_LOG.wait(after, EVENT_POLL_TIMEOUT).await,
            None => EVENT_LOG.after(0),
        };
        for event in &mut events {
            event.node.clone_from(&self.options.name);
        }
        events
    }

    /// Handles a peer's [`RpcRequest::Events`].
    pub(in crate::daemon) async fn answer_events(&self, after: Option<u64>) -> RpcResponse {
        let events = match (after, EVENT_POLLERS.try_acquire()) {
            (Some(after), Ok(_permit)) => EVENT_LOG.wait(after, PEER_EVENT_POLL_TIMEOUT).await,
            (after, _) => EVENT_LOG.after(after.unwrap_or_default()),
        };
        match serde_json::to_string(&events) {
            Ok(json) => RpcResponse::Events(json),
            Err(e) => RpcResponse::Refused(format!("cannot encode the events as JSON: {e}")),
        }
    }

    /// Returns the events of the host `node`, for the `events` command: from the local log if that is this host, else
    /// by an RPC. With `after`, this is a long poll for events with a higher id, and may return none.
    pub(in crate::daemon) async fn events_of(&self, node: &str, after: Option<u64>) -> Result<Vec<api::Event>, Error> {
        let (name, is_here, contact) = {
            let state = self.lock();
            let id = find_node(&state, node)?;
            let machine = &state.node.machine;
            let contact = machine.contact(&id).filter(|_| machine.down_since(&id).is_none());
            (machine.name_of(&id), id == machine.me(), contact)
        };
        if is_here {
            return Ok(self.events(after).await);
        }
        let (public_key, address) = contact.ok_or_else(|| fetch_error("it is down"))?;

        // A semaphore limits the concurrent RPCs, since a client may ask for the events of all hosts at once.
        let permit = timeout(EVENT_TURN_TIMEOUT, EVENT_CALLS.acquire()).await;
        let _permit = permit.map_err(|_| fetch_error("too many requests to other hosts are in progress: try again"))?;

        // If this call has taken the last permit, its long poll ends early, so that a call to another host can run.
        let must_yield_permit = after.is_some() && EVENT_CALLS.available_permits() == 0;
        let request = RpcRequest::Events { after };
        let answer = tokio::select! {
            answer = self.ask(&public_key, address, &request) => answer,
            () = tokio::time::sleep(SHARED_EVENT_POLL_TIMEOUT), if must_yield_permit => return Ok(Vec::new()),
        };

        match answer.map_err(fetch_error)? {
            RpcResponse::Events(json) => read_answer(&json, &name),
            RpcResponse::Refused(why) => Err(fetch_error(why)),
            _ => Err(fetch_error("it sent an unexpected response: run the same version on all hosts")),
        }
    }
}

fn fetch_error(why: impl fmt::Display) -> Error {
    Error::Failed(format!("cannot fetch the host's events: {why}"))
}

/// Parses the response of node `name`. Overwrites `node`, so that a peer cannot speak for another.
fn read_answer(json: &str, name: &str) -> Result<Vec<api::Event>, Error> {
    if json.len() > MAX_EVENTS_JSON {
        return Err(fetch_error(format!("the response is larger than {MAX_EVENTS_JSON} bytes")));
    }
    let mut events: Vec<api::Event> = serde_json::from_slice(json.as_bytes()).map_err(fetch_error)?;
    for event in &mut events {
        name.clone_into(&mut event.node);
    }
    Ok(events)
}

fn size(event: &api::Event) -> usize {
    let fields = event.fields.iter().map(|(name, value)| name.len() + value.len());
    event.message.len() + fields.sum::<usize>()
}

/// The `tracing` layer that copies log records into the event log.
pub(crate) struct EventRecorder;

impl<S: Subscriber> Layer<S> for EventRecorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let now = SystemTime::now();
        EVENT_LOG.add(read(event, now), now);
    }
}

/// Converts a `tracing` event to its API form, without id and node.
pub fn read(event: &Event<'_>, now: SystemTime) -> api::Event {
    let mut record = api::Event {
        id: 0,
        node: String::new(),
        time: humantime::format_rfc3339_millis(now.max(SystemTime::UNIX_EPOCH)).to_string(),
        level: event.metadata().level().to_string().to_lowercase(),
        message: String::new(),
        fields: Default::default(),
    };
    event.record(&mut EventVisitor(&mut record));
    record
}

struct EventVisitor<'a>(&'a mut api::Event);

impl Visit for EventVisitor<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = format!("{value:?}");
        match field.name() {
            "message" => self.0.message = value,
            name => drop(self.0.fields.insert(name.to_owned(), value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(message: String) -> api::Event {
        let (time, level) = (String::new(), "info".to_owned());
        api::Event { id: 0, node: String::new(), time, level, message, fields: Default::default() }
    }

    #[test]
    fn the_latest_events_are_kept_in_bounded_memory() {
        let events = EventLog::new();
        // The clock stands still, and later it is set back.
        let clock = SystemTime::UNIX_EPOCH + Duration::from_secs(5);
        (0..3000).for_each(|n| events.add(event(n.to_string()), clock));
        events.add(event("last".into()), SystemTime::UNIX_EPOCH);
        let all = events.after(0);
        assert_eq!((all.len(), &*all[0].message, &*all[999].message), (1000, "2001", "last"));
        assert!(all.is_sorted_by(|a, b| a.id < b.id));
        assert_eq!(events.after(all[997].id), all[998..]);
        (0..100).for_each(|_| events.add(event("x".repeat(MAX_EVENT_LOG_BYTES / 10)), clock));
        assert_eq!(events.after(0).len(), 10);
    }

    #[tokio::test]
    async fn a_request_gets_the_next_event_or_none() {
        let events = EventLog::new();
        assert_eq!(events.wait(0, Duration::from_millis(1)).await, []);
        let add = async { events.add(event("news".into()), SystemTime::now()) };
        let (heard, ()) = tokio::join!(events.wait(0, EVENT_POLL_TIMEOUT), add);
        assert_eq!(heard[0].message, "news");
    }
}
