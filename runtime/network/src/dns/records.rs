//! Stores the names of all networks, and finds the addresses of a name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::scope::full_names_on;

/// A DNS name with its addresses. If several owners (such as containers) register the same name, it
/// resolves to all their addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRecord {
    /// The name without a final dot. Case does not matter.
    pub name: String,
    /// The addresses. The name exists even if the list is empty, so queries for it are never
    /// forwarded.
    pub addresses: Vec<IpAddr>,
    /// Whether a reverse lookup of the addresses returns this name.
    pub has_reverse: bool,
}

/// A network whose names a container can resolve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsNetwork {
    /// The id under which the records of the network are stored.
    pub id: String,
    /// The name of the network. On a network called `front`, the name `web` can also be written as
    /// `web.front`.
    pub name: String,
}

/// The records of all networks, by network id.
#[derive(Debug, Default)]
pub struct Records {
    zones: BTreeMap<String, NetworkRecords>,
}

/// The records of one network.
#[derive(Debug, Default)]
struct NetworkRecords {
    by_owner: BTreeMap<String, Vec<NameRecord>>,
    /// Index of (name, owner) pairs.
    names: BTreeSet<(String, String)>,
    /// Index of (address, owner, name) for reverse lookups.
    reverse: BTreeSet<(IpAddr, String, String)>,
}

impl Records {
    /// Replaces all records that one owner (such as a container) has on one network.
    pub fn set(&mut self, network: &str, owner: &str, mut records: Vec<NameRecord>) {
        records.iter_mut().for_each(|record| record.name.make_ascii_lowercase());
        let zone = self.zones.entry(network.to_owned()).or_default();
        zone.remove(owner);
        if !records.is_empty() {
            zone.insert(owner, records);
        }
        if zone.by_owner.is_empty() {
            self.zones.remove(network);
        }
    }

    /// Returns all records, with their network and their owner.
    pub fn entries(&self) -> impl Iterator<Item = (&String, &String, &Vec<NameRecord>)> {
        let zones = self.zones.iter();
        zones.flat_map(|(network, zone)| zone.by_owner.iter().map(move |(owner, records)| (network, owner, records)))
    }

    /// Removes all records of a network.
    pub fn remove_network(&mut self, network: &str) {
        self.zones.remove(network);
    }

    /// Returns the addresses of a lowercase name. Uses the first network that has addresses for the
    /// name, or the first stack that has the name (see `scope.rs`). Returns `None` if no network
    /// knows the name.
    pub(super) fn addresses(&self, networks: &[DnsNetwork], name: &str) -> Option<Vec<IpAddr>> {
        let in_zone = |id: &str, network: &DnsNetwork| {
            let zone = self.zones.get(id)?;
            zone.addresses(name).or_else(|| zone.addresses(without_suffix(name, &network.name)?))
        };
        let lookup = |network: &DnsNetwork| in_zone(&network.id, network);
        let full_name = |network: &DnsNetwork| in_zone(&full_names_on(&network.id), network);
        let is_full_name = networks.iter().any(|network| full_name(network).is_some());
        let mut found = None;
        for network in networks.iter().filter(|network| !network.is_service()) {
            let known = if is_full_name && !network.is_stack() { full_name(network) } else { lookup(network) };
            let Some(mut addresses) = known else { continue };
            let own_service = networks.iter().filter(|it| it.is_service() && it.name == network.name);
            addresses.extend(own_service.filter_map(lookup).flatten());
            addresses.sort_unstable();
            addresses.dedup();
            if !addresses.is_empty() || network.is_stack() {
                return Some(addresses);
            }
            found = Some(addresses);
        }
        found
    }

    /// Returns the name of an address, as `NAME.NETWORK`.
    pub(super) fn name(&self, networks: &[DnsNetwork], address: IpAddr) -> Option<String> {
        self.zones_of(networks).find_map(|(network, zone)| {
            let (next, _, name) = zone.reverse.range((address, String::new(), String::new())..).next()?;
            (*next == address).then(|| format!("{name}.{}", network.name))
        })
    }

    fn zones_of<'a>(
        &'a self,
        networks: &'a [DnsNetwork],
    ) -> impl Iterator<Item = (&'a DnsNetwork, &'a NetworkRecords)> {
        networks.iter().filter_map(|network| Some((network, self.zones.get(&network.id)?)))
    }
}

impl NetworkRecords {
    fn insert(&mut self, owner: &str, mut records: Vec<NameRecord>) {
        records.sort_by(|a, b| a.name.cmp(&b.name));
        self.names.extend(records.iter().map(|record| (record.name.clone(), owner.to_owned())));
        self.reverse.extend(reverse_entries(owner, &records));
        self.by_owner.insert(owner.to_owned(), records);
    }

    fn remove(&mut self, owner: &str) {
        let records = self.by_owner.remove(owner).unwrap_or_default();
        for entry in reverse_entries(owner, &records) {
            self.reverse.remove(&entry);
        }
        for record in records {
            self.names.remove(&(record.name, owner.to_owned()));
        }
    }

    /// Returns the sorted addresses of a name, or `None` if the name does not exist.
    fn addresses(&self, name: &str) -> Option<Vec<IpAddr>> {
        let owners = self.names.range((name.to_owned(), String::new())..).take_while(|(next, _)| next == name);
        let mut owners = owners.filter_map(|(_, owner)| self.by_owner.get(owner)).peekable();
        owners.peek()?;
        let records = owners.flat_map(|records| {
            let first = records.partition_point(|record| record.name.as_str() < name);
            records[first..].iter().take_while(|record| record.name == name)
        });
        let mut addresses: Vec<IpAddr> = records.flat_map(|record| record.addresses.iter().copied()).collect();
        addresses.sort_unstable();
        addresses.dedup();
        Some(addresses)
    }
}

fn reverse_entries(owner: &str, records: &[NameRecord]) -> impl Iterator<Item = (IpAddr, String, String)> {
    let records = records.iter().filter(|record| record.has_reverse);
    records.flat_map(|record| record.addresses.iter().map(|address| (*address, owner.to_owned(), record.name.clone())))
}

/// Returns `NAME` if `full` is `NAME.NETWORK`.
fn without_suffix<'a>(full: &'a str, network: &str) -> Option<&'a str> {
    let (name, suffix) = full.split_at_checked(full.len().checked_sub(network.len())?)?;
    name.strip_suffix('.').filter(|_| suffix.eq_ignore_ascii_case(network))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::dns) fn record(name: &str, addresses: &[&str]) -> NameRecord {
        NameRecord { name: name.to_owned(), addresses: parsed(addresses), has_reverse: true }
    }

    pub(in crate::dns) fn network(name: &str) -> DnsNetwork {
        DnsNetwork { id: name.to_lowercase(), name: name.to_owned() }
    }

    fn parsed(addresses: &[&str]) -> Vec<IpAddr> {
        addresses.iter().map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn name_shared_by_containers_resolves_to_all_their_addresses() {
        let (mut records, front) = (Records::default(), [network("Front")]);
        records.set("front", "a", vec![record("Web", &["10.0.0.3"]), record("a", &["10.0.0.3"])]);
        records.set("front", "b", vec![record("web", &["10.0.0.2"])]);
        assert_eq!(records.addresses(&front, "web"), Some(parsed(&["10.0.0.2", "10.0.0.3"])));
        assert_eq!(records.addresses(&front, "a.front"), Some(parsed(&["10.0.0.3"])));
        assert_eq!(records.addresses(&front, "afront"), None);
        records.set("front", "a", Vec::new());
        assert_eq!(records.addresses(&front, "web"), Some(parsed(&["10.0.0.2"])));
        assert_eq!(records.addresses(&front, "a"), None);
        records.set("front", "b", Vec::new());
        assert!(records.zones.is_empty());
    }

    #[test]
    fn names_of_other_networks_are_not_resolved() {
        let mut records = Records::default();
        records.set("front", "a", vec![record("db", &[])]);
        records.set("back", "b", vec![record("db", &["10.0.1.2"])]);
        let address = "10.0.1.2".parse().unwrap();
        assert_eq!(records.addresses(&[network("front")], "db"), Some(Vec::new()));
        assert_eq!(records.addresses(&[network("front")], "db.back"), None);
        assert_eq!(records.name(&[network("front")], address), None);
        let both = [network("front"), network("back")];
        assert_eq!(records.addresses(&both, "db"), Some(vec![address]));
        assert_eq!(records.name(&both, address).as_deref(), Some("db.back"));
    }

    #[test]
    fn reverse_lookup_of_a_reused_address_returns_the_new_name() {
        let (mut records, front) = (Records::default(), [network("front")]);
        records.set("front", "old", vec![record("old", &["10.0.0.2"])]);
        records.set("front", "new", vec![record("new", &["10.0.0.2"])]);
        records.set("front", "old", Vec::new());
        assert_eq!(records.name(&front, "10.0.0.2".parse().unwrap()).as_deref(), Some("new.front"));
        assert_eq!(records.name(&front, "10.0.0.1".parse().unwrap()), None);
    }
}
