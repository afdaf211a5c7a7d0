//! Describes sets and maps, and encodes their keys and values.

use std::net::SocketAddr;
use std::time::Duration;

use super::IpVersion;
use super::expressions::protocol_number;
use crate::Protocol;
use crate::bridge::octets;

/// The key or the value of a set element. The elements of a plain set have an empty value. In a
/// verdict map, the value is the name of a chain.
pub(crate) type Bytes = Vec<u8>;

/// The type of keys or values: its number in the program `nft`, and its length in bytes. The kernel
/// ignores the number, but `nft` needs it to print the set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DataType(pub(super) u32, pub(super) u32);

impl DataType {
    pub(crate) const INTEGER: Self = Self(4, 4);
    pub(crate) const HARDWARE: Self = Self(9, 6);
    pub(crate) const PROTOCOL: Self = Self(12, 1);
    pub(crate) const PORT: Self = Self(13, 2);
    pub(crate) const MARK: Self = Self(19, 4);
    pub(crate) const INTERFACE_INDEX: Self = Self(20, 4);
    /// A verdict that continues in a chain.
    pub(crate) const CHAIN: Self = Self(0xffff_ff00, 0);

    pub(crate) const fn address(version: IpVersion) -> Self {
        match version {
            IpVersion::V4 => Self(7, 4),
            IpVersion::V6 => Self(8, 16),
        }
    }

    /// Appends a simple type to a concatenation. Each part is padded to four bytes.
    pub(crate) const fn and(self, next: Self) -> Self {
        Self((self.0 << 6) | next.0, self.1.next_multiple_of(4) + next.1.next_multiple_of(4))
    }
}

/// The definition of a set or a map.
#[derive(Clone, Debug)]
pub(crate) struct SetSpec {
    pub(crate) name: String,
    pub(crate) key: DataType,
    /// The type of the values of a map.
    pub(crate) value: Option<DataType>,
    /// Whether the keys (first flag) and the values (second flag) are numbers in host byte order.
    /// The program `nft` needs this information to print them.
    pub(crate) host_order: [bool; 2],
    /// The number that identifies an anonymous set within its batch.
    pub(crate) anonymous: Option<u32>,
    /// If set, rules add the elements, and these expire after this time.
    pub(crate) timeout: Option<Duration>,
}

impl SetSpec {
    pub(crate) fn new(name: impl Into<String>, key: DataType, value: Option<DataType>) -> Self {
        Self { name: name.into(), key, value, host_order: [false; 2], anonymous: None, timeout: None }
    }

    /// Describes a constant map from the numbers 0, 1, 2, ... to values. The map belongs to one
    /// rule, and the kernel removes it with this rule. `id` must be above 0 and unique in its
    /// batch.
    pub(crate) fn anonymous_list(id: u32, value: DataType) -> Self {
        // The kernel replaces `%d` with an unused number.
        Self { host_order: [true, false], anonymous: Some(id), ..Self::new("__map%d", DataType::INTEGER, Some(value)) }
    }
}

/// Encodes the concatenation of a protocol and a port.
pub(crate) fn port_bytes(protocol: Protocol, port: u16) -> Bytes {
    let [high, low] = port.to_be_bytes();
    vec![protocol_number(protocol), 0, 0, 0, high, low, 0, 0]
}

/// Encodes the concatenation of an address and a port.
pub(crate) fn socket_bytes(address: SocketAddr) -> Bytes {
    [&octets(address.ip())[..], &address.port().to_be_bytes(), &[0, 0]].concat()
}
