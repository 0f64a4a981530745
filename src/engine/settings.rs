//! The rules and rates that users give through an engine: as labels, annotations or options.

use std::collections::BTreeMap;

use vxmesh_controlplane::node::RULE_KEYS;
use vxmesh_controlplane::tables::SERVICE_LABEL;
use vxmesh_datapath::core::limits::bandwidth::{Bandwidth, BitRate};
use vxmesh_datapath::core::policy::{Action, Direction, Rule, RuleSpec};

use crate::engine::typos;

/// A key that begins with another one stands before it, so that the nearest is proposed for a typo.
const SETTING_KEYS: [&str; 7] = ["allow-ingress", "deny-ingress", "rate-out", "rate-in", "allow", "deny", "rate"];
/// Words that people try instead.
const SETTING_SYNONYMS: [(&str, &str); 5] =
    [("bandwidth", "rate"), ("limit", "rate"), ("block", "deny"), ("egress", "allow"), ("policy", "allow")];

/// The labels by which a service of Swarm chooses how it is balanced, without `vxmesh.`.
pub(super) const BALANCING_KEYS: [&str; 4] = ["scheduler", "affinity", "drain", "prefer-local"];

/// Asks for the read-only part of Docker's API. It is no setting: its container stays plain.
pub(super) const READER_LABEL: &str = "vxmesh.docker-api";
/// Its only value.
pub(super) const READ_ONLY: &str = "read-only";

/// Where settings stand, among the keys of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SettingSource {
    Label,
    Annotation,
    Option,
}

impl SettingSource {
    /// The engine's word for a key, and the prefix of ours.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            SettingSource::Label => ("label", "vxmesh."),
            SettingSource::Annotation => ("annotation", "vxmesh/"),
            SettingSource::Option => ("option", ""),
        }
    }

    /// The setting that a key is.
    pub(super) fn setting(self, key: &str) -> Option<&'static str> {
        let name = key.strip_prefix(self.words().1)?;
        SETTING_KEYS.into_iter().find(|known| *known == name)
    }

    /// Returns the vxmesh setting that the key of a label or an option names, or was probably meant to name. `None` if
    /// it resembles none.
    pub(super) fn meant(self, key: &str) -> Option<&'static str> {
        let name = match after_vxmesh(key) {
            Some(name) => name,
            // Options have no prefix.
            None if self == SettingSource::Option => key,
            None => return None,
        };
        let letters = typos::letters(name);
        // The setting for allowed addresses is read by each engine's own module. Do not take it for a typo of `allow`.
        if letters.starts_with("allow") && letters.contains("addr") {
            return None;
        }

        // From the closest match to the loosest: other case or punctuation, a typo, a longer word, a synonym.
        if let Some(known) = SETTING_KEYS.into_iter().find(|known| letters == typos::letters(known)) {
            return Some(known);
        }
        if let Some(known) = typos::meant(name, &SETTING_KEYS) {
            return Some(known);
        }
        if let Some(known) = SETTING_KEYS.into_iter().find(|known| letters.starts_with(&typos::letters(known))) {
            return Some(known);
        }
        let (_, known) = SETTING_SYNONYMS.into_iter().find(|(word, _)| letters.starts_with(&typos::letters(word)))?;
        Some(known)
    }
}

/// `allow` of `vxmesh.allow`, `vxmsh-allow`, `io.vxmesh.allow` and `vxmesh.io/allow`.
pub(super) fn after_vxmesh(key: &str) -> Option<&str> {
    let mut rest = key;
    // Further back, the word is the name of something else, such as a router of Traefik.
    for _ in 0..2 {
        let (word, after) = rest.split_once(|c: char| !c.is_alphanumeric())?;
        // One letter may be wrong, but `vmesh` and `xmesh` can be the names of others.
        let word = word.to_lowercase();
        if strsim::osa_distance(&word, "vxmesh") <= 1 && word.contains('v') && word.contains('x') {
            return after.rsplit('/').next();
        }
        rest = after;
    }
    None
}

/// What a user asks for a container or a network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EngineSettings {
    pub(super) rules: Vec<RuleSpec>,
    pub(super) rate: Bandwidth,
}

impl EngineSettings {
    /// As [`EngineSettings::parse`], and warns of a rate in bytes.
    pub(super) fn read<'a>(
        source: SettingSource,
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<EngineSettings, String> {
        let pairs: Vec<(&str, &str)> = pairs.into_iter().collect();
        let settings = EngineSettings::parse(source, pairs.iter().copied())?;

        for (key, value) in pairs.into_iter().filter(|(key, _)| source.setting(key).is_some()) {
            if let Some(warning) = BitRate::unit_warning(value) {
                tracing::warn!("{} {key}: {warning}", source.words().0);
            }
        }
        Ok(settings)
    }

    /// Skips the keys of others, but refuses one that looks like ours: a typo must not leave a container open.
    pub(super) fn parse<'a>(
        source: SettingSource,
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<EngineSettings, String> {
        let (what, prefix) = source.words();
        let mut settings = EngineSettings::default();
        let mut rate_of_both = None;

        for (key, value) in pairs {
            if let Some(name) = source.setting(key) {
                settings.set(name, value, &mut rate_of_both).map_err(|why| format!("{what} {key}: {why}"))?;
            } else if let Some(meant) = source.meant(key) {
                return Err(typos::sentence(what, key, &format!("{prefix}{meant}")));
            }
        }

        // `rate-out` and `rate-in` override `rate`, in whatever order they come.
        settings.rate = settings.rate.or(Bandwidth::new(rate_of_both, rate_of_both));
        Ok(settings)
    }

    /// Applies one of [`SETTING_KEYS`]. `rate`, which is for both directions, goes to `rate_of_both`.
    fn set(&mut self, name: &str, value: &str, rate_of_both: &mut Option<BitRate>) -> Result<(), String> {
        if let Some((_, action, direction)) = RULE_KEYS.into_iter().find(|(known, ..)| *known == name) {
            self.rules.push(rule(action, direction, value)?);
            return Ok(());
        }

        let rate = Some(value.parse::<BitRate>()?);
        match name {
            "rate-out" => self.rate.egress = rate,
            "rate-in" => self.rate.ingress = rate,
            _ => *rate_of_both = rate,
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == EngineSettings::default()
    }

    /// The rules of both. Of two rates, this one counts.
    pub(super) fn and(mut self, other: EngineSettings) -> EngineSettings {
        self.rules.extend(other.rules);
        EngineSettings { rate: self.rate.or(other.rate), ..self }
    }
}

fn rule(action: Action, direction: Direction, targets: &str) -> Result<RuleSpec, String> {
    // An unset variable in a script or a Compose file gives an empty list, which would close nothing.
    if targets.chars().all(|c| c == ',' || c.is_whitespace()) {
        return Err(
            "the list is empty: specify a target, such as pypi.org; to block everything, deny \"any\"".to_owned()
        );
    }
    Rule::parse_list(action, direction, targets)?;
    Ok(RuleSpec::new(action, direction, targets))
}

/// The pairs of a map, as [`EngineSettings::read`] takes them.
pub(super) fn pairs<'a>(
    map: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    map.into_iter().map(|(key, value)| (key.as_str(), value.as_str()))
}

/// Takes the rules out of a network's options.
pub(super) fn take_network_rules(options: &mut BTreeMap<String, String>) -> Result<Vec<RuleSpec>, String> {
    let EngineSettings { rules, rate } = EngineSettings::read(SettingSource::Option, pairs(&*options))?;
    if !rate.is_unlimited() {
        return Err("a network cannot have a rate limit: set the label vxmesh.rate on each container".to_owned());
    }
    options.retain(|key, _| SettingSource::Option.setting(key).is_none());
    Ok(rules)
}

/// The first of these labels that is or resembles a setting.
pub(super) fn first_setting<'a>(labels: impl IntoIterator<Item = &'a String>) -> Option<&'a String> {
    labels.into_iter().find(|key| SettingSource::Label.meant(key).is_some())
}

pub(super) fn is_misspelt_service_label(key: &str) -> bool {
    let Some(name) = after_vxmesh(key) else { return false };
    key != SERVICE_LABEL && (name == "service" || typos::meant(name, &["service"]).is_some())
}

/// Whether a key is [`READER_LABEL`], or was probably meant to be.
pub(super) fn resembles_reader_label(key: &str) -> bool {
    let Some(name) = after_vxmesh(key) else { return false };
    strsim::osa_distance(&typos::letters(name), "dockerapi") <= 2
}

pub(super) fn is_balancing_label(key: &str) -> bool {
    key.strip_prefix("vxmesh.").is_some_and(|name| BALANCING_KEYS.contains(&name))
}

/// Refuses settings among the labels of a network, where they would do nothing.
pub(super) fn check_network_labels<'a>(labels: impl IntoIterator<Item = &'a String>) -> Result<(), String> {
    match first_setting(labels) {
        Some(key) => Err(format!(
            "the label {key:?} has no effect on a network: set it on containers, or pass rules as options, such as \
             --opt allow=pypi.org"
        )),
        None => Ok(()),
    }
}

/// Refuses settings among the labels of a service of Swarm. The error goes on after the service's name.
pub(super) fn check_service_labels<'a>(labels: impl IntoIterator<Item = &'a String>) -> Result<(), String> {
    match first_setting(labels) {
        Some(key) => Err(format!(
            "has the label {key:?}, which its containers do not inherit: set it with --container-label, or under \
             labels instead of deploy.labels in a stack file"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_and_rates_are_read_among_other_labels() {
        let labels = [
            ("vxmesh.rate-in", "1mbit"),
            ("vxmesh.rate", "50mbit"),
            ("vxmesh.allow", "pypi.org, db:5432"),
            ("vxmesh.deny-ingress", "team=video"),
            ("vxmesh.socket", "/run/docker.sock"),
            ("vxmesh.team", "a"),
            ("xmesh.allow", "?"),
            ("traefik.http.middlewares.vxmesh.ratelimit.burst", "5"),
            ("allow", "?"),
        ];
        let settings = EngineSettings::read(SettingSource::Label, labels).unwrap();
        assert_eq!(settings.rate.to_string(), "50mbit out, 1mbit in");
        let allow = RuleSpec::new(Action::Allow, Direction::Egress, "pypi.org, db:5432");
        assert_eq!(settings.rules, [allow, RuleSpec::new(Action::Deny, Direction::Ingress, "team=video")]);
    }

    #[test]
    fn a_typo_is_refused_by_name() {
        let refusal = |source, key, value| EngineSettings::read(source, [(key, value)]).unwrap_err();
        let allow = "vxmesh.alow vxmsh.allow vxmesh/allow VXMESH_ALLOW io.vxmesh.allow vxmesh.allowlist vxmesh.egress";
        let others =
            [("vxmesh.deny_ingress", "deny-ingress"), ("vxmesh.bandwidth", "rate"), ("vxmesh.rate.in", "rate-in")];
        for (key, meant) in allow.split(' ').map(|key| (key, "allow")).chain(others) {
            let why = refusal(SettingSource::Label, key, "a.org");
            assert!(why.contains(&format!("{key:?}: use \"vxmesh.{meant}\"")), "{why}");
        }
        assert!(refusal(SettingSource::Option, "vxmesh.allow", "a.org").contains("use \"allow\""));
        assert!(refusal(SettingSource::Annotation, "vxmesh.deny", "any").contains("use \"vxmesh/deny\""));
        for (key, value) in [("allow", " "), ("allow", "db:99999"), ("deny", "@nothing"), ("rate", "fast")] {
            assert!(refusal(SettingSource::Option, key, value).starts_with(&format!("option {key}: ")), "{value}");
        }
    }
}
