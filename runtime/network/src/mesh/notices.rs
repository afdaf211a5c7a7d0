//! Reads the kernel's notifications about links, entries, addresses, routes and routing rules. The
//! mesh uses a notification only as a hint about which part of the kernel's state to check.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;

use super::entry;
use super::entry::{KernelEntry, RTM_DELNEIGH, RTM_NEWNEIGH};
use super::routing::{NOTIFICATIONS, is_automatic_route};
use crate::netlink::replies;
use crate::netlink::wire::{RTM_DELLINK, RTM_NEWLINK};
use crate::{link, sys};

/// Maximum number of notification datagrams that are read in one call. If more are waiting, the
/// mesh compares all devices with their desired state instead.
const DATAGRAMS_MAX: usize = 10_000;

/// The notifications since the previous pass.
#[derive(Debug, Default)]
pub(super) struct Notifications {
    /// Whether notifications may have been lost.
    pub(super) is_incomplete: bool,
    /// The names of the changed links.
    pub(super) links: BTreeSet<String>,
    /// The changed entries, keyed by device index. A deleted entry has no value.
    pub(super) entries: BTreeMap<u32, Vec<KernelEntry>>,
    /// Whether an address, a route or a routing rule has changed.
    pub(super) has_routing: bool,
}

impl Notifications {
    pub(super) fn is_empty(&self) -> bool {
        !self.is_incomplete && !self.has_routing && self.links.is_empty() && self.entries.is_empty()
    }

    /// Returns whether the link with this name may have changed.
    pub(super) fn has_link(&self, name: &str) -> bool {
        self.is_incomplete || self.links.contains(name)
    }

    fn add(&mut self, kind: u16, body: &[u8]) {
        match kind {
            RTM_NEWLINK | RTM_DELLINK => self.links.extend(link::parse_name(body).map(str::to_owned)),
            RTM_NEWNEIGH | RTM_DELNEIGH => {
                let Some(entry) = entry::parse(body) else { return };
                let value = entry.value.filter(|_| kind == RTM_NEWNEIGH);
                self.entries.entry(entry.device).or_default().push(KernelEntry { value, ..entry });
            }
            _ => self.has_routing |= !is_automatic_route(kind, body),
        }
    }
}

/// A socket that receives the notifications.
#[derive(Debug)]
pub(super) struct NotificationQueue(OwnedFd);

impl NotificationQueue {
    pub(super) fn open() -> io::Result<Self> {
        sys::listen(NOTIFICATIONS).map(Self)
    }

    /// Returns the waiting notifications. If the queue is empty, this costs only one system call.
    pub(super) fn take(&self) -> Notifications {
        let mut notices = Notifications::default();
        let mut buffer = [0; 8192];
        for _ in 0..DATAGRAMS_MAX {
            match sys::receive(&self.0, &mut buffer, false) {
                Ok(count) => replies(&buffer[..count]).for_each(|reply| notices.add(reply.kind, reply.body)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return notices,
                Err(_) => notices.is_incomplete = true,
            }
        }
        Notifications { is_incomplete: true, ..notices }
    }
}
