//! The published ports of a service. Docker's clients do not know the bind address of a port, so an
//! update must take it from the stored ports. A mistake here could make a private port public.

use std::collections::BTreeMap;

use serde_json::Value;
use skep_proto::pb;
use skep_proto::pb::Protocol::{Sctp, Tcp, Udp};
use skep_proto::pb::PublishMode::{Host, Ingress};

use super::body::{JsonBody, bodies, each};
use super::fields::{BodyError, Keywords, choice, keyword, refuse_if};
use super::parts::or_null;

const PROTOCOLS: Keywords<pb::Protocol> = &[("tcp", Tcp), ("udp", Udp), ("sctp", Sctp)];
const MODES: Keywords<pb::PublishMode> = &[("ingress", Ingress), ("host", Host)];

bodies! {
    pub(super) struct PortBody for port: pb::PortConfig {
        protocol: String => keyword(port.protocol(), PROTOCOLS),
        target_port: u32 = target,
        published_port: u32 | null = published,
        publish_mode: String => keyword(port.mode(), MODES),
    } + request_only {
        name: String,
    } + response_only {
        host_ip as "HostIP" => or_null(&port.bind_address),
        local_only => or_null(port.local_only),
    }
}

/// Returns the ports, or null if there are none.
pub(super) fn port_list(ports: &[pb::PortConfig]) -> Value {
    or_null(each::<PortBody>(ports))
}

/// The fields of a port that Docker's clients know: protocol, target port, published port and mode.
type PortKey = (i32, u32, u32, i32);

const fn key(port: &pb::PortConfig) -> PortKey {
    (port.protocol, port.target, port.published, port.mode)
}

impl PortBody {
    fn convert(self) -> Result<pb::PortConfig, BodyError> {
        refuse_if(!self.name.is_empty(), "the name of a port", "Skep does not store it")?;
        Ok(pb::PortConfig {
            protocol: choice("protocol", &self.protocol, PROTOCOLS)?.into(),
            mode: choice("publish mode", &self.publish_mode, MODES)?.into(),
            ..self.to_message()
        })
    }
}

/// Returns the requested ports, with Skep's own settings from the stored ports. An unchanged port
/// keeps its settings. A new port gets the settings of a removed port with the same published
/// number, or else with the same target.
///
/// # Errors
/// If a port is invalid, or if it could replace several ports with different bind addresses.
pub(super) fn merge_ports(bodies: Vec<PortBody>, stored: &[pb::PortConfig]) -> Result<Vec<pb::PortConfig>, BodyError> {
    let requested = bodies.into_iter().map(PortBody::convert).collect::<Result<Vec<_>, _>>()?;
    // A port with several bind addresses has several entries, which look equal to a client.
    let mut groups: BTreeMap<PortKey, Vec<&pb::PortConfig>> = BTreeMap::new();
    stored.iter().for_each(|port| groups.entry(key(port)).or_default().push(port));
    let mut counts: BTreeMap<PortKey, usize> = BTreeMap::new();
    requested.iter().for_each(|port| *counts.entry(key(port)).or_default() += 1);
    let removed: Vec<&[&pb::PortConfig]> =
        groups.iter().filter(|(key, _)| !counts.contains_key(key)).map(|(_, group)| &group[..]).collect();
    let mut ports = Vec::new();
    for port in &requested {
        let Some(count) = counts.remove(&key(port)) else { continue };
        let sources = groups.get(&key(port)).map_or_else(|| replaced(port, &removed), |group| Ok(&group[..]))?;
        // The `docker` command merges equal entries, so a missing entry does not remove an address.
        let has_new_address = |at: usize| sources[..at].iter().all(|it| it.bind_address != sources[at].bind_address);
        for at in (0..count.max(sources.len())).filter(|at| *at < count || has_new_address(*at)) {
            let source = sources.get(at).or(sources.last()).copied().unwrap_or(port);
            let local_only = source.local_only && port.mode() == Ingress;
            ports.push(pb::PortConfig {
                bind_address: source.bind_address.clone(),
                local_only,
                is_private: source.is_private,
                ..port.clone()
            });
        }
    }
    Ok(ports)
}

/// Returns the entries of the removed port that a new port replaces. The list can be empty.
fn replaced<'a>(
    port: &pb::PortConfig,
    removed: &[&'a [&'a pb::PortConfig]],
) -> Result<&'a [&'a pb::PortConfig], BodyError> {
    let same_protocol = || removed.iter().copied().filter(|group| group[0].protocol == port.protocol);
    if let Some(same_number) = same_protocol().find(|group| port.published != 0 && group[0].published == port.published)
    {
        return Ok(same_number);
    }
    let similar: Vec<_> = same_protocol().filter(|group| group[0].target == port.target).collect();
    let addresses = |group: &'a [&'a pb::PortConfig]| group.iter().map(|port| &port.bind_address);
    if similar.windows(2).any(|pair| !addresses(pair[0]).eq(addresses(pair[1]))) {
        return Err(BodyError::new(format!(
            "failed to publish port {}: it replaces ports with different bind addresses, and a Docker client cannot \
             choose one; use `skep service update`",
            port.target
        )));
    }
    Ok(similar.first().copied().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Publishes these numbers for port 80. Returns `ADDRESS:NUMBER` for each resulting port.
    fn merged(stored: &[(&str, u32)], numbers: &[u32]) -> Result<String, String> {
        let port = |(address, published): &(&str, u32)| pb::PortConfig {
            bind_address: (*address).to_owned(),
            protocol: Tcp.into(),
            mode: Ingress.into(),
            target: 80,
            published: *published,
            ..Default::default()
        };
        let body = |number: &u32| PortBody { target_port: 80, published_port: *number, ..PortBody::default() };
        let ports = merge_ports(numbers.iter().map(body).collect(), &stored.iter().map(port).collect::<Vec<_>>());
        let text = |port: &pb::PortConfig| format!("{}:{}", port.bind_address, port.published);
        Ok(ports.map_err(|error| error.message)?.iter().map(text).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn unchanged_port_keeps_all_its_bind_addresses() {
        assert_eq!(merged(&[("", 0), ("a", 0)], &[0, 0]).unwrap(), ":0 a:0");
        assert_eq!(merged(&[("a", 1), ("b", 1)], &[1]).unwrap(), "a:1 b:1");
        assert_eq!(merged(&[("", 0), ("", 0)], &[0]).unwrap(), ":0");
    }

    #[test]
    fn port_keeps_its_bind_address_if_its_target_changes() {
        let body = |target_port| PortBody { target_port, published_port: 1, ..PortBody::default() };
        let stored = pb::PortConfig { bind_address: "a".to_owned(), ..body(80).convert().unwrap() };
        assert_eq!(merge_ports(vec![body(81)], &[stored]).unwrap()[0].bind_address, "a");
    }

    #[test]
    fn new_port_gets_only_the_bind_addresses_of_a_removed_port() {
        assert_eq!(merged(&[("a", 1)], &[1, 2]).unwrap(), "a:1 :2");
        assert_eq!(merged(&[("", 1), ("a", 2), ("b", 2)], &[1, 3]).unwrap(), ":1 a:3 b:3");
        assert!(merged(&[("", 1), ("a", 2)], &[3, 4]).unwrap_err().contains("different bind addresses"));
    }
}
