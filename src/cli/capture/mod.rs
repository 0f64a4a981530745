//! `vxmesh capture`: packet capture on one container, as text or as pcapng.

mod describe;
pub(super) mod extcap;

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;

use self::describe::CaptureNames;
use super::output::{self, FormatArg, OutputFormat};
use crate::api::{self, CaptureRequest, CapturedFrame};
use crate::client::{Client, path};
use crate::wire::pcapng;

/// Show the packets of a container, or write them for tcpdump and Wireshark
///
/// Packets are as the container sends and receives them, so those of encrypted networks are in plaintext. Each has
/// names and vxmesh's verdict. Only root may capture. Containers of encrypted networks can be captured on their own
/// host only, unless its daemon has `--remote-capture all`. Runs until Ctrl-C.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh capture web
  vxmesh capture web -c 1000 -w web.pcapng
  vxmesh capture web -w - | tcpdump -nr - port 5432
  sudo vxmesh capture web -w - | wireshark -k -i -")]
pub(super) struct CaptureArgs {
    /// The container, on any host: name, id or unique id prefix
    #[arg(value_name = "ENDPOINT")]
    endpoint: String,
    /// Write pcapng to this file; - is stdout
    #[arg(short, long, value_name = "FILE", conflicts_with = "format")]
    write: Option<PathBuf>,
    /// Stop after this many packets
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    #[command(flatten)]
    output: FormatArg,
}

impl CaptureArgs {
    pub(super) fn run(self, client: &Client) -> anyhow::Result<()> {
        let (reader, interface) = CaptureReader::begin(client, &self.endpoint, self.count)?;
        let file = self.write.as_deref().map(open).transpose()?;
        anstream::eprintln!("capturing on {}", output::escape_control(&interface));
        match file {
            Some(file) => reader.write(&interface, file),
            None => reader.print(self.output.format),
        }
    }
}

/// Opens the output: stdout for `-`, or else a file, which is created with mode 0600.
fn open(file: &Path) -> anyhow::Result<Box<dyn Write>> {
    if file == Path::new("-") {
        ensure!(!io::stdout().is_terminal(), "a terminal cannot show pcapng: add a pipe, or leave -w out");
        return Ok(Box::new(io::stdout()));
    }
    let opened = File::options().write(true).create(true).truncate(true).mode(0o600).open(file);
    Ok(Box::new(opened.with_context(|| format!("cannot write {}", file.display()))?))
}

/// A running capture, which is polled for frames.
struct CaptureReader<'a> {
    client: &'a Client,
    path: String,
    request: CaptureRequest,
    names: CaptureNames<'a>,
    /// How many more frames are wanted.
    wanted: u64,
}

impl<'a> CaptureReader<'a> {
    /// Returns the reader, and the name of the interface.
    fn begin(client: &'a Client, endpoint: &str, count: Option<u64>) -> anyhow::Result<(CaptureReader<'a>, String)> {
        let endpoint: api::Endpoint = client.get(&path(&["endpoints", endpoint]))?;
        let path = path(&["endpoints", &endpoint.id, "capture"]);
        let begun: api::Capture = client.post(&path, &CaptureRequest::default())?;
        let (request, wanted) = (CaptureRequest { id: Some(begun.id) }, count.unwrap_or(u64::MAX));
        Ok((
            CaptureReader { client, path, request, names: CaptureNames::new(client, endpoint), wanted },
            begun.interface,
        ))
    }

    /// The next frames; `None` after the last.
    fn next(&mut self) -> anyhow::Result<Option<Vec<CapturedFrame>>> {
        if self.wanted == 0 {
            return Ok(None);
        }
        let api::Capture { mut frames, lost, .. } = self.client.post(&self.path, &self.request)?;
        frames.truncate(usize::try_from(self.wanted).unwrap_or(usize::MAX));
        self.wanted -= frames.len() as u64;
        if lost > 0 && self.wanted > 0 {
            anstream::eprintln!("warning: {lost} packets are missing, because they came faster than they were read");
        }
        Ok(Some(frames))
    }

    fn print(mut self, format: OutputFormat) -> anyhow::Result<()> {
        while let Some(frames) = self.next()? {
            let text = match format {
                OutputFormat::Table => frames.iter().map(|frame| self.names.line(frame) + "\n").collect(),
                OutputFormat::Json => output::json_lines(&frames)?,
            };
            if !output::write(&text)? {
                break;
            }
        }
        Ok(())
    }

    /// Each answer is written whole, so Ctrl-C leaves a file that can be read.
    fn write(mut self, interface: &str, file: Box<dyn Write>) -> anyhow::Result<()> {
        let mut file = BufWriter::with_capacity(4 << 20, file);
        let mut blocks = vec![pcapng::header(concat!("vxmesh ", env!("CARGO_PKG_VERSION")), interface)];
        loop {
            match blocks.drain(..).try_for_each(|block| file.write_all(&block)).and_then(|()| file.flush()) {
                Err(e) if e.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                written => written.context("cannot write the packets")?,
            }
            let Some(frames) = self.next()? else { return Ok(()) };
            for frame in frames {
                let comment = self.names.comment(&frame);
                blocks.extend(self.names.take_new_names().iter().map(|(ip, name)| pcapng::name(*ip, name)));
                blocks.push(pcapng::packet(frame.time_microseconds, frame.sent, &frame.bytes, &comment));
            }
        }
    }
}
