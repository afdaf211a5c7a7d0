//! A simulated machine that also has volumes, follows the networks and the routes, and reports snapshots.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skep_agent::network::NetworkView;
use skep_agent::order::{Exited, Recovered, Started, TaskOrder};
use skep_agent::sim::{SimConfig, SimExecutor};
use skep_agent::sys::{ExecError, Executor};
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::digest::{KNOWN_ROUTES_HEADER, PartDigests, item_digest};
use skep_proto::model::{DataKind, NodeData, NodeDescription, TaskId};
use skep_proto::pb;
use skep_proto::pb::backup_agent_client::BackupAgentClient;
use skep_proto::pb::edge_agent_client::EdgeAgentClient;
use tokio::sync::{Notify, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::WatchStream;
use tonic::metadata::MetadataValue;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Delay before a stream to the leader is opened again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The machine of one agent. Each volume has files from the start of its task.
pub(crate) struct SimMachine {
    containers: SimExecutor,
    data: Mutex<NodeData>,
    new_volume: Notify,
    networks: Mutex<NetworkView>,
    routes: Mutex<pb::KnownRoutes>,
    jobs: watch::Sender<Vec<pb::BackupJob>>,
}

impl SimMachine {
    /// Returns a machine without containers and volumes.
    pub(crate) fn new(hostname: String) -> Self {
        let containers = SimExecutor::new(SimConfig { hostname, ..SimConfig::default() });
        let data = Mutex::new(NodeData { is_complete: true, ..NodeData::default() });
        Self {
            containers,
            data,
            new_volume: Notify::new(),
            networks: Mutex::default(),
            routes: Mutex::default(),
            jobs: watch::Sender::default(),
        }
    }

    fn create_volume(&self, name: &str) {
        let id = DataId::new(uuid::Uuid::new_v4().as_u64_pair().0);
        let mut data = lock(&self.data);
        data.volumes.insert(name.to_owned(), DataKind::Local);
        data.marks.sources.entry(name.to_owned()).or_insert(DataMark {
            id,
            generation: 0,
            content: DataContent::Filled,
        });
        self.new_volume.notify_one();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Receives each route table, and reports that it is in force. Keeps only the digests of the items.
async fn follow_routes(channel: Channel, known: &Mutex<pb::KnownRoutes>) -> Result<(), Status> {
    let first = pb::EdgeReply { known: Some(lock(known).clone()), ..Default::default() };
    let (reports, replies) = watch::channel(pb::EdgeReply::default());
    let mut request = Request::new(tokio_stream::once(first).chain(WatchStream::from_changes(replies)));
    request.metadata_mut().insert(KNOWN_ROUTES_HEADER, MetadataValue::from_static("1"));
    let mut orders = EdgeAgentClient::new(channel).follow_routes(request).await?.into_inner();
    while let Some(pb::EdgeOrder { generation, items, .. }) = orders.message().await? {
        for (key, pb::EdgeItem { item }) in items {
            match item {
                Some(item) => lock(known).digests.insert(key, item_digest(&item)),
                None => lock(known).digests.remove(&key),
            };
        }
        if generation != 0 {
            let report = Some(pb::EdgeReport { generation, ..Default::default() });
            reports.send_replace(pb::EdgeReply { report, ..Default::default() });
        }
    }
    Ok(())
}

/// Reports the success of each job at once.
async fn take_snapshots(channel: Channel, assigned: watch::Receiver<Vec<pb::BackupJob>>) -> Result<(), Status> {
    let (mut client, mut assigned) = (BackupAgentClient::new(channel), WatchStream::new(assigned));
    while let Some(jobs) = assigned.next().await {
        for mut job in jobs.into_iter().filter(|job| job.phase() == pb::BackupJobPhase::Running) {
            for repository in job.volumes.iter_mut().flat_map(|volume| &mut volume.repositories) {
                repository.snapshot = job.id.repeat(4);
            }
            let report =
                pb::BackupJobReport { id: job.id.clone(), phase: job.phase, result: Some(job), ..Default::default() };
            client.report_backup_job(report).await?;
        }
    }
    Ok(())
}

async fn repeat<F: Future>(work: impl Fn() -> F) {
    loop {
        work().await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[tonic::async_trait]
impl Executor for SimMachine {
    async fn describe(&self) -> Result<NodeDescription, ExecError> {
        let description = self.containers.describe().await?;
        Ok(NodeDescription { data: lock(&self.data).clone(), ..description })
    }

    async fn data_changed(&self) {
        self.new_volume.notified().await;
    }

    async fn fetch_image(&self, order: &TaskOrder) -> Result<(), ExecError> {
        self.containers.fetch_image(order).await
    }

    async fn prepare(&self, order: &TaskOrder) -> Result<(), ExecError> {
        order.template.spec.container.mounts.iter().for_each(|mount| self.create_volume(&mount.source));
        self.containers.prepare(order).await
    }

    async fn start(&self, task: TaskId) -> Result<Started, ExecError> {
        self.containers.start(task).await
    }

    async fn serve_session(&self, channel: Channel) {
        let routes = repeat(|| follow_routes(channel.clone(), &self.routes));
        let link = skep_api::node_link::serve(channel.clone(), Routes::default(), || ());
        tokio::join!(routes, link, repeat(|| take_snapshots(channel.clone(), self.jobs.subscribe())));
    }

    fn take_data_orders(&self, page: &pb::Assignments) {
        if let Some(assigned) = &page.backup_jobs {
            self.jobs.send_replace(assigned.jobs.clone());
        }
    }

    fn update_networks(&self, page: pb::NetworkUpdate) {
        lock(&self.networks).receive(page);
    }

    fn network_digests(&self) -> PartDigests {
        lock(&self.networks).digests()
    }

    async fn wait(&self, task: TaskId) -> Exited {
        self.containers.wait(task).await
    }

    async fn stop(&self, task: TaskId, grace: Duration) -> Result<Option<Exited>, ExecError> {
        self.containers.stop(task, grace).await
    }

    async fn remove(&self, task: TaskId) -> Result<(), ExecError> {
        self.containers.remove(task).await
    }

    fn keep_contact(&self, contact: Duration) -> Result<(), ExecError> {
        self.containers.keep_contact(contact)
    }

    fn last_contact(&self) -> Option<Duration> {
        self.containers.last_contact()
    }

    async fn recover(&self) -> Result<Vec<(TaskId, Recovered)>, ExecError> {
        self.containers.recover().await
    }

    async fn measure(&self, probe: &pb::UsageProbe) -> Option<pb::TaskUsage> {
        self.containers.measure(probe).await
    }
}
