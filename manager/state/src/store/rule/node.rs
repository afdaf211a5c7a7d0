//! Validates and applies changes to the cluster object and to nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::model::token::is_same_secret;
use skep_proto::model::{
    Availability, Cluster, FeatureLevel, Meta, Node, NodeDescription, NodeId, NodeRole, NodeSpec, NodeStatus,
    ServiceId, TaskState, TaskStatus,
};

use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::super::migrate::OldRule;
use super::super::task_table::Handle;
use super::check_version;

impl ApplyContext<'_> {
    /// Returns the new metadata for an object that is written by the current change.
    pub(super) fn new_meta(&self, before: Option<&Meta>) -> Meta {
        let created_at = before.map_or(self.at, |meta| meta.created_at);
        Meta { version: self.state.index, created_at, updated_at: self.at }
    }

    pub(in super::super) fn put_cluster(&mut self, cluster: Cluster) -> Result<(), Refusal> {
        let before = self.state.cluster().map(|there| there.meta);
        match (&before, cluster.meta.version) {
            (None, 0) => {}
            (None, _) => return Err(Refusal::Cluster("it does not exist yet")),
            (Some(_), 0) => return Err(Refusal::Cluster("it already exists")),
            (Some(there), was) => check_version("cluster", &cluster.id, there.version, was)?,
        }
        if !self.state.routed.is_empty() && cluster.edge != self.state.edge_settings() {
            self.check_edge_ports(&cluster.edge, None)?;
        }
        let meta = self.new_meta(before.as_ref());
        let had_networks = before.is_some() && !self.state.follows(OldRule::NoNetworks);
        self.write_cluster(Cluster { meta, ..cluster });
        if !had_networks {
            self.begin_networks();
        }
        Ok(())
    }

    pub(in super::super) fn raise_feature_level(&mut self, level: FeatureLevel) -> Result<(), Refusal> {
        let cluster = self.state.cluster().ok_or(Refusal::Cluster("it does not exist yet"))?;
        if level <= cluster.feature_level {
            return Err(Refusal::Cluster("its feature level can only rise"));
        }
        let meta = self.new_meta(Some(&cluster.meta));
        let after = Cluster { meta, feature_level: level, ..Cluster::clone(cluster) };
        self.rise_to(after);
        self.state.risen_at = self.state.index;
        self.notify_all_nodes();
        Ok(())
    }

    /// Checks a join token and counts this use of the token. Unknown and deleted tokens get the
    /// same error, so an attacker who guesses tokens learns nothing.
    pub(in super::super) fn use_token(&mut self, token: &str) -> Result<(), Refusal> {
        let cluster = self.state.cluster().ok_or(Refusal::Cluster("it does not exist yet"))?;
        let Some(position) = cluster.grants.iter().position(|grant| is_same_secret(&grant.token, token)) else {
            let stands = is_same_secret(token, &cluster.worker_token) || is_same_secret(token, &cluster.manager_token);
            return if stands { Ok(()) } else { Err(Refusal::NoToken) };
        };
        cluster.grants[position].check(self.at)?;
        if cluster.grants[position].uses.is_some() {
            let mut after = Cluster { meta: self.new_meta(Some(&cluster.meta)), ..Cluster::clone(cluster) };
            after.grants[position].used += 1;
            self.write_cluster(after);
        }
        Ok(())
    }

    pub(in super::super) fn put_node(&mut self, mut node: Node) -> Result<(), Refusal> {
        let before = self.state.node(node.id).cloned();
        match (&before, node.meta.version) {
            (None, 0) => self.check_room_for_node(node.id)?,
            (None, _) => return Err(Refusal::NoNode(node.id)),
            (Some(_), 0) => return Err(Refusal::Exists(format!("node {}", node.id))),
            (Some(there), was) => check_version("node", &node.id, there.meta.version, was)?,
        }
        // The version does not cover the node's data, so this change can contain an older report.
        if let Some(before) = &before {
            node.description.data.clone_from(&before.description.data);
        }
        self.replace_node(before.as_ref(), node);
        Ok(())
    }

    pub(in super::super) fn set_node_spec(&mut self, id: NodeId, was: u64, spec: NodeSpec) -> Result<(), Refusal> {
        let before = self.node(id)?;
        check_version("node", &id, before.meta.version, was)?;
        if (before.spec.role, spec.role) == (NodeRole::Manager, NodeRole::Worker) && !self.has_other_manager(id) {
            return Err(Refusal::LastManager(id));
        }
        self.replace_node(Some(&before), Node { spec, ..Node::clone(&before) });
        Ok(())
    }

    /// Returns whether any other node has the manager role in its spec. This check prevents two
    /// concurrent demotions from removing the last two managers. The API's similar check is not
    /// enough: it reads the Raft group's members, which are updated later than the specs.
    fn has_other_manager(&self, id: NodeId) -> bool {
        self.state.nodes().any(|node| node.id != id && node.spec.role == NodeRole::Manager)
    }

    pub(in super::super) fn set_node_status(
        &mut self,
        id: NodeId,
        status: NodeStatus,
        description: Option<Box<NodeDescription>>,
    ) -> Result<(), Refusal> {
        let description = description.map(|told| self.with_committed_moves(id, *told));
        let before = self.node(id)?;
        let description = description.unwrap_or_else(|| before.description.clone());
        let mut description = self.known_at_level(description);
        self.keep_inspected_volumes(&before, &mut description);
        let NodeStatus { state, message, down_cause, address, .. } = status;
        let status = NodeStatus { state, message, down_cause, address, ..before.status.clone() };
        let is_same_data = description.data == before.description.data;
        let other_fields = NodeDescription { data: before.description.data.clone(), ..description.clone() };
        if status != before.status || other_fields != before.description {
            self.replace_node(Some(&before), Node { status, description, ..Node::clone(&before) });
        } else if !is_same_data {
            let mut rest = description.data.clone();
            rest.marks.first_writes.clone_from(&before.description.data.marks.first_writes);
            // The version stays, so that a new volume causes no conflict for an update of the node.
            self.write_node(id, Some(Node { description, ..Node::clone(&before) }));
            // The list of unwritten volumes changes with the start or the end of a task, which marks its service.
            if rest != before.description.data {
                self.mark_services_changed(id);
            }
        }
        if self.node(id)?.description.data.marks != before.description.data.marks {
            self.effects.changed.assignments.insert(id);
            self.freed = true;
            self.record_data_of_node(&before);
        }
        Ok(())
    }

    pub(in super::super) fn remove_node(&mut self, id: NodeId, was: u64) -> Result<(), Refusal> {
        let before = self.node(id)?;
        check_version("node", &id, before.meta.version, was)?;
        self.mark_services_changed(id);
        self.orphan_tasks_on(id);
        self.release_moves_to(&before);
        self.orphan_claims(&before);
        self.write_node(id, None);
        self.effects.changed.assignments.insert(id);
        Ok(())
    }

    /// Sets the tasks of a removed node to ORPHANED, including tasks that were still waiting for
    /// free resources on this node. Tasks that have ended keep their state.
    fn orphan_tasks_on(&mut self, id: NodeId) {
        let handles: Vec<Handle> =
            self.state.nodes.get(&id).map(|entry| entry.tasks.iter().copied().collect()).unwrap_or_default();
        for handle in handles {
            let task = self.state.tasks.get(handle);
            if task.status.state.is_terminal() {
                continue;
            }
            let mut status = TaskStatus::new(TaskState::Orphaned, self.at, "orphaned");
            status.error = "its node was removed from the cluster".into();
            self.effects.advanced.push(task.id);
            self.edit_task(handle, |task| task.status = status);
        }
    }

    fn replace_node(&mut self, before: Option<&Arc<Node>>, after: Node) {
        let after = Node { description: self.known_at_level(after.description), ..after };
        self.adapt_ingress(&after.description);
        let (id, takes) = (after.id, after.accepts_tasks());
        let meta = self.new_meta(before.map(|node| &node.meta));
        let affects_decisions = before.is_none_or(|before| affects_decisions(before, &after));
        if before.is_some_and(|before| before.role != after.role) {
            self.effects.changed.assignments.insert(id);
        }
        let since = before.map(|before| &before.status).filter(|was| was.state == after.status.state);
        let since = since.map_or(self.at, |was| was.since);
        let containers = before.map(|before| before.status.containers.clone()).unwrap_or_default();
        let kept_volumes = before.map(|before| before.status.kept_volumes.clone()).unwrap_or_default();
        let (volume_moves, moved_volumes) =
            before.map(|it| (it.status.volume_moves.clone(), it.status.moved_volumes.clone())).unwrap_or_default();
        let is_drained =
            after.spec.availability == Availability::Drain && !self.state.follows(OldRule::NoPlacementRecords);
        let drained_since = is_drained.then(|| before.and_then(|it| it.status.drained_since).unwrap_or(self.at));
        let number = self.node_number(id);
        let status = NodeStatus {
            since,
            number,
            containers,
            kept_volumes,
            drained_since,
            volume_moves,
            moved_volumes,
            ..after.status
        };
        self.write_node(id, Some(Node { meta, status, ..after }));
        if affects_decisions {
            self.mark_services_changed(id);
            self.freed |= takes;
        }
    }

    /// Marks two kinds of services as changed: services that have tasks on this node, and all
    /// global services.
    pub(in super::super) fn mark_services_changed(&mut self, id: NodeId) {
        let services: BTreeSet<ServiceId> = self.state.tasks_on(id).map(|task| task.service).collect();
        self.effects.changed.services.extend(services);
        self.effects.changed.services.extend(&self.state.globals);
    }

    pub(in super::super) fn node(&self, id: NodeId) -> Result<Arc<Node>, Refusal> {
        self.state.node(id).cloned().ok_or(Refusal::NoNode(id))
    }
}

/// Returns whether the change can affect a decision of the scheduler or the orchestrator.
fn affects_decisions(before: &Node, after: &Node) -> bool {
    before.status.state != after.status.state
        || before.spec != after.spec
        || before.role != after.role
        || before.description != after.description
}
