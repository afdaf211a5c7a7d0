//! Finds the services and containers that keep `stack rm` from removing a network, secret or config.

use std::collections::BTreeSet;

use skep_proto::model::{ObjectKind, one_off};
use skep_proto::pb;

use super::list::{all_specs, belongs_to};
use crate::connect::Daemon;
use crate::json::id_text;
use crate::list::collect;
use crate::object;

/// A network, secret or config of a stack.
pub(super) struct StackPart {
    id: Vec<u8>,
    /// The kind and the name, as in `network shop_default`.
    pub(super) title: String,
}

/// Returns the networks, secrets and configs of a stack.
pub(super) async fn parts_of(daemon: &Daemon, stack: &str) -> anyhow::Result<Vec<StackPart>> {
    let mut parts = Vec::new();
    for kind in [ObjectKind::Network, ObjectKind::Secret, ObjectKind::Config] {
        let objects = object::get_all(daemon, kind).await?.into_iter().filter_map(|it| it.meta.zip(it.spec));
        let own = objects.filter(|(_, spec)| belongs_to(&spec.labels, stack));
        parts.extend(own.map(|(meta, spec)| StackPart { id: meta.id, title: format!("{kind} {}", spec.name) }));
    }
    Ok(parts)
}

/// Names the users of a stack's parts, as far as the caller may see them. The services of the stacks
/// in `leaving` do not count.
pub(super) async fn describe(daemon: &Daemon, stack: &str, leaving: &[String]) -> anyhow::Result<Option<String>> {
    let stays = |spec: &pb::ServiceSpec| !leaving.iter().any(|name| belongs_to(&spec.labels, name));
    let services: Vec<_> = all_specs(daemon).await?.filter(stays).collect();
    let nodes = collect(daemon.control().list_nodes(pb::ListNodesRequest::default()).await?.into_inner()).await?;
    let mut uses = Vec::new();
    for part in parts_of(daemon, stack).await? {
        let using = services.iter().filter(|spec| spec.task.as_ref().is_some_and(|task| part.is_used_by(task)));
        let mut users: BTreeSet<String> = using.map(|spec| format!("service {}", spec.name)).collect();
        users.extend(nodes.iter().flat_map(|entry| &entry.node).flat_map(|node| part.containers_on(node)));
        if !users.is_empty() {
            uses.push(format!("its {} is in use by {}", part.title, Vec::from_iter(users).join(", ")));
        }
    }
    Ok((!uses.is_empty()).then(|| uses.join("; ")))
}

impl StackPart {
    fn is_used_by(&self, task: &pb::TaskSpec) -> bool {
        let mut files = task.container.iter().flat_map(|it| it.secrets.iter().chain(&it.configs));
        files.any(|file| file.id == self.id) || task.networks.iter().any(|it| it.network == id_text(&self.id))
    }

    fn containers_on(&self, node: &pb::Node) -> Vec<String> {
        let hostname = node.description.as_ref().map_or("", |it| &it.hostname);
        let all = node.status.iter().filter(|it| it.state() != pb::NodeState::Down).flat_map(|it| &it.containers);
        let users = all.filter(|it| it.network_id == self.id && one_off::of_attachment(&it.id).is_none());
        users.map(|it| format!("container {} on node {hostname}", it.names.first().unwrap_or(&it.id))).collect()
    }
}
