//! The verbs `ls`, `inspect` and `rm` share these steps for nodes, networks, endpoints and services.

use std::ffi::OsStr;

use clap::builder::{EnumValueParser, PossibleValue, StringValueParser, TypedValueParser};
use clap::{Arg, Args, Command, ValueEnum};
use serde::Serialize;
use serde_json::Value;

use crate::cli::args::filter::{self, Filterable};
use crate::cli::args::parse;
use crate::cli::output::template::Template;
use crate::cli::output::{self, JsonFlag, OutputFormat};
use crate::client::{Client, ClientError};

/// The value of `--format` where Docker takes a template.
#[derive(Clone, Debug)]
enum FormatOrTemplate {
    Format(OutputFormat),
    Template(Template),
}

impl FormatOrTemplate {
    /// A template is applied to each element of a list.
    fn show(&self, value: &impl Serialize, table: impl FnOnce() -> anyhow::Result<String>) -> anyhow::Result<()> {
        match self {
            FormatOrTemplate::Format(OutputFormat::Table) => output::print(&table()?),
            FormatOrTemplate::Format(OutputFormat::Json) => output::json(value),
            FormatOrTemplate::Template(template) => {
                let objects = match serde_json::to_value(value)? {
                    Value::Array(objects) => objects,
                    object => vec![object],
                };
                let text: String = objects.iter().map(|object| template.render(object) + "\n").collect();
                output::print(&text)
            }
        }
    }
}

/// A function would do for parsing, but could not offer `table` and `json` to a shell.
#[derive(Clone)]
struct FormatParser;

impl TypedValueParser for FormatParser {
    type Value = FormatOrTemplate;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<FormatOrTemplate, clap::Error> {
        if value.to_string_lossy().contains("{{") {
            let parser = StringValueParser::new().try_map(|text| Template::parse(&text));
            return parser.parse_ref(command, arg, value).map(FormatOrTemplate::Template);
        }
        EnumValueParser::new().parse_ref(command, arg, value).map(FormatOrTemplate::Format)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(OutputFormat::value_variants().iter().filter_map(OutputFormat::to_possible_value)))
    }
}

const FORMAT_HELP: &str = "Output format: table, json, or a template such as '{{.Name}}'";

/// `--format` of the verbs that print a table unless told otherwise, and take templates.
#[derive(Debug, Args)]
pub(in crate::cli) struct TableFormatArg {
    #[arg(long, value_parser = FormatParser, default_value = "table", value_name = "FORMAT")]
    #[arg(help = FORMAT_HELP, hide_possible_values = true)]
    #[arg(default_value_if("json", "true", "json"))]
    format: FormatOrTemplate,
    #[command(flatten)]
    _json: JsonFlag,
}

impl TableFormatArg {
    pub(in crate::cli) fn show(&self, value: &impl Serialize, table: String) -> anyhow::Result<()> {
        self.format.show(value, || Ok(table))
    }
}

/// `--format` of `inspect`, which prints JSON unless told otherwise.
#[derive(Debug, Args)]
pub(in crate::cli) struct InspectFormatArg {
    #[arg(short, long, value_parser = FormatParser, default_value = "json", value_name = "FORMAT")]
    #[arg(help = FORMAT_HELP, hide_possible_values = true)]
    #[arg(default_value_if("json", "true", "json"))]
    format: FormatOrTemplate,
    #[command(flatten)]
    _json: JsonFlag,
}

impl InspectFormatArg {
    pub(in crate::cli) fn show(&self, value: &impl Serialize, summary: String) -> anyhow::Result<()> {
        self.show_with(value, || Ok(summary))
    }

    /// As [`InspectFormatArg::show`], for a summary that takes another request.
    pub(super) fn show_with(
        &self,
        value: &impl Serialize,
        summary: impl FnOnce() -> anyhow::Result<String>,
    ) -> anyhow::Result<()> {
        self.format.show(value, summary)
    }
}

/// The options of `ls`.
#[derive(Debug, Args)]
pub(in crate::cli) struct ListArgs {
    /// Filter the list (repeatable)
    ///
    /// All lists accept `name=PART` and `id=PREFIX`. Networks also accept `label=KEY[=VALUE]` and `driver=NAME`.
    /// Services accept `network=NAME`. Endpoints accept `network=NAME`, `service=NAME`, `node=NAME|self`,
    /// `ip=ADDRESS|SUBNET` and `container=PREFIX`. Hosts accept `state=up|down|away|unknown`,
    /// `availability=active|drain`, `role=manager|worker` (managers are the voting hosts) and `version=VERSION`.
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse::key_value)]
    filter: Vec<(String, String)>,
    /// Print only ids
    #[arg(short, long)]
    quiet: bool,
    /// Print full ids
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    output: TableFormatArg,
}

impl ListArgs {
    /// An id, as long as the user wants it.
    pub(in crate::cli) fn id(&self, id: &str) -> String {
        if self.no_trunc { id.to_owned() } else { output::short(id) }
    }

    /// Resolves the names and ids in `--filter node=`.
    pub(in crate::cli) fn resolve_nodes(&mut self, client: &Client) -> anyhow::Result<()> {
        if !self.filter.iter().any(|(key, value)| key == "node" && value != filter::OWN_NODE) {
            return Ok(());
        }
        let nodes = Vec::from_iter(client.nodes()?.into_iter().map(|details| details.node));
        filter::resolve_nodes(&mut self.filter, &nodes)
    }

    /// Prints the objects that pass `--filter`: their ids, or as `--format` says.
    pub(in crate::cli) fn show<T: Filterable + Serialize>(
        &self,
        objects: Vec<T>,
        table: impl FnOnce(&[T]) -> anyhow::Result<String>,
    ) -> anyhow::Result<()> {
        let objects = filter::apply(&self.filter, objects)?;
        match &self.output.format {
            // As in Docker, a template wins over --quiet.
            FormatOrTemplate::Format(format) if self.quiet => {
                let ids: Vec<String> = objects.iter().map(|object| self.id(object.id())).collect();
                output::names(&ids, *format)
            }
            format => format.show(&objects, || table(&objects)),
        }
    }
}

/// Prints the objects that `find` returns, as JSON or as a summary of each. Fails if some were not found.
pub(super) fn inspect<T: Serialize>(
    find: impl Fn(&str) -> Result<T, ClientError>,
    names: &[String],
    format: &InspectFormatArg,
    summary: impl Fn(&T) -> String,
) -> anyhow::Result<()> {
    let (found, result) = output::each(names, |name| Ok(find(name)?));
    let summaries: Vec<String> = found.iter().map(summary).collect();
    format.show(&found, summaries.join("\n")).and(result)
}
