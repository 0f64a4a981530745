//! Reads files into a manifest, and collects all their mistakes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use toml::de::{DeTable, DeValue};
use vxmesh_controlplane::tables::parse_seconds;
use vxmesh_datapath::core::policy::{Action, Direction, Rule, RuleSpec};

use super::value::{self, TomlValue, boolean, choice, list, one, text, unknown_key};
use crate::api::{Manifest, ManifestRefusal, NetworkSpec, PortRange, ServiceSpec};
use crate::cli::args::parse;
use crate::cli::args::ports::{PublishSpec, ports};
use crate::cli::args::service_text::{affinity, health, health_of_parts, or_none};
use crate::host::os::text::decode;

/// The largest file, in bytes: that of a request to the daemon.
const MAX_MANIFEST_SIZE: u64 = 4 << 20;

const SECTIONS: &[&str] = &["networks", "services", "rules"];
const NETWORK_KEYS: &[&str] =
    &["subnets", "gateways", "ip-range", "vni", "mtu", "internal", "encrypted", "multicast", "labels"];
const SERVICE_KEYS: &[&str] =
    &["networks", "endpoint-mode", "scheduler", "affinity", "health", "drain", "prefer-local", "aliases", "publish"];

const RULE_KEYS: &[&str] = &["subject", "allow", "deny", "ingress", "dry-run"];

/// The content of one or more files.
#[derive(Debug, Default)]
pub(in crate::cli) struct ManifestFiles {
    pub(in crate::cli) manifest: Manifest,
    /// A sentence each, with file and line.
    pub(in crate::cli) mistakes: Vec<String>,
    /// The file and line of each object, by its name in [`ManifestRefusal::object`], in lower case.
    places: BTreeMap<String, String>,
}

impl ManifestFiles {
    /// Adds a file, or stdin for `-`.
    pub(in crate::cli) fn load(&mut self, path: &Path) {
        let (name, content) = if path == Path::new("-") {
            ("stdin".to_owned(), read_limited(&mut io::stdin()))
        } else {
            (path.display().to_string(), File::open(path).and_then(|mut file| read_limited(&mut file)))
        };

        match content {
            Ok(bytes) if bytes.len() as u64 <= MAX_MANIFEST_SIZE => self.add(&name, &bytes),
            Ok(_) => {
                let max = MAX_MANIFEST_SIZE >> 20;
                self.mistakes.push(format!("{name} is larger than {max} MiB: check that it is the right file"));
            }
            Err(error) => self.mistakes.push(format!("cannot read {name}: {error}")),
        }
    }

    /// Parses a file's content. Its objects go to `manifest`, and its mistakes to `mistakes`, in the file's order.
    pub(super) fn add(&mut self, name: &str, bytes: &[u8]) {
        let text = match toml_text(name, bytes) {
            Ok(text) => text,
            Err(mistake) => return self.mistakes.push(mistake),
        };

        let line_ends = text.match_indices('\n').map(|(at, _)| at).collect();
        let mut file = FileReader { name, line_ends, all: self, mistakes: Vec::new() };
        match DeTable::parse(&text) {
            Ok(root) => file.sections(root.get_ref()),
            Err(error) => {
                let at = error.span().map_or(0, |span| span.start);
                let line = text.split('\n').nth(file.line(at) - 1).unwrap_or_default();
                file.mistake(at, value::syntax_error(line, error.message().trim_end()));
            }
        }

        let mut mistakes = file.mistakes;
        mistakes.sort();
        self.mistakes.extend(mistakes.into_iter().map(|(_, sentence)| sentence));
    }

    /// The daemon's refusal, with the place of its object.
    pub(in crate::cli) fn locate(&self, ManifestRefusal { object, message, .. }: &ManifestRefusal) -> String {
        match self.places.get(&object.to_lowercase()) {
            Some(place) => format!("{place}: {object}: {message}"),
            None => format!("{object}: {message}"),
        }
    }
}

/// Reads at most one byte more than a manifest may have. The read itself is limited: stat(2) gives no size for a pipe.
fn read_limited(file: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(MAX_MANIFEST_SIZE + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Decodes a file, and ends its lines with LF.
fn toml_text(name: &str, bytes: &[u8]) -> Result<String, String> {
    let text = decode(bytes).map_err(|why| format!("{name}, {why}"))?;
    // An export has at least its comment, so this is what one that has failed leaves.
    if text.trim().is_empty() {
        return Err(format!("{name} is empty: check whether the command that wrote it failed"));
    }
    // TOML takes CRLF, but not CR alone, nor the CR CR LF of a file that was converted twice.
    Ok(text.replace("\r\r\n", "\n").replace("\r\n", "\n").replace('\r', "\n"))
}

/// Reads one file.
struct FileReader<'a> {
    name: &'a str,
    /// The offset of each newline.
    line_ends: Vec<usize>,
    all: &'a mut ManifestFiles,
    /// Each with its offset, since tables are read in the order of their keys.
    mistakes: Vec<(usize, String)>,
}

/// Sets the field for a key. Returns whether there is such a key.
type FieldSetter<T> = fn(&mut T, &str, &TomlValue<'_>) -> Result<bool, String>;

impl FileReader<'_> {
    fn line(&self, at: usize) -> usize {
        1 + self.line_ends.partition_point(|end| *end < at)
    }

    fn place(&self, at: usize) -> String {
        format!("{}, line {}", self.name, self.line(at))
    }

    fn mistake(&mut self, at: usize, sentence: String) {
        self.mistakes.push((at, format!("{}: {sentence}", self.place(at))));
    }

    fn sections(&mut self, root: &DeTable<'_>) {
        for (key, value) in root {
            match &**key.get_ref() {
                "networks" => {
                    let networks = self.objects("network", value, NETWORK_KEYS, set_network);
                    self.all.manifest.networks.extend(networks);
                }
                "services" => {
                    let services = self.objects("service", value, SERVICE_KEYS, set_service);
                    self.all.manifest.services.extend(services);
                }
                "rules" => match value.get_ref() {
                    DeValue::Array(tables) => {
                        for table in tables.iter() {
                            self.rules(table);
                        }
                    }
                    _ => self.rules(value),
                },
                other => self.mistake(key.span().start, unknown_key(other, SECTIONS)),
            }
        }
    }

    /// One table `[[rules]]`.
    fn rules(&mut self, table: &TomlValue<'_>) {
        let at = table.span().start;
        let fields = table.get_ref().as_table();
        let Some(fields) = fields.filter(|fields| !fields.values().any(|value| value.get_ref().is_table())) else {
            return self.mistake(
                at,
                "start each rule with a [[rules]] line, followed by a subject and an allow or deny list".to_owned(),
            );
        };

        let mistakes_before = self.mistakes.len();
        let rules: RulesTable = self.fields("rules", fields, RULE_KEYS, set_rules);
        if self.mistakes.len() > mistakes_before {
            return;
        }

        match rules.specs() {
            Ok(specs) => {
                let place = self.place(at);
                self.all.places.entry(format!("rules of {}", rules.subject).to_lowercase()).or_insert(place);
                self.all.manifest.rules.entry(rules.subject).or_default().extend(specs);
            }
            Err(why) => self.mistake(at, format!("rules: {why}")),
        }
    }

    /// Reads a manifest's networks or services from the tables `[KINDs.NAME]`, and returns each with its name. Mistakes
    /// are recorded and reading goes on, so that the user sees them all at once.
    fn objects<T: Default>(
        &mut self,
        kind: &str,
        section: &TomlValue<'_>,
        keys: &[&'static str],
        set: FieldSetter<T>,
    ) -> Vec<(String, T)> {
        let form = format!("write a [{kind}s.NAME] line for each {kind}, with its keys below it");
        let Some(objects) = section.get_ref().as_table() else {
            self.mistake(section.span().start, format!("{kind}s must not be a list: {form}"));
            return Vec::new();
        };

        let mut all = Vec::new();
        for (name, fields) in objects {
            let at = name.span().start;
            let name = name.get_ref().to_string();
            let Some(fields) = fields.get_ref().as_table() else {
                self.mistake(at, format!("{name:?} does not belong to any {kind}: {form}"));
                continue;
            };

            let object = format!("{kind} {name}");
            let place = self.place(at);
            if let Some(first) = self.all.places.insert(object.to_lowercase(), place) {
                self.mistake(at, format!("{object} is also defined in {first}: remove one definition"));
            }
            all.push((name, self.fields(&object, fields, keys, set)));
        }
        all
    }

    fn fields<T: Default>(
        &mut self,
        object: &str,
        table: &DeTable<'_>,
        keys: &[&'static str],
        set: FieldSetter<T>,
    ) -> T {
        let mut spec = T::default();
        for (key, value) in table {
            let at = key.span().start;
            let key = &**key.get_ref();
            let sentence = match set(&mut spec, key, value) {
                Ok(true) => continue,
                Ok(false) if matches!(key, "allow" | "deny") => "rules belong in a [[rules]] section".to_owned(),
                Ok(false) if value.get_ref().is_table() && key != "label" => {
                    format!("{} (a name with a dot needs quotes: [networks.\"a.b\"])", unknown_key(key, keys))
                }
                Ok(false) => unknown_key(key, keys),
                Err(why) => format!("{key}: {why}"),
            };
            self.mistake(at, format!("{object}: {sentence}"));
        }
        spec
    }
}

fn set_network(spec: &mut NetworkSpec, key: &str, value: &TomlValue<'_>) -> Result<bool, String> {
    match key {
        "subnets" => spec.subnets = list(value, parse::subnet)?,
        "gateways" => spec.gateways = list(value, parse::address)?,
        "ip-range" => spec.ip_range = Some(one(value, parse::subnet)?),
        "vni" => spec.vni = Some(one(value, parse::vni)?),
        "mtu" => spec.mtu = Some(one(value, mtu)?),
        "internal" => spec.internal = Some(one(value, boolean)?),
        "encrypted" => spec.encrypted = Some(one(value, boolean)?),
        "multicast" => spec.multicast = Some(one(value, boolean)?),
        "labels" => spec.labels = Some(value::labels(value)?),
        _ => return Ok(false),
    }
    Ok(true)
}

fn mtu(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| "not an MTU: write a number of bytes, such as 1400".to_owned())
}

/// Parses one key of a manifest's TOML table `[services.NAME]`, and sets its field in `spec`. Returns `Ok(false)` for
/// an unknown key, and an error for a bad value.
///
/// `one` reads a single value and `list` several, each with the parser that it is given. `or_none` lets the value be
/// `none`, which turns the setting off: the field is then `Some(None)`.
fn set_service(spec: &mut ServiceSpec, key: &str, value: &TomlValue<'_>) -> Result<bool, String> {
    match key {
        "networks" => spec.networks = list(value, text)?,
        "endpoint-mode" => spec.mode = Some(one(value, choice)?),
        "scheduler" => spec.scheduler = Some(one(value, choice)?),
        "affinity" => spec.affinity = Some(one(value, or_none(affinity))?.0),

        // A health check is one string of comma-separated parts. An array of the parts allows a comma in the HTTP path.
        "health" if matches!(value.get_ref(), DeValue::Array(_)) => {
            spec.health = Some(Some(health_of_parts(list(value, text)?.iter().map(String::as_str))?));
        }
        "health" => spec.health = Some(one(value, or_none(health))?.0),

        "drain" => spec.drain = Some(one(value, parse_seconds)?),
        "prefer-local" => spec.prefer_local = Some(one(value, boolean)?),
        "aliases" => spec.aliases = Some(list(value, text)?),
        "publish" => {
            let ports = PublishSpec::all(list(value, ports)?).map_err(|error| error.to_string())?;
            spec.published = Some(PortRange::join(ports));
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// The keys of one `[[rules]]`.
#[derive(Default)]
struct RulesTable {
    subject: String,
    allow: Option<Vec<String>>,
    deny: Vec<String>,
    ingress: bool,
    dry_run: bool,
}

impl RulesTable {
    fn specs(&self) -> Result<Vec<RuleSpec>, String> {
        if self.subject.is_empty() {
            return Err(
                "the subject is missing: write subject = \"service:NAME\", \"network:NAME\" or \"KEY=VALUE\"".into()
            );
        }
        // An empty `allow` looks as if it closed everything.
        if self.allow.as_ref().map_or(self.deny.is_empty(), Vec::is_empty) {
            let keys = if self.deny.is_empty() { "allow or deny" } else { "allow" };
            return Err(format!("no targets are listed in {keys}: to block everything, write deny = [\"any\"]"));
        }

        let direction = if self.ingress { Direction::Ingress } else { Direction::Egress };
        let allowed = self.allow.iter().flatten().map(|target| (Action::Allow, target));
        let denied = self.deny.iter().map(|target| (Action::Deny, target));
        let mut specs = Vec::new();
        for (action, target) in allowed.chain(denied) {
            Rule::parse_list(action, direction, target)?;
            specs.push(RuleSpec::new(action, direction, target).with_dry_run(self.dry_run));
        }
        Ok(specs)
    }
}

fn set_rules(rules: &mut RulesTable, key: &str, value: &TomlValue<'_>) -> Result<bool, String> {
    match key {
        "subject" => rules.subject = one(value, text)?,
        "allow" => rules.allow = Some(list(value, text)?),
        "deny" => rules.deny = list(value, text)?,
        "ingress" => rules.ingress = one(value, boolean)?,
        "dry-run" => rules.dry_run = one(value, boolean)?,
        _ => return Ok(false),
    }
    Ok(true)
}
