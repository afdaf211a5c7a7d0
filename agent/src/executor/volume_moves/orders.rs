//! Follows the leader's orders: starts and cancels jobs, and finishes or undoes moves.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use skep_engine::container::{ContainerDetails, Containers};
use skep_engine::volume::{MoveMark, Volumes};
use skep_proto::chain::chain;
use skep_proto::model::{ClusterEpoch, MovePhase, VolumeMove, VolumeMoveId};
use skep_proto::pb;
use skep_proto::pb::volume_agent_client::VolumeAgentClient;
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tonic::Status;
use tonic::transport::Channel;

use super::job::{CopyJob, JobOrder, MoveShortcut};
use crate::AgentView;
use crate::identity::Identity;

/// Interval of progress reports, and of attempts to repeat a step or a call that has failed.
const TICK: Duration = Duration::from_secs(1);

/// Identifies a job: the move, its phase, and the port to which the source connects.
type JobKey = (VolumeMoveId, MovePhase, u16);

/// Does this node's part in moves of volumes.
#[derive(Debug)]
pub(in crate::executor) struct VolumeMover {
    /// A thread holds this lock during each pass, so that the passes of two sessions never overlap.
    work: Arc<Mutex<MoveWork>>,
    job_ended: Arc<Notify>,
    /// Has the current certificate.
    view: OnceLock<watch::Receiver<AgentView>>,
    /// The daemon sets it once.
    pub shortcut: Arc<OnceLock<Arc<dyn MoveShortcut>>>,
    /// The newest orders of a leader.
    pub orders: watch::Sender<Option<pb::VolumeOrders>>,
}

/// Forgets the orders at the end of their session. The next one would otherwise repeat a step that a user has undone.
struct SessionOrders<'a>(&'a watch::Sender<Option<pb::VolumeOrders>>);

impl Drop for SessionOrders<'_> {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

#[derive(Debug)]
struct MoveWork {
    jobs: BTreeMap<JobKey, CopyJob>,
    cancelled: Vec<CopyJob>,
    job_ended: Arc<Notify>,
    volumes: Volumes,
    containers: Containers,
    shortcut: Arc<OnceLock<Arc<dyn MoveShortcut>>>,
}

impl VolumeMover {
    pub(in crate::executor) fn new(containers: Containers) -> Self {
        let (job_ended, shortcut) = (Arc::new(Notify::new()), Arc::default());
        let work = MoveWork {
            jobs: BTreeMap::new(),
            cancelled: Vec::new(),
            job_ended: Arc::clone(&job_ended),
            volumes: containers.volumes().clone(),
            containers,
            shortcut: Arc::clone(&shortcut),
        };
        Self {
            work: Arc::new(Mutex::new(work)),
            job_ended,
            view: OnceLock::new(),
            shortcut,
            orders: Default::default(),
        }
    }

    pub(in crate::executor) fn use_view(&self, view: watch::Receiver<AgentView>) {
        self.view.get_or_init(|| view);
    }

    /// Follows the orders on the connection of a session, until the caller drops the future.
    pub(in crate::executor) async fn serve(&self, channel: Channel) -> Infallible {
        let _session = SessionOrders(&self.orders);
        loop {
            let Err(status) = self.follow(VolumeAgentClient::new(channel.clone())).await;
            tracing::debug!(%status, "the orders for volumes have failed; will try again");
            sleep(TICK).await;
        }
    }

    async fn follow(&self, mut client: VolumeAgentClient<Channel>) -> Result<Infallible, Status> {
        let (mut orders, mut sent, mut is_busy) = (self.orders.subscribe(), Vec::new(), false);
        orders.mark_changed();
        loop {
            tokio::select! {
                _ = orders.changed() => {}
                () = self.job_ended.notified() => {}
                () = sleep(TICK), if is_busy => {}
            }
            let (Some(orders), Some(view)) = (orders.borrow_and_update().clone(), self.view.get()) else { continue };
            let own = Arc::clone(&view.borrow().identity);
            let is_restored = view.borrow().epoch != ClusterEpoch::default();
            let mut work = Arc::clone(&self.work).lock_owned().await;
            let passed = spawn_blocking(move || work.pass(&orders, &own, is_restored)).await;
            let (reports, is_clean) = passed.map_err(|error| Status::internal(error.to_string()))??;
            for report in reports.iter().filter(|report| !sent.contains(*report)) {
                client.report_volume_move(report.clone()).await?;
            }
            (is_busy, sent) = (!is_clean || !reports.is_empty(), reports);
        }
    }
}

impl MoveWork {
    /// Makes the jobs and the disk match the orders. Returns the reports, and whether the other moves
    /// have left nothing behind.
    fn pass(
        &mut self,
        orders: &pb::VolumeOrders,
        own: &Arc<Identity>,
        is_restored: bool,
    ) -> Result<(Vec<pb::VolumeMoveReport>, bool), Status> {
        let mut moves = Vec::new();
        for order in &orders.orders {
            let state = VolumeMove::try_from(order.state.clone().unwrap_or_default());
            moves.push((state.map_err(|error| Status::invalid_argument(error.to_string()))?, order));
        }
        let is_wanted = |key: &JobKey| moves.iter().any(|(state, _)| job_key(state, own) == Some(*key));
        let unwanted: Vec<JobKey> = self.jobs.keys().copied().filter(|key| !is_wanted(key)).collect();
        self.cancelled.extend(unwanted.iter().filter_map(|key| self.jobs.remove(key)));
        self.cancelled.iter().for_each(CopyJob::cancel);
        self.cancelled.retain(|job| !job.has_ended());
        if !self.cancelled.is_empty() {
            return Ok((Vec::new(), false));
        }
        let open = moves.iter().filter(|(state, _)| state.phase != MovePhase::Failed);
        let open: Vec<String> = open.map(|(state, _)| state.id.to_string()).collect();
        let is_known = |id: &str| moves.iter().any(|(state, _)| state.id.to_string() == id);
        let abandoned = match self.volumes.keep_unknown_moves(&is_known, is_restored) {
            Ok(()) => self.abandon(&|id| open.iter().any(|open| open == id), &orders.old_volumes),
            Err(error) => Err(format!("failed to {}", chain(&error))),
        };
        if let Err(error) = &abandoned {
            tracing::warn!(%error, "a move of a volume cannot be undone; will try again");
        }
        let reports = moves.iter().filter_map(|(state, order)| {
            let report = match state.phase {
                MovePhase::Committed => self.finish(state, &order.target_name, own),
                MovePhase::Failed => step_report(abandoned.clone()),
                _ => self.job(state, order, own)?.report(),
            };
            let phase = pb::VolumeMovePhase::from(state.phase).into();
            Some(pb::VolumeMoveReport { id: state.id.to_bytes(), phase, ..report })
        });
        Ok((reports.collect(), abandoned.is_ok()))
    }

    /// Undoes the moves that are not open. The volumes in `old` have moved, even if the managers have
    /// lost their move together with its target.
    fn abandon(&self, is_open: &dyn Fn(&str) -> bool, old: &[String]) -> Result<(), String> {
        let is_lost = |name: &&String| {
            let mark = self.volumes.get(name).ok().and_then(|volume| volume.mark);
            matches!(mark, Some(MoveMark::Leaving { move_id }) if !is_open(&move_id))
        };
        let marked = old.iter().filter(is_lost).try_for_each(|name| self.volumes.mark_old(name, "(removed)"));
        marked
            .and_then(|()| self.volumes.abandon_moves(is_open))
            .map_err(|error| format!("failed to {}", chain(&error)))
    }

    fn finish(&self, state: &VolumeMove, target_name: &str, own: &Identity) -> pb::VolumeMoveReport {
        let mut report = step_report(Ok(()));
        for name in &state.volumes {
            let is_complete = match state.target == own.node {
                true => self.volumes.install_or_await(name, &state.id.to_string()),
                false => self.volumes.mark_old(name, target_name).map(|()| true),
            };
            match is_complete {
                Ok(true) => {}
                Ok(false) => report.error = format!("has lost its copy of volume {name}"),
                Err(error) => return step_report(Err(format!("failed to {}", chain(&error)))),
            }
        }
        report
    }

    /// Returns this node's job in the current phase of a move. Starts the job if necessary.
    fn job(&mut self, state: &VolumeMove, order: &pb::VolumeOrder, own: &Arc<Identity>) -> Option<&CopyJob> {
        let start = || {
            let target_address = order.target_address.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
            let (volumes, containers) = (self.volumes.clone(), self.containers.clone());
            let (state, own, shortcut) = (state.clone(), Arc::clone(own), self.shortcut.get().cloned());
            let order = JobOrder { state, target_address, own, volumes, containers, shortcut };
            CopyJob::start(order, Arc::clone(&self.job_ended))
        };
        Some(self.jobs.entry(job_key(state, own)?).or_insert_with(start))
    }
}

/// Returns the key of this node's job, or `None` if the node has no job in this phase. The source
/// waits until the target listens.
fn job_key(state: &VolumeMove, own: &Identity) -> Option<JobKey> {
    let port = if state.target == own.node { 0 } else { Some(state.port).filter(|port| *port != 0)? };
    matches!(state.phase, MovePhase::Checking | MovePhase::Copying).then_some((state.id, state.phase, port))
}

fn step_report(result: Result<(), String>) -> pb::VolumeMoveReport {
    pb::VolumeMoveReport { is_done: result.is_ok(), error: result.err().unwrap_or_default(), ..Default::default() }
}

/// Returns whether the container belongs to a task, or to a pre-start step of a task.
pub(super) fn is_task(container: &ContainerDetails) -> bool {
    container.config.spec.labels.keys().any(|key| key.starts_with("com.docker.swarm."))
}
