//! Judges whether resolvers reach the nodes for the challenge of a wildcard, and words the advice.
//!
//! The leader asks for a random name below the zone, because no resolver has cached an answer for it. So a
//! new record counts at once, and the CA's own question is not spoiled by a negative answer in a cache.

use std::net::IpAddr;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use skep_proto::model::{Node, NodeState};
use skep_proto::pb::{ChallengeZone, NameReach};

use super::attempts::NameCheck;
use crate::routes::EdgeReports;
use skep_manager_state::store::State;

/// The answer of a resolver. Of several answers, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ZoneAnswer {
    /// The resolver has failed, or is still waiting for the zone's server.
    Silent,
    /// Another server has answered, usually that of the parent zone.
    Foreign,
    Own,
}

/// Returns the query for the TXT values of a name.
pub(super) fn query(id: u16, name: &str) -> Option<Vec<u8>> {
    let mut query = Packet::new_query(id);
    // With DNSSEC checks, a resolver may deny any name from a cached proof. *Source*: RFC 8198.
    query.set_flags(PacketFlag::RECURSION_DESIRED | PacketFlag::CHECKING_DISABLED);
    query.questions.push(Question::new(Name::new_unchecked(name), TYPE::TXT.into(), CLASS::IN.into(), false));
    query.build_bytes_vec().ok()
}

/// Reads the reply to [`query`]. Only the nodes of this swarm know `value`.
pub(super) fn read_reply(reply: &[u8], id: u16, value: &str) -> ZoneAnswer {
    let Some(reply) = Packet::parse(reply).ok().filter(|reply| reply.id() == id) else { return ZoneAnswer::Silent };
    let is_own = |data: &RData<'_>| matches!(data, RData::TXT(text) if String::try_from(text.clone()).is_ok_and(|it| it == value));
    match reply.rcode() {
        RCODE::NoError if reply.answers.iter().any(|record| is_own(&record.rdata)) => ZoneAnswer::Own,
        RCODE::NoError | RCODE::NameError => ZoneAnswer::Foreign,
        _ => ZoneAnswer::Silent,
    }
}

/// Returns the first reason why a node that accepts clients does not answer on port 53.
pub(super) fn node_fault(state: &State, reports: &EdgeReports) -> Option<String> {
    if state.publishes_dns_port() {
        return Some(
            "a service publishes port 53, so no node answers; remove that port (see `skep service ls`)".to_owned(),
        );
    }
    let settings = state.edge_settings();
    let fault = |node: &Node| {
        let report = reports.get(&node.id).filter(|report| report.generation != 0)?;
        let fault = report.dns_fault();
        (!fault.is_empty()).then(|| format!("on node {}, {fault}", node.description.hostname))
    };
    state
        .nodes()
        .filter(|node| node.status.state == NodeState::Ready && settings.is_public(node))
        .find_map(|it| fault(it))
}

/// Explains an answer. `addresses` are those of the zone's server.
pub(super) fn explain(wildcard: &str, answer: ZoneAnswer, addresses: &[IpAddr], fault: Option<String>) -> NameCheck {
    let zone = ChallengeZone::of(wildcard);
    let (record, server) = (zone.delegation(), &zone.server);
    let places = Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(", ");
    let silence = format!("the DNS record `{record}` leads to {places}, where resolvers get no answer on port 53");
    let error = match (answer, fault) {
        (ZoneAnswer::Own, _) => String::new(),
        _ if addresses.is_empty() => format!(
            "the leader finds no address for the name; point an A or AAAA record for {wildcard} to a node, and add \
             the DNS record `{record}`"
        ),
        // With the NS record, a wider wildcard no longer stands for these names. *Source*: RFC 4592.
        (ZoneAnswer::Foreign, _) => format!(
            "its challenge is not delegated to this swarm; make sure that {wildcard} has an address record with \
             exactly this name, and then add the DNS record `{record}`, in place of all others with its name"
        ),
        (ZoneAnswer::Silent, fault) => format!(
            "{silence}; {}open 53/udp and 53/tcp in each firewall, as with `ufw allow 53`; if the wildcard is a CNAME \
             or leads to a proxy, add an A record for {server} that points straight to a node",
            fault.map(|fault| format!("{fault}; also ")).unwrap_or_default()
        ),
    };
    let reach = match answer {
        ZoneAnswer::Own => NameReach::Here,
        ZoneAnswer::Silent => NameReach::Elsewhere,
        ZoneAnswer::Foreign => NameReach::NoAddress,
    };
    NameCheck { reach, error }
}

#[cfg(test)]
mod tests {
    use simple_dns::ResourceRecord;

    use super::*;

    #[test]
    fn only_the_value_of_the_swarm_proves_the_delegation() {
        for (id, code, values, expected) in [
            (7, RCODE::NoError, &["other", "own"][..], ZoneAnswer::Own),
            (7, RCODE::NoError, &["v=spf1 -all"], ZoneAnswer::Foreign),
            (7, RCODE::NoError, &[], ZoneAnswer::Foreign),
            (7, RCODE::NameError, &[], ZoneAnswer::Foreign),
            (7, RCODE::ServerFailure, &[], ZoneAnswer::Silent),
            (7, RCODE::Refused, &[], ZoneAnswer::Silent),
            (8, RCODE::NoError, &["own"], ZoneAnswer::Silent),
        ] {
            let mut reply = Packet::new_reply(id);
            *reply.rcode_mut() = code;
            for value in values {
                let data = RData::TXT((*value).try_into().unwrap());
                reply.answers.push(ResourceRecord::new(Name::new_unchecked("a"), CLASS::IN, 0, data));
            }
            assert_eq!(read_reply(&reply.build_bytes_vec().unwrap(), 7, "own"), expected, "{code:?} {values:?}");
        }
    }

    #[test]
    fn each_fault_is_named_with_the_record() {
        let address = [IpAddr::from([192, 0, 2, 1])];
        for (answer, addresses, fault, advice) in [
            (ZoneAnswer::Foreign, &[][..], None, "point an A or AAAA record for *.a.example to a node"),
            (ZoneAnswer::Silent, &[], None, "point an A or AAAA record"),
            (ZoneAnswer::Foreign, &address, Some("taken"), "is not delegated"),
            (ZoneAnswer::Silent, &address, None, "192.0.2.1, where resolvers get no answer on port 53; open"),
            (ZoneAnswer::Silent, &address, Some("taken"), "port 53; taken; also open"),
        ] {
            let error = explain("*.a.example", answer, addresses, fault.map(str::to_owned)).error;
            assert!(
                error.contains(advice) && error.contains("`_acme-challenge.a.example. NS skep-ns.a.example.`"),
                "{error}"
            );
        }
        assert_eq!(explain("*.a.example", ZoneAnswer::Own, &[], Some("taken".to_owned())).error, "");
    }
}
