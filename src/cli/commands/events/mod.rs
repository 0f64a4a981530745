//! `vxmesh events`: what has changed on the hosts of the cluster.

mod hosts;
mod lines;

use std::time::SystemTime;

use clap::Args;
use vxmesh_controlplane::compact::OrderBy;

use self::hosts::EventPoller;
use crate::api;
use crate::cli::args::parse;
use crate::cli::output::{self, FormatArg, OutputFormat};
use crate::client::Client;

/// Show recent events from all hosts
///
/// Each daemon keeps its last 1000 events since it started. Events include warnings, denied egress, and changes to
/// hosts, networks, endpoints and services. If several hosts report the same event, the table merges them into one
/// line, marked `host-a +2`. JSON output lists every event, one per line.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh events
  vxmesh events --here --since 10m
  vxmesh events --follow
  vxmesh events --format json | jq -r 'select(.level != \"info\") | .message'")]
pub(in crate::cli) struct EventsArgs {
    /// Keep printing new events as they happen
    #[arg(short, long)]
    follow: bool,
    /// Show only this host's events
    #[arg(long)]
    here: bool,
    /// Show events since this time: an RFC 3339 timestamp, or a relative time such as 90s, 10m or 2h
    #[arg(long, value_name = "TIME", value_parser = parse::time)]
    since: Option<SystemTime>,
    /// Show events until this time (same formats as --since)
    #[arg(long, value_name = "TIME", value_parser = parse::time, conflicts_with = "follow")]
    until: Option<SystemTime>,
    #[command(flatten)]
    output: FormatArg,
}

impl EventsArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let mut hosts = EventPoller::new(client, self.here, self.follow)?;
        let mut events = hosts.latest()?;
        while self.print(events, hosts.width())? && self.follow {
            events = hosts.next()?;
        }
        Ok(())
    }

    /// Prints events in the order of their times. Returns whether there still is a reader.
    fn print(&self, mut events: Vec<api::Event>, width: usize) -> anyhow::Result<bool> {
        events.retain(|event| self.is_in_time(event));
        events.order_by(|a, b| (&a.time, &a.node, a.id).cmp(&(&b.time, &b.node, b.id)));
        let text = match self.output.format {
            OutputFormat::Table => output::lines(lines::merge(events).iter().map(|line| line.text(width))),
            OutputFormat::Json => output::json_lines(&events)?,
        };
        output::write(&text)
    }

    /// An event without a valid time is always shown.
    fn is_in_time(&self, event: &api::Event) -> bool {
        let Some(time) = lines::time(event) else { return true };
        self.since.is_none_or(|since| time >= since) && self.until.is_none_or(|until| time <= until)
    }
}
