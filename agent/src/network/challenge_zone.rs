//! Answers the DNS queries for the challenges of wildcards, and refuses all others.
//! *Source:* RFC 1035, RFC 2308 (empty answers), RFC 8555, section 8.4.
//!
//! Each name below a zone has the zone's TXT values, because the leader checks with random names.

use std::net::IpAddr;

use simple_dns::rdata::{NS, OPT, RData, SOA};
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, QCLASS, RCODE, ResourceRecord, TYPE};
use skep_proto::pb::ChallengeZone;

/// Longer messages are cut off, and so ignored. Each resolver accepts an answer of this size over UDP.
pub(super) const MESSAGE_BYTES_MAX: u16 = 512;

const HEADER_BYTES: usize = 12;

/// No cache may keep an answer, because the next order has another value.
const TTL_SECONDS: u32 = 0;

/// No query from outside arrives at these interfaces, and name servers for their guests may need port 53.
const INNER_INTERFACES: [&str; 8] = ["skep", "sk-", "docker", "podman", "virbr", "lxcbr", "lxdbr", "incusbr"];

/// Returns whether a resolver may call at this address. Loopback addresses stay free for local resolvers.
pub(super) fn is_outer(interface: &str, address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(address.is_loopback() || is_link_local || INNER_INTERFACES.iter().any(|start| interface.starts_with(start)))
}

/// Returns the reply to a message, or `None` if the message is no ordinary query. A reply that does not fit into
/// `bytes_max` has no records, is at most as long as the query, and tells the client to use TCP.
pub(super) fn reply_to(message: &[u8], zones: &[ChallengeZone], bytes_max: usize) -> Option<Vec<u8>> {
    // One question, and no record but that of EDNS.
    let [0, 1, 0, 0, 0, 0, 0, 0 | 1] = message.get(4..HEADER_BYTES)? else { return None };
    // The parser refuses unknown types. So it gets the type A, and the reply gets the real type back.
    let name_end = HEADER_BYTES + message[HEADER_BYTES..].iter().position(|byte| *byte == 0)?;
    let place = name_end + 1..name_end + 3;
    let kind: [u8; 2] = message.get(place.clone())?.try_into().ok()?;
    let mut known = message.to_vec();
    known[place.clone()].copy_from_slice(&u16::from(TYPE::A).to_be_bytes());
    let query = Packet::parse(&known).ok()?;
    let name_bytes: usize = query.questions.first()?.qname.as_bytes().map(|label| label.len() + 1).sum();
    let is_query = !query.has_flags(PacketFlag::RESPONSE) && query.opcode() == OPCODE::StandardQuery;
    if !is_query || HEADER_BYTES + name_bytes != name_end {
        return None;
    }
    let mut reply = answer(&query, u16::from_be_bytes(kind).into(), zones);
    let mut bytes = reply.build_bytes_vec_compressed().ok()?;
    if bytes.len() > bytes_max.max(message.len()) {
        reply.answers.clear();
        reply.name_servers.clear();
        reply.set_flags(PacketFlag::TRUNCATION);
        bytes = reply.build_bytes_vec().ok()?;
    }
    bytes.get_mut(place)?.copy_from_slice(&kind);
    Some(bytes)
}

fn answer<'a>(query: &Packet<'a>, kind: TYPE, zones: &'a [ChallengeZone]) -> Packet<'a> {
    let question = &query.questions[0];
    let mut reply = Packet::new_reply(query.id());
    reply.questions.push(question.clone());
    *reply.opt_mut() =
        query.opt().map(|_| OPT { opt_codes: Vec::new(), udp_packet_size: MESSAGE_BYTES_MAX, version: 0, flags: 0 });
    if query.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    let found = zones.iter().find_map(|zone| Some((zone, apex_in(&question.qname, zone)?)));
    let Some((zone, apex)) = found.filter(|_| question.qclass == QCLASS::CLASS(CLASS::IN)) else {
        *reply.rcode_mut() = RCODE::Refused;
        return reply;
    };
    reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    let server = Name::new_unchecked(&zone.server);
    let (mname, rname) = (server.clone(), server.clone());
    let start =
        RData::SOA(SOA { mname, rname, serial: 1, refresh: 3600, retry: 600, expire: 86_400, minimum: TTL_SECONDS });
    let data = match kind {
        TYPE::TXT => zone.values.iter().filter_map(|value| value.as_str().try_into().ok()).map(RData::TXT).collect(),
        TYPE::NS if apex == question.qname => vec![RData::NS(NS(server))],
        TYPE::SOA if apex == question.qname => vec![start.clone()],
        _ => Vec::new(),
    };
    let record = |name: &Name<'a>, data| ResourceRecord::new(name.clone(), CLASS::IN, TTL_SECONDS, data);
    reply.answers.extend(data.into_iter().map(|data| record(&question.qname, data)));
    if reply.answers.is_empty() {
        reply.name_servers.push(record(&apex, start));
    }
    reply
}

/// Returns the name of the zone as `name` spells it, if `name` is in the zone. Resolvers mix the case.
fn apex_in(name: &Name<'_>, zone: &ChallengeZone) -> Option<Name<'static>> {
    let labels = name.get_labels();
    let apex = Name::new_with_labels(&labels[labels.len().checked_sub(zone.name.split('.').count())?..]);
    apex.to_string().eq_ignore_ascii_case(&zone.name).then(|| apex.into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ZONE: &str = "_acme-challenge.a.example";

    /// The record of EDNS, with the flag for DNSSEC and a cookie.
    const EDNS: &[u8] = b"\0\0\x29\x04\xd0\0\0\x80\0\0\x0c\0\x0a\0\x0812345678";

    fn zones() -> [ChallengeZone; 1] {
        [ChallengeZone { values: vec!["one".to_owned(), "two".to_owned()], ..ChallengeZone::of("*.a.example") }]
    }

    /// Returns a query that asks for recursion.
    fn query(name: &str, kind: u16, edns: &[u8]) -> Vec<u8> {
        let mut message = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, u8::from(!edns.is_empty())];
        for label in name.split('.') {
            message.push(u8::try_from(label.len()).unwrap());
            message.extend(label.bytes());
        }
        [&message, &[0][..], &kind.to_be_bytes(), &[0, 1], edns].concat()
    }

    #[test]
    fn zone_has_only_its_values_and_other_names_are_refused() {
        // The flags, and the numbers of answers and of authority records.
        let (answers, empty, refused) = (|count| [0x85, 0, count, 0], [0x85, 0, 0, 1], [0x81, 5, 0, 0]);
        for (name, kind, expected) in [
            (ZONE, 16, answers(2)),
            ("_AcMe-chaLLenge.A.exAmple", 16, answers(2)),
            ("x._acme-challenge.a.example", 16, answers(2)),
            (ZONE, 2, answers(1)),
            (ZONE, 6, answers(1)),
            ("x._acme-challenge.a.example", 2, empty),
            (ZONE, 1, empty),
            (ZONE, 257, empty),
            (ZONE, 255, empty),
            (ZONE, 4321, empty),
            ("a.example", 16, refused),
            ("x_acme-challenge.a.example", 16, refused),
            ("_acme-challenge.b.example", 4321, refused),
        ] {
            for edns in [&[][..], EDNS] {
                let query = query(name, kind, edns);
                let reply = reply_to(&query, &zones(), 512).unwrap();
                assert_eq!([reply[2], reply[3], reply[7], reply[9]], expected, "{name} {kind}");
                let question = HEADER_BYTES..query.len() - edns.len();
                assert_eq!((&reply[question.clone()], reply[11]), (&query[question], query[11]), "{name} {kind}");
            }
        }
    }

    #[test]
    fn reply_without_room_sends_the_client_to_tcp() {
        let query = query(ZONE, 16, &[]);
        let reply = reply_to(&query, &zones(), 0).unwrap();
        assert!(Packet::parse(&reply).unwrap().has_flags(PacketFlag::TRUNCATION) && reply.len() == query.len());
        assert_eq!(reply_to(&reply, &zones(), 512), None, "two servers must not answer each other");
    }

    #[test]
    fn only_addresses_that_a_resolver_can_call_are_outer() {
        for (interface, address, expected) in [
            ("eth0", "10.0.0.4", true),
            ("eth0", "2001:db8::1", true),
            ("lo", "192.0.2.1", true),
            ("lo", "127.0.0.53", false),
            ("eth0", "fe80::1", false),
            ("skep0", "172.30.0.1", false),
            ("virbr0", "192.168.122.1", false),
        ] {
            assert_eq!(is_outer(interface, address.parse().unwrap()), expected, "{address}");
        }
    }

    proptest! {
        #[test]
        fn damaged_query_gets_no_longer_reply_without_room(edits: [(prop::sample::Index, u8); 2], cut in 0..100_usize) {
            let mut message = query(ZONE, 16, EDNS);
            for (place, byte) in edits {
                *place.get_mut(&mut message) = byte;
            }
            message.truncate(cut);
            prop_assert!(reply_to(&message, &zones(), 0).is_none_or(|reply| reply.len() <= message.len()));
        }
    }
}
