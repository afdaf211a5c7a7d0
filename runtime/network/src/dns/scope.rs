//! Gives the tasks of one stack, or of one service, their own view of a network's names.
//!
//! The records of a scope are stored like those of a further network. Only the containers in the
//! scope have this network in their view.

use std::collections::BTreeMap;

use super::records::DnsNetwork;

/// The labels that name the stack and the service of a container. *Source:* Docker.
const STACK_LABEL: &str = "com.docker.stack.namespace";
const SERVICE_LABEL: &str = "com.docker.swarm.service.id";

const STACK_PREFIX: &str = "stack ";
const SERVICE_PREFIX: &str = "service ";

/// A group of containers that has records of its own on a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameScope<'a> {
    /// The tasks of the stack with this name. A name of the stack hides the same name of others.
    Stack(&'a str),
    /// The tasks of the service with this id. Its records add addresses to the network's names.
    Service(&'a str),
}

impl NameScope<'_> {
    /// Returns the id under which the records of this scope on a network are stored.
    #[must_use]
    pub fn on(self, network_id: &str) -> String {
        match self {
            Self::Stack(name) => format!("{STACK_PREFIX}{name} on {network_id}"),
            Self::Service(id) => format!("{SERVICE_PREFIX}{id} on {network_id}"),
        }
    }
}

/// Returns the id under which the full names of the services on a network are stored once more. Such a
/// name hides equal aliases and hostnames, on all networks of a container.
#[must_use]
pub fn full_names_on(network_id: &str) -> String {
    format!("full names on {network_id}")
}

/// Returns the scopes of a container with these labels on its networks, followed by the networks.
pub fn with_scopes(networks: Vec<DnsNetwork>, labels: &BTreeMap<String, String>) -> Vec<DnsNetwork> {
    let stack = labels.get(STACK_LABEL).map(|name| NameScope::Stack(name));
    let service = labels.get(SERVICE_LABEL).map(|id| NameScope::Service(id));
    let mut all = Vec::new();
    for scope in stack.into_iter().chain(service) {
        all.extend(networks.iter().map(|it| DnsNetwork { id: scope.on(&it.id), name: it.name.clone() }));
    }
    all.extend(networks);
    all
}

impl DnsNetwork {
    pub(super) fn is_stack(&self) -> bool {
        self.id.starts_with(STACK_PREFIX)
    }

    pub(super) fn is_service(&self) -> bool {
        self.id.starts_with(SERVICE_PREFIX)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Records;
    use super::super::records::tests::{network, record};
    use super::*;

    /// Resolves a name for a container on the networks `shared` and `back`.
    fn answer(records: &Records, label: (&str, &str), name: &str) -> String {
        let labels = [(label.0.to_owned(), label.1.to_owned())].into();
        let networks = with_scopes(vec![network("shared"), network("back")], &labels);
        format!("{:?}", records.addresses(&networks, name).unwrap())
    }

    #[test]
    fn name_of_the_own_stack_hides_the_same_name_of_another_stack() {
        let (mut records, shop) = (Records::default(), NameScope::Stack("shop").on("back"));
        records.set("shared", "blog_api", vec![record("api", &["10.0.0.2"])]);
        records.set("back", "shop_api", vec![record("api", &["10.0.1.2"])]);
        records.set(&shop, "shop_api", vec![record("api", &["10.0.1.2"])]);
        assert_eq!(answer(&records, (STACK_LABEL, "shop"), "api"), "[10.0.1.2]");
        assert_eq!(answer(&records, (STACK_LABEL, "shop"), "api.shared"), "[10.0.0.2]");
        assert_eq!(answer(&records, (STACK_LABEL, "wiki"), "api"), "[10.0.0.2]");
        records.set(&shop, "shop_api", vec![record("api", &[])]);
        assert_eq!(answer(&records, (STACK_LABEL, "shop"), "api"), "[]", "a service without ready tasks");
    }

    #[test]
    fn full_name_of_a_service_hides_the_aliases_of_others() {
        for network in ["shared", "back"] {
            let mut records = Records::default();
            let qualified = format!("bank_a.{network}");
            records.set("shared", "shop_a", vec![record("bank_a", &["10.0.0.6"]), record(&qualified, &["10.0.0.6"])]);
            for zone in [network, &full_names_on(network)] {
                records.set(zone, "bank_a", vec![record("bank_a", &["10.0.0.2"])]);
            }
            for name in ["bank_a", &qualified] {
                assert_eq!(answer(&records, (STACK_LABEL, "wiki"), name), "[10.0.0.2]", "{name} on {network}");
            }
        }
    }

    #[test]
    fn records_of_the_own_service_add_addresses_on_the_same_network() {
        let mut records = Records::default();
        for (network, ready, starting) in [("shared", "10.0.0.3", "10.0.0.4"), ("back", "10.0.1.3", "10.0.1.4")] {
            records.set(network, "db", vec![record("tasks.db", &[ready])]);
            records.set(&NameScope::Service("1").on(network), "db", vec![record("tasks.db", &[starting])]);
        }
        assert_eq!(answer(&records, (SERVICE_LABEL, "1"), "tasks.db"), "[10.0.0.3, 10.0.0.4]");
        assert_eq!(answer(&records, (SERVICE_LABEL, "2"), "tasks.db"), "[10.0.0.3]");
    }
}
