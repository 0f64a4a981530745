//! The host's /etc/hosts, and the command's copy. It is read once, since a command of root could change it.

use std::io;
use std::net::IpAddr;
use std::str::SplitWhitespace;

use super::host_network::is_own_address;
use super::relay::LOCALHOST;
use crate::api;
use crate::host::helper::protocol::SystemFile;
use crate::host::privsep::system_files;

/// The command's /etc/hosts within the state's directory, if it differs from the host's.
pub(super) const HOSTS_COPY: &str = "hosts";

#[derive(Debug, Default)]
pub(super) struct HostsFile {
    pub(super) entries: Vec<HostsEntry>,
    text: String,
    /// The lines for the names of [`HostsFile::add`].
    added_lines: String,
}

#[derive(Debug)]
pub(super) struct HostsEntry {
    /// In lower case, without a final dot.
    pub(super) name: String,
    pub(super) address: IpAddr,
}

impl HostsEntry {
    fn new(name: &str, address: IpAddr) -> HostsEntry {
        HostsEntry { name: name.trim_end_matches('.').to_ascii_lowercase(), address: address.to_canonical() }
    }
}

impl HostsFile {
    pub(super) fn read() -> io::Result<HostsFile> {
        Ok(HostsFile::parse(&system_files::read(SystemFile::Hosts)?.unwrap_or_default()))
    }

    pub(super) fn parse(text: &str) -> HostsFile {
        let mut entries = Vec::new();
        for line in text.lines() {
            let Some((address, names)) = split_line(line) else { continue };
            // Blocklists have 100,000 lines for 0.0.0.0.
            if address.is_unspecified() || address.is_multicast() {
                continue;
            }
            entries.extend(names.map(|name| HostsEntry::new(name, address)));
        }
        HostsFile { entries, text: text.to_owned(), added_lines: String::new() }
    }

    /// Adds a name, for the rules and for the command's copy.
    pub(super) fn add(&mut self, name: &str, address: IpAddr) {
        self.entries.push(HostsEntry::new(name, address));
        self.added_lines += &format!("{address} {name}\n");
    }

    /// The command's /etc/hosts, or `None` if the host's will do.
    ///
    /// In a container, the host's name has the address of an interface, at which the command can neither listen nor
    /// reach itself. So the names of that line get a loopback address, but for those that `leads_to_host`.
    pub(super) fn copy_for_command(&self, leads_to_host: &dyn Fn(&HostsEntry) -> bool) -> Option<String> {
        let own_name = own_host_name();
        let mut copy = self.added_lines.clone();
        for line in self.text.split_inclusive('\n') {
            let own_line = split_line(line).filter(|(address, names)| {
                names.clone().any(|name| first_label(name).eq_ignore_ascii_case(first_label(&own_name)))
                    && is_own_address(*address)
            });
            let Some((address, names)) = own_line else {
                copy += line;
                continue;
            };

            let (kept, moved): (Vec<&str>, Vec<&str>) =
                names.partition(|it| leads_to_host(&HostsEntry::new(it, address)));
            let loopback = LOCALHOST[usize::from(address.is_ipv6())];
            for (address, names) in [(address, kept), (loopback, moved)] {
                if !names.is_empty() {
                    copy += &format!("{address} {}\n", names.join(" "));
                }
            }
        }
        if copy == self.text { None } else { Some(copy) }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.addresses_of(name).next().is_some()
    }

    pub(super) fn addresses_of(&self, name: &str) -> impl Iterator<Item = IpAddr> {
        self.entries.iter().filter(move |entry| entry.name == name).map(|entry| entry.address)
    }

    /// The domains of an address, or else its names without a dot, for which no server name is checked.
    pub(super) fn names_of(&self, address: IpAddr) -> Vec<&str> {
        let names = self.entries.iter().filter(|entry| entry.address == address).map(|entry| &*entry.name);
        let (domains, short_names): (Vec<&str>, Vec<&str>) = names.partition(|name| name.contains('.'));
        if domains.is_empty() { short_names } else { domains }
    }

    /// The entries that a rule by domain can be about.
    pub(super) fn domains(&self) -> api::StaticHosts {
        let mut hosts = api::StaticHosts::default();
        for entry in self.entries.iter().filter(|entry| entry.name.contains('.') && !entry.address.is_loopback()) {
            hosts.names.entry(entry.name.clone()).or_default().push(entry.address);
        }
        hosts
    }
}

/// The address of a line, and its names.
fn split_line(line: &str) -> Option<(IpAddr, SplitWhitespace<'_>)> {
    let mut words = line.split('#').next()?.split_whitespace();
    Some((words.next()?.parse().ok()?, words))
}

pub(super) fn first_label(name: &str) -> &str {
    name.split_once('.').map_or(name, |(label, _)| label)
}

/// In lower case.
pub(super) fn own_host_name() -> String {
    nix::unistd::gethostname().unwrap_or_default().to_string_lossy().to_ascii_lowercase()
}
