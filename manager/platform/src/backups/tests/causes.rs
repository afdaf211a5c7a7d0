//! Checks that the sentences which a manager of 0.5.0 reads still have their words. It skips the causes.

use skep_proto::model::stop::kill_reason;
use skep_proto::model::{DownCause, NodeStatus, TaskStatus};

use super::*;
use crate::backups::job_end::JobEnd;
use skep_manager_swarm::dispatcher::node_monitor::DownReason;

#[test]
fn present_sentences_lead_to_their_causes_without_the_fields() {
    let mut world = World::new(1);
    let phase = pb::BackupJobPhase::Failed.into();
    let job = pb::BackupJob { id: "a".into(), phase, error: JobEnd::Cancelled.to_string(), ..Default::default() };
    world.apply(jobs::put(job));
    assert!(world.state.backup_job("a").unwrap().has_failed_for(pb::BackupFailure::Cancelled));

    let service = world.create(replicated(1));
    let task = world.task(service, Slot::Replica(1));
    world.place();
    let error = kill_reason(HOUR).into();
    world.report_status(task, TaskStatus { error, ..TaskStatus::new(TaskState::Shutdown, world.now, "") });
    assert!(world.state.task(task).unwrap().status.is_killed_at_stop());

    for reason in [DownReason::Left, DownReason::DaemonLost(HOUR), DownReason::Stopped] {
        let expected = reason.status("");
        let status = NodeStatus { down_cause: DownCause::Unspecified, ..expected.clone() };
        world.apply(vec![Change::SetNodeStatus { node: node_id(1), status, description: None }]);
        assert_eq!(world.state.node(node_id(1)).unwrap().status.down_cause, expected.down_cause);
    }
}
