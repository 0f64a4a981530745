//! Counts the sockets of a network namespace that get a copy of each packet: packet sockets and raw ones.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::descriptors;
use super::error::failed;
use super::netns;
use crate::core::node::Attachment;

/// A file of the namespace's /proc/net, which keeps the namespace alive. While it is open, a reading needs no setns(2).
#[derive(Debug)]
pub(crate) struct RawSocketWatch {
    file: File,
    /// Whether it is `protocols`. That takes ten times as long to read as `sockstat`, which only counts all sockets.
    is_by_protocol: bool,
}

impl RawSocketWatch {
    /// `None` if the namespace is gone, or descriptors are short. Blocks.
    pub(crate) fn open(attachment: &Attachment) -> Option<RawSocketWatch> {
        Some(RawSocketWatch { file: open_proc_net(attachment, "sockstat")?, is_by_protocol: false })
    }

    /// Their number, or while it is below `exact_from`, perhaps that of all sockets. Blocks.
    pub(crate) fn at_most(&mut self, exact_from: u64, attachment: impl FnOnce() -> Option<Attachment>) -> u64 {
        if !self.is_by_protocol {
            let all = self.sum(&["sockets:"]);
            let open = || open_proc_net(&attachment()?, "protocols");
            let Some(file) = (all >= exact_from).then(open).flatten() else { return all.min(exact_from - 1) };
            *self = RawSocketWatch { file, is_by_protocol: true };
        }
        self.sum(&["PACKET", "RAW", "RAWv6"])
    }

    /// Both files have the number of sockets as a row's third word.
    fn sum(&self, rows: &[&str]) -> u64 {
        let mut text = [0; 4096];
        let len = self.file.read_at(&mut text, 0).unwrap_or(0);
        let count = |line: &str| {
            let mut words = line.split_whitespace();
            words.next().filter(|name| rows.contains(name)).and(words.nth(1))?.parse::<u64>().ok()
        };
        String::from_utf8_lossy(&text[..len]).lines().filter_map(count).sum()
    }
}

fn open_proc_net(attachment: &Attachment, name: &str) -> Option<File> {
    let open = || File::open(format!("/proc/thread-self/net/{name}")).map_err(failed("cannot count sockets"));
    let file = netns::of(attachment).ok()??.run(open).ok()?;
    descriptors::check_room(&file).is_ok().then_some(file)
}
