//! Simulates an API call. The user sends the call to a random manager, which forwards it to the
//! leader. The leader uses a read barrier to confirm that it is still the leader. Then it writes
//! the change to the Raft log, and answers. The real modules `forward` and `api` do the same.

use skep_manager::store::{Change, ProposeError, State, Transaction};
use skep_proto::model::NodeRole;

use super::check;
use super::data::DataRequest;
use super::queue::{ProposalOwner, ProposalResult, SimEvent};
use super::requests::{self, ApiAnswer, SimRequest, SpecEdit};
use super::simulation::Simulation;
use super::time::{MS, Micros};
use super::workload::Workload;

/// Probability that a response is lost, in permille.
const LOST_ANSWERS_PERMILLE: u64 = 30;

/// Probability that a request is sent concurrently with other requests for the same object, in
/// permille.
const CONCURRENT_PERMILLE: u64 = 250;

impl Simulation {
    /// Sends the next request of the user without waiting for earlier answers. Sometimes other
    /// users change the same object at the same time through other managers.
    pub(super) fn send_user_request(&mut self) {
        if self.ctx.faults.is_off {
            return;
        }
        // The data of a slot is at risk only after several requests, so its operator is faster.
        let has_databases = self.user.workload == Workload::Data;
        let next = self.random_interval() / if has_databases { 3 } else { 1 };
        self.ctx.schedule_in(next, SimEvent::NextUserRequest);
        if has_databases && self.operate_machine() {
            return;
        }
        let Some(store) = self.newest_store().cloned() else { return };
        let (number, request) = self.user.next_request(&mut self.ctx.rng, &store.read(), self.ctx.now);
        if !self.is_allowed(&request) {
            return drop(self.user.calls.remove(&number));
        }
        self.send_call(number, 100 * MS);
        let others = if self.ctx.rng.chance(CONCURRENT_PERMILLE) { self.ctx.rng.between(1, 4) } else { 0 };
        for _ in 0..others {
            let number = self.user.next_concurrent_request(&mut self.ctx.rng, &request, self.ctx.now);
            self.send_call(number, 100 * MS);
        }
    }

    /// Returns whether the request is safe now. A manager must not be demoted while another manager
    /// is being replaced.
    fn is_allowed(&self, request: &SimRequest) -> bool {
        !matches!(request, SimRequest::Role(_, NodeRole::Worker)) || !self.is_replacing_voter()
    }

    fn send_call(&mut self, number: u64, worst: Micros) {
        let request = self.user.calls.get(&number).map(|call| &call.request);
        self.ctx.log(format_args!("user: call {number}: {request:?}"));
        let (delay, manager) = (self.ctx.rng.delay(MS, worst), self.random_manager());
        self.ctx.schedule_in(delay, SimEvent::CallArrived(manager, number, 0));
    }

    /// Handles an API call that has reached a manager. A follower passes the call on to the leader.
    pub(super) fn handle_call(&mut self, manager: usize, number: u64, hops: u32) {
        let Some(daemon) = &self.managers[manager].daemon else { return };
        if daemon.term.is_none() {
            let leader = self.managers[manager].leader().filter(|_| hops < 2);
            let delay = self.ctx.rng.delay(MS, self.ctx.faults.latency_max);
            leader
                .into_iter()
                .for_each(|leader| self.ctx.schedule_in(delay, SimEvent::CallArrived(leader, number, hops + 1)));
            return;
        }
        self.managers[manager].propose(&mut self.ctx, ProposalOwner::UserRead(number), Vec::new());
    }

    /// Answers a read request or proposes a change. Runs after the leader's read barrier has
    /// completed.
    pub(super) fn handle_confirmed_read(&mut self, manager: usize, number: u64) {
        let Some(request) = self.user.calls.get(&number).map(|call| call.request.clone()) else { return };
        let Some(daemon) = &self.managers[manager].daemon else { return };
        let (store, group) = (daemon.store.clone(), daemon.raft.group());
        match request {
            SimRequest::Read => {
                let specs = requests::specs_of(&store.read());
                let versions = self.user.reads.remove(&number).unwrap_or_default();
                let verdict =
                    check::invariant_reads_see_acknowledged_writes(&store.read(), &versions, &self.user.history);
                self.record_verdict(verdict);
                if self.deliver_answer(number, ApiAnswer::Read(specs)) {
                    self.user.record_read(&store.read());
                }
            }
            request => {
                let now = self.managers[manager].wall(&self.ctx);
                let changes = requests::changes(&mut self.ctx, &request, (&store.read(), &group), now);
                if let (SimRequest::Data(DataRequest::Rebind(_)), Ok(changes)) = (&request, &changes) {
                    self.checker.data.record_choice(&store.read(), changes);
                    self.note_restart(number, &store.read(), changes);
                }
                self.propose_changes(manager, number, changes);
            }
        }
    }

    /// The choice of another copy restarts a service that runs. In the history, that call is a forced update.
    fn note_restart(&mut self, number: u64, state: &State, changes: &[Change]) {
        let Some(Change::UpdateService { service, .. }) = changes.last() else { return };
        if requests::services(state).any(|it| it.id == *service)
            && let Some(call) = self.user.calls.get_mut(&number)
        {
            call.request = SimRequest::Edit(*service, SpecEdit::ForceUpdate);
        }
    }

    fn propose_changes(&mut self, manager: usize, number: u64, changes: Result<Vec<Change>, ApiAnswer>) {
        let at = self.managers[manager].wall(&self.ctx);
        match changes {
            Ok(changes) => {
                self.user.proposed.insert(number);
                let transaction = Transaction { changes, at };
                self.managers[manager].propose(&mut self.ctx, ProposalOwner::UserChange(number), vec![transaction]);
            }
            Err(answer) => {
                self.deliver_answer(number, answer);
            }
        }
    }

    /// Handles the result of a proposed change. If the change was refused, the user gets an error.
    /// After any other failure, the user gets no answer, because the change may still be committed.
    pub(super) fn handle_change_result(&mut self, number: u64, result: ProposalResult) {
        let outcome = match result {
            Ok(outcomes) => outcomes.into_iter().next(),
            Err(ProposeError::Refused(refusal)) => Some(Err(refusal)),
            Err(_) => None,
        };
        let Some(outcome) = outcome else { return };
        let Ok(version) = outcome else {
            self.deliver_answer(number, ApiAnswer::Failed);
            return;
        };
        self.ctx.log(format_args!("user: call {number} was committed at version {version}"));
        if let Some(SimRequest::AddNode(node)) = self.user.calls.get(&number).map(|call| call.request.clone()) {
            self.add_agent(node);
            if self.user.workload == Workload::Data {
                self.reuse_machine(self.agents.len() - 1);
            }
        }
        if self.deliver_answer(number, ApiAnswer::Done) {
            self.user.record_acknowledged(number, version);
            self.read_from_all_managers();
        }
    }

    /// Reads from every manager right after a change, to test that a former leader does not return
    /// stale data. A stale read would be possible only for a short time. So reads at random times
    /// would almost never detect this bug.
    fn read_from_all_managers(&mut self) {
        for manager in 0..self.managers.len() {
            let number = self.user.next_read(self.ctx.now);
            let delay = self.ctx.rng.delay(MS, 20 * MS);
            self.ctx.schedule_in(delay, SimEvent::CallArrived(manager, number, 0));
        }
    }

    /// Delivers an answer to the user. Returns false if the answer is lost.
    fn deliver_answer(&mut self, number: u64, answer: ApiAnswer) -> bool {
        let arrives = !self.ctx.rng.chance(LOST_ANSWERS_PERMILLE);
        let now = self.ctx.now;
        if let Some(call) = self.user.calls.get_mut(&number).filter(|_| arrives) {
            call.ended = Some((now, answer));
        }
        arrives
    }
}
