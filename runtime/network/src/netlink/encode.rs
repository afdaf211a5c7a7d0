//! Encodes netlink messages and their attributes.

use super::wire::{AF_INET, NLA_F_NESTED, NLM_F_REQUEST};

/// Length of a message header in bytes.
pub(super) const HEADER: usize = 16;

/// A list of encoded attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    /// Creates an empty list.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Adds an attribute.
    ///
    /// # Panics
    /// If the payload is longer than 64 KiB. Callers keep their lists far below this limit.
    pub(crate) fn bytes(mut self, kind: u16, payload: &[u8]) -> Self {
        let length = u16::try_from(payload.len() + 4).expect("callers keep attributes below 64 KiB");
        // Reserve extra space at first, so that a typical short list needs only one allocation.
        self.0.reserve(if self.0.is_empty() { payload.len() + 64 } else { payload.len() + 8 });
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(payload);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    /// Adds an attribute with one byte.
    pub(crate) fn u8(self, kind: u16, value: u8) -> Self {
        self.bytes(kind, &[value])
    }

    /// Adds a number in the machine's byte order, which rtnetlink expects.
    pub(crate) fn u32(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }

    /// Adds a number in network byte order, which netfilter expects.
    pub(crate) fn be32(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    /// Adds a string, followed by a zero byte.
    pub(crate) fn text(self, kind: u16, value: &str) -> Self {
        let mut bytes = value.as_bytes().to_vec();
        bytes.push(0);
        self.bytes(kind, &bytes)
    }

    /// Adds a list as one nested attribute.
    pub(crate) fn nest(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }

    /// Returns the encoded attributes.
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A netlink message that has no sequence number yet. The socket adds the sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    kind: u16,
    flags: u16,
    body: Vec<u8>,
}

impl Message {
    /// Creates a request. `fixed` is the structure before the attributes. Its length must be a
    /// multiple of four bytes.
    pub(crate) fn new(kind: u16, flags: u16, fixed: &[u8], attributes: &Attributes) -> Self {
        Self { kind, flags, body: [fixed, attributes.as_bytes()].concat() }
    }

    /// Changes the protocol family of a request. The family is the first byte of the request's
    /// fixed part.
    pub(crate) fn with_family(mut self, family: u8) -> Self {
        self.body.iter_mut().take(1).for_each(|byte| *byte = family);
        self
    }

    /// Encodes the complete message. `more_flags` are extra header flags, for example to request an
    /// acknowledgement.
    ///
    /// # Panics
    /// If the message is longer than 4 GiB. This does not happen, because attributes are much
    /// shorter.
    pub(crate) fn to_bytes(&self, sequence: u32, more_flags: u16) -> Vec<u8> {
        let length = u32::try_from(HEADER + self.body.len()).expect("a message is far below 4 GiB");
        let mut bytes = Vec::with_capacity(HEADER + self.body.len());
        bytes.extend_from_slice(&length.to_ne_bytes());
        bytes.extend_from_slice(&self.kind.to_ne_bytes());
        bytes.extend_from_slice(&(self.flags | more_flags | NLM_F_REQUEST).to_ne_bytes());
        bytes.extend_from_slice(&sequence.to_ne_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&self.body);
        bytes
    }
}

/// Returns the fixed part of a netfilter message: family IPv4, version 0, and the resource id.
pub(crate) fn netfilter_head(resource: u16) -> [u8; 4] {
    let [high, low] = resource.to_be_bytes();
    [AF_INET, 0, high, low]
}
