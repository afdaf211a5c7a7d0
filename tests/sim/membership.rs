//! Promotes, demotes and replaces managers, like the product's daemon. A promoted node starts a
//! manager process, which asks to join the Raft group. A demoted node ends its manager process.

use skep_manager::feature::check_peer;
use skep_manager::membership::record::raft_membership;
use skep_manager::raft::testing::{BitFlipOutcome, MemoryDisk};
use skep_manager::store::Store;
use skep_proto::model::{NodeId, NodeRole};

use super::agent::AgentDaemon;
use super::check::{Verdict, violated};
use super::manager::SimManager;
use super::queue::{ProposalOwner, SimEvent};
use super::requests::SimRequest;
use super::simulation::Simulation;
use super::time::{MS, Micros, SECOND};
use super::{manager_index, raft_id};

/// Number of agents that always remain in the cluster.
const AGENTS_MIN: usize = 4;

/// Retry delay for a role change or a join.
const RETRY: Micros = 2 * SECOND;

/// Time without a leader after which a manager asks whether it was removed from the group.
pub(super) const LEADERLESS_MAX: Micros = 3 * SECOND;

/// Maximum duration of a request to demote a manager.
const DEMOTION_MAX: Micros = 30 * SECOND;

impl Simulation {
    /// Starts or ends a node's manager after the node has renewed its certificate. The committed
    /// role of the node decides whether it has a manager.
    pub(super) fn apply_role(&mut self, agent: usize) {
        let node = self.agents[agent].node;
        // A node that leaves the cluster must not run a manager, even if its stored role is
        // "manager".
        let leaves = self.agents[agent].daemon.as_ref().is_some_and(AgentDaemon::is_leaving);
        let has_left = leaves || self.agents[agent].has_left;
        let role = self.newest_store().map(|store| store.read().node(node).map(|node| node.role));
        let Some(role) = role else { return self.ctx.schedule_in(RETRY, SimEvent::ApplyRole(agent)) };
        let role = role.filter(|_| !has_left).unwrap_or(NodeRole::Worker);
        match (role, self.manager_of(node)) {
            (NodeRole::Manager, None) => self.start_new_manager(node),
            (NodeRole::Worker, Some(manager)) => self.retire_manager(manager),
            _ => {}
        }
    }

    pub(super) fn manager_of(&self, node: NodeId) -> Option<usize> {
        self.managers.iter().position(|manager| manager.node == node && !manager.is_retired)
    }

    fn start_new_manager(&mut self, node: NodeId) {
        let manager = self.managers.len();
        self.ctx.log(format_args!("node {node} becomes manager {manager}"));
        let mut new = SimManager::new(manager, node, MemoryDisk::new_joiner(raft_id(manager)));
        new.clock_error = self.random_clock_error();
        (new.version, new.installed_at) = (self.version_of(node), self.ctx.now);
        self.managers.push(new);
        self.start_manager(manager);
    }

    /// Ends a manager permanently and deletes its data.
    pub(super) fn retire_manager(&mut self, manager: usize) {
        self.ctx.log(format_args!("manager {manager} is removed"));
        self.stop_manager(manager);
        let retired = &mut self.managers[manager];
        (retired.disk, retired.is_retired) = (None, true);
    }

    /// Deletes the data of a manager, if the group tolerates this loss. The node then rejoins the
    /// group as a new member.
    pub(crate) fn lose_disk(&mut self, manager: usize) {
        if self.tolerates_disk_loss() {
            self.replace_manager(manager);
        }
    }

    /// Simulates disk corruption by flipping a bit in a manager's synced log. The manager must
    /// refuse to start, because acknowledged entries may be missing. The simulated operator then
    /// adds the manager again as a new member.
    pub(crate) fn corrupt_disk(&mut self, manager: usize) {
        if !self.tolerates_disk_loss() || !self.stop_manager(manager) {
            return;
        }
        let bit = self.ctx.rng.below(1 << 20);
        let outcome = self.managers[manager].disk.as_ref().and_then(|disk| disk.start_after_bit_flip(bit));
        let Some(outcome) = outcome else { return self.ctx.schedule_in(SECOND, SimEvent::StartManager(manager)) };
        self.record_verdict(invariant_damaged_log_is_refused(manager, outcome, bit));
        self.replace_manager(manager);
    }

    fn replace_manager(&mut self, manager: usize) {
        let node = self.managers[manager].node;
        self.retire_manager(manager);
        let agent = self.agents.iter().position(|agent| agent.node == node);
        agent.into_iter().for_each(|agent| self.ctx.schedule_in(SECOND, SimEvent::ApplyRole(agent)));
    }

    /// Returns whether the group tolerates the loss of one manager's data now. At most one manager
    /// may lose its data at a time. Otherwise the last copies of acknowledged entries could be
    /// lost.
    fn tolerates_disk_loss(&self) -> bool {
        let managers = self.managers.iter().filter(|manager| !manager.is_retired).count();
        let leader = self.leader().and_then(|(leader, _)| self.managers[leader].daemon.as_ref());
        let Some(daemon) = leader.filter(|_| managers >= 3 && !self.has_open_demotion()) else { return false };
        let group = daemon.raft.group();
        let is_full = group.members.len() == managers && group.voters().count() == managers;
        // No promotion or demotion may be in progress. Otherwise the group may soon have fewer
        // managers than now.
        is_full && daemon.store.read().nodes().all(|node| node.spec.role == node.role)
    }

    /// Returns whether a recent request to demote a manager has no answer yet.
    fn has_open_demotion(&self) -> bool {
        let is_recent = |started_at: Micros| self.ctx.now - started_at < DEMOTION_MAX;
        let open = self.user.calls.values().filter(|call| call.ended.is_none() && is_recent(call.started_at));
        open.into_iter().any(|call| matches!(call.request, SimRequest::Role(_, NodeRole::Worker)))
    }

    /// Returns whether a voter has lost its data and is not replaced yet. Until it is replaced, a
    /// group of three cannot tolerate the loss of another voter.
    pub(super) fn is_replacing_voter(&self) -> bool {
        let groups = self.managers.iter().filter_map(|manager| Some(manager.daemon.as_ref()?.raft.group()));
        let is_gone = |id: u64| manager_index(id).is_some_and(|index| self.managers[index].is_retired);
        groups.into_iter().any(|group| group.voters().any(|voter| is_gone(voter.id)))
    }

    /// Makes a worker leave the cluster permanently, if enough agents remain.
    pub(crate) fn leave_cluster(&mut self, agent: usize) {
        let node = self.agents[agent].node;
        let remaining = self.agents.iter().filter(|agent| !agent.has_left).count();
        let is_worker = |store: &Store| store.read().node(node).is_some_and(|node| node.spec.role == NodeRole::Worker);
        if remaining > AGENTS_MIN && self.manager_of(node).is_none() && self.newest_store().is_some_and(is_worker) {
            let observations = self.agents[agent].leave(&mut self.ctx);
            self.check_observations(agent, observations);
        }
    }

    /// Simulates an operator who gives the current manager addresses to agents that know only stale
    /// ones. This is needed if all managers were replaced while a node was disconnected.
    pub(super) fn update_manager_addresses(&mut self) {
        let address = |manager: &SimManager| format!("m{}", manager.index);
        let addresses: Vec<String> = self.managers.iter().filter(|manager| !manager.is_retired).map(address).collect();
        for agent in 0..self.agents.len() {
            let known = &self.agents[agent].disk.managers;
            if !self.agents[agent].has_left && !known.iter().any(|known| addresses.contains(known)) {
                let observations = self.agents[agent].crash(&mut self.ctx, false);
                self.check_observations(agent, observations);
                self.agents[agent].disk.managers.clone_from(&addresses);
            }
        }
    }

    /// Runs the periodic membership check of a manager. If the manager suspects that it was removed
    /// from the Raft group, it sends a membership query to a random manager.
    pub(super) fn check_membership(&mut self, manager: usize, incarnation: u32) {
        let own = &self.managers[manager];
        if own.is_retired || own.incarnation != incarnation || own.daemon.is_none() {
            return;
        }
        self.ctx.schedule_in(LEADERLESS_MAX, SimEvent::CheckMembership(manager, incarnation));
        if own.may_be_removed() {
            let (receiver, delay) = (self.random_manager(), self.ctx.rng.delay(MS, 100 * MS));
            self.ctx.schedule_in(delay, SimEvent::MembershipQuery(receiver, manager, incarnation));
        }
    }

    /// Handles a query in which a manager asks whether it was removed from the group. A follower
    /// forwards the query to the leader, which answers after a read barrier.
    pub(super) fn handle_membership_query(&mut self, receiver: usize, manager: usize, incarnation: u32) {
        let is_connected = |one, other| !self.ctx.net.is_cut_between(one, other, self.ctx.now);
        if receiver == manager
            || !is_connected(receiver, manager)
            || !is_connected(manager, receiver)
            || self.managers[receiver].daemon.is_none()
        {
            return;
        }
        let leader = if self.is_leader(receiver) { Some(receiver) } else { self.managers[receiver].leader() };
        if let Some(leader) = leader {
            self.managers[leader].propose(
                &mut self.ctx,
                ProposalOwner::MembershipQuery(manager, incarnation),
                Vec::new(),
            );
        }
    }

    /// Tells a manager whether it was removed from the group, according to the leader's state. If
    /// the manager was removed, its process ends. The node then continues in the role that it has
    /// now, either as a worker or as a new manager.
    pub(super) fn answer_membership_query(&mut self, leader: usize, manager: usize, incarnation: u32) {
        let Some(daemon) = &self.managers[leader].daemon else { return };
        let (node, own) = (self.managers[manager].node, &self.managers[manager]);
        let answer = raft_membership(&daemon.store.read(), &daemon.raft.group(), node, raft_id(manager));
        if !answer.is_removed || own.is_retired || own.incarnation != incarnation {
            return;
        }
        self.replace_manager(manager);
    }

    /// Sends a join request from a non-member to a random manager. Retries until the sender is a
    /// member.
    pub(super) fn request_join(&mut self, manager: usize) {
        let own = &self.managers[manager];
        if own.is_retired || own.daemon.is_none() || own.is_member() {
            return;
        }
        self.ctx.schedule_in(RETRY, SimEvent::RequestJoin(manager));
        let (receiver, delay) = (self.random_manager(), self.ctx.rng.delay(MS, 100 * MS));
        self.ctx.schedule_in(delay, SimEvent::JoinRequest(receiver, manager, 0));
    }

    /// Handles a join request. A follower forwards the request to the leader. The leader adds the
    /// new manager only if the two can reach each other and their versions are compatible.
    pub(super) fn handle_join_request(&mut self, receiver: usize, joining: usize, hops: u32) {
        let Some(daemon) = &self.managers[receiver].daemon else { return };
        if daemon.term.is_none() {
            let leader = self.managers[receiver].leader().filter(|_| hops < 2);
            let delay = self.ctx.rng.delay(MS, self.ctx.faults.latency_max);
            leader.into_iter().for_each(|to| self.ctx.schedule_in(delay, SimEvent::JoinRequest(to, joining, hops + 1)));
            return;
        }
        let Some(levels) = self.managers[joining].daemon.as_ref().map(|joining| joining.store.levels()) else { return };
        let is_connected = |one, other| !self.ctx.net.is_cut_between(one, other, self.ctx.now);
        if check_peer(daemon.store.levels(), levels).is_err() {
            self.report_too_old(joining);
        } else if is_connected(receiver, joining) && is_connected(joining, receiver) {
            let node = self.managers[joining].node;
            self.managers[receiver].admit_manager(&mut self.ctx, node, joining);
        }
    }

    /// After convergence, the Raft members must be exactly the nodes whose role is "manager". These
    /// nodes, and no others, must run a manager process.
    pub(super) fn invariant_raft_group_matches_node_roles(&self, leader: usize) -> Verdict {
        const NAME: &str = "raft_group_matches_node_roles";
        let Some(daemon) = &self.managers[leader].daemon else { return Ok(()) };
        let (group, state) = (daemon.raft.group(), daemon.store.read());
        let mut wanted = Vec::new();
        for node in state.nodes().filter(|node| node.spec.role == NodeRole::Manager) {
            // Two kinds of nodes have the role "manager" but no manager process: nodes that have
            // left and are not removed yet, and nodes that were added but never joined.
            let machine = self.agents.iter().find(|agent| agent.node == node.id);
            let has_no_machine = machine.is_none() && self.manager_of(node.id).is_none() && node.manager.is_none();
            if machine.is_some_and(|agent| agent.has_left) || has_no_machine {
                continue;
            }
            match (&node.manager, self.manager_of(node.id)) {
                (Some(status), Some(index)) if manager_index(status.raft_id) == Some(index) => {
                    wanted.push(status.raft_id)
                }
                (status, index) => {
                    return violated(NAME, format!("node {}: {status:?}, its manager is {index:?}", node.id));
                }
            }
        }
        let managers = self.managers.iter().filter(|manager| !manager.is_retired).count();
        let voters: Vec<u64> = group.members.iter().filter(|member| member.is_voter).map(|member| member.id).collect();
        wanted.sort_unstable();
        if wanted != voters || voters.len() != group.members.len() || managers != voters.len() {
            return violated(NAME, format!("expected {wanted:?}, found {:?} and {managers} managers", group.members));
        }
        Ok(())
    }
}

/// A member must refuse to start from a damaged log. The log may lack acknowledged entries, and the
/// other members could then lose these entries too.
fn invariant_damaged_log_is_refused(manager: usize, outcome: BitFlipOutcome, bit: u64) -> Verdict {
    match outcome {
        BitFlipOutcome::Detected => Ok(()),
        BitFlipOutcome::Undetected => {
            violated("damaged_log_is_refused", format!("manager {manager} starts with bit {bit} flipped"))
        }
    }
}
