//! Decides which copy of a volume a removal or a restore means, and why it is refused.

use std::collections::BTreeSet;

use skep_manager_swarm::data::VolumeUsers;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, Node, NodeId, Service, VolumeMove};
use skep_proto::pb;

use super::VolumeRequestError;
use skep_manager_state::store::State;
use skep_manager_swarm::requests::lookup;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VolumeAction {
    Remove,
    Restore,
}

/// A request to remove a volume on a node, or to restore it.
#[derive(Clone, Debug)]
pub(super) struct VolumeChange {
    pub(super) action: VolumeAction,
    pub(super) request: pb::RemoveClusterVolumeRequest,
}

impl VolumeChange {
    pub(super) fn verb(&self) -> &'static str {
        if self.action == VolumeAction::Restore { "restore" } else { "remove" }
    }

    /// Returns the node that the request names, or else the only node that has the volume.
    pub(super) fn node<'a>(&self, state: &'a State) -> Result<&'a Node, VolumeRequestError> {
        let (action, subject) = (self.verb(), format!("volume {}", self.request.volume));
        if self.request.volume.is_empty() {
            return Err(VolumeRequestError::Missing { action, subject });
        }
        if !self.request.node.is_empty() {
            return Ok(lookup::node(state, &self.request.node)?);
        }
        let mut holders: Vec<&Node> = state.nodes().map(AsRef::as_ref).filter(|it| self.kind(it).is_some()).collect();
        if holders.iter().any(|node| self.is_due(node)) {
            holders.retain(|node| self.is_due(node));
        }
        match holders[..] {
            [] => Err(VolumeRequestError::Missing { action, subject }),
            [only] => Ok(only),
            _ => {
                let names = list(holders.iter().map(|node| node.description.hostname.as_str()));
                let reason = format!("the nodes {names} have a volume of this name; choose one with --node");
                Err(VolumeRequestError::Refused { action, subject, reason })
            }
        }
    }

    fn kind(&self, node: &Node) -> Option<DataKind> {
        node.description.data.volumes.get(&self.request.volume).copied().filter(|kind| *kind != DataKind::Missing)
    }

    /// Returns whether the last report of a node shows the volume as it was before the change.
    pub(super) fn is_due(&self, node: &Node) -> bool {
        self.kind(node).is_some_and(|kind| self.action == VolumeAction::Remove || kind == DataKind::Old)
    }

    /// Returns whether the node must still report the end of a move. Until then, the managers would take
    /// its report of the change for an outdated one.
    pub(super) fn awaits_report(&self, state: &State, node: NodeId) -> bool {
        let Some(node) = state.node(node) else { return false };
        let Some(&has_moved_here) = node.status.moved_volumes.get(&self.request.volume) else { return false };
        match self.action {
            // The target of a move must first report its new copy, and the source its old one.
            VolumeAction::Remove => has_moved_here,
            VolumeAction::Restore => !has_moved_here,
        }
    }

    /// Returns the services that mount this copy, or are bound to it. Some may be in removal.
    pub(super) fn users<'a>(&self, state: &'a State, node: NodeId) -> Vec<&'a Service> {
        let node = state.node(node).filter(|node| self.kind(node) != Some(DataKind::Old));
        let users = node.map(|node| state.volume_users(node)).unwrap_or_default();
        users.iter().filter(|user| user.volumes.contains(&self.request.volume)).map(|user| user.service).collect()
    }

    /// Returns the obstacle to the change, if any. `found` is the node's description of the volume.
    pub(super) fn refusal(&self, state: &State, node: NodeId, found: &pb::FoundVolume) -> Option<String> {
        let pb::RemoveClusterVolumeRequest { volume, force, stack, .. } = &self.request;
        let is_moving = |it: &VolumeMove| [it.source, it.target].contains(&node) && it.volumes.contains(volume);
        if state.volume_moves().any(is_moving) || self.awaits_report(state, node) {
            return Some("it is being moved; wait until the move has ended".to_owned());
        }
        if self.action == VolumeAction::Restore {
            return (!found.is_old).then(|| "it is not the old copy of a moved volume".to_owned());
        }
        let mut users = self.users(state, node);
        if !stack.is_empty() {
            let live = || state.services().map(AsRef::as_ref).filter(|service: &&Service| !service.removing);
            if found.stack != *stack {
                return Some(format!("it does not have the label of stack {stack}"));
            }
            if live().any(|service| stack_of(&service.spec.labels) == Some(stack)) {
                return Some(format!("stack {stack} has services; remove the stack first"));
            }
            let mut claims = state.claims().on_source(volume);
            if let Some(claim) = claims.find(|claim| claim.is_external || claim.stack != *stack) {
                let name = &claim.service;
                return Some(format!("service {name} has used it as external data; remove it with `skep volume rm`"));
            }
            users.extend(live().filter(|it| it.spec.task.container.mounts.iter().any(|it| it.source == *volume)));
        }
        let names = list(users.iter().map(|service| service.spec.name.as_str()));
        if users.is_empty() || (*force && stack.is_empty()) {
            None
        } else if users.iter().all(|service| service.removing) {
            Some(format!("the tasks of the removed service {names} have not ended yet; try again"))
        } else if stack.is_empty() {
            Some(format!("service {names} uses it; remove the service first, or stop its tasks and add --force"))
        } else {
            Some(format!("service {names} uses it, which is outside of stack {stack}"))
        }
    }
}

fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ")
}

/// Returns the volumes that a node has reported with the prefix of a stack. Of the stacks `shop` and
/// `shop_eu`, the longer name counts.
pub(super) fn reported_of_stack(node: &Node, stack: &str) -> Vec<String> {
    let data = &node.description.data;
    let owner = |name: &str| {
        let stacks = data.stacks.iter().filter(|stack| name.starts_with(&format!("{stack}_")));
        stacks.max_by_key(|stack| stack.len()).map(String::as_str)
    };
    data.volumes.keys().filter(|name| owner(name) == Some(stack)).cloned().collect()
}

/// Returns the services that keep the removal of a stack from deleting one of its volumes.
pub(super) fn outside_users(state: &State, stack: &str, volume: &str) -> Vec<String> {
    let claims = state.claims().on_source(volume).filter(|it| it.is_external || it.stack != stack);
    let live = state.data_users(volume).filter(|it| !it.removing && stack_of(&it.spec.labels) != Some(stack));
    let names: BTreeSet<String> =
        claims.map(|it| it.service.clone()).chain(live.map(|it| it.spec.name.folded())).collect();
    names.into_iter().collect()
}
