//! Manages the fenced tasks. A fenced task starts only while the node has contact with a leader,
//! and stops after a certain time without contact.

use std::time::Duration;

use skep_proto::model::spec::STOP_GRACE_DEFAULT;
use skep_proto::model::{Moment, TaskId};

use super::{Worker, WorkerEffect};
use crate::contact::LeaderContact;
use crate::task::TaskInput;

impl Worker {
    /// Restores the time of the last contact with a leader, which an earlier daemon has stored. The
    /// caller must do this before [`Worker::restore`].
    pub fn restore_contact(&mut self, contact: LeaderContact) {
        self.contact = contact;
    }

    /// Marks a task as fenced if its template has a disconnect timeout. A fenced task runs only
    /// while the node has contact with a leader, so it must wait for the next contact before it
    /// starts.
    pub(super) fn fence(&mut self, id: TaskId) {
        if self.stops_after(id).is_some() {
            self.fenced.insert(id);
            self.tasks.get_mut(&id).expect("a task with a time limit is known").machine.forbid_start();
        }
    }

    /// Updates the time since the machine's boot, and stops the tasks that were disconnected for
    /// too long.
    pub fn advance_uptime(&mut self, now: Moment, uptime: Duration) -> Vec<WorkerEffect> {
        self.contact.advance(uptime);
        let fenced: Vec<TaskId> = self.fenced.iter().copied().collect();
        fenced
            .into_iter()
            .flat_map(|id| self.stops_after(id).map(|after| self.stop_if_disconnected(now, id, after)))
            .flatten()
            .collect()
    }

    pub(super) fn stop_if_disconnected(&mut self, now: Moment, id: TaskId, after: Duration) -> Vec<WorkerEffect> {
        if self.contact.allows_running(after) {
            return Vec::new();
        }
        let reason = format!("stopped after {} without contact to a leader, as the service specifies", seconds(after));
        let mut effects = self.step(now, id, TaskInput::StartAllowed(false));
        effects.extend(self.step(now, id, TaskInput::Disconnected(reason)));
        effects
    }

    /// Returns the sequence number for a new heartbeat. Returns zero if no task needs the leader to
    /// confirm the heartbeat.
    pub(crate) fn next_heartbeat(&mut self) -> u64 {
        if self.shortest_stop_after().is_some() { self.contact.next_heartbeat() } else { 0 }
    }

    /// Handles the leader's confirmation of heartbeat number `seq`. Returns the time of the last
    /// leader contact and the effects to execute, or `None` if `seq` is unknown. The caller must
    /// store the time before it executes the effects.
    pub(crate) fn leader_confirmed(&mut self, now: Moment, seq: u64) -> Option<(Duration, Vec<WorkerEffect>)> {
        let contact = self.contact.confirmed(seq)?;
        let fenced: Vec<TaskId> = self.fenced.iter().copied().collect();
        let open = fenced.into_iter().flat_map(|id| self.update_start_gate(now, id)).collect();
        Some((contact, open))
    }

    pub(super) fn update_start_gate(&mut self, now: Moment, id: TaskId) -> Vec<WorkerEffect> {
        let open = self.stops_after(id).is_some_and(|after| self.contact.allows_start(after));
        self.hold_for_predecessors(id);
        self.step(now, id, TaskInput::StartAllowed(open && !self.successors.contains(&id)))
    }

    /// Returns whether the task may start now. The driver must check this directly before the
    /// start, because the node may have lost contact since the start was decided.
    #[must_use]
    pub fn may_start(&self, id: TaskId) -> bool {
        self.stops_after(id).is_none_or(|after| self.contact.allows_start(after))
    }

    /// Returns the shortest disconnect timeout of all tasks.
    #[must_use]
    pub(crate) fn shortest_stop_after(&self) -> Option<Duration> {
        self.fenced.iter().filter_map(|id| self.stops_after(*id)).min()
    }

    /// Returns whether a task waits for contact with a leader.
    #[must_use]
    pub(crate) fn needs_contact(&self) -> bool {
        self.fenced.iter().filter_map(|id| self.stops_after(*id)).any(|after| !self.contact.allows_start(after))
    }

    /// Returns how long the caller may wait before it must call [`Worker::advance_uptime`].
    #[must_use]
    pub fn next_stop_in(&self) -> Option<Duration> {
        let begun =
            self.fenced.iter().filter(|id| self.tasks.get(id).is_some_and(|held| held.machine.needs_stop_timer()));
        begun.filter_map(|id| self.stops_after(*id)).map(|after| self.contact.time_left(after)).min()
    }

    /// Returns the task's disconnect timeout. Returns `None` if the task has none or has ended.
    pub(super) fn stops_after(&self, id: TaskId) -> Option<Duration> {
        let held = self.tasks.get(&id).filter(|held| !held.machine.state().is_terminal())?;
        self.template(held)?.spec.on_disconnect.stops_after()
    }

    pub(super) fn grace(&self, id: TaskId, hurry: bool) -> Duration {
        if hurry {
            return Duration::ZERO;
        }
        let held = self.tasks.get(&id);
        let template = held.and_then(|held| self.template(held));
        let grace = template.map_or(STOP_GRACE_DEFAULT, |it| it.long_grace().unwrap_or(it.spec.container.stop_grace));
        // Shorten the grace period if the agent notices the disconnect timeout late. The grace
        // period begins when the timeout expires, so a part of it may have passed already.
        let after = template.and_then(|template| template.spec.on_disconnect.stops_after());
        let overdue =
            after.filter(|after| !self.contact.allows_running(*after)).map(|after| self.contact.overdue(after));
        grace.saturating_sub(overdue.unwrap_or_default())
    }
}

fn seconds(span: Duration) -> String {
    let ms = skep_proto::model::moment::millis(span);
    if ms.is_multiple_of(1_000) { format!("{} s", ms / 1_000) } else { format!("{ms} ms") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skep_proto::model::{
        ContainerSpec, DesiredState, NodeId, OnDisconnect, ServiceId, TaskSpec, TaskState, TaskStatus,
    };

    use super::*;
    use crate::assignment::{Assignments, TaskAssignment};
    use crate::order::{Exited, Recovered, Started, Template};
    use crate::worker::TaskList;

    const NOW: Moment = Moment(1_000);
    const SECOND: Duration = Duration::from_secs(1);
    const TASK: TaskId = TaskId::new(1);

    /// Returns the assignment of a task that stops after thirty seconds without contact. The task's
    /// grace period is ten seconds.
    fn assignments(desired: DesiredState) -> Assignments {
        let container = ContainerSpec { stop_grace: SECOND * 10, ..ContainerSpec::default() };
        let on_disconnect = OnDisconnect::StopAfter(SECOND * 30);
        let template = Template {
            service: ServiceId::new(1),
            spec_version: 1,
            service_name: "db".into(),
            service_labels: BTreeMap::new(),
            spec: TaskSpec { container, on_disconnect, ..TaskSpec::default() },
            ports: Vec::new(),
        };
        let task =
            TaskAssignment { task: TASK, template: template.key(), slot: 1, desired, generation: 1, named_after: None };
        let templates = vec![(template.key(), Ok(template))];
        Assignments { complete: true, complete_end: true, templates, tasks: vec![task], ..Assignments::default() }
    }

    /// Returns a worker with one task, 100 seconds after boot. If `in_contact` is set, the leader
    /// has just confirmed a heartbeat.
    fn prepared(in_contact: bool) -> Worker {
        let mut worker = Worker::new(NodeId::new(9));
        worker.restore_contact(LeaderContact::restored(None, SECOND * 100));
        worker.receive(NOW, assignments(DesiredState::Running));
        if in_contact {
            let seq = worker.next_heartbeat();
            assert_eq!(worker.leader_confirmed(NOW, seq).map(|(contact, _)| contact), Some(SECOND * 100));
        }
        worker
    }

    fn running() -> Worker {
        let mut worker = prepared(true);
        let effects = worker.step(NOW, TASK, TaskInput::Prepared(Ok(())));
        assert!(effects.contains(&WorkerEffect::Start(TASK)));
        worker.step(NOW, TASK, TaskInput::Started(Ok(Started::default())));
        worker
    }

    fn stops(effects: &[WorkerEffect]) -> Vec<Duration> {
        let grace = |effect: &WorkerEffect| if let WorkerEffect::Stop(_, grace) = effect { Some(*grace) } else { None };
        effects.iter().filter_map(grace).collect()
    }

    #[test]
    fn task_with_a_disconnect_timeout_starts_only_after_the_leader_answers() {
        let mut worker = prepared(false);
        let effects = worker.step(NOW, TASK, TaskInput::Prepared(Ok(())));
        assert!(!effects.contains(&WorkerEffect::Start(TASK)) && worker.needs_contact());
        worker.advance_uptime(NOW, SECOND * 5_000);
        assert_eq!(worker.status(TASK).unwrap().state, TaskState::Ready, "waiting is not a failure");
        let seq = worker.next_heartbeat();
        let (contact, effects) = worker.leader_confirmed(NOW, seq).unwrap();
        assert_eq!((contact, effects.contains(&WorkerEffect::Start(TASK))), (SECOND * 5_000, true));
    }

    #[test]
    fn task_is_stopped_when_the_disconnect_timeout_expires() {
        let mut worker = running();
        assert_eq!((worker.shortest_stop_after(), worker.next_stop_in()), (Some(SECOND * 30), Some(SECOND * 30)));
        assert!(worker.advance_uptime(NOW, SECOND * 129).is_empty());
        let effects = worker.advance_uptime(NOW, SECOND * 130);
        assert_eq!(stops(&effects), [SECOND * 10]);
        assert_eq!(worker.next_stop_in(), None);
        let seq = worker.next_heartbeat();
        worker.leader_confirmed(NOW, seq);
        worker.step(NOW, TASK, TaskInput::Stopped(Ok(Some(Exited { code: 143, ..Exited::default() }))));
        let status = worker.status(TASK).unwrap();
        assert_eq!(status.state, TaskState::Shutdown, "a later contact does not revoke the stop");
        assert_eq!(&*status.error, "stopped after 30 s without contact to a leader, as the service specifies");
    }

    #[test]
    fn confirmed_heartbeats_reset_the_disconnect_timeout() {
        let mut worker = running();
        for second in 101..400 {
            let seq = worker.next_heartbeat();
            assert!(worker.advance_uptime(NOW, SECOND * second).is_empty());
            worker.leader_confirmed(NOW, seq);
        }
        assert_eq!(worker.status(TASK).unwrap().state, TaskState::Running);
    }

    #[test]
    fn stop_grace_period_begins_when_the_disconnect_timeout_expires() {
        assert_eq!(stops(&running().advance_uptime(NOW, SECOND * 134)), [SECOND * 6]);
        assert_eq!(stops(&running().advance_uptime(NOW, SECOND * 9_000)), [Duration::ZERO]);
    }

    #[test]
    fn disconnect_timeout_also_stops_a_task_that_is_still_starting() {
        let mut worker = prepared(true);
        worker.step(NOW, TASK, TaskInput::Prepared(Ok(())));
        assert!(stops(&worker.advance_uptime(NOW, SECOND * 131)).is_empty(), "one step at a time");
        let effects = worker.step(NOW, TASK, TaskInput::Started(Ok(Started::default())));
        assert_eq!(stops(&effects), [SECOND * 9]);
    }

    /// Returns the worker of a daemon that restarts at `now` while the task is running. `contact`
    /// is the stored time of the last leader contact.
    fn restarted(contact: Option<Duration>, now: Duration) -> (Worker, Vec<WorkerEffect>) {
        let mut list: TaskList = running().list();
        list.records[0].status = TaskStatus::new(TaskState::Running, NOW, "started");
        let mut worker = Worker::new(NodeId::new(9));
        worker.restore_contact(LeaderContact::restored(contact, now));
        let effects = worker.restore(NOW, list, vec![(TASK, Recovered::Running(Started::default()))]);
        (worker, effects)
    }

    #[test]
    fn daemon_restart_does_not_extend_the_disconnect_timeout() {
        let (mut worker, effects) = restarted(Some(SECOND * 100), SECOND * 120);
        assert!(stops(&effects).is_empty());
        assert_eq!(
            (worker.next_stop_in(), stops(&worker.advance_uptime(NOW, SECOND * 130))),
            (Some(SECOND * 10), vec![SECOND * 10])
        );
        let (_, effects) = restarted(Some(SECOND * 100), SECOND * 133);
        assert_eq!(stops(&effects), [SECOND * 7]);
        let (_, effects) = restarted(None, SECOND * 101);
        assert_eq!(stops(&effects), [Duration::ZERO], "the time of the last contact is unknown");
    }

    #[test]
    fn restored_task_with_a_disconnect_timeout_waits_for_the_leader() {
        let list = prepared(true).list();
        let mut worker = Worker::new(NodeId::new(9));
        worker.restore_contact(LeaderContact::restored(Some(SECOND * 100), SECOND * 101));
        let effects = worker.restore(NOW, list, vec![(TASK, Recovered::Created)]);
        assert!(!effects.contains(&WorkerEffect::Start(TASK)));
        let seq = worker.next_heartbeat();
        assert!(worker.leader_confirmed(NOW, seq).unwrap().1.contains(&WorkerEffect::Start(TASK)));
    }

    #[test]
    fn shutdown_requested_by_the_managers_is_not_reported_as_an_error() {
        let mut worker = running();
        worker.receive(NOW, assignments(DesiredState::Shutdown));
        worker.advance_uptime(NOW, SECOND * 200);
        worker.step(NOW, TASK, TaskInput::Stopped(Ok(None)));
        let status = worker.status(TASK).unwrap();
        assert_eq!((status.state, &*status.error), (TaskState::Shutdown, ""));
        assert_eq!(
            (worker.next_heartbeat(), worker.shortest_stop_after()),
            (0, None),
            "no confirmation is needed any more"
        );
    }
}
