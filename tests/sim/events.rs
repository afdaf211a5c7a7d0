//! Passes each event to the part of the simulation that handles it.

use skep_manager::feature::NEWEST;
use skep_proto::pb;
use skep_proto::pb::manager_message::Message as FromManager;

use super::manager::TermId;
use super::net::Packet;
use super::queue::{ConnId, ProposalOwner, ProposalResult, Side, SimEvent};
use super::simulation::Simulation;
use super::time::Micros;

impl Simulation {
    /// Handles an event. An event for a frozen process is delayed until the process continues.
    pub(super) fn handle_event(&mut self, event: SimEvent) {
        if let Some(until) = self.frozen_until(&event) {
            return self.ctx.schedule_at(until, event);
        }
        match event {
            SimEvent::AgentTimer(..)
            | SimEvent::TaskListWritten(..)
            | SimEvent::StepFinished(..)
            | SimEvent::ExitReported(..) => self.handle_agent_event(event),
            SimEvent::ProgramExit(agent, task) => {
                let agent = &mut self.agents[agent];
                if !self.ctx.faults.is_off {
                    agent.executor.end_program(&mut self.ctx, task);
                }
            }
            SimEvent::FollowFiles(agent, task) => self.follow_files(agent, task),
            SimEvent::StartAgent(agent) => {
                let observations = self.agents[agent].start(&mut self.ctx);
                self.check_observations(agent, observations);
            }
            SimEvent::PacketArrived(..) | SimEvent::ConnectionLost(..) => self.handle_stream_event(event),
            SimEvent::RunLoop(manager, term, leader_loop) => {
                if self.leads_in_term(manager, term) {
                    self.managers[manager].run_loop(&mut self.ctx, leader_loop);
                    self.record_raise(manager);
                }
            }
            SimEvent::RunSession(conn) => {
                if let Some(manager) = self.ctx.net.conn(conn).map(|conn| conn.manager) {
                    self.managers[manager].run_session(&mut self.ctx, conn);
                }
            }
            SimEvent::CheckWatchdog(agent, task) => self.agents[agent].executor.check_watchdog(&mut self.ctx, task),
            SimEvent::ProposalFinished(incarnation, term_id, owner, result) => {
                if self.managers[term_id.manager].incarnation == incarnation {
                    self.handle_result(term_id, owner, result);
                }
            }
            SimEvent::RaftTick(manager, incarnation) => self.tick_raft(manager, incarnation),
            SimEvent::RaftRound(manager, incarnation) => self.run_due_raft_round(manager, incarnation),
            SimEvent::DiskRecovered(manager, incarnation) => {
                if self.managers[manager].incarnation == incarnation {
                    self.recover_disk(manager, incarnation);
                }
            }
            SimEvent::RaftPacketArrived(raft_packet, sender) => self.deliver_raft_packet(raft_packet, sender),
            SimEvent::StreamEnded(to, from, incarnation) => self.end_stream(to, from, incarnation),
            SimEvent::LeadershipChanged(manager, incarnation) => {
                if self.managers[manager].incarnation == incarnation {
                    self.managers[manager].update_leadership(&mut self.ctx);
                }
            }
            SimEvent::ApplyRole(agent) => self.apply_role(agent),
            SimEvent::RequestJoin(manager) => self.request_join(manager),
            SimEvent::JoinRequest(receiver, joining, hops) => self.handle_join_request(receiver, joining, hops),
            SimEvent::CheckMembership(manager, incarnation) => self.check_membership(manager, incarnation),
            SimEvent::MembershipQuery(receiver, manager, incarnation) => {
                self.handle_membership_query(receiver, manager, incarnation)
            }
            SimEvent::TransferLeadership(times) => self.transfer_leadership(times),
            SimEvent::NextUserRequest => self.send_user_request(),
            SimEvent::CallArrived(manager, number, hops) => self.handle_call(manager, number, hops),
            SimEvent::DataTick => self.tick_data(),
            SimEvent::NextFault => self.inject_next_fault(),
            SimEvent::StartManager(manager) => self.start_manager(manager),
            SimEvent::NextUpgrade => self.upgrade_next_manager(),
            SimEvent::InstallNewVersion(manager) => self.install_version(manager, NEWEST),
            SimEvent::ElectionWaitOver(manager, conn) => self.managers[manager].end_election_wait(&mut self.ctx, conn),
            SimEvent::CheckConvergence => self.check_convergence(),
        }
    }

    /// If the event belongs to a frozen process, returns the time when the process continues. The
    /// event must wait until then.
    fn frozen_until(&self, event: &SimEvent) -> Option<Micros> {
        let until = match event {
            SimEvent::AgentTimer(agent, _)
            | SimEvent::TaskListWritten(agent, _)
            | SimEvent::StepFinished(agent, ..)
            | SimEvent::ExitReported(agent, ..) => self.agents[*agent].frozen_until,
            SimEvent::PacketArrived(conn, side) | SimEvent::ConnectionLost(conn, side) => {
                let conn = self.ctx.net.conn(*conn)?;
                if *side == Side::Agent {
                    self.agents[conn.agent].frozen_until
                } else {
                    self.managers[conn.manager].frozen_until
                }
            }
            SimEvent::RunSession(conn) => self.managers[self.ctx.net.conn(*conn)?.manager].frozen_until,
            SimEvent::RunLoop(manager, ..)
            | SimEvent::ProposalFinished(_, TermId { manager, .. }, ..)
            | SimEvent::CallArrived(manager, ..)
            | SimEvent::JoinRequest(manager, ..)
            | SimEvent::RequestJoin(manager)
            | SimEvent::CheckMembership(manager, _)
            | SimEvent::MembershipQuery(manager, ..)
            | SimEvent::RaftTick(manager, _)
            | SimEvent::RaftRound(manager, _)
            | SimEvent::DiskRecovered(manager, _)
            | SimEvent::LeadershipChanged(manager, _) => self.managers[*manager].frozen_until,
            _ => 0,
        };
        (until > self.ctx.now).then_some(until)
    }

    fn handle_agent_event(&mut self, event: SimEvent) {
        let (index, incarnation) = match event {
            SimEvent::AgentTimer(agent, incarnation)
            | SimEvent::TaskListWritten(agent, incarnation)
            | SimEvent::StepFinished(agent, incarnation, _) => (agent, incarnation),
            SimEvent::ExitReported(agent, incarnation, _) => (agent, incarnation),
            _ => return,
        };
        if self.agents[index].incarnation != incarnation {
            return;
        }
        let files = if let SimEvent::StepFinished(.., step) = event { self.fetch_files(index, step) } else { None };
        let agent = &mut self.agents[index];
        let observations = match event {
            SimEvent::AgentTimer(..) => agent.handle_timer(&mut self.ctx),
            SimEvent::TaskListWritten(..) => agent.finish_write(&mut self.ctx),
            SimEvent::StepFinished(.., step) => agent.finish_step(&mut self.ctx, step, files),
            SimEvent::ExitReported(.., task) => agent.handle_exit(&mut self.ctx, task),
            _ => return,
        };
        self.check_observations(index, observations);
    }

    fn handle_stream_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::PacketArrived(id, side) => {
                let Some((agent, manager)) = self.ctx.net.conn(id).map(|conn| (conn.agent, conn.manager)) else {
                    return;
                };
                let Some(packet) = self.ctx.receive(id, side) else { return };
                if side == Side::Agent {
                    self.check_network_changes(agent, &packet);
                    let observations = self.agents[agent].receive_packet(&mut self.ctx, id, packet);
                    self.check_observations(agent, observations);
                    self.check_peers(agent, manager, id);
                } else if self.managers[manager].daemon.is_none() {
                    self.refuse_stream(id);
                } else {
                    let node = self.agents[agent].node;
                    self.managers[manager].receive_packet(&mut self.ctx, id, node, packet);
                }
            }
            SimEvent::ConnectionLost(id, Side::Agent) => {
                let Some(agent) = self.ctx.net.conn(id).map(|conn| conn.agent) else { return };
                let observations = self.agents[agent].handle_disconnect(&mut self.ctx, id);
                self.check_observations(agent, observations);
            }
            SimEvent::ConnectionLost(id, Side::Manager) => {
                let Some(manager) = self.ctx.net.conn(id).map(|conn| conn.manager) else { return };
                self.managers[manager].handle_disconnect(&mut self.ctx, id);
            }
            _ => {}
        }
    }

    /// Checks the network changes that an agent receives.
    fn check_network_changes(&mut self, agent: usize, packet: &Packet) {
        let Packet::FromManager(message) = packet else { return };
        if let Some(FromManager::Assignments(pb::Assignments { networks: Some(page), .. })) = &message.message {
            self.ctx.scenarios.count("network changes sent");
            self.ctx.scenarios.count_if(page.kept_parts.len() > 1, "peers kept in a new session");
            let verdict =
                self.checker.networks.invariant_networks_never_reach_each_other(self.agents[agent].node, page);
            self.record_verdict(verdict);
        }
    }

    /// Checks the peers of an agent that has received all messages of its session.
    fn check_peers(&mut self, agent: usize, manager: usize, conn: ConnId) {
        let Some(daemon) = self.agents[agent].daemon.as_ref().filter(|daemon| daemon.conn == Some(conn)) else {
            return;
        };
        if self.ctx.net.in_flight(conn, Side::Agent) == 0
            && let Some(needed) = self.managers[manager].take_needed_peers(conn)
        {
            let verdict = super::check::invariant_node_has_the_peers_that_it_needs(&daemon.networks, &needed);
            self.record_verdict(verdict);
        }
    }

    fn handle_result(&mut self, term_id: TermId, owner: ProposalOwner, result: ProposalResult) {
        let manager = term_id.manager;
        if let (ProposalOwner::Scheduler, true, Ok([Ok(index)])) =
            (&owner, self.is_current_term(term_id), result.as_deref())
        {
            let placed = self.managers[manager].take_placements();
            let verdict = self.checker.invariant_placement_uses_the_current_task_version(&placed, *index);
            self.record_verdict(verdict);
        }
        match owner {
            ProposalOwner::UserChange(number) => self.handle_change_result(number, result),
            ProposalOwner::UserRead(number) if result.is_ok() => self.handle_confirmed_read(manager, number),
            ProposalOwner::MembershipQuery(asking, incarnation) if result.is_ok() => {
                self.answer_membership_query(manager, asking, incarnation)
            }
            ProposalOwner::UserRead(_) | ProposalOwner::MembershipQuery(..) => {}
            // Always handle this result, even if the read barrier is from an earlier term. The
            // agent's stream is waiting for an answer.
            ProposalOwner::Admission(_) => self.managers[manager].handle_result(&mut self.ctx, owner, result),
            _ if self.is_current_term(term_id) => self.managers[manager].handle_result(&mut self.ctx, owner, result),
            _ => {}
        }
    }

    fn is_current_term(&self, term_id: TermId) -> bool {
        let term = self.managers[term_id.manager].daemon.as_ref().and_then(|daemon| daemon.term.as_ref());
        term.is_some_and(|term| term.id == term_id)
    }

    fn leads_in_term(&self, manager: usize, term: u64) -> bool {
        let current = self.managers[manager].daemon.as_ref().and_then(|daemon| daemon.term.as_ref());
        current.is_some_and(|current| current.id.term == term)
    }
}
