//! Says which services can depend on another one, by their networks, volumes and `depends_on`.

use std::collections::BTreeSet;

use skep_proto::model::{Service, ServiceId};
use skep_proto::pb;

/// Returns whether `other` mounts a volume or path that `one` writes.
pub(crate) fn shares_source(one: &Service, other: &Service) -> bool {
    let mut mounts = one.spec.task.container.mounts.iter().filter(|it| !it.source.is_empty() && !it.read_only);
    mounts.any(|own| other.spec.task.container.mounts.iter().any(|it| it.source == own.source))
}

/// Returns whether `client` can connect to `server`.
fn shares_network(server: &Service, client: &Service) -> bool {
    let networks = &server.spec.task.networks;
    let is_shared = |name: &str| client.spec.task.networks.iter().any(|it| it.network == name);
    networks.is_empty()
        || !server.spec.ports.is_empty()
        || networks.iter().any(|it| it.overlay().is_none() || is_shared(&it.network))
}

/// Returns the services in `open`, and those of `others` that can use them, also through each other.
pub(crate) fn dependents<'a>(mut open: Vec<&'a Service>, others: &[&'a Service]) -> BTreeSet<ServiceId> {
    let mut found = BTreeSet::from_iter(open.iter().map(|it| it.id));
    while let Some(next) = open.pop() {
        let reached = others.iter().filter(|it| shares_network(next, it) || shares_source(next, it));
        open.extend(reached.filter(|it| found.insert(it.id)));
    }
    found
}

/// Returns the services on which a service depends, also through others.
pub(crate) fn all_dependencies<'g>(graph: &'g [pb::ServiceDependencies], name: &'g str) -> BTreeSet<&'g str> {
    let (mut found, mut open) = (BTreeSet::new(), vec![name]);
    while let Some(next) = open.pop() {
        let direct = graph.iter().filter(|own| own.service == next).flat_map(|own| &own.dependencies);
        open.extend(direct.map(|other| other.service.as_str()).filter(|other| found.insert(*other)));
    }
    found
}
