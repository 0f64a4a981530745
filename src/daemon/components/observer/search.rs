//! Collects the latest connections or DNS queries that meet the conditions of `flows`. If there is none, it matters
//! whether the conditions name anything at all: a typo must not look like silence.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_datapath::core::Now;

use super::directory::NameDirectory;
use super::distinct_servers::DistinctServers;
use super::filter::{FlowEnd, FlowView};
use crate::api::conditions::{FlowConditions, Selector};
use crate::api::{ListCoverage, MOST_FLOWS, PartyKind};

/// One host's part of [`crate::api::FlowList`] or [`crate::api::DnsQueryList`].
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::daemon) struct HostList<T> {
    #[serde(rename = "flows")]
    pub(in crate::daemon) items: Vec<T>,
    pub(in crate::daemon) left_out: u64,
    /// The cursor: the number of the node's last retained item.
    pub(in crate::daemon) next: u64,
    /// For each of [`FlowConditions::selectors`], whether any end had it.
    #[serde(default)]
    pub(in crate::daemon) seen: Vec<bool>,
    #[serde(default)]
    pub(in crate::daemon) warnings: Vec<String>,
}

struct FlowMatch<T> {
    /// Whether it stays in the list, however old it is.
    is_spared: bool,
    began: Now,
    item: T,
}

pub(super) struct FlowSearch<'a, T> {
    conditions: &'a FlowConditions,
    latest: Vec<FlowMatch<T>>,
    refused_servers: DistinctServers,
    left_out: u64,
    seen: Vec<bool>,
}

impl<'a, T: Clone> FlowSearch<'a, T> {
    pub(super) fn new(conditions: &'a FlowConditions) -> FlowSearch<'a, T> {
        FlowSearch {
            conditions,
            latest: Vec::new(),
            refused_servers: DistinctServers::default(),
            left_out: 0,
            seen: conditions.selectors().map(|_| false).collect(),
        }
    }

    /// Keeps an item that began at a time, if one of its views meets the conditions.
    pub(super) fn see<'v>(&mut self, item: &T, began: Now, views: impl IntoIterator<Item = FlowView<'v>>) {
        if let Some(view) = views.into_iter().find(|view| record_view(self.conditions, &mut self.seen, view)) {
            // Whoever asks for fewer, as with `--last 20`, means exactly the latest ones.
            let wants_all_refusals = self.conditions.refused && self.conditions.max == MOST_FLOWS;
            let is_spared = wants_all_refusals && self.refused_servers.insert(&view);
            self.latest.push(FlowMatch { is_spared, began, item: item.clone() });
        }
        if self.latest.len() > 2 * self.conditions.max {
            self.trim();
        }
    }

    fn trim(&mut self) {
        let max = self.conditions.max;
        if self.latest.len() > max {
            self.latest.select_nth_unstable_by_key(max, |found| Reverse((found.is_spared, found.began)));
            self.left_out += self.latest.drain(max..).count() as u64;
        }
    }

    pub(super) fn finish<U>(mut self, next: u64, show: impl Fn(&T) -> U) -> HostList<U> {
        self.trim();
        self.latest.order_by_key(|found| found.began);
        let items = self.latest.iter().map(|found| show(&found.item)).collect();
        HostList { items, left_out: self.left_out, next, seen: self.seen, warnings: Vec::new() }
    }
}

/// Marks the selectors that an end has. Returns whether the view meets all conditions.
fn record_view(conditions: &FlowConditions, seen: &mut [bool], view: &FlowView) -> bool {
    for (seen, selector) in seen.iter_mut().zip(conditions.selectors()) {
        *seen = *seen || view.ends().any(|end| end.is(selector));
    }
    view.meets(conditions)
}

/// Tells the user of a filter that cannot match, such as a mistyped name. A selector is one term of the filter, and
/// `seen` says for each whether any host has met it in traffic. If none has, and the cluster does not know it either, a
/// sentence is added to `coverage`, the notes that accompany the list of results.
pub(in crate::daemon) fn explain_unknown(
    directory: &NameDirectory,
    conditions: &FlowConditions,
    seen: &[bool],
    coverage: &mut ListCoverage,
) {
    let unseen = conditions.selectors().zip(seen).filter(|(_, seen)| !**seen);
    for (selector, _) in unseen {
        // Subnets and the built-in names `outside` and `unknown` are always valid, so they need no lookup.
        let word = match selector {
            Selector::Subnet(_) => continue,
            Selector::Name(name) if [PartyKind::Outside, PartyKind::Unknown].iter().any(|it| it.name() == name) => {
                continue;
            }
            Selector::Name(word) | Selector::Network(word) => word.as_str(),
            Selector::Subdomains(_) | Selector::Labels(_) => "",
        };

        let lookup = SelectorLookup::new(directory, selector, word);
        if lookup.is_known {
            continue;
        }

        // An unknown container or network is the user's mistake, but a domain or a label that nobody has used gets only
        // a warning. So does everything while a host has not answered, since that host may have the container.
        let is_mistake = match selector {
            Selector::Name(_) => lookup.is_network || !word.contains('.'),
            Selector::Network(_) => true,
            _ => false,
        };
        let sentence = lookup.sentence(selector, word);
        if is_mistake && coverage.missing.is_empty() {
            coverage.unknown_names.push(sentence);
        } else {
            coverage.warnings.push(sentence);
        }
    }
}

/// What the cluster's names say about a selector.
struct SelectorLookup {
    /// Whether some party has the selector. The other fields only count if none has.
    is_known: bool,
    /// Whether a network has the selector's name.
    is_network: bool,
    /// The name that is most likely meant, after its edit distance.
    closest: Option<(usize, String)>,
}

impl SelectorLookup {
    /// `word` is the name in the selector, or empty if it has none.
    fn new(directory: &NameDirectory, selector: &Selector, word: &str) -> SelectorLookup {
        let mut lookup = SelectorLookup { is_known: false, is_network: false, closest: None };
        directory.each_party(&mut |named| {
            lookup.is_known = lookup.is_known || FlowEnd { named: Some(named), ..FlowEnd::default() }.is(selector);
            if lookup.is_known || word.is_empty() {
                return;
            }

            let network = named.party.network.as_ref();
            lookup.is_network |= network.is_some_and(|network| network.eq_ignore_ascii_case(word));

            let candidate = if matches!(selector, Selector::Network(_)) { network } else { Some(&named.party.name) };
            if let Some(candidate) = candidate {
                lookup.keep_if_closer(word, candidate);
            }
        });
        lookup
    }

    /// Keeps `candidate` if `word` could be a typo of it, and no closer name is known.
    fn keep_if_closer(&mut self, word: &str, candidate: &str) {
        if candidate.len().abs_diff(word.len()) > 2 {
            return;
        }
        let distance = strsim::osa_distance(word, candidate);
        if distance <= word.len().div_ceil(4) && self.closest.as_ref().is_none_or(|(best, _)| distance < *best) {
            self.closest = Some((distance, candidate.to_owned()));
        }
    }

    /// Says that nothing has the selector, and what to try.
    fn sentence(&self, selector: &Selector, word: &str) -> String {
        match selector {
            Selector::Name(_) if self.is_network => format!("{word} is a network: specify it with --network"),
            Selector::Name(_) if word.contains('.') => {
                let advice = self.suggestion_or("`vxmesh flows --dns` shows the names that were looked up");
                format!("no container is named {word}, and none has recently connected to that name: {advice}")
            }
            Selector::Name(_) => {
                let advice = self.suggestion_or("`vxmesh endpoint ls` shows the containers");
                format!("there is no container, service or host {word:?}: {advice}")
            }
            Selector::Network(_) => {
                let advice = self.suggestion_or("`vxmesh network ls` lists the networks");
                format!("there is no network {word:?}: {advice}")
            }
            Selector::Subdomains(suffix) => format!("no container has recently connected to a name matching *{suffix}"),
            _ => "no container has all of these labels: use KEY or KEY=VALUE, as with `attach --label`".into(),
        }
    }

    fn suggestion_or(&self, advice: &str) -> String {
        match &self.closest {
            Some((_, name)) => format!("did you mean {name}?"),
            None => advice.to_owned(),
        }
    }
}
