//! Communicates with the kernel over netlink. Sends single requests and atomic batches, and reads
//! lists.

use std::io;
use std::os::fd::OwnedFd;

use super::changed_links::ChangedLinks;
use super::netlink::wire::{NFNL_MSG_BATCH_BEGIN, NFNL_MSG_BATCH_END, NFNL_SUBSYS_NFTABLES, NLM_F_ACK, NLM_F_DUMP};
use super::netlink::{Attributes, Message, netfilter_head, replies};
use super::sys::{self, Family};
use super::{link, veth};

/// Maximum size of a datagram from the kernel, in bytes.
const DATAGRAM_MAX: usize = 32 << 10;

/// Size of the buffer for a notification, in bytes. Most notifications need less than 2 KiB.
const NOTIFICATION_MAX: usize = 8 << 10;

/// Maximum number of attempts to read a list. An attempt fails if the list changes while it is
/// read. After the last attempt, the caller gets the error "interrupted", and the next reconcile
/// tries again.
const LIST_ATTEMPTS: u32 = 16;

/// A netlink socket, which sends one request at a time.
#[derive(Debug)]
pub(crate) struct Socket {
    fd: OwnedFd,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Socket {
    /// Opens a socket in the thread's network namespace.
    pub(crate) fn open(family: Family) -> io::Result<Self> {
        Ok(Self { fd: sys::netlink(family)?, sequence: 0, buffer: vec![0; DATAGRAM_MAX] })
    }

    /// Sends a request and waits for its acknowledgement.
    pub(crate) fn request(&mut self, message: &Message) -> io::Result<()> {
        self.exchange(message, NLM_F_ACK, |_| ())
    }

    /// Requests one object. Returns `None` if the object does not exist.
    pub(crate) fn get<T>(&mut self, message: &Message, parse: fn(&[u8]) -> Option<T>) -> io::Result<Option<T>> {
        let mut found = None;
        match self.exchange(message, NLM_F_ACK, |body| found = found.take().or_else(|| parse(body))) {
            Err(error) if is_missing(&error) => Ok(None),
            other => other.map(|()| found),
        }
    }

    /// Returns the index of an interface in the socket's network namespace. This is much faster than
    /// a netlink request, because the kernel takes no lock and reports no other details.
    pub(crate) fn interface_index(&self, name: &str) -> io::Result<u32> {
        Ok(rustix::net::netdevice::name_to_index(&self.fd, name)?)
    }

    /// Requests a list of objects.
    pub(crate) fn list<T>(&mut self, message: &Message, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
        for _ in 0..LIST_ATTEMPTS {
            let mut found = Vec::new();
            match self.exchange(message, NLM_F_DUMP, |body| found.extend(parse(body))) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                other => return other.map(|()| found),
            }
        }
        Err(io::ErrorKind::Interrupted.into())
    }

    /// Applies all nftables messages atomically. On failure, returns the index and the error of the
    /// first message that the kernel rejected.
    pub(crate) fn batch(&mut self, messages: &[Message]) -> Result<(), (usize, io::Error)> {
        let boundary = |kind| Message::new(kind, 0, &netfilter_head(NFNL_SUBSYS_NFTABLES), &Attributes::new());
        let first = self.sequence.wrapping_add(1);
        let mut bytes = boundary(NFNL_MSG_BATCH_BEGIN).to_bytes(self.next_sequence(), 0);
        for message in messages {
            bytes.extend(message.to_bytes(self.next_sequence(), 0));
        }
        bytes.extend(boundary(NFNL_MSG_BATCH_END).to_bytes(self.next_sequence(), 0));
        sys::send(&self.fd, &bytes).map_err(|error| (0, error))?;
        let Some((sequence, error)) = self.batch_error() else { return Ok(()) };
        let position = usize::try_from(sequence.wrapping_sub(first).saturating_sub(1)).unwrap_or(0);
        Err((if position < messages.len() { position } else { 0 }, error))
    }

    /// Returns the first error of a batch, and the sequence number of the failed message. An empty
    /// receive queue means success, because the kernel processes the batch before `send` returns.
    fn batch_error(&mut self) -> Option<(u32, io::Error)> {
        let mut first = None;
        let mut overflow = None;
        loop {
            match sys::receive(&self.fd, &mut self.buffer, false) {
                Ok(count) => {
                    let mut refused =
                        replies(&self.buffer[..count]).filter_map(|r| Some((r.sequence, r.end()?.err()?)));
                    first = first.or_else(|| refused.next());
                }
                // The batch had more errors than the queue can hold.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => overflow = Some((0, error)),
                Err(_) => return first.or(overflow),
            }
        }
    }

    fn exchange(&mut self, message: &Message, flags: u16, mut each: impl FnMut(&[u8])) -> io::Result<()> {
        let sequence = self.next_sequence();
        sys::send(&self.fd, &message.to_bytes(sequence, flags))?;
        let mut interrupted = false;
        loop {
            let count = sys::receive(&self.fd, &mut self.buffer, true)?;
            // Skip the remaining replies to an earlier request that failed. These replies have a
            // different sequence number.
            for reply in replies(&self.buffer[..count]).filter(|r| r.sequence == sequence) {
                interrupted |= reply.interrupted();
                match reply.end() {
                    Some(Ok(())) if interrupted => return Err(io::ErrorKind::Interrupted.into()),
                    Some(end) => return end,
                    None => each(reply.body),
                }
            }
        }
    }

    fn next_sequence(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }
}

/// Enables the loopback interface in the thread's network namespace.
///
/// # Errors
/// If the kernel refuses the request.
pub fn switch_on_loopback() -> io::Result<()> {
    Socket::open(Family::Route)?.request(&link::set_link_up(veth::LOOPBACK))
}

/// Returns whether the error means that an interface, table or set does not exist. The kernel has
/// two error codes for this case.
pub(crate) fn is_missing(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENOENT))
}

/// Returns whether the error means that the kernel does not support an nftables family. For
/// example, the family `bridge` needs a separate kernel module in many distributions.
pub(crate) fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT | libc::ENOENT | libc::EPROTONOSUPPORT))
}

/// The errors of a request for which the kernel has no module.
pub(crate) const NO_MODULE: [i32; 2] = [libc::EOPNOTSUPP, libc::EPROTONOSUPPORT];

/// Adds advice to an error if the kernel has no module for the request.
pub(crate) fn explained(error: io::Error) -> io::Error {
    skep_common::kernel::explain(error, &NO_MODULE)
}

/// Receives a notification from the kernel for each change of a link or an address. If nothing has
/// changed, a check needs only one system call.
#[derive(Debug)]
pub(crate) struct ChangeListener(OwnedFd);

impl ChangeListener {
    /// Starts to receive notifications about the thread's network namespace. `groups` selects the
    /// kinds of objects.
    pub(crate) fn open(groups: u32) -> io::Result<Self> {
        sys::listen(groups).map(Self)
    }

    /// Returns the interfaces that have changed since the last call.
    pub(crate) fn take(&self) -> ChangedLinks {
        let mut changed = ChangedLinks::default();
        let mut buffer = [0; NOTIFICATION_MAX];
        loop {
            match sys::receive(&self.0, &mut buffer, false) {
                Ok(count) if count < buffer.len() => {
                    replies(&buffer[..count]).for_each(|reply| changed.add(reply.kind, reply.body));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return changed,
                // The notification was too long, or the queue was full.
                _ => changed.is_incomplete = true,
            }
        }
    }
}
