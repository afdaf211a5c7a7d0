//! Finds the volumes that tasks have got from their images, on nodes of version 0.2.
//!
//! Such a node reports a volume only after its first file, which is too late for `data/first_write.rs`. So the leader
//! inspects one container of each spec through a tunnel, and stores the list that a newer node would send.
//! Feature level 5 stores no such list, so there the leader inspects all nodes, and keeps the lists to itself.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use skep_proto::model::data::{image_volume_source, is_disposable};
use skep_proto::model::mount::clean_path;
use skep_proto::model::{Moment, Node, NodeId, ServiceId, ServiceSpec, Slot, Task, TaskId, TaskState};
use skep_proto::pb;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{AccessService, new_offer, read_to_end, relayed};
use crate::data::DataView;
use crate::group::Leadership;
use crate::store::{Change, State, Topics, Transaction};
use crate::{feature, sys};

const ROUND_DELAY: Duration = Duration::from_millis(100);

/// An inspection fails after this time.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// Delay before a failed inspection is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// An ended task counts this long, so that its node can report its last files.
const ENDED_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum number of inspections at the same time. Further ones wait.
const INSPECTIONS_MAX: usize = 16;

/// Maximum number of paths from one container, and their maximum length. Others are left out.
const PATHS_MAX: (usize, usize) = (128, 512);

/// A node, a service, and the version of its spec.
type SpecOnNode = (NodeId, ServiceId, u64);

/// The paths of each spec's volumes, or the time at which its inspection has failed.
type Findings = BTreeMap<SpecOnNode, Result<Vec<String>, Moment>>;

/// Returns the paths that the image of a spec declares as volumes on a node, if that image can be read.
type ReadVolumes = dyn Fn(ServiceSpec, NodeId) -> BoxFuture<'static, Option<Vec<String>>> + Send + Sync;

impl AccessService {
    /// Runs the inspections whenever this manager leads, until the services stop.
    pub(crate) async fn inspect_older_nodes(self, mut leadership: watch::Receiver<Leadership>, read: Box<ReadVolumes>) {
        let rounds = async {
            let mut findings = Findings::new();
            let mut nodes = self.store.subscribe_to(Topics { nodes: true, ..Topics::NONE });
            while leadership.wait_for(|now| now.is_leader).await.is_ok() {
                let has_level = self.store.read().feature_level() >= feature::DATA_IDENTITY;
                if older_nodes(&self.store.read()).next().is_none() {
                    nodes.changed().await;
                } else if has_level {
                    self.inspect_new_specs(&mut findings, &*read).await;
                    self.store_findings(&findings).await;
                }
                sleep(ROUND_DELAY).await;
            }
        };
        self.stop.run_until_cancelled(rounds).await;
    }

    async fn inspect_new_specs(&self, findings: &mut Findings, read: &ReadVolumes) {
        let now = sys::now();
        let specs = used_specs(&self.store.read(), now);
        findings.retain(|key, found| {
            specs.contains_key(key) && !found.as_ref().is_err_and(|at| now.since(*at) > RETRY_DELAY)
        });
        let due: Vec<_> = specs.into_iter().filter(|(key, _)| !findings.contains_key(key)).collect();
        let inspect = |(key, task): (SpecOnNode, TaskId)| async move {
            let found = timeout(ANSWER_TIME_MAX, self.mounted_volumes(key.0, task)).await;
            let Ok(Some(mut paths)) = found else { return (key, Err(sys::now())) };
            // If the image cannot be read, each anonymous volume counts.
            if let Some(spec) = self.spec_with_anonymous_mount(key)
                && let Ok(Some(declared)) = timeout(ANSWER_TIME_MAX, read(spec, key.0)).await
            {
                paths.retain(|path| declared.contains(path));
            }
            (key, Ok(paths))
        };
        findings.extend(stream::iter(due).map(inspect).buffer_unordered(INSPECTIONS_MAX).collect::<Vec<_>>().await);
    }

    /// Returns a spec that asks for an anonymous volume itself. A container does not show who has asked for one.
    fn spec_with_anonymous_mount(&self, (_, id, version): SpecOnNode) -> Option<ServiceSpec> {
        let state = self.store.read();
        let service = state.service(id)?;
        let revision = service.revisions.get(&version)?;
        let view = DataView::of(&state, service, revision);
        let has_one = revision.task.container.mounts.iter().any(|mount| view.mount_over(&mount.target).is_none());
        has_one.then(|| ServiceSpec { task: revision.task.clone(), ..service.spec.clone() })
    }

    async fn store_findings(&self, findings: &Findings) {
        let lists: Vec<(NodeId, Vec<String>)> = {
            let state = self.store.read();
            older_nodes(&state).map(|node| (node.id, unwritten_on(&state, node, findings))).collect()
        };
        lists.iter().for_each(|(node, sources)| self.store.note_inspected_volumes(*node, sources));
        let changes: Vec<Change> =
            lists.into_iter().filter_map(|(node, sources)| change_of(&self.store.read(), node, sources)).collect();
        if !changes.is_empty()
            && let Err(error) = self.store.propose(Transaction { changes, at: sys::now() }).await
        {
            tracing::debug!(%error, "the volumes of older nodes were not stored; will try again");
        }
    }

    /// Returns the paths with data at which a task has volumes, also named ones.
    async fn mounted_volumes(&self, node: NodeId, task: TaskId) -> Option<Vec<String>> {
        let offer = pb::TunnelOffer { task: task.to_bytes(), user: "leader".to_owned(), ..new_offer() };
        // In HTTP/1.0, the body has no chunks, and ends with the connection.
        let data = format!("GET /containers/{task}/json HTTP/1.0\r\n\r\n").into_bytes();
        let (_open, closed) = tokio::sync::oneshot::channel::<()>();
        let request = stream::iter([Ok(pb::TunnelPart { data, ..Default::default() })]);
        let end = stream::once(closed).map(|_| Ok(pb::TunnelPart { end: true, ..Default::default() }));
        let from_node = self.connect(node, offer, request.chain(end).boxed()).await.ok()?;
        let reply = String::from_utf8(read_to_end(relayed(from_node, &self.stop)).await?).ok()?;
        let container: serde_json::Value = serde_json::from_str(reply.split_once("\r\n\r\n")?.1).ok()?;
        let volumes = container.get("Mounts")?.as_array().into_iter().flatten().filter(|it| it["Type"] == "volume");
        let paths = volumes.filter_map(|it| it["Destination"].as_str()).map(clean_path);
        let paths = paths.filter(|it| it.len() <= PATHS_MAX.1 && !is_disposable(Path::new(it)));
        Some(paths.take(PATHS_MAX.0).collect())
    }
}

fn older_nodes(state: &State) -> impl Iterator<Item = &Node> {
    let is_older = |node: &&Node| node.description.data.is_complete && !node.description.data.reports_first_writes();
    state.nodes().map(AsRef::as_ref).filter(|node| node.has_contact()).filter(is_older)
}

/// Returns a task for each spec whose replicas may write on an older node, if possible one that runs.
fn used_specs(state: &State, now: Moment) -> BTreeMap<SpecOnNode, TaskId> {
    let may_write = |task: &&Task| {
        let is_recent = task.holds_resources() || now.since(task.status.applied_at) < ENDED_TIME_MAX;
        matches!(task.slot, Slot::Replica(_)) && task.status.running_since.is_some() && is_recent
    };
    let mut tasks: Vec<&Task> = older_nodes(state).flat_map(|node| state.tasks_on(node.id)).filter(may_write).collect();
    tasks.sort_by_key(|task| task.status.state == TaskState::Running);
    tasks.into_iter().filter_map(|task| Some(((task.node?, task.service, task.spec_version), task.id))).collect()
}

fn unwritten_on(state: &State, node: &Node, findings: &Findings) -> Vec<String> {
    let mut sources = BTreeSet::new();
    for (&(_, id, version), found) in findings.iter().filter(|(key, _)| key.0 == node.id) {
        // An earlier leader may have got an answer.
        let paths = found.clone().unwrap_or_else(|_| state.unwritten_paths(node, id).map(str::to_owned).collect());
        let view = state.service(id).and_then(|it| Some(DataView::of(state, it, it.revisions.get(&version)?)));
        let unmounted = paths.iter().filter(|path| view.is_some_and(|view| view.mount_over(path).is_none()));
        sources.extend(unmounted.map(|path| image_volume_source(id, path)));
    }
    sources.into_iter().filter(|source| !node.description.data.marks.sources.contains_key(source)).collect()
}

/// Returns the change that gives a node its list of unwritten volumes, unless it has that list.
fn change_of(state: &State, node: NodeId, sources: Vec<String>) -> Option<Change> {
    let stored = state.node(node)?.description.data.marks.first_writes.iter().flat_map(|it| &it.unwritten);
    let is_due = state.feature_level() >= feature::LEADER_CLAIMS && stored.ne(&sources);
    is_due.then_some(Change::SetInspectedVolumes(node, sources))
}
