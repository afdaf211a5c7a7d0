//! The metrics of a manager: its Raft group, the nodes and the services.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use skep_manager::api::service_progress::{ServiceTally, tally_services};
use skep_manager::group::Group;
use skep_manager::run::Manager;
use skep_manager::store::{MeasuredLoad, Store};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{JobStatus, Node, NodeState, RunState, TaskState};
use skep_proto::pb;

use super::page::MetricsPage;

const NODE_STATES: [(NodeState, &str); 4] = [
    (NodeState::Disconnected, "disconnected"),
    (NodeState::Down, "down"),
    (NodeState::Ready, "ready"),
    (NodeState::Unknown, "unknown"),
];

const UPDATE_STATES: [(pb::UpdateState, &str); 6] = [
    (pb::UpdateState::Updating, "updating"),
    (pb::UpdateState::Paused, "paused"),
    (pb::UpdateState::Completed, "completed"),
    (pb::UpdateState::RollbackStarted, "rollback_started"),
    (pb::UpdateState::RollbackPaused, "rollback_paused"),
    (pb::UpdateState::RollbackCompleted, "rollback_completed"),
];

/// The sources of a manager's metrics. No lock of the store is held while the page is written.
#[derive(Debug)]
pub(super) struct ClusterMetrics {
    store: Store,
    group: Group,
    leads: bool,
    term: u64,
}

impl Collector for ClusterMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let page = &mut MetricsPage(encoder);
        self.write_group(page)?;
        self.write_totals(page)?;
        self.write_nodes(page)?;
        let services = tally_services(&self.store.read());
        self.write_services(page, &services)?;
        write_jobs(page, &services)?;
        if self.leads { self.write_loads(page, &services) } else { Ok(()) }
    }
}

impl ClusterMetrics {
    pub(super) fn of(manager: &Manager) -> Self {
        Self { store: manager.store().clone(), group: manager.group(), leads: manager.leads(), term: manager.term() }
    }

    fn write_group(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let has_leader = self.group.leadership.leader.is_some();
        page.gauge("skep_manager_leader", "Whether this manager leads.", self.leads)?;
        page.gauge("skep_manager_has_leader", "Whether this manager knows a leader.", has_leader)?;
        page.gauge("skep_raft_term", "Raft term, which rises with each election.", self.term)?;
        page.gauge("skep_managers", "Managers that vote.", self.group.voters().count() as u64)?;
        // A follower hears only from the leader.
        if self.leads || !has_leader {
            let reachable = self.group.voters().filter(|member| member.is_reachable).count();
            page.gauge(
                "skep_managers_reachable",
                "Voting managers that this one reaches, including itself. Only on the leader, if there is one.",
                reachable as u64,
            )?;
        }
        Ok(())
    }

    fn write_totals(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let state = self.store.read();
        let (index, services) = (state.index(), state.service_count());
        let tasks = TaskState::ALL.map(|wanted| ([("state", wanted.name())], state.tasks_in(wanted)));
        drop(state);
        page.gauge("skep_raft_applied_index", "Last log entry applied.", index)?;
        page.gauge("skep_manager_services", "Services.", services as u64)?;
        page.gauges(
            "skep_manager_tasks",
            "Tasks by stored `state`. A task that starts usually counts as assigned.",
            tasks,
        )
    }

    fn write_nodes(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let nodes: Vec<_> = self.store.read().nodes().cloned().collect();
        let count = |state| nodes.iter().filter(|node| node.status.state == state).count();
        let counts = NODE_STATES.map(|(state, name)| ([("state", name)], count(state)));
        page.gauges("skep_manager_nodes", "Nodes by `state`: ready, disconnected, down or unknown.", counts)?;
        let states = nodes.iter().flat_map(|node| one_hot(node_labels(node), NODE_STATES, Some(node.status.state)));
        page.gauges("skep_manager_node_state", "Whether a node is in this `state`.", states)?;
        let troubles = nodes.iter().map(|node| (node_labels(node), u32::from(!node.description.trouble.is_empty())));
        page.gauges("skep_manager_node_trouble", "Whether a problem keeps a node from starting tasks.", troubles)?;
        if !self.leads {
            return Ok(());
        }
        let disks = nodes.iter().filter_map(|node| Some((node, self.store.leader_state().load.disk(node.id)?)));
        let sizes = disks.clone().map(|(node, disk)| (node_labels(node), disk.total_bytes as f64));
        page.gauges(
            "skep_manager_node_disk_size_bytes",
            "Size of a node's data filesystem. Only on the leader.",
            sizes,
        )?;
        let available = disks.map(|(node, disk)| (node_labels(node), disk.available_bytes as f64));
        page.gauges(
            "skep_manager_node_disk_available_bytes",
            "Free space on a node's data filesystem. Only on the leader.",
            available,
        )
    }

    fn write_services(&self, page: &mut MetricsPage<'_>, services: &[ServiceTally]) -> fmt::Result {
        let each = |value: fn(&ServiceTally) -> u32| services.iter().map(move |it| (service_labels(it), value(it)));
        page.gauges("skep_service_replicas_desired", "Replicas that should run.", each(|it| it.replicas.desired))?;
        page.gauges("skep_service_replicas_running", "Replicas that run.", each(|it| it.replicas.running))?;
        page.gauges(
            "skep_service_replicas_completed",
            "Replicas that have ended with exit code 0, and do not start again.",
            each(|it| it.completed),
        )?;
        let waiting = each(|it| it.waiting_for_data);
        page.gauges("skep_service_tasks_waiting_for_data", "Tasks that wait for the node with their data.", waiting)?;
        let asleep: Vec<_> = {
            let state = self.store.read();
            services.iter().map(|it| (service_labels(it), u32::from(state.is_asleep(&it.service)))).collect()
        };
        page.gauges(
            "skep_service_asleep",
            "Whether the stack of a service sleeps. It then desires 0 replicas.",
            asleep,
        )?;
        let counts = self.store.restarts();
        let restarts = services.iter().map(|it| (service_labels(it), counts.get(&it.service.id).copied().unwrap_or(0)));
        page.counters(
            "skep_service_restarts",
            "Tasks that ended by themselves and were replaced, since this manager started. Updates and lost nodes \
             do not count.",
            restarts,
        )?;
        let updates = services.iter().flat_map(|it| {
            let update = it.service.update_status.as_ref().filter(|update| update.replaces);
            one_hot(service_labels(it), UPDATE_STATES, update.map(pb::UpdateState::from))
        });
        page.gauges(
            "skep_service_update_state",
            "Whether the last update is in this `state`: updating, paused, completed, rollback_started, \
             rollback_paused or rollback_completed.",
            updates,
        )
    }

    fn write_loads(&self, page: &mut MetricsPage<'_>, services: &[ServiceTally]) -> fmt::Result {
        let loads = services.iter().filter_map(|it| {
            let idle = (it.replicas.running == 0).then(MeasuredLoad::default);
            Some((service_labels(it), self.store.leader_state().load.current(it.service.id).or(idle)?))
        });
        let cores = loads.clone().map(|(labels, load)| (labels, load.nano_cpus as f64 / 1e9));
        page.gauges("skep_service_cpu_cores", "CPU cores that the tasks keep busy. Only on the leader.", cores)?;
        let memory = loads.map(|(labels, load)| (labels, load.memory_bytes));
        page.gauges(
            "skep_service_memory_bytes",
            "Memory of the tasks, without reclaimable page cache. Only on the leader.",
            memory,
        )
    }
}

fn write_jobs(page: &mut MetricsPage<'_>, services: &[ServiceTally]) -> fmt::Result {
    let jobs = services.iter().filter_map(|it| Some((service_labels(it), it.service.job_status.as_ref()?)));
    let successes = jobs.clone().map(|(labels, job)| (labels, job.last_success().map_or(0, |at| at.0 / 1000)));
    page.gauges("skep_job_last_success_timestamp_seconds", "End of the last successful run, or 0.", successes)?;
    let failures = jobs.map(|(labels, job)| (labels, u32::from(has_failed(job))));
    page.gauges("skep_job_last_run_failed", "Whether the last run with a result has failed.", failures)
}

fn has_failed(job: &JobStatus) -> bool {
    let mut states = job.runs.iter().map(|run| run.state);
    states.rfind(|state| matches!(state, RunState::Complete | RunState::Failed)) == Some(RunState::Failed)
}

/// Returns one series for each state: 1 for the current state, and 0 for the others.
fn one_hot<L: Clone, S: PartialEq, const N: usize>(
    labels: L,
    states: [(S, &'static str); N],
    current: Option<S>,
) -> [((L, StateLabel), u32); N] {
    states.map(|(state, name)| ((labels.clone(), [("state", name)]), u32::from(current == Some(state))))
}

type StateLabel = [(&'static str, &'static str); 1];

fn service_labels(tally: &ServiceTally) -> [(&str, &str); 2] {
    let spec = &tally.service.spec;
    [("service", spec.name.as_str()), ("stack", stack_of(&spec.labels).unwrap_or_default())]
}

/// Returns the labels of a node. They include the id, because two nodes can have the same hostname.
fn node_labels(node: &Node) -> [(&str, String); 2] {
    [("node", node.description.hostname.clone()), ("node_id", node.id.to_string())]
}
