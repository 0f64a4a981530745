//! The file of `--log`. Jobs pass or fail by it, so at the end it has exactly the run's refusals, whatever the command
//! has done to it. Several runs may share it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::anyhow;

use super::output_file::OutputFile;

/// The command can make the file as long as it likes. A longer one is left as it is.
const MAX_CHECKED_LOG_LEN: u64 = 64 << 20;

#[derive(Debug)]
pub(super) struct RefusalLog {
    sink: LogSink,
    lines: Vec<LogLine>,
    stream_error: Option<io::Error>,
}

#[derive(Debug)]
enum LogSink {
    File(OutputFile),
    /// stderr, a pipe, or what a link of the user leads to, such as /dev/stdout. It is opened once, and only written.
    Stream(File),
}

#[derive(Debug)]
struct LogLine {
    /// With its newline.
    text: String,
    /// For a call to the command's localhost. It is no refusal if the command turns out to listen there.
    local_port: Option<u16>,
}

impl RefusalLog {
    /// `-` is stderr.
    pub(super) fn open(path: &Path) -> anyhow::Result<RefusalLog> {
        let sink = LogSink::open(path).map_err(|e| {
            anyhow!("cannot write to {} ({e}): pass a different file to --log, or - for stderr", path.display())
        })?;
        Ok(RefusalLog { sink, lines: Vec::new(), stream_error: None })
    }

    pub(super) fn is_file(&self) -> bool {
        matches!(self.sink, LogSink::File(_))
    }

    /// Each line takes one write, so that those of several runs do not mix.
    pub(super) fn append(&mut self, text: String, local_port: Option<u16>) {
        match &mut self.sink {
            // `finish` makes up for a failure.
            LogSink::File(file) => _ = file.open().and_then(|mut file| file.write_all(text.as_bytes())),
            // A stream cannot take a line back, so this one waits for `finish`.
            LogSink::Stream(_) if local_port.is_some() => {}
            LogSink::Stream(stream) => {
                if let Err(error) = stream.write_all(text.as_bytes()) {
                    self.stream_error = Some(error);
                }
            }
        }
        self.lines.push(LogLine { text, local_port });
    }

    /// Call this after the command's end. `own_ports` are those at which it has listened.
    pub(super) fn finish(self, own_ports: &BTreeSet<u16>) -> io::Result<()> {
        let (withdrawn, valid): (Vec<LogLine>, Vec<LogLine>) =
            self.lines.into_iter().partition(|line| line.local_port.is_some_and(|port| own_ports.contains(&port)));

        match self.sink {
            LogSink::File(file) if valid.is_empty() && withdrawn.is_empty() => _ = file.open(),
            LogSink::File(file) => correct(file.open()?, &valid, &withdrawn)?,
            LogSink::Stream(mut stream) => {
                for line in valid.iter().filter(|line| line.local_port.is_some()) {
                    stream.write_all(line.text.as_bytes())?;
                }
            }
        }
        self.stream_error.map_or(Ok(()), Err)
    }
}

impl LogSink {
    fn open(path: &Path) -> io::Result<LogSink> {
        let stream = if path == Path::new("-") {
            io::stderr().as_fd().try_clone_to_owned()?.into()
        } else if let Ok(file) = OutputFile::new(path) {
            return Ok(LogSink::File(file));
        } else {
            File::options().append(true).create(true).open(path)?
        };

        // Some files can be opened, and refuse every write.
        rustix::io::write(&stream, &[])?;
        Ok(LogSink::Stream(stream))
    }
}

/// Removes the `withdrawn` lines from the file, and adds the `valid` ones that it lacks. Other runs' lines stay.
fn correct(mut file: File, valid: &[LogLine], withdrawn: &[LogLine]) -> io::Result<()> {
    // A line that another run appends meanwhile may be lost, until that run comes here. Not all file systems lock.
    _ = file.lock();
    let mut content = Vec::new();
    if (&file).take(MAX_CHECKED_LOG_LEN).read_to_end(&mut content)? as u64 == MAX_CHECKED_LOG_LEN {
        return Ok(());
    }

    let mut missing: BTreeSet<&[u8]> = valid.iter().map(|line| line.text.as_bytes()).collect();
    let withdrawn: BTreeSet<&[u8]> = withdrawn.iter().map(|line| line.text.as_bytes()).collect();
    let mut kept = Vec::new();
    for line in content.split_inclusive(|byte| *byte == b'\n').filter(|line| !withdrawn.contains(line)) {
        missing.remove(line);
        kept.extend_from_slice(line);
    }

    if kept.len() < content.len() {
        file.set_len(0)?;
        file.write_all(&kept)?;
    }
    // They begin with their time, so they are in order.
    file.write_all(&Vec::from_iter(missing).concat())
}
