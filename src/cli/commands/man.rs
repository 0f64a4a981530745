//! `vxmesh man`: manual pages, for packagers.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Command};
use clap_mangen::Man as Page;
use clap_mangen::roff::{Roff, bold, roman};

/// Variables that no option stands for.
const MAN_ENVIRONMENT: &[(&str, &str)] =
    &[("RUST_LOG", "Sets what is logged to stderr, such as \"debug\" or \"vxmesh=trace\".")];

const MAN_FILES: &[(&str, &str)] = &[
    ("/run/vxmesh/vxmesh.sock", "The daemon's API socket."),
    ("/var/lib/vxmesh", "The daemon's state."),
    ("/etc/vxmesh/vxmesh.toml", "The daemon's configuration. SIGHUP reloads it."),
    ("$XDG_RUNTIME_DIR/vxmesh, ~/.local/state/vxmesh, ~/.config/vxmesh", "The equivalents for a rootless daemon."),
    ("/etc/netns/NAME/resolv.conf", "Points the processes in the namespace NAME at the embedded DNS server."),
];

const MAN_EXIT_STATUS: &[(&str, &str)] = &[
    ("0", "Success."),
    ("1", "The command failed. A message on stderr explains the error and what to do."),
    ("2", "The command line is invalid."),
];

/// Write the manual pages of all commands into a directory
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "\
Examples:
  vxmesh man /usr/local/share/man/man1"
)]
pub(in crate::cli) struct ManArgs {
    /// The output directory, created if missing
    directory: PathBuf,
}

impl ManArgs {
    pub(in crate::cli) fn run(self, program: Command) -> anyhow::Result<()> {
        let mut program = program.disable_help_subcommand(true);
        program.build();
        fs::create_dir_all(&self.directory)
            .and_then(|()| write(&program, &self.directory))
            .with_context(|| format!("cannot write manual pages to {}", self.directory.display()))
    }
}

/// Writes the pages of a command and its subcommands.
fn write(command: &Command, directory: &Path) -> io::Result<()> {
    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
        write(verb, directory)?;
    }

    let usage = command.clone().render_usage().to_string();
    let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    // clap_mangen would put the examples into a paragraph.
    let page = command.clone().after_help(None::<&str>).version(None::<&str>);
    let page = Page::new(page.override_usage(usage.trim_start_matches("Usage: ").to_owned()));
    // Without the quotation marks, the source would take the place of an empty date.
    let page = page.date("\"\"").source(concat!("vxmesh ", env!("CARGO_PKG_VERSION")));

    let mut file = fs::File::create(directory.join(page.get_filename()))?;
    page.render(&mut file)?;
    file.write_all(rest(command, &examples).render().as_bytes())
}

/// The sections that clap_mangen does not write.
fn rest(command: &Command, examples: &str) -> Roff {
    let mut rest = Roff::new();
    rest.control("SH", ["EXAMPLES"]).control("nf", []);
    for line in examples.lines().filter_map(|line| line.strip_prefix("  ")) {
        rest.text([roman(line)]);
    }
    rest.control("fi", []);

    rest.control("SH", ["ENVIRONMENT"]);
    for arg in command.get_arguments() {
        if let (Some(name), Some(long)) = (arg.get_env().and_then(|n| n.to_str()), arg.get_long()) {
            entry(&mut rest, name, &format!("The value of --{long}, if the option is not given."));
        }
    }
    entries(&mut rest, MAN_ENVIRONMENT);

    rest.control("SH", ["FILES"]);
    entries(&mut rest, MAN_FILES);

    rest.control("SH", ["EXIT STATUS"]);
    entries(&mut rest, MAN_EXIT_STATUS);
    rest
}

fn entries(page: &mut Roff, entries: &[(&str, &str)]) {
    for (term, text) in entries {
        entry(page, term, text);
    }
}

fn entry(page: &mut Roff, term: &str, text: &str) {
    page.control("TP", []).text([bold(term)]).text([roman(text)]);
}
