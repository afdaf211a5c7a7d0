//! Decides how a query is answered. *Source:* RFC 1035, RFC 3596 (IPv6), RFC 6891 (EDNS).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use simple_dns::rdata::{OPT, PTR, RData};
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, QTYPE, ResourceRecord, SimpleDnsError, TYPE};

use super::records::{DnsNetwork, Records};

/// How long a client may cache an answer, in seconds. The time is short, so that clients quickly
/// forget a stopped container.
const TTL_SECONDS: u32 = 1;

/// Length of the header of a message in bytes.
const HEADER_BYTES: usize = 12;

/// Maximum number of entries in one section of a query. A query with more entries is refused
/// without being parsed, because parsing thousands of compressed names would take too long.
const SECTION_ENTRIES_MAX: u16 = 8;

/// Maximum size of a UDP answer for a client without EDNS, in bytes.
const UDP_BYTES_PLAIN: u16 = 512;

/// Maximum size of a UDP message in bytes. A longer answer is truncated, and the client then
/// retries over TCP.
pub(super) const UDP_BYTES_MAX: u16 = 4096;

/// The bit that marks a message as an answer. The bit is in the third byte of the header.
const IS_ANSWER: u8 = 0x80;

/// The protocol over which a query has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryTransport {
    /// UDP. The size of the answer is limited.
    Udp,
    /// TCP.
    Tcp,
}

/// The response codes of failed queries.
#[derive(Clone, Copy, Debug)]
pub(super) enum ErrorCode {
    Format = 1,
    ServerFailure = 2,
    NotImplemented = 4,
}

/// How the server handles a query.
#[derive(Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The server sends a message to the client.
    Answer {
        /// The encoded message.
        message: Vec<u8>,
    },
    /// The server forwards the query to an upstream server.
    Forward,
    /// The message is not a query, and the server ignores it.
    Ignore,
}

/// Decides how to handle a DNS message from a container that is connected to `networks`. The
/// addresses in the answer are rotated by `rotation` positions. This spreads the load, because most
/// clients use only the first address.
#[must_use]
pub fn resolve(
    message: &[u8],
    transport: QueryTransport,
    records: &Records,
    networks: &[DnsNetwork],
    rotation: usize,
) -> Resolution {
    if message.len() < HEADER_BYTES || message[2] & IS_ANSWER != 0 {
        return Resolution::Ignore;
    }
    let refuse = |code| Resolution::Answer { message: error_answer(message, code) };
    let counts = [4, 6, 8, 10].map(|at: usize| u16::from_be_bytes([message[at], message[at + 1]]));
    if counts.iter().any(|count| *count > SECTION_ENTRIES_MAX) {
        return refuse(ErrorCode::Format);
    }
    let query = match Packet::parse(message) {
        Ok(query) if query.opcode() == OPCODE::StandardQuery => query,
        Ok(_) => return refuse(ErrorCode::NotImplemented),
        Err(_) => return refuse(ErrorCode::Format),
    };
    let [question] = query.questions.as_slice() else { return refuse(ErrorCode::Format) };
    let name = question.qname.to_string().to_ascii_lowercase();
    let data = match reverse_address(&name) {
        Some(address) => records.name(networks, address).map(|name| name_data(&name, question.qtype)),
        None => records.addresses(networks, &name).map(|found| address_data(found, question.qtype, rotation)),
    };
    match data.map(|data| encode(&query, data, transport)) {
        Some(Ok(message)) => Resolution::Answer { message },
        Some(Err(_)) => refuse(ErrorCode::ServerFailure),
        None => Resolution::Forward,
    }
}

/// Builds an error answer to `query`. The answer is a copy of the query with a changed header.
pub(super) fn error_answer(query: &[u8], code: ErrorCode) -> Vec<u8> {
    const RECURSION_AVAILABLE: u8 = 0x80;
    let mut answer = query.to_vec();
    if let [_, _, first, second, ..] = answer.as_mut_slice() {
        *first |= IS_ANSWER;
        *second = RECURSION_AVAILABLE | code as u8;
    }
    answer
}

/// Returns whether `message` from an upstream server is an answer and has the same id as `query`.
pub(super) fn is_answer_to(query: &[u8], message: &[u8]) -> bool {
    message.len() >= HEADER_BYTES && message[2] & IS_ANSWER != 0 && query.starts_with(&message[..2])
}

/// Returns whether an answer reports a server failure or a refusal. Another server may still be
/// able to answer the query.
pub(super) fn is_server_failure(answer: &[u8]) -> bool {
    const REFUSED: u8 = 5;
    answer.get(3).is_some_and(|flags| [ErrorCode::ServerFailure as u8, REFUSED].contains(&(flags & 0x0f)))
}

/// Returns whether an answer has the response code "no error".
pub(super) fn is_success(answer: &[u8]) -> bool {
    answer.get(3).is_some_and(|flags| flags & 0x0f == 0)
}

fn is_wanted(wanted: QTYPE, kind: TYPE) -> bool {
    wanted == QTYPE::ANY || wanted == QTYPE::TYPE(kind)
}

fn name_data(name: &str, wanted: QTYPE) -> Vec<RData<'static>> {
    let data = RData::PTR(PTR(Name::new_unchecked(name).into_owned()));
    is_wanted(wanted, TYPE::PTR).then_some(data).into_iter().collect()
}

fn address_data(mut addresses: Vec<IpAddr>, wanted: QTYPE, rotation: usize) -> Vec<RData<'static>> {
    addresses.retain(|address| is_wanted(wanted, if address.is_ipv4() { TYPE::A } else { TYPE::AAAA }));
    let first = rotation.checked_rem(addresses.len()).unwrap_or(0);
    addresses.rotate_left(first);
    let data = addresses.into_iter().map(|address| match address {
        IpAddr::V4(address) => RData::A(address.into()),
        IpAddr::V6(address) => RData::AAAA(address.into()),
    });
    data.collect()
}

/// Encodes the answer with as many records as the client can receive.
fn encode(query: &Packet<'_>, data: Vec<RData<'static>>, transport: QueryTransport) -> Result<Vec<u8>, SimpleDnsError> {
    let mut answer = Packet::new_reply(query.id());
    answer.set_flags(PacketFlag::AUTHORITATIVE_ANSWER | PacketFlag::RECURSION_AVAILABLE);
    if query.has_flags(PacketFlag::RECURSION_DESIRED) {
        answer.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    answer.questions.clone_from(&query.questions);
    *answer.opt_mut() =
        query.opt().map(|_| OPT { opt_codes: Vec::new(), udp_packet_size: UDP_BYTES_MAX, version: 0, flags: 0 });
    let limit = match transport {
        QueryTransport::Tcp => u16::MAX,
        QueryTransport::Udp => query.opt().map_or(0, |opt| opt.udp_packet_size).clamp(UDP_BYTES_PLAIN, UDP_BYTES_MAX),
    };
    let mut bytes = answer.build_bytes_vec()?.len();
    for data in data {
        bytes += record_bytes(&data);
        if bytes > usize::from(limit) {
            answer.set_flags(PacketFlag::TRUNCATION);
            break;
        }
        answer.answers.push(ResourceRecord::new(query.questions[0].qname.clone(), CLASS::IN, TTL_SECONDS, data));
    }
    answer.build_bytes_vec_compressed()
}

/// Returns the maximum size of a record in bytes. Assumes name compression: the record's name is
/// only a pointer to the name in the question section.
fn record_bytes(data: &RData<'_>) -> usize {
    const FIXED: usize = 12;
    match data {
        RData::A(_) => FIXED + 4,
        RData::AAAA(_) => FIXED + 16,
        _ => FIXED + 255,
    }
}

/// Extracts the IP address from the name in a reverse lookup, such as `2.0.0.10.in-addr.arpa`.
fn reverse_address(name: &str) -> Option<IpAddr> {
    if let Some(reversed) = name.strip_suffix(".in-addr.arpa") {
        return Some(Ipv4Addr::from_bits(reversed.parse::<Ipv4Addr>().ok()?.to_bits().swap_bytes()).into());
    }
    let digits: Vec<&str> = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    let is_complete = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
    let bits = u128::from_str_radix(&digits.concat(), 16).ok().filter(|_| is_complete)?;
    Some(Ipv6Addr::from_bits(bits).into())
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;
    use simple_dns::{Question, RCODE};

    use super::super::records::tests::{network, record};
    use super::*;

    pub(in crate::dns) fn query(name: &str, kind: TYPE) -> Vec<u8> {
        let mut query = Packet::new_query(7);
        query.questions.push(Question::new(Name::new_unchecked(name), kind.into(), CLASS::IN.into(), false));
        query.build_bytes_vec().unwrap()
    }

    /// Returns the data of all records in an answer, as text.
    pub(in crate::dns) fn texts(answer: &[u8]) -> Vec<String> {
        let text = |record: &ResourceRecord<'_>| match &record.rdata {
            RData::A(data) => Ipv4Addr::from_bits(data.address).to_string(),
            RData::AAAA(data) => Ipv6Addr::from_bits(data.address).to_string(),
            RData::PTR(data) => data.0.to_string(),
            other => panic!("unexpected record {other:?}"),
        };
        Packet::parse(answer).unwrap().answers.iter().map(text).collect()
    }

    fn ask(message: &[u8], transport: QueryTransport, rotation: usize) -> Resolution {
        let mut records = Records::default();
        let many: Vec<String> = (1..=200).map(|host| format!("10.1.0.{host}")).collect();
        let many = record("tasks.many", &many.iter().map(String::as_str).collect::<Vec<_>>());
        records.set("front", "a", vec![record("my_web", &["10.0.0.2", "10.0.0.3", "fd00::2"]), many]);
        resolve(message, transport, &records, &[network("front")], rotation)
    }

    fn answer(message: &[u8], transport: QueryTransport, rotation: usize) -> Vec<u8> {
        match ask(message, transport, rotation) {
            Resolution::Answer { message: answer } => answer,
            other => panic!("expected an answer, got {other:?}"),
        }
    }

    #[test]
    fn answer_contains_records_of_the_requested_type() {
        let reverse6 = format!("2.{}d.f.ip6.arpa", "0.".repeat(29));
        let cases: [(&str, TYPE, &[&str]); 6] = [
            ("My_Web", TYPE::A, &["10.0.0.2", "10.0.0.3"]),
            ("my_web.front", TYPE::AAAA, &["fd00::2"]),
            ("my_web", TYPE::MX, &[]),
            ("tasks.many", TYPE::AAAA, &[]),
            ("3.0.0.10.in-addr.arpa", TYPE::PTR, &["my_web.front"]),
            (&reverse6, TYPE::PTR, &["my_web.front"]),
        ];
        for (name, kind, wanted) in cases {
            assert_eq!(texts(&answer(&query(name, kind), QueryTransport::Udp, 0)), wanted, "{name} {kind:?}");
        }
    }

    #[test]
    fn addresses_in_dns_answers_are_returned_in_round_robin_order() {
        assert_eq!(texts(&answer(&query("my_web", TYPE::A), QueryTransport::Udp, 3)), ["10.0.0.3", "10.0.0.2"]);
    }

    #[test]
    fn queries_for_unknown_names_are_forwarded() {
        let cases = [("example.com", TYPE::A), ("9.0.0.10.in-addr.arpa", TYPE::PTR), ("a.b", TYPE::Unknown(65_300))];
        for (name, kind) in cases {
            assert_eq!(ask(&query(name, kind), QueryTransport::Udp, 0), Resolution::Forward, "{name}");
        }
    }

    #[test]
    fn long_answer_is_truncated_only_over_udp() {
        let query = query("tasks.many", TYPE::A);
        let (udp, tcp) = (answer(&query, QueryTransport::Udp, 0), answer(&query, QueryTransport::Tcp, 0));
        let is_truncated = |answer| Packet::parse(answer).unwrap().has_flags(PacketFlag::TRUNCATION);
        assert_eq!((udp.len(), texts(&udp).len(), is_truncated(&udp)), (508, 30, true));
        assert_eq!((texts(&tcp).len(), is_truncated(&tcp)), (200, false));
    }

    #[test]
    fn invalid_messages_are_ignored_or_refused() {
        let query = query("my_web", TYPE::A);
        assert_eq!(ask(&answer(&query, QueryTransport::Udp, 0), QueryTransport::Udp, 0), Resolution::Ignore);
        assert_eq!(ask(&query[..11], QueryTransport::Udp, 0), Resolution::Ignore);
        let refused = answer(&query[..15], QueryTransport::Udp, 0);
        assert_eq!(simple_dns::header_buffer::rcode(&refused), Ok(RCODE::FormatError));
    }

    /// Generates random bytes, or a plausible header followed by random records. Random bytes alone
    /// would almost never form a valid header.
    fn any_message() -> impl Strategy<Value = Vec<u8>> {
        let bytes = |max: usize| prop::collection::vec(prop_oneof![0..16_u8, Just(0xc0_u8), any::<u8>()], 0..max);
        let record = (0..70_u8, bytes(30)).prop_map(|(kind, data)| {
            [vec![0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 0, 0, u8::try_from(data.len()).unwrap()], data].concat()
        });
        let with_records = prop::collection::vec(record, 0..3).prop_map(|records| {
            let mut message = query("tasks.many", TYPE::A);
            message[11] = u8::try_from(records.len()).unwrap();
            [message, records.concat()].concat()
        });
        let with_header = bytes(60).prop_map(|body| [&query("a", TYPE::A)[..HEADER_BYTES], &body[..]].concat());
        prop_oneof![bytes(600), with_header, with_records]
    }

    proptest! {
        #[test]
        fn random_messages_never_produce_a_malformed_answer(message in any_message()) {
            for (transport, limit) in [(QueryTransport::Udp, UDP_BYTES_MAX), (QueryTransport::Tcp, u16::MAX)] {
                if let Resolution::Answer { message: answer } = ask(&message, transport, 0) {
                    prop_assert!(is_answer_to(&message, &answer) && answer.len() <= usize::from(limit));
                }
            }
        }

        #[test]
        fn corrupt_queries_never_produce_a_malformed_answer(
            changes in prop::collection::vec((0..40_usize, any::<u8>()), 0..6),
            tail in prop::collection::vec(any::<u8>(), 0..60),
        ) {
            let mut message = [query("tasks.many", TYPE::A), tail].concat();
            for (position, byte) in changes {
                let position = position % message.len();
                message[position] = byte;
            }
            if let Resolution::Answer { message: answer } = ask(&message, QueryTransport::Udp, 0) {
                prop_assert!(is_answer_to(&message, &answer) && answer.len() <= usize::from(UDP_BYTES_MAX));
            }
        }
    }
}
