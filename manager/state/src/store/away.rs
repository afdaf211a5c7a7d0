//! Finds the nodes whose daemon is away while their containers run.
//!
//! Such a node can neither stop a task nor learn of a new one, so replacements wait for it. The
//! daemon grace period limits each wait, because the node then counts as down.

use skep_proto::model::network::overlays;
use skep_proto::model::{Availability, Node, NodeId, NodeState, Service, Task, TaskState};

use super::State;

impl State {
    /// Returns the node if its daemon is away.
    pub fn away_node(&self, id: NodeId) -> Option<&Node> {
        let node = self.node(*self.unavailable.get(&id)?)?;
        (node.status.state == NodeState::Disconnected).then_some(&**node)
    }

    /// Returns the paused node on which an update may replace the predecessor of a task.
    pub fn paused_home(&self, task: &Task) -> Option<NodeId> {
        let old = self.task(task.replaces?).filter(|old| old.spec_version != task.spec_version)?;
        let node = self.node(old.node?).filter(|node| node.status.state == NodeState::Ready)?;
        let is_paused = node.spec.availability == Availability::Pause && node.description.trouble.is_empty();
        (is_paused && self.feature_level() >= crate::feature::NEWEST).then_some(node.id)
    }

    /// Returns the node of a running task if its daemon is away. A request to stop this task would
    /// only take its traffic.
    pub fn away_host(&self, task: &Task) -> Option<&Node> {
        self.away_node(task.node.filter(|_| task.status.state == TaskState::Running)?)
    }

    /// Returns a node whose daemon is away, and which still sends the clients of a service to the
    /// tasks that it knew last.
    pub fn away_router(&self, service: &Service) -> Option<&Node> {
        let any = self.unavailable.iter().find_map(|id| self.away_node(*id))?;
        if service.ingress_ports().is_empty() { self.away_neighbor(service) } else { Some(any) }
    }

    /// Returns a node whose daemon is away, and which shares a network with a service. A new task
    /// could not reach the containers there, such as its database.
    pub fn away_neighbor(&self, service: &Service) -> Option<&Node> {
        let is_used = |network| overlays(&service.spec.task.networks).any(|own| own == network);
        let mut away = self.unavailable.iter().filter_map(|id| self.away_node(*id));
        away.find(|node| self.networks().networks_on(node.id).any(is_used))
    }

    /// Returns a node for whose daemon the replacement of a running task must wait.
    pub fn away_obstacle(&self, task: &Task) -> Option<&Node> {
        let service = self.service(task.service).filter(|_| task.status.state == TaskState::Running)?;
        self.away_host(task).or_else(|| self.away_neighbor(service))
    }
}
