//! The calls of Docker's API that a reader may make.
//!
//! The fuzz target `docker_reader` compiles this file, so it imports nothing of vxmesh.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

const SERVED_CALLS: &str = "vxmesh serves only a read-only part of Docker's API here: GET /_ping, /version, /info, \
    /containers/json, /containers/ID/json, /networks, /networks/ID and /events";
/// The actions that events can have.
const SERVED_ACTIONS: [&str; 7] = ["create", "start", "restart", "health_status", "die", "stop", "destroy"];
/// Each value is compared with each container.
const MAX_FILTER_VALUES: usize = 64;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReaderCall {
    Ping,
    Version,
    Info,
    List(ListFilter),
    /// With an id or a name.
    Inspect(String),
    Networks,
    /// With an id or a name.
    InspectNetwork(String),
    Events(EventFilter),
}

/// The HTTP status, and the message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RefusedCall(pub(super) u16, pub(super) String);

/// A container must have all `labels`, and match one value of each other list that is not empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ListFilter {
    pub(super) with_stopped: bool,
    /// `KEY` or `KEY=VALUE`.
    pub(super) labels: Vec<String>,
    /// Their beginnings.
    pub(super) ids: Vec<String>,
    pub(super) names: Vec<NamePattern>,
    pub(super) states: Vec<String>,
    /// `none` for a container without a check.
    pub(super) healths: Vec<String>,
    /// Names, or the beginnings of ids.
    pub(super) networks: Vec<String>,
}

/// The actions that a subscriber wants to hear of. None means all.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct EventFilter {
    actions: Vec<String>,
}

/// The part of Docker's regular expressions that is plain text, with optional anchors.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NamePattern {
    text: String,
    is_at_start: bool,
    is_at_end: bool,
}

/// Docker reads both forms.
#[derive(Deserialize)]
#[serde(untagged)]
enum FilterValues {
    Set(BTreeMap<String, IgnoredAny>),
    List(Vec<String>),
}

impl ReaderCall {
    /// `query` has the decoded parameters.
    pub(super) fn parse(method: &str, path: &str, query: &BTreeMap<String, String>) -> Result<ReaderCall, RefusedCall> {
        let mut route: Vec<&str> = path.split('/').skip(1).collect();
        if route.first().is_some_and(|first| is_api_version(first)) {
            route.remove(0);
        }

        match (method, &route[..]) {
            ("GET" | "HEAD", ["_ping"]) => Ok(ReaderCall::Ping),
            ("GET", ["version"]) => Ok(ReaderCall::Version),
            ("GET", ["info"]) => Ok(ReaderCall::Info),
            ("GET", ["containers", "json"]) => ListFilter::parse(query).map(ReaderCall::List),
            ("GET", ["containers", named, "json"]) if !named.is_empty() => Ok(ReaderCall::Inspect((*named).to_owned())),
            ("GET", ["networks"]) => match filters(query)?.keys().next() {
                Some(key) => Err(unsupported(&format!("the filter {key:?} for networks"))),
                None => Ok(ReaderCall::Networks),
            },
            ("GET", ["networks", named]) if !named.is_empty() => {
                refuse_parameters(query, &["verbose", "scope"])?;
                Ok(ReaderCall::InspectNetwork((*named).to_owned()))
            }
            ("GET", ["events"]) => EventFilter::parse(query).map(ReaderCall::Events),
            ("GET" | "HEAD", _) => Err(RefusedCall(404, SERVED_CALLS.to_owned())),
            _ => Err(RefusedCall(403, SERVED_CALLS.to_owned())),
        }
    }
}

fn is_api_version(segment: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    segment.strip_prefix('v').is_some_and(is_number)
}

impl ListFilter {
    fn parse(query: &BTreeMap<String, String>) -> Result<ListFilter, RefusedCall> {
        refuse_parameters(query, &["limit", "size", "since", "before"])?;
        let mut filter = ListFilter { with_stopped: is_set(query, "all"), ..ListFilter::default() };

        for (key, values) in filters(query)? {
            match key.as_str() {
                "label" => filter.labels = values,
                "id" => filter.ids = values,
                "name" => filter.names = values.iter().map(|it| NamePattern::parse(it)).collect::<Result<_, _>>()?,
                "status" => filter.states = values,
                "health" => filter.healths = values,
                "network" => filter.networks = values,
                _ => {
                    let served = "label, id, name, status, health or network";
                    return Err(RefusedCall(400, format!("vxmesh does not support the filter {key:?}: use {served}")));
                }
            }
        }
        filter.with_stopped |= !filter.states.is_empty();
        Ok(filter)
    }
}

impl NamePattern {
    fn parse(pattern: &str) -> Result<NamePattern, RefusedCall> {
        let text = pattern.strip_prefix('^').unwrap_or(pattern);
        let text = text.strip_suffix('$').unwrap_or(text);
        if text.contains(|c: char| !c.is_ascii_alphanumeric() && !"/_.-".contains(c)) {
            return Err(unsupported(&format!("the regular expression {pattern:?}, only plain text with ^ and $")));
        }
        Ok(NamePattern {
            text: text.to_owned(),
            is_at_start: pattern.starts_with('^'),
            is_at_end: pattern.ends_with('$'),
        })
    }

    /// As with Docker, the pattern may have the slash that the API puts before a name.
    pub(super) fn matches(&self, name: &str) -> bool {
        let (text, is_at_start) = self.text.strip_prefix('/').map_or((&*self.text, self.is_at_start), |it| (it, true));
        match (is_at_start, self.is_at_end) {
            (true, true) => name == text,
            (true, false) => name.starts_with(text),
            (false, true) => name.ends_with(text),
            (false, false) => name.contains(text),
        }
    }
}

impl EventFilter {
    /// All events are local ones about containers, and none is kept. A filter that no event could pass is refused,
    /// since its subscriber would wait for ever.
    fn parse(query: &BTreeMap<String, String>) -> Result<EventFilter, RefusedCall> {
        refuse_parameters(query, &["since", "until"])?;
        let mut filters = filters(query)?;

        for (key, values) in &filters {
            let served: &[&str] = match key.as_str() {
                "type" => &["container"],
                "scope" => &["local"],
                "event" => &SERVED_ACTIONS,
                _ => return Err(unsupported(&format!("the filter {key:?} for events: use type, scope or event"))),
            };
            let is_served = |value: &String| served.contains(&if key == "event" { action_name(value) } else { value });
            if !values.iter().any(is_served) {
                let served = served.join(" or ");
                return Err(RefusedCall(
                    400,
                    format!("vxmesh sends no such events: add {served} to the filter {key:?}"),
                ));
            }
        }
        Ok(EventFilter { actions: filters.remove("event").unwrap_or_default() })
    }

    /// Whether the subscriber wants events with this action.
    pub(super) fn accepts(&self, action: &str) -> bool {
        self.actions.is_empty() || self.actions.iter().any(|wanted| wanted == action || wanted == action_name(action))
    }
}

/// An action without its detail, such as `health_status` for `health_status: healthy`.
pub(super) fn action_name(action: &str) -> &str {
    action.split_once(':').map_or(action, |(name, _)| name)
}

/// The values of the parameter `filters`, by their keys. A key without values is left out.
fn filters(query: &BTreeMap<String, String>) -> Result<BTreeMap<String, Vec<String>>, RefusedCall> {
    let Some(json) = query.get("filters").filter(|json| !json.is_empty()) else { return Ok(BTreeMap::new()) };
    let parsed: BTreeMap<String, FilterValues> = serde_json::from_slice(json.as_bytes())
        .map_err(|e| RefusedCall(400, format!("the parameter \"filters\" is invalid: {e}")))?;

    let mut filters = BTreeMap::new();
    for (key, values) in parsed {
        let values = match values {
            FilterValues::Set(set) => set.into_keys().collect(),
            FilterValues::List(list) => list,
        };
        if values.len() > MAX_FILTER_VALUES {
            return Err(unsupported(&format!("more than {MAX_FILTER_VALUES} values for the filter {key:?}")));
        }
        if !values.is_empty() {
            filters.insert(key, values);
        }
    }
    Ok(filters)
}

/// Ignoring a parameter would give a wrong answer in silence.
fn refuse_parameters(query: &BTreeMap<String, String>, names: &[&str]) -> Result<(), RefusedCall> {
    match names.iter().find(|name| is_set(query, name)) {
        Some(name) => Err(unsupported(&format!("the parameter {name:?}"))),
        None => Ok(()),
    }
}

/// Clients also send the values that mean "no" or "no limit".
fn is_set(query: &BTreeMap<String, String>, name: &str) -> bool {
    let is_unset = |value: &String| ["", "0", "-1", "no", "false", "none"].contains(&value.to_lowercase().as_str());
    query.get(name).is_some_and(|value| !is_unset(value))
}

fn unsupported(what: &str) -> RefusedCall {
    RefusedCall(400, format!("vxmesh does not support {what}"))
}
