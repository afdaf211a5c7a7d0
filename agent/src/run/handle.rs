//! Handles the events of the loop. No function in this file blocks or awaits.
#![expect(clippy::disallowed_methods, reason = "driver: describes the machine and frees space outside the loop")]

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use skep_proto::model::moment::millis;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::model::{ClusterEpoch, ClusterId, Moment, NodeDescription, NodeId};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::pb::manager_message::Message as FromManager;
use skep_proto::proof::{epoch_name, proves, removed_name};
use skep_proto::trust_mismatch::TrustMismatch;

use super::agent::Command;
use super::clock::wall;
use super::driver::{Answer, DESCRIBE_EVERY, Driver, Written};
use super::link::LinkEvent;
use crate::node::NodeEffect;
use crate::sys::ExecError;
use skep_proto::model::time::{ClockOffset, clock_offset};

/// Maximum number of messages to read before the agent checks whether the manager is silent. Even a
/// busy agent has only a few queued messages.
const CATCH_UP_MAX: usize = 64;

/// The agent logs a warning if its clock differs from the manager's clock by this many
/// milliseconds. With such a difference, the logs of two machines are hard to compare.
const CLOCK_OFF_MS: u64 = 1_000;

impl Driver {
    pub(super) fn command(&mut self, now: Moment, command: Command) {
        match command {
            // Nothing to do here: the loop checks for changes after every event.
            Command::Refresh => {}
            Command::Renew => self.renewal.renew_now(now),
            Command::AddManager(address) => {
                let effects = self.machine.add_manager(now, address);
                self.apply(now, effects);
            }
            Command::UseIdentity(identity) => self.renewal.use_identity(now, *identity, &*self.connector),
            Command::Stop(answer) => {
                self.steps.cancel_all_steps();
                let effects = self.machine.stop(now);
                self.end(now, answer, effects);
            }
            Command::Leave(answer) => {
                let effects = self.machine.leave(now);
                self.end(now, answer, effects);
            }
        }
    }

    fn end(&mut self, now: Moment, answer: Answer, effects: Vec<NodeEffect>) {
        self.answer = Some(answer);
        self.apply(now, effects);
    }

    /// Does all work that is due now. Reads queued messages first, so that a slow agent does not
    /// wrongly conclude that the manager is silent.
    pub(super) fn tick(&mut self, now: Moment) {
        for _ in 0..CATCH_UP_MAX {
            let Some(event) = self.link.next().now_or_never() else { break };
            self.handle_link(now, event);
        }
        let was_open = self.machine.session().is_open();
        let effects = self.machine.tick(now);
        if was_open && !self.machine.session().is_open() {
            self.log_loss("it does not answer heartbeats");
        }
        self.apply(now, effects);
        if self.describe_at <= now && self.describing.is_none() {
            let executor = Arc::clone(&self.executor);
            self.describing = Some(tokio::spawn(async move { executor.describe().await }));
        }
    }

    pub(super) fn handle_link(&mut self, now: Moment, event: LinkEvent) {
        let effects = match event {
            LinkEvent::Message(message) => {
                let message = self.without_unproven_claims(message);
                self.log_session_end(&message);
                if let FromManager::Welcome(welcome) = &message {
                    self.compare_clocks(welcome);
                }
                if let FromManager::UsageRequest(request) = &message {
                    self.link.measure(request.clone(), Arc::clone(&self.executor));
                }
                self.machine.receive(now, message)
            }
            LinkEvent::Connected => self.machine.connected(now),
            LinkEvent::Lost(reason) => self.lost(now, &reason),
            LinkEvent::TrustMismatch => {
                self.trust_mismatch.insert(self.machine.session().manager().to_owned());
                self.lost(now, &TrustMismatch::Root.to_string())
            }
            LinkEvent::Unreachable(reason) => {
                self.trust_mismatch.remove(self.machine.session().manager());
                self.lost(now, &reason)
            }
        };
        self.apply(now, effects);
    }

    /// Filters out false claims. A message may announce a later epoch or the removal of this node.
    /// Such a message is ignored unless it contains a valid proof.
    ///
    /// A removed manager still has its certificate, but only current managers can create proofs.
    /// Without this check, a removed manager could make this node ignore all other managers or
    /// leave the cluster.
    fn without_unproven_claims(&self, message: FromManager) -> FromManager {
        let known = self.machine.session().epoch();
        let manager = self.machine.session().manager();
        match message {
            FromManager::Welcome(welcome)
                if ClusterEpoch(welcome.epoch) > known
                    && !self.proves(&welcome.proof, |cluster, _| epoch_name(cluster, ClusterEpoch(welcome.epoch))) =>
            {
                tracing::warn!(manager, epoch = welcome.epoch, "ignored the manager's epoch: it has no valid proof");
                FromManager::Welcome(pb::Welcome { epoch: known.0, ..welcome })
            }
            FromManager::EndSession(words) if words.removed && !self.proves(&words.proof, removed_name) => {
                tracing::warn!(
                    manager,
                    "ignored a manager's message that this node was removed: it has no valid proof"
                );
                FromManager::EndSession(pb::EndSession { removed: false, ..words })
            }
            other => other,
        }
    }

    fn proves(&self, proof: &str, name: impl Fn(ClusterId, NodeId) -> String) -> bool {
        let identity = self.renewal.identity();
        proves(proof, &identity.root, &name(identity.cluster, identity.node), wall())
    }

    fn lost(&mut self, now: Moment, reason: &str) -> Vec<NodeEffect> {
        self.log_loss(reason);
        self.machine.lost(now)
    }

    fn log_session_end(&self, message: &FromManager) {
        if let FromManager::EndSession(pb::EndSession { reason, removed, leader, .. }) = message {
            let manager = self.machine.session().manager();
            tracing::info!(manager, reason, removed, leader, "the manager ended the session");
        }
    }

    fn compare_clocks(&mut self, welcome: &pb::Welcome) {
        let Some((sent, round)) = self.link.hello_sent() else { return };
        let (received, answered) = (Moment(welcome.hello_ms), Moment(welcome.clock_ms));
        let Some(ClockOffset { ahead_ms, delay }) = clock_offset(sent, round, received, answered) else { return };
        self.link.measured(delay);
        if ahead_ms.unsigned_abs() >= CLOCK_OFF_MS {
            let manager = self.machine.session().manager();
            tracing::warn!(manager, ahead_ms, "this machine's clock differs from the manager's by more than a second");
        }
    }

    /// Adds the wall-clock time to a heartbeat. The clock of the state machine never goes back, so
    /// it may differ from the wall clock.
    fn with_time(&self, message: ToManager) -> ToManager {
        match message {
            ToManager::Heartbeat(pb::Heartbeat { seq, .. }) => {
                ToManager::Heartbeat(pb::Heartbeat { clock_ms: wall().0, delay_ms: millis(self.link.delay()), seq })
            }
            other => other,
        }
    }

    fn log_loss(&self, reason: &str) {
        if self.machine.ending().is_some() {
            tracing::debug!(reason, "session closed");
        } else {
            let manager = self.machine.session().manager();
            tracing::info!(manager, reason, "no session with the manager; will try again");
        }
    }

    /// Executes the actions of the state machine.
    pub(super) fn apply(&mut self, now: Moment, effects: Vec<NodeEffect>) {
        for effect in effects {
            match effect {
                NodeEffect::Connect(address, mut hello) => {
                    self.sent_credentials = self.renewal.credentials();
                    hello.credentials = Some(self.sent_credentials.clone());
                    self.link.connect(address, *hello);
                }
                NodeEffect::Send(message) => self.link.send(self.with_time(message)),
                NodeEffect::StoreContact(contact) => self.store_contact(contact),
                NodeEffect::SessionOpened => self.serve_logs(),
                NodeEffect::StoreEpoch(epoch) => self.store_epoch(epoch),
                NodeEffect::StoreManagers(managers) => self.store_managers(&managers),
                NodeEffect::Disconnect => self.link.disconnect(),
                NodeEffect::FinishStream => self.link.finish(),
                NodeEffect::Removed => self.view.send_modify(|view| view.removed = true),
                NodeEffect::ApplyPolicy(policy) => self.renewal.apply_policy(now, policy),
                NodeEffect::ReportRefused(reason) => {
                    let manager = self.machine.session().manager();
                    tracing::warn!(manager, reason, "the manager refused a report");
                }
                NodeEffect::InvalidAssignments(error) => {
                    let error = skep_proto::chain::chain(&error).to_string();
                    tracing::error!(%error, "received an invalid assignment; requesting a complete new set");
                }
                NodeEffect::UpdateNetworks(page) => self.executor.update_networks(page),
                NodeEffect::Prepare(order) => self.steps.prepare(order),
                NodeEffect::CancelStep(task) => self.steps.cancel_step(task),
                NodeEffect::Start(task) => self.steps.start(task),
                NodeEffect::Wait(task) => self.steps.wait(task),
                NodeEffect::Stop(task, grace) => self.steps.stop(task, grace),
                NodeEffect::Remove(task) => self.steps.remove(task),
            }
        }
    }

    /// Stores the time of the last leader contact for the watchdogs of containers. If the write
    /// fails, the watchdogs eventually stop their containers. That is the safe outcome, because a
    /// task must never run at the same time as its replacement.
    fn store_contact(&self, contact: Duration) {
        if let Err(error) = self.executor.keep_contact(contact) {
            tracing::error!(error = %skep_proto::chain::chain(&error), "failed to store the last contact with the leader; tasks that stop on a disconnected node will be stopped");
        }
    }

    fn serve_logs(&mut self) {
        self.trust_mismatch.clear();
        tracing::info!(manager = self.machine.session().manager(), "session opened");
        self.link.serve_logs(self.config.identity.node, Arc::clone(&self.executor));
    }

    /// Stores the addresses of the managers. A failure is not fatal: the next daemon only needs
    /// more time to find a manager.
    fn store_managers(&self, managers: &[String]) {
        if let Err(error) = self.files.write_managers(managers) {
            tracing::warn!(error = %skep_proto::chain::chain(&error), "failed to store the addresses of the managers");
        }
    }

    fn store_epoch(&self, epoch: ClusterEpoch) {
        tracing::info!(
            epoch = epoch.0,
            "the cluster was recreated; this node ignores managers of earlier epochs from now on"
        );
        if let Err(error) = self.files.write_epoch(epoch) {
            tracing::warn!(error = %skep_proto::chain::chain(&error), "failed to store the epoch of the cluster");
        }
    }

    pub(super) fn written(&mut self, now: Moment, Written { result, room, is_almost_full }: Written) {
        // The agent writes the task list whenever a task ends. So this is a good time to free the
        // disk space of ended tasks.
        if is_almost_full && self.freeing.as_ref().is_none_or(tokio::task::JoinHandle::is_finished) {
            let executor = Arc::clone(&self.executor);
            self.freeing = Some(tokio::spawn(async move { executor.free_disk_space().await }));
        }
        let trouble = result
            .as_ref()
            .and(room.as_ref())
            .err()
            .map(|error| format!("failed to {}", skep_proto::chain::chain(error)));
        self.report_trouble(now, shorten(&trouble.unwrap_or_default(), REASON_BYTES_MAX).into_owned());
        let mut effects = if room.is_err() { self.machine.disk_full(now) } else { Vec::new() };
        effects.extend(self.machine.written(now, result.is_ok()));
        self.apply(now, effects);
    }

    /// Tells the managers about a problem with the task list. Writes a log line only when the
    /// problem begins and when it ends.
    fn report_trouble(&mut self, now: Moment, what: String) {
        if self.machine.description().trouble == what {
            return;
        }
        match what.as_str() {
            "" => tracing::info!("the task list can be written again"),
            error => {
                tracing::error!(
                    error,
                    "the task list cannot be written, so no new task can start; will try again every second"
                )
            }
        }
        let effects = self.machine.set_trouble(what);
        self.apply(now, effects);
    }

    pub(super) fn described(&mut self, result: Result<NodeDescription, ExecError>) {
        let now = self.clock.now();
        self.describe_at = now + DESCRIBE_EVERY;
        match result.map(|description| self.with_config(description)) {
            Ok(description) => {
                let effects = self.machine.set_description(description);
                self.apply(now, effects);
            }
            Err(error) => tracing::warn!(error = %skep_proto::chain::chain(&error), "failed to describe this machine"),
        }
    }
}
