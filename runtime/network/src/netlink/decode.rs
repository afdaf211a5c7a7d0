//! Decodes netlink messages from the kernel. If a datagram is truncated or invalid, the returned
//! list ends before the invalid part. No function panics.

use std::io;

use super::encode::HEADER;
use super::wire::{NLM_F_DUMP_INTR, NLMSG_DONE, NLMSG_ERROR};

/// A message from the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NetlinkReply<'a> {
    /// Type of the message.
    pub(crate) kind: u16,
    /// Flags in the message header.
    pub(crate) flags: u16,
    /// Sequence number of the request that this message answers.
    pub(crate) sequence: u32,
    /// All bytes after the header.
    pub(crate) body: &'a [u8],
}

impl NetlinkReply<'_> {
    /// Returns the result of the request, or `None` if more messages follow. The last message is an
    /// acknowledgement, the end of a list, or an error.
    pub(crate) fn end(&self) -> Option<io::Result<()>> {
        if self.kind != NLMSG_ERROR && self.kind != NLMSG_DONE {
            return None;
        }
        let code = number(self.body).unwrap_or_default().cast_signed();
        Some(if code < 0 { Err(io::Error::from_raw_os_error(-code)) } else { Ok(()) })
    }

    /// Returns whether the requested list changed while the kernel sent it. In this case, the
    /// caller must request the list again.
    pub(crate) fn interrupted(&self) -> bool {
        self.flags & NLM_F_DUMP_INTR != 0
    }
}

/// Returns the messages in a datagram.
pub(crate) fn replies(datagram: &[u8]) -> impl Iterator<Item = NetlinkReply<'_>> {
    let mut rest = datagram;
    std::iter::from_fn(move || {
        let length = usize::try_from(number(rest)?).ok()?;
        let whole = rest.get(..length).filter(|m| m.len() >= HEADER)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(NetlinkReply {
            kind: short(&whole[4..])?,
            flags: short(&whole[6..])?,
            sequence: number(&whole[8..])?,
            body: &whole[HEADER..],
        })
    })
}

/// Returns the type and the payload of each attribute in a list. The flag bits are removed from the
/// type.
pub(crate) fn attributes(list: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    let mut rest = list;
    std::iter::from_fn(move || {
        let length = usize::from(short(rest)?);
        let kind = short(rest.get(2..)?)?;
        let payload = rest.get(4..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & 0x3fff, payload))
    })
}

/// Returns the payload of the first attribute of this type.
pub(crate) fn attribute(list: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(list).find_map(|(found, payload)| (found == kind).then_some(payload))
}

/// Returns the text of a string attribute. The final zero byte is removed.
pub(crate) fn text(payload: &[u8]) -> &str {
    let end = payload.iter().position(|&b| b == 0).unwrap_or(payload.len());
    std::str::from_utf8(&payload[..end]).unwrap_or_default()
}

/// Decodes a 32-bit number that has the machine's byte order.
pub(crate) fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|b| u32::from_ne_bytes(*b))
}

fn short(bytes: &[u8]) -> Option<u16> {
    bytes.first_chunk().map(|b| u16::from_ne_bytes(*b))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{Attributes, Message};
    use super::*;

    #[test]
    fn error_code_is_read_from_a_netlink_message() {
        let bytes = Message::new(NLMSG_ERROR, 0, &(-17_i32).to_ne_bytes(), &Attributes::new()).to_bytes(9, 0);
        let reply = replies(&bytes).next().unwrap();
        assert_eq!(reply.sequence, 9);
        assert_eq!(reply.end().unwrap().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    }

    proptest! {
        #[test]
        fn encoded_netlink_attributes_can_be_decoded(list in prop::collection::vec((0_u16..0x3fff, prop::collection::vec(any::<u8>(), 0..40)), 0..8)) {
            let built = list.iter().fold(Attributes::new(), |a, (kind, payload)| a.bytes(*kind, payload));
            let read: Vec<_> = attributes(built.as_bytes()).map(|(k, p)| (k, p.to_vec())).collect();
            prop_assert_eq!(read, list);
        }

        #[test]
        fn decoder_does_not_panic_on_malformed_datagrams(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(replies(&bytes).flat_map(|r| attributes(r.body)).count() <= 200);
        }
    }
}
