//! Reads the first message of a stream, and decides whether the stream becomes the node's session.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::SessionId;
use skep_proto::model::node_copy::copy_notice;
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use super::super::error::DispatchError;
use super::super::intake::{self, AgentHello};
use super::super::machine::{CallingMachine, runs_beside};
use super::super::rate_limiter::price;
use super::super::registry::{SessionHandle, end_session_because};
use super::super::session::EarlierSession;
use super::{AgentStream, Outgoing, send_end};
use skep_manager_state::limits::{HELLO_TIME_MAX, NAME_BYTES_MAX};
use skep_manager_state::sys;

/// Time between two looks at the session of another machine.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The first message of a stream.
pub(super) struct Arrival {
    pub(super) hello: AgentHello,
    pub(super) earlier: EarlierSession,
    pub(super) machine: CallingMachine,
    /// The cost of the message for the node's rate limit.
    pub(super) price: Duration,
    /// Whether the machine has a copy of the node's disk.
    is_copy: bool,
}

impl AgentStream {
    /// Returns the first message of a stream that may become the session. Answers all other streams.
    pub(super) async fn arrive(
        &self,
        session: SessionId,
        inbound: &mut Streaming<pb::AgentMessage>,
        out: &Outgoing,
    ) -> Option<Arrival> {
        let (clock, arrivals) = (&self.dispatcher.clock, &self.dispatcher.arrivals);
        // Registering ends the node's older arrival, so a node cannot use up memory with many streams.
        let handle = Arc::new(SessionHandle::new(session, clock.now()));
        arrivals.register(self.node, Arc::clone(&handle));
        let examined = tokio::select! {
            examined = self.examine(inbound) => Ok(examined),
            end_session = handle.ended() => Err(end_session),
            () = self.channels.stop.cancelled() => Err(self.dispatcher.redirect()),
        };
        arrivals.unregister(self.node, session, clock.now());
        match examined {
            Ok(Ok(arrival)) if arrival.is_copy => send_end(out, self.refuse_copy(&arrival.machine)),
            Ok(Ok(arrival)) => return Some(arrival),
            Ok(Err(error)) => drop(out.try_send(Err(error.into()))),
            Err(end_session) => send_end(out, end_session),
        }
        None
    }

    async fn examine(&self, inbound: &mut Streaming<pb::AgentMessage>) -> Result<Arrival, DispatchError> {
        let first = timeout(HELLO_TIME_MAX, inbound.message()).await.map_err(|_| DispatchError::Silent)?;
        let Ok(Some(first)) = first else { return Err(DispatchError::Broken) };
        let price = price(&first);
        let Some(FromAgent::Hello(mut hello)) = first.message else { return Err(DispatchError::Hello) };
        let id = hello.machine.chars().take(NAME_BYTES_MAX).collect();
        let machine = CallingMachine { id, address: self.peer.map(|peer| peer.0.ip().to_canonical()) };
        let is_copy = hello.is_copy || self.has_original(&machine).await;
        let earlier = EarlierSession::take(&mut hello);
        let level = self.dispatcher.store.read().feature_level();
        let (hello, cut) = intake::read_hello(*hello, level);
        if !cut.is_empty() {
            tracing::warn!(node.id = %self.node, %cut, "texts in a node's hello are too long; they were shortened or removed");
        }
        Ok(Arrival { hello, earlier, machine, price, is_copy })
    }

    /// Returns whether another machine runs as this node. If one has the session, waits until it sends
    /// again or the session ends. The node monitor ends a silent session.
    async fn has_original(&self, machine: &CallingMachine) -> bool {
        let other = || self.dispatcher.registry.get(self.node).filter(|open| !machine.is_same_as(&open.machine));
        let called_at = self.dispatcher.clock.now();
        if let Some(open) = other() {
            open.probe.notify_one();
        }
        while let Some(open) = other() {
            if runs_beside(open.last_receipt(), called_at) {
                return true;
            }
            sleep(LOOK_EVERY).await;
        }
        false
    }

    /// Records a copy for the list of problems, and returns the answer to it.
    fn refuse_copy(&self, machine: &CallingMachine) -> pb::EndSession {
        let store = &self.dispatcher.store;
        let copy = machine.address.map(|address| address.to_string()).unwrap_or_default();
        let original = store.read().node(self.node).map(|node| node.status.address.clone()).unwrap_or_default();
        if store.record_copy(self.node, &copy, sys::now()) {
            tracing::warn!(node.id = %self.node, original, copy, "refused a machine with a copy of a node's disk");
        }
        pb::EndSession { is_copy: true, ..end_session_because(&copy_notice(&original, &copy)) }
    }
}
