//! Sends a packet from a container to the name server.
//!
//! Properties: a response has the id of its query and fits the transport's size limit. The server
//! never replies to a response. A successful response repeats the question, and leaks no address
//! from another network.

use std::assert_matches;
use std::net::Ipv4Addr;
use std::sync::LazyLock;

use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, Question, TYPE};
use skep_network::dns::{DnsNetwork, NameRecord, QueryTransport, Records, Resolution, resolve};

/// The address of a container on a network to which the client is not connected.
const HIDDEN: Ipv4Addr = Ipv4Addr::new(10, 9, 9, 9);

static RECORDS: LazyLock<Records> = LazyLock::new(|| {
    let record = |name: &str, addresses| NameRecord { name: name.to_owned(), addresses, has_reverse: true };
    let web = record("web", vec!["10.0.0.2".parse().unwrap(), "fd00::2".parse().unwrap()]);
    let many = record("tasks.many", (1..=255).map(|host| Ipv4Addr::new(10, 1, 0, host).into()).collect());
    let mut records = Records::default();
    records.set("front", "a", vec![web, many]);
    records.set("back", "b", vec![record("db", vec![HIDDEN.into()]), record("web", vec![HIDDEN.into()])]);
    records
});

pub(super) fn check(message: &[u8]) -> bool {
    let networks = [DnsNetwork { id: "front".to_owned(), name: "front".to_owned() }];
    let mut is_answered = false;
    for (transport, limit) in [(QueryTransport::Udp, 4096), (QueryTransport::Tcp, 65_535)] {
        let message = &message[..message.len().min(limit)];
        let Resolution::Answer { message: answer, .. } =
            resolve(message, transport, &RECORDS, &networks, message.len())
        else {
            continue;
        };
        assert_eq!(answer[..2], message[..2], "the answer has another id");
        assert!(answer.len() <= limit, "the answer has {} bytes", answer.len());
        assert_eq!(resolve(&answer, transport, &RECORDS, &networks, 0), Resolution::Ignore);
        if answer[3] & 0x0f == 0 {
            check_success(message, &answer, transport);
            is_answered = true;
        } else {
            assert!(answer.len() <= message.len(), "an error is longer than its query");
        }
    }
    is_answered
}

fn check_success(query: &[u8], answer: &[u8], transport: QueryTransport) {
    let (query, parsed) = (Packet::parse(query).unwrap(), Packet::parse(answer).unwrap());
    let (asked, repeated) = (&query.questions[0], &parsed.questions[0]);
    assert_eq!((&asked.qname, asked.qtype), (&repeated.qname, repeated.qtype));
    if transport == QueryTransport::Udp {
        assert!(answer.len() <= query.opt().map_or(0, |opt| usize::from(opt.udp_packet_size)).max(512));
    }
    for record in &parsed.answers {
        match &record.rdata {
            RData::A(data) => assert_ne!(data.address, HIDDEN.to_bits()),
            RData::PTR(name) => assert!(name.0.to_string().ends_with(".front")),
            other => assert_matches!(other, RData::AAAA(_)),
        }
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let reverse = format!("2.{}d.f.ip6.arpa", "0.".repeat(29));
    let questions = [
        ("web", TYPE::A, false),
        ("Web.front", TYPE::AAAA, true),
        ("tasks.many", TYPE::A, false),
        ("tasks.many", TYPE::A, true),
        ("2.0.0.10.in-addr.arpa", TYPE::PTR, false),
        (reverse.as_str(), TYPE::PTR, true),
    ];
    let encode = |(name, kind, has_edns): (&str, TYPE, bool)| {
        let mut query = Packet::new_query(7);
        query.questions.push(Question::new(Name::new_unchecked(name), kind.into(), CLASS::IN.into(), false));
        *query.opt_mut() = has_edns.then(|| OPT { opt_codes: Vec::new(), udp_packet_size: 1232, version: 0, flags: 0 });
        query.build_bytes_vec().unwrap()
    };
    questions.into_iter().map(encode).collect()
}
