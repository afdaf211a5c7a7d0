//! Converts published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use skep_proto::model::exposure::OPEN_PORTS_LABEL;
use skep_proto::pb;

use crate::field::Field;
use crate::remark::{Place, Remarks, Result};

/// Maximum number of ports of a service. The managers have the same limit. This crate checks it
/// too, because a few large port ranges could otherwise fill the memory.
const PORTS_MAX: usize = 1_024;

/// The source line of each port of a service. The key is the protocol and the published port, or
/// the target port if no published port is set.
pub(super) type PortPlaces = BTreeMap<(i32, u32), Place>;

pub(super) fn ports(field: Field<'_>, remarks: &mut Remarks) -> Result<(Vec<pb::PortConfig>, PortPlaces)> {
    let (mut all, mut places) = (Vec::new(), PortPlaces::new());
    let mut listed = 0;
    for item in field.items()? {
        for port in entry(item, remarks)? {
            if port.published == 0 {
                places.entry((port.protocol, port.target)).or_insert_with(|| item.place.clone());
            } else {
                places.insert((port.protocol, port.published), item.place.clone());
            }
            // Skip duplicates. Files often list a port twice: for IPv4 and for IPv6.
            if !all.contains(&port) {
                all.push(port);
            }
            listed += 1;
            if all.len() > PORTS_MAX || listed > 8 * PORTS_MAX {
                return Err(item.error(format!("has more than {PORTS_MAX} ports; use \"network_mode: host\" instead")));
            }
        }
    }
    Ok((all, places))
}

/// Returns the label for the ports that a service publishes on `0.0.0.0` or `::`, and removes these addresses.
pub(super) fn take_open(ports: &mut Vec<pb::PortConfig>) -> Option<(String, String)> {
    let mut targets = BTreeSet::new();
    for mut port in std::mem::take(ports) {
        if port.bind_address.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified()) {
            targets.insert(port.target);
            port.bind_address.clear();
        }
        if !ports.contains(&port) {
            ports.push(port);
        }
    }
    let list = Vec::from_iter(targets.iter().map(ToString::to_string)).join(",");
    (!list.is_empty()).then(|| (OPEN_PORTS_LABEL.to_owned(), list))
}

fn entry(item: Field<'_>, remarks: &mut Remarks) -> Result<Vec<pb::PortConfig>> {
    let fields = item.fields()?;
    let protocols = [("tcp", pb::Protocol::Tcp), ("udp", pb::Protocol::Udp), ("sctp", pb::Protocol::Sctp)];
    let modes = [("ingress", pb::PublishMode::Ingress), ("host", pb::PublishMode::Host)];
    let address =
        fields.get("host_ip").parsed("an IP address", |text| text.trim_matches(['[', ']']).parse::<IpAddr>().ok())?;
    let port = pb::PortConfig {
        protocol: fields.get("protocol").choice(&protocols)?.unwrap_or(pb::Protocol::Tcp).into(),
        mode: fields.get("mode").choice(&modes)?.unwrap_or(pb::PublishMode::Ingress).into(),
        bind_address: address.map(|ip| ip.to_string()).unwrap_or_default(),
        ..Default::default()
    };
    let (targets, published) = (range(fields.get("target"))?, range(fields.get("published"))?);
    // These keys only describe the port.
    fields.get("name");
    fields.get("app_protocol");
    fields.finish()?;
    let targets =
        targets.filter(|targets| *targets.start() > 0).ok_or_else(|| item.error("needs a target port from 1"))?;
    let numbers: Vec<u16> = match published {
        None => vec![0; targets.len()],
        Some(published) if published.len() == targets.len() => published.collect(),
        Some(published) if targets.len() == 1 => {
            let first = *published.start();
            remarks
                .notice(item.place, format!("only port {first} of the range is published, and it leads to all tasks"));
            vec![first]
        }
        Some(_) => return Err(item.error("has two ranges of different lengths; make them equally long")),
    };
    let pair = |(target, published): (u16, u16)| pb::PortConfig {
        target: target.into(),
        published: published.into(),
        ..port.clone()
    };
    Ok(targets.zip(numbers).map(pair).collect())
}

fn range(field: Field<'_>) -> Result<Option<RangeInclusive<u16>>> {
    field.parsed("a port up to 65535, or a range such as 8000-8010", |text| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.trim().parse().ok()?..=last.trim().parse().ok()?).filter(|range| !range.is_empty())
    })
}
