//! Parses the packets that show a container's first use of a virtual address. *Source:* RFC 826
//! (ARP), RFC 4861 (neighbour discovery), RFC 1071 (checksums), `linux/filter.h`.

use std::net::IpAddr;

use super::model::{MacAddress, address_from, octets};
use super::tables::layout::IpVersion;
use crate::security::seccomp::{FilterInstruction, JUMP_EQUAL, LOAD, RETURN, branch, instruction};

const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
const NEIGHBOUR_SOLICITATION: u8 = 135;

/// Offsets in an Ethernet frame with an IPv6 packet: the protocol, and the type of an ICMP message.
const NEXT_HEADER: u32 = 20;
const ICMP_TYPE: u32 = 54;

/// The filter offset of the packet type, and the type of outgoing packets.
const PACKET_TYPE: u32 = 0xffff_f004;
const OUTGOING: u32 = 4;

/// Like [`LOAD`], but for one byte instead of four.
const LOAD_BYTE: u16 = 0x30;

/// Returns the sender and the wanted address of an ARP request or a neighbour solicitation. `frame`
/// begins with the Ethernet header.
pub(super) fn parse_request(frame: &[u8]) -> Option<(MacAddress, IpAddr)> {
    let has = |offset: u32, value| frame.get(offset as usize) == Some(&value);
    let target = match frame.get(12..14)? {
        [0x08, 0x06] if frame.get(20..22)? == [0, 1] => frame.get(38..42)?,
        [0x86, 0xdd] if has(NEXT_HEADER, ICMPV6) && has(ICMP_TYPE, NEIGHBOUR_SOLICITATION) => frame.get(62..78)?,
        _ => return None,
    };
    Some((frame.get(6..12)?.try_into().ok()?, address_from(target)?))
}

/// Returns the socket filter for the frames that [`parse_request`] needs.
pub(super) fn request_filter(version: IpVersion) -> Vec<FilterInstruction> {
    match version {
        IpVersion::V4 => filter(&[]),
        IpVersion::V6 => {
            filter(&[(LOAD_BYTE, NEXT_HEADER, ICMPV6.into()), (LOAD_BYTE, ICMP_TYPE, NEIGHBOUR_SOLICITATION.into())])
        }
    }
}

/// Returns a socket filter for outgoing IP packets. It compares the last four bytes of their
/// destination. Incoming packets must not pass, because another container may have forged them.
pub(super) fn outgoing_filter(address: IpAddr) -> Vec<FilterInstruction> {
    let last = octets(address).last_chunk().copied().unwrap_or_default();
    filter(&[(LOAD, PACKET_TYPE, OUTGOING), (LOAD, if address.is_ipv4() { 16 } else { 36 }, u32::from_be_bytes(last))])
}

/// Returns a filter that accepts a packet if it meets all conditions. A condition consists of a
/// load operation, an offset and the expected value.
fn filter(conditions: &[(u16, u32, u32)]) -> Vec<FilterInstruction> {
    let check = |&(load, offset, value): &(u16, u32, u32)| {
        [instruction(load, offset), branch(JUMP_EQUAL, value, 1, 0), instruction(RETURN, 0)]
    };
    conditions.iter().flat_map(check).chain([instruction(RETURN, u32::MAX)]).collect()
}

/// Returns a copy of an IP packet that can be sent again, or `None` if the packet is not addressed
/// to `destination`. Computes the checksum of TCP and UDP, because the kernel leaves this work to
/// the interface.
pub(super) fn with_checksum(packet: &[u8], destination: IpAddr) -> Option<Vec<u8>> {
    let (protocol, header_length, addresses, is_fragment) = match (packet.first()? >> 4, destination) {
        (4, IpAddr::V4(_)) => {
            let is_fragment = u16::from_be_bytes(*packet.get(6..)?.first_chunk()?) & 0x3fff != 0;
            (*packet.get(9)?, 4 * usize::from(packet[0] & 0xf), packet.get(12..20)?, is_fragment)
        }
        (6, IpAddr::V6(_)) => (*packet.get(6)?, 40, packet.get(8..40)?, false),
        _ => return None,
    };
    let mut copy = addresses.ends_with(&octets(destination)).then(|| packet.to_vec())?;
    // The kernel has already computed all other checksums.
    let offset = match protocol {
        TCP if !is_fragment => 16,
        UDP if !is_fragment => 6,
        _ => return Some(copy),
    };
    let segment = copy.get_mut(header_length..)?;
    segment.get_mut(offset..offset + 2)?.fill(0);
    let length = u16::try_from(segment.len()).ok()?.to_be_bytes();
    let sum = checksum(&[addresses, &[0, protocol], &length, segment].concat());
    // In UDP, the value 0 means that the packet has no checksum.
    segment[offset..offset + 2].copy_from_slice(&if sum == 0 { u16::MAX } else { sum }.to_be_bytes());
    Some(copy)
}

fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    !words.fold(0, |sum: u16, word| {
        let (low, has_carry) = sum.overflowing_add(word);
        low + u16::from(has_carry)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A UDP packet from 10.0.0.3 to 10.0.0.2 with one byte of data, and a wrong checksum.
    const DATAGRAM: [u8; 29] =
        [0x45, 0, 0, 29, 0, 0, 0x40, 0, 64, 17, 0, 0, 10, 0, 0, 3, 10, 0, 0, 2, 0, 1, 0, 2, 0, 9, 7, 7, 5];

    #[test]
    fn checksum_of_a_held_packet_is_completed() {
        // The words of the pseudo header and the datagram add up to 0x192b.
        assert_eq!(with_checksum(&DATAGRAM, [10, 0, 0, 2].into()).unwrap()[26..28], [0xe6, 0xd4]);
        assert_eq!(with_checksum(&DATAGRAM, [10, 0, 0, 3].into()), None);
    }

    #[test]
    fn fragment_keeps_its_checksum() {
        let mut fragment = DATAGRAM;
        fragment[6] = 0x20;
        assert_eq!(with_checksum(&fragment, [10, 0, 0, 2].into()).unwrap(), fragment);
    }

    proptest! {
        #[test]
        fn damaged_packet_causes_no_panic(length in 0..80_usize, edits in prop::collection::vec((0..80_usize, any::<u8>()), 0..6)) {
            let mut bytes = [&DATAGRAM[..], &[0; 51]].concat();
            edits.into_iter().for_each(|(offset, value)| bytes[offset] = value);
            let copy = with_checksum(&bytes[..length], [10, 0, 0, 2].into());
            prop_assert!(copy.is_none_or(|copy| copy.len() == length));
            prop_assert!(parse_request(&bytes[..length]).is_none_or(|(sender, _)| sender == bytes[6..12]));
        }
    }
}
