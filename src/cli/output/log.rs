//! Logging: text or JSON lines on stderr, and the recorder behind `vxmesh events`.

use std::collections::BTreeMap;
use std::env;
use std::fmt;
use std::io;
use std::time::SystemTime;

use serde::Serialize;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::registry::{LookupSpan, Registry};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{fmt as lines, registry, reload};

use crate::daemon::status::events::{self, EventRecorder};
use crate::host::config::LogFormat;

/// Changes the level of the running log.
pub(in crate::cli) struct LogLevelHandle {
    verbose: u8,
    filter: reload::Handle<Targets, Registry>,
}

impl LogLevelHandle {
    pub(in crate::cli) fn set(&self, level: &str) {
        // Fails only if the log is gone, and it lives as long as the process.
        let _ = self.filter.reload(filter(self.verbose, level));
    }
}

fn filter(verbose: u8, level: &str) -> Targets {
    let asked = env::var("RUST_LOG").ok().and_then(|rules| rules.parse().ok());
    asked.unwrap_or_else(|| targets(verbose, level))
}

/// Starts logging at `level`, or one level more verbose for each `-v`. `RUST_LOG` overrules both.
pub(in crate::cli) fn start(verbose: u8, level: &'static str, format: LogFormat) -> LogLevelHandle {
    let (filter, handle) = reload::Layer::new(filter(verbose, level));
    let lines = match format {
        LogFormat::Text => text(),
        LogFormat::Json => {
            std::panic::set_hook(Box::new(|panic| tracing::error!("{panic}")));
            lines::layer().with_writer(io::stderr).event_format(JsonLogFormatter).boxed()
        }
    };
    // Events do not depend on -v and RUST_LOG.
    let events = Targets::new().with_default(LevelFilter::WARN).with_target("vxmesh", LevelFilter::INFO);
    let events = EventRecorder.with_filter(events);
    registry().with(lines.with_filter(filter)).with(events).init();
    LogLevelHandle { verbose, filter: handle }
}

/// Warnings on stderr, which an engine shows or logs. A plug-in's stdout has its answer.
pub(in crate::cli) fn start_for_plugin() {
    registry().with(text().with_filter(LevelFilter::WARN)).init();
}

/// Lines for people, without the time if they go to systemd's journal, which adds its own.
fn text() -> Box<dyn Layer<Registry> + Send + Sync> {
    let stderr = anstream::AutoStream::choice(&io::stderr());
    let lines =
        lines::layer().with_writer(io::stderr).with_target(false).with_ansi(stderr != anstream::ColorChoice::Never);
    match env::var_os("JOURNAL_STREAM") {
        Some(_) => lines.without_time().boxed(),
        None => lines.boxed(),
    }
}

/// One JSON object a line, with the keys of `vxmesh events --format json`.
struct JsonLogFormatter;

#[derive(Serialize)]
struct JsonLogLine {
    time: String,
    level: String,
    message: String,
    fields: BTreeMap<String, String>,
}

impl<S, N> FormatEvent<S, N> for JsonLogFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let event = events::read(event, SystemTime::now());
        let line = JsonLogLine { time: event.time, level: event.level, message: event.message, fields: event.fields };
        writeln!(writer, "{}", serde_json::to_string(&line).map_err(|_| fmt::Error)?)
    }
}

/// Other crates' lines come only with `-vvv`.
fn targets(verbose: u8, level: &str) -> Targets {
    const LEVELS: [LevelFilter; 4] = [LevelFilter::WARN, LevelFilter::INFO, LevelFilter::DEBUG, LevelFilter::TRACE];
    let start = LEVELS.iter().position(|l| l.to_string() == level).unwrap_or(0);
    let own = LEVELS[(start + usize::from(verbose)).min(LEVELS.len() - 1)];
    let others = if verbose >= 3 { LevelFilter::DEBUG } else { LevelFilter::WARN };
    Targets::new().with_default(others).with_target("vxmesh", own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_v_is_one_level() {
        let rules = |text: &str| text.parse::<Targets>().unwrap();
        assert_eq!(targets(0, "warn"), rules("warn,vxmesh=warn"));
        assert_eq!(targets(1, "warn"), rules("warn,vxmesh=info"));
        assert_eq!(targets(1, "info"), rules("warn,vxmesh=debug"));
        assert_eq!(targets(u8::MAX, "info"), rules("debug,vxmesh=trace"));
    }
}
