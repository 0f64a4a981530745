//! The host's /etc/hosts, which the command reads too. It is read once, since a command of root could change it.

use std::io;
use std::net::IpAddr;

use crate::api;
use crate::host::helper::protocol::SystemFile;
use crate::host::privsep::system_files;

#[derive(Debug, Default)]
pub(super) struct HostsFile {
    pub(super) entries: Vec<HostsEntry>,
}

#[derive(Debug)]
pub(super) struct HostsEntry {
    /// In lower case, without a final dot.
    pub(super) name: String,
    pub(super) address: IpAddr,
}

impl HostsFile {
    pub(super) fn read() -> io::Result<HostsFile> {
        Ok(HostsFile::parse(&system_files::read(SystemFile::Hosts)?.unwrap_or_default()))
    }

    pub(super) fn parse(text: &str) -> HostsFile {
        let mut entries = Vec::new();
        for line in text.lines() {
            let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
            let Some(Ok(address)) = words.next().map(str::parse::<IpAddr>) else { continue };
            // Blocklists have 100,000 lines for 0.0.0.0.
            if address.is_unspecified() || address.is_multicast() {
                continue;
            }
            for name in words {
                let name = name.trim_end_matches('.').to_ascii_lowercase();
                entries.push(HostsEntry { name, address: address.to_canonical() });
            }
        }
        HostsFile { entries }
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
