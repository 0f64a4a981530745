//! The names of opened addresses and of connections, for the next daemon. A saved connection refers to its name by a
//! tag, which is unique among the names of its peer's address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::connmark::ServerNameState;
use super::opened::{OpenedAddresses, OpenedName, SharedName};
use super::record::ConnectionRecord;
use super::rule_lookup::carries_server_name;
use super::saved::SavedAddress;
use crate::core::Now;
use crate::core::limits::bounds::MAX_NAMES_PER_OPENED_ADDRESS;
use crate::core::policy::HTTP_PORT;

/// The tags of connections without a name. They are frozen.
pub(super) const TAG_UNREAD: u8 = 254;
const TAG_AWAITED: u8 = u8::MAX;
/// Only in a file of 0.3, which reads no HTTP host: any name of the address has allowed a connection to port 80.
const TAG_UNREAD_BY_0_3: u8 = 0;

/// The names that are being saved, with their tags and their seconds left.
#[derive(Default)]
pub(super) struct NameTags<'a>(BTreeMap<IpAddr, BTreeMap<&'a str, (u8, u32)>>);

impl<'a> NameTags<'a> {
    /// Adds a connection's name, and returns its tag.
    pub(super) fn tag_of(&mut self, record: &'a ConnectionRecord) -> u8 {
        match (record.connmark.server_name, &record.name) {
            (ServerNameState::Awaited, _) => TAG_AWAITED,
            (ServerNameState::Unresolved, _) | (_, None) => TAG_UNREAD,
            (_, Some(name)) => self.entry(record.key.ends().1.ip(), name).map_or(TAG_UNREAD, |(tag, _)| *tag),
        }
    }

    /// `None` if the address has no tag left.
    fn entry(&mut self, ip: IpAddr, name: &'a str) -> Option<&mut (u8, u32)> {
        let names = self.0.entry(ip).or_default();
        let len = names.len();
        if len < MAX_NAMES_PER_OPENED_ADDRESS {
            return Some(names.entry(name).or_insert((len as u8 + 1, 0)));
        }
        names.get_mut(name)
    }

    /// The names of the connections, and these.
    pub(super) fn with_opened(mut self, opened: Vec<(IpAddr, &'a OpenedName)>, now: Now) -> Vec<SavedAddress> {
        for (ip, OpenedName { name, until }) in opened {
            if let Some((_, seconds_left)) = self.entry(ip, name) {
                *seconds_left = until.saturating_sub(now).as_secs() as u32;
            }
        }
        let all = self.0.into_iter().flat_map(|(address, names)| names.into_iter().map(move |name| (address, name)));
        all.map(|(address, (name, (tag, seconds_left)))| SavedAddress { address, name: name.into(), tag, seconds_left })
            .collect()
    }
}

/// The names that the previous daemon has saved, by address and tag.
pub(super) struct TaggedNames(BTreeMap<(IpAddr, u8), SharedName>);

impl TaggedNames {
    /// Opens the addresses that were saved `elapsed` ago.
    pub(super) fn open(saved: Vec<SavedAddress>, opened: &mut OpenedAddresses, elapsed: Duration, now: Now) -> Self {
        let mut names = BTreeMap::new();
        for SavedAddress { address, name, tag, seconds_left } in saved {
            let name: SharedName = Arc::new(name.into());
            opened.insert(&name, address, now + Duration::from_secs(seconds_left.into()).saturating_sub(elapsed), now);
            names.insert((address, tag), name);
        }
        TaggedNames(names)
    }

    /// Gives a restored connection the name that its tag stands for.
    pub(super) fn give(&self, tag: u8, mut record: ConnectionRecord) -> ConnectionRecord {
        record.name = self.0.get(&(record.key.ends().1.ip(), tag)).cloned();
        record.connmark.server_name = match tag {
            _ if !carries_server_name(&record.key) => ServerNameState::Unread,
            _ if record.name.is_some() => ServerNameState::Resolved,
            TAG_AWAITED => ServerNameState::Awaited,
            TAG_UNREAD_BY_0_3 if record.key.ends().1.port() == HTTP_PORT => ServerNameState::Awaited,
            _ => ServerNameState::Unread,
        };
        record
    }
}
