//! `vxmesh capture`: packet capture on one container, as text or as pcapng.

mod describe;
pub(in crate::cli) mod extcap;
mod selection;

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use anyhow::{Context, ensure};
use clap::Args;
use vxmesh_datapath::wire::pcapng;

use self::describe::CaptureNames;
use crate::api::{self, CaptureOptions, CapturePoll, CapturedPacket};
use crate::cli::args::parse;
use crate::cli::output::{self, FormatArg, OutputFormat};
use crate::client::{Client, path};

/// The daemon is asked for this much of each frame at least, since names and verdicts need the headers.
const MIN_FETCHED_LEN: usize = 192;
/// More than any super-frame.
const MAX_FRAME_LEN: usize = 1 << 20;

/// Show a container's packets, or save them for tcpdump and Wireshark
///
/// Shows packets as the container sees them, so encrypted networks appear in plaintext. Each packet is annotated with
/// names and vxmesh's verdict. The capture covers all of the container's networks and runs until Ctrl-C.
///
/// Requires root. Run it on the container's own host, unless that host's `remote-capture` setting lets other hosts
/// capture there.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh capture web
  vxmesh capture web -c 1000 -w web.pcapng
  vxmesh capture web --host db --port 5432 -s 128 -w db.pcapng
  vxmesh capture web -w - | tcpdump -nr - port 5432
  sudo vxmesh capture web -w - | wireshark -k -i -")]
pub(in crate::cli) struct CaptureArgs {
    /// A container on any host (name, id or unique id prefix); for a service or an alias, one container is chosen
    #[arg(value_name = "ENDPOINT")]
    endpoint: String,
    /// Write pcapng to this file, or - for stdout
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["format", "json"])]
    write: Option<PathBuf>,
    /// Stop after this many packets
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Only packets from or to this container, service, address, subnet or domain (repeatable)
    #[arg(long, value_name = "ENDPOINT")]
    host: Vec<String>,
    /// Only packets from or to this port, such as 80 or 8000-8100 (repeatable)
    #[arg(long, value_name = "PORT")]
    port: Vec<String>,
    /// Only this protocol: tcp, udp, sctp, icmp, arp or a number (repeatable)
    #[arg(long, value_name = "PROTOCOL")]
    protocol: Vec<String>,
    /// Truncate each packet to this length; 0 keeps whole packets
    #[arg(
        short,
        long,
        value_name = "BYTES",
        default_value_t = 0,
        visible_alias = "snapshot-length",
        alias = "snaplen"
    )]
    snap_length: usize,
    #[command(flatten)]
    output: FormatArg,
}

impl CaptureArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let endpoints = selection::endpoints(client, &self.endpoint)?;
        let options = CaptureOptions {
            hosts: selection::hosts(client, &endpoints, &self.host)?,
            port: parse::comma_list(&self.port),
            protocol: parse::comma_list(&self.protocol),
            snap_length: Some(self.snap_length).filter(|bytes| *bytes > 0),
        };

        let reader = CaptureReader::begin(client, endpoints, options, self.count)?;
        let file = self.write.as_deref().map(open).transpose()?;
        anstream::eprintln!("capturing on {}", output::escape_control(&reader.interfaces.join(" and ")));
        match file {
            Some(file) => reader.write(file),
            None => reader.print(self.output.format),
        }
    }
}

/// Opens the output: stdout for `-`, or else a file, which is created with mode 0600.
fn open(file: &Path) -> anyhow::Result<Box<dyn Write>> {
    if file == Path::new("-") {
        ensure!(
            !io::stdout().is_terminal(),
            "cannot write pcapng to a terminal: pipe the output to another program, or omit -w"
        );
        return Ok(Box::new(io::stdout()));
    }
    let opened = File::options().write(true).create(true).truncate(true).mode(0o600).open(file);
    Ok(Box::new(opened.with_context(|| format!("cannot write {}", file.display()))?))
}

/// The running captures of a container's interfaces.
struct CaptureReader<'a> {
    /// Each with the number of its interface. A thread polls each, since a poll of an idle one takes its time.
    batches: Receiver<(usize, anyhow::Result<api::CaptureBatch>)>,
    interfaces: Vec<String>,
    names: Vec<CaptureNames<'a>>,
    snap_length: usize,
    /// How many more frames are wanted.
    wanted: u64,
}

/// Turns the user's options into those of a request. Returns `None` for the defaults.
fn options_for_daemon(of_user: CaptureOptions) -> Option<CaptureOptions> {
    // Names and verdicts need a frame's headers, so these are fetched even if the user's snap length is shorter.
    let snap_length = of_user.snap_length.map(|bytes| bytes.max(MIN_FETCHED_LEN));
    let options = CaptureOptions { snap_length, ..of_user };
    if options == CaptureOptions::default() { None } else { Some(options) }
}

impl<'a> CaptureReader<'a> {
    /// Has the daemon start a packet capture on each endpoint, and starts a thread for each that polls for batches of
    /// frames. The returned reader receives the batches of all, until it has `count` frames.
    fn begin(
        client: &'a Client,
        endpoints: Vec<api::Endpoint>,
        options: CaptureOptions,
        count: Option<u64>,
    ) -> anyhow::Result<CaptureReader<'a>> {
        let snap_length = options.snap_length.unwrap_or(usize::MAX);
        let options = options_for_daemon(options);

        let (sender, batches) = mpsc::sync_channel(0);
        let mut interfaces = Vec::new();
        for (number, endpoint) in endpoints.iter().enumerate() {
            let path = path(&["endpoints", &endpoint.id, "capture"]);
            // A poll without an id starts a capture. Later polls name it by the id in the answer.
            let begun: api::CaptureBatch = client.post(&path, &CapturePoll { id: None, options: options.clone() })?;
            interfaces.push(begun.interface);

            // The thread ends when the reader is dropped.
            let poll = CapturePoll { id: Some(begun.id), options: options.clone() };
            let client = Client::new(client.socket().to_owned())?;
            let sender = sender.clone();
            thread::Builder::new()
                .spawn(move || while sender.send((number, client.post(&path, &poll))).is_ok() {})
                .context("cannot start a thread for the capture")?;
        }

        let names = endpoints.into_iter().map(|endpoint| CaptureNames::new(client, endpoint)).collect();
        Ok(CaptureReader { batches, interfaces, names, snap_length, wanted: count.unwrap_or(u64::MAX) })
    }

    /// The next frames of one interface, and its number; `None` after the last.
    fn next(&mut self) -> anyhow::Result<Option<(usize, Vec<CapturedPacket>)>> {
        if self.wanted == 0 {
            return Ok(None);
        }
        let (interface, batch) = self.batches.recv()?;
        let api::CaptureBatch { mut frames, lost, .. } = batch?;
        frames.truncate(usize::try_from(self.wanted).unwrap_or(usize::MAX));
        self.wanted -= frames.len() as u64;
        if lost > 0 && self.wanted > 0 {
            anstream::eprintln!("warning: the capture missed {lost} packets because they arrived too fast");
        }
        Ok(Some((interface, frames)))
    }

    fn print(mut self, format: OutputFormat) -> anyhow::Result<()> {
        while let Some((interface, mut packets)) = self.next()? {
            let text = match format {
                OutputFormat::Table => {
                    packets.into_iter().map(|packet| self.names[interface].line(&padded(packet)) + "\n").collect()
                }
                OutputFormat::Json => {
                    for packet in packets.iter_mut().filter(|packet| packet.frame.bytes.len() > self.snap_length) {
                        packet.length.get_or_insert(packet.frame.bytes.len());
                        packet.frame.bytes.truncate(self.snap_length);
                    }
                    output::json_lines(&packets)?
                }
            };
            if !output::write(&text)? {
                break;
            }
        }
        Ok(())
    }

    /// Writes the capture as pcapng. Each answer is written whole, so Ctrl-C leaves a file that can be read.
    fn write(mut self, file: Box<dyn Write>) -> anyhow::Result<()> {
        let mut file = BufWriter::with_capacity(4 << 20, file);
        let mut blocks = Vec::new();
        for (number, name) in self.interfaces.iter().enumerate() {
            blocks.push(match number {
                0 => pcapng::header(concat!("vxmesh ", env!("CARGO_PKG_VERSION")), name),
                _ => pcapng::further_interface(name),
            });
        }

        loop {
            let written = blocks.drain(..).try_for_each(|block| file.write_all(&block));
            match written.and_then(|()| file.flush()) {
                // The reader of the pipe, such as tcpdump, has ended.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                written => written.context("cannot write the packets")?,
            }

            let Some((interface, packets)) = self.next()? else { return Ok(()) };
            for packet in packets {
                self.push_packet_blocks(interface, packet, &mut blocks);
            }
        }
    }

    /// Appends a packet's pcapng block, after a block for each name that the packet is the first to need.
    fn push_packet_blocks(&mut self, interface: usize, packet: CapturedPacket, blocks: &mut Vec<Vec<u8>>) {
        let kept = packet.frame.bytes.len().min(self.snap_length);
        let frame = padded(packet);
        let names = &mut self.names[interface];
        let comment = names.comment(&frame);
        blocks.extend(names.take_new_names().iter().map(|(ip, name)| pcapng::name(*ip, name)));

        let bytes = (&frame.bytes[..kept], frame.bytes.len());
        blocks.push(pcapng::packet_at(interface as u32, frame.time_microseconds, frame.sent, bytes, &comment));
    }
}

/// A frame with zeros for what was cut off, so that its headers can be parsed.
fn padded(CapturedPacket { mut frame, length }: CapturedPacket) -> api::CapturedFrame {
    frame.bytes.resize(length.unwrap_or_default().min(MAX_FRAME_LEN).max(frame.bytes.len()), 0);
    frame
}
