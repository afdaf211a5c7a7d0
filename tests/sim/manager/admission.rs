//! Accepts or rejects the streams of agents, like the dispatcher's `service.rs`.

use std::sync::Arc;

use skep_manager::caller::{Caller, CertifiedNode};
use skep_manager::dispatcher::admission::{StreamAdmission, admit, leader_address, redirect};
use skep_manager::dispatcher::node_monitor::SessionEvent;
use skep_manager::dispatcher::registry::SessionHandle;
use skep_manager::dispatcher::session::EarlierSession;
use skep_manager::dispatcher::session::say;
use skep_proto::model::{KeyFingerprint, NodeId, NodeRole, SessionId};
use skep_proto::pb;
use skep_proto::pb::manager_message::Message as ToAgent;

use super::super::context::SimContext;
use super::super::net::Packet;
use super::super::queue::{ConnId, ProposalOwner, ProposalResult, Side, SimEvent};
use super::super::time::{Micros, SECOND};
use super::super::{CLUSTER, raft_id};
use super::dispatch::{SimSession, to_agent};
use super::{ManagerDaemon, SimManager};

/// How long a stream waits for the election of a leader.
const ELECTION_WAIT: Micros = 3 * SECOND;

impl SimManager {
    pub(super) fn open_stream(&mut self, ctx: &mut SimContext, conn: ConnId, node: NodeId, hello: pb::Hello) {
        let Some(daemon) = &mut self.daemon else { return };
        if daemon.term.is_none() && daemon.leader_address(self.index).is_none() {
            daemon.waiting_streams.insert(conn, (node, hello));
            return ctx.schedule_in(ELECTION_WAIT, SimEvent::ElectionWaitOver(self.index, conn));
        }
        self.admit_stream(ctx, conn, node, hello);
    }

    /// Accepts, redirects or rejects a stream that has waited for an election.
    pub(crate) fn end_election_wait(&mut self, ctx: &mut SimContext, conn: ConnId) {
        let waiting_streams = self.daemon.as_mut().and_then(|daemon| daemon.waiting_streams.remove(&conn));
        if let Some((node, hello)) = waiting_streams {
            self.admit_stream(ctx, conn, node, hello);
        }
    }

    /// Accepts or rejects a stream after the read barrier. Only a confirmed leader may serve a
    /// node, or tell a node that it was removed.
    pub(super) fn handle_admission(&mut self, ctx: &mut SimContext, conn: ConnId, result: &ProposalResult) {
        let Some(daemon) = &mut self.daemon else { return };
        let Some((node, hello)) = daemon.waiting_streams.remove(&conn) else { return };
        let leads = result.is_ok() && daemon.term.is_some();
        let admission = admit(caller(node), leads, &daemon.store.read());
        match admission {
            Ok(StreamAdmission::Served(_)) => {}
            Ok(StreamAdmission::Refused(_, message)) => return reject_stream(ctx, conn, message),
            _ => {
                let message = daemon.redirect(self.index);
                return reject_stream(ctx, conn, message);
            }
        }
        self.start_session(ctx, conn, node, hello);
    }

    fn admit_stream(&mut self, ctx: &mut SimContext, conn: ConnId, node: NodeId, hello: pb::Hello) {
        let Some(daemon) = &mut self.daemon else { return };
        let admission = admit(caller(node), daemon.term.is_some(), &daemon.store.read());
        ctx.log(format_args!("manager {}: node {node} opens stream {conn}: {admission:?}", self.index));
        match admission {
            Ok(StreamAdmission::Redirected) => {
                let message = daemon.redirect(self.index);
                reject_stream(ctx, conn, message);
            }
            Ok(StreamAdmission::Served(_) | StreamAdmission::Refused(..)) => {
                daemon.waiting_streams.insert(conn, (node, hello));
                self.propose(ctx, ProposalOwner::Admission(conn), Vec::new());
            }
            Err(_) => ctx.close_conn(conn, Side::Manager, true),
        }
    }

    fn start_session(&mut self, ctx: &mut SimContext, conn: ConnId, node: NodeId, mut hello: pb::Hello) {
        let Some(daemon) = &mut self.daemon else { return };
        let (steady, session_id) = (daemon.steady(ctx.now), SessionId::new(ctx.rng.bits()));
        let Some(term) = &mut daemon.term else { return };
        let dispatcher = &mut term.dispatcher;
        let handle = Arc::new(SessionHandle::new(session_id, steady));
        dispatcher.registry.register(node, Arc::clone(&handle));
        let mut session = SimSession::new(node, handle, dispatcher, &daemon.store);
        session.queue.continue_from(EarlierSession::take(&mut hello));
        session.queue.set_small_swarm_max(ctx.small_swarm_max);
        dispatcher.sessions.insert(conn, session);
        let description = Box::new(hello.description.unwrap_or_default().into());
        let of_stream = || format!("192.168.{}.{}", conn / 250 % 250, conn % 250 + 1);
        let address = if hello.address.is_empty() { of_stream() } else { hello.address };
        ctx.send(conn, Side::Agent, Packet::Accept);
        self.handle_session_event(ctx, SessionEvent::Started { node, address, description });
        // The former session of this node must end now.
        self.wake_all_sessions(ctx);
    }
}

impl ManagerDaemon {
    fn leader_address(&self, index: usize) -> Option<String> {
        leader_address(&self.store.read(), raft_id(index), self.known_leadership.leader)
    }

    /// Returns the message that tells an agent to connect to the leader.
    pub(super) fn redirect(&self, index: usize) -> pb::EndSession {
        redirect(&self.store.read(), raft_id(index), self.known_leadership.leader)
    }
}

fn caller(node: NodeId) -> Caller {
    let key = KeyFingerprint::of_spki(b"key");
    Caller::Node(CertifiedNode { node, role: NodeRole::Worker, cluster: CLUSTER, key })
}

/// Ends a stream with this message, without starting a session.
fn reject_stream(ctx: &mut SimContext, conn: ConnId, message: pb::EndSession) {
    ctx.send(conn, Side::Agent, Packet::Accept);
    ctx.send(conn, Side::Agent, to_agent(say(ToAgent::EndSession(message))));
    ctx.close_conn(conn, Side::Manager, true);
}
