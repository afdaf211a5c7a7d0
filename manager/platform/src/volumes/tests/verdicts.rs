//! Tests the verdict on a move, and the refusals that keep its users running.

use std::time::Duration;

use skep_proto::model::{Mode, MovePhase, PublishMode, RestartCondition, ServiceSpec, TaskId, TaskState, TaskStatus};
use skep_proto::pb::{self, HandoverState};

use super::{MoveBed, SINGLE, mounting};
use crate::fixture::port;
use crate::volumes::HandoverJudge;
use crate::volumes::listing::move_entry;
use skep_manager_state::store::LeaderState;

const MONITOR: Duration = Duration::from_secs(5);

impl MoveBed {
    fn verdict(&self) -> pb::HandoverVerdict {
        let judge =
            HandoverJudge { state: &self.world.state, leader_state: &LeaderState::default(), now: self.world.now };
        move_entry(judge, self.last_move()).verdict.unwrap()
    }

    /// Returns a bed whose database has just started on node 2.
    fn moved(edit: impl FnOnce(&mut ServiceSpec)) -> Self {
        let mut bed = Self::with(|spec| {
            spec.update.monitor = MONITOR;
            edit(spec);
        });
        bed.world.wait(2 * MONITOR);
        bed.settle();
        bed.request(["data", "", "n2"]).unwrap();
        bed.settle();
        assert_eq!(bed.nodes_of(bed.db), [2]);
        bed
    }

    fn crash(&mut self) {
        let task: TaskId = self.world.running(self.db)[0].id;
        let status =
            TaskStatus { error: "exit code 3".into(), ..TaskStatus::new(TaskState::Failed, self.world.now, "") };
        self.world.report_status(task, status);
        self.run_tasks();
    }
}

#[test]
fn move_is_done_when_its_users_have_run_for_the_monitor_time() {
    let mut bed = MoveBed::moved(|_| ());
    assert_eq!(bed.last_move().stopped_slots, ["db.1"]);
    assert_eq!(bed.verdict().state(), HandoverState::Waiting);
    bed.world.wait(MONITOR);
    assert_eq!(bed.verdict(), pb::HandoverVerdict { state: HandoverState::Done.into(), ..Default::default() });
}

#[test]
fn user_that_is_not_restarted_fails_the_move_at_once() {
    let mut bed = MoveBed::moved(|spec| spec.task.restart.condition = RestartCondition::None);
    bed.crash();
    let verdict = bed.verdict();
    assert_eq!(verdict.state(), HandoverState::Failed);
    assert!(verdict.message.starts_with("start service db after the move: exit code 3;"), "{verdict:?}");
}

#[test]
fn user_may_restart_for_a_while() {
    let mut bed = MoveBed::moved(|spec| spec.task.restart.delay = Duration::from_secs(600));
    bed.crash();
    assert_eq!(bed.verdict().state(), HandoverState::Waiting);
    bed.world.wait(Duration::from_secs(91));
    assert_eq!(bed.verdict().state(), HandoverState::Failed);
}

#[test]
fn removed_user_is_not_awaited() {
    let mut bed = MoveBed::moved(|_| ());
    bed.world.update(bed.db, |spec| spec.mode = Mode::Replicated { replicas: 0 });
    bed.settle();
    assert_eq!(bed.verdict().state(), HandoverState::Done);
}

#[test]
fn failed_move_says_where_the_data_is() {
    let mut bed = MoveBed { broken: Some(2), ..MoveBed::new() };
    bed.request(["data", "", "n2"]).unwrap();
    bed.settle();
    assert_eq!(bed.verdict().message, "move volumes data, wal to n2: node n2 has a full disk; the data stays on n1");
}

#[test]
fn node_with_its_share_of_replicas_is_refused() {
    let mut bed = MoveBed::new();
    (1..=2).for_each(|node| bed.add_volumes(node, &[&format!("part{node}")]));
    let mut spec = mounting("shard", Mode::Replicated { replicas: 2 }, &["part{{.Task.Slot}}"]);
    spec.task.placement.max_replicas_per_node = Some(1);
    let shard = bed.world.create(spec);
    bed.settle();
    assert_eq!(bed.nodes_of(shard).len(), 2);
    assert!(bed.request(["part1", "", "n2"]).unwrap_err().contains("--replicas-max-per-node"));
    assert_eq!(bed.request(["part1", "", ""]).unwrap()[0].target.bits(), 3);
}

#[test]
fn move_fails_before_anything_stops_if_the_target_has_lost_its_room() {
    let ports = || vec![port(80, 8080, PublishMode::Host)];
    let mut bed = MoveBed::with(|spec| spec.ports = ports());
    bed.request(["data", "", "n2"]).unwrap();
    let mut rival = ServiceSpec { ports: ports(), ..mounting("rival", SINGLE, &[]) };
    rival.task.placement.constraints = vec!["node.hostname==n2".parse().unwrap()];
    bed.world.create(rival);
    bed.run_tasks();
    bed.settle();
    assert_eq!(bed.last_move().phase, MovePhase::Failed);
    assert!(bed.last_move().error.starts_with("port 8080 of service db is in use on node n2"));
    assert_eq!(bed.world.state.tasks_of(bed.db).count(), 1);
}
