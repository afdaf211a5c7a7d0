//! Reads the cluster for one page. During an outage, a read returns the latest reply to the same
//! request of the same user.
#![expect(clippy::missing_errors_doc, reason = "each read fails like its call, unless an earlier reply stands in")]

use std::collections::{BTreeMap, HashMap};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use futures_util::{FutureExt, TryStreamExt};
use parking_lot::Mutex;
use prost::Message;
use serde::Deserialize;
use skep_proto::model::history::MINUTE_MS;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::pb;
use skep_proto::pb::backups_client::BackupsClient;
use skep_proto::pb::cluster_images_client::ClusterImagesClient;
use skep_proto::pb::followers_client::FollowersClient;
use skep_proto::pb::rights_client::RightsClient;
use skep_proto::pb::routes_client::RoutesClient;
use skep_proto::pb::volumes_client::VolumesClient;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Response, Status, Streaming};

use crate::client::{READ_TIME_MAX, UserClient, is_outage, reference, within};
use crate::summary::{NodeSummary, ServiceSummary, TaskSummary};
use crate::words::now_ms;

/// Limits of the cache. Above them, the oldest replies are dropped.
const CACHE_BYTES_MAX: usize = 16 << 20;
const CACHE_REPLIES_MAX: usize = 2_000;

/// How long a newly opened page waits for the managers during a known outage.
const RETRY_TIME_MAX: Duration = Duration::from_millis(150);

/// Number of the newest events and audit records that a page searches.
const RECORDS_MAX: u32 = 1_000;

/// Number of services that a page checks for a successful end. Further ones appear as not running.
const DONE_CHECKS_MAX: usize = 100;

/// The parameters in the URL of a page.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct PageQuery {
    /// The text to search for.
    pub q: String,
    /// Number of rows that earlier pages show.
    pub skip: u32,
    /// The target of a rollback.
    pub to: u64,
    /// The stack or service of the timeline.
    pub of: String,
    /// The node of the timeline.
    pub node: String,
    /// The start of its range.
    pub since: String,
    /// The end of its range.
    pub until: String,
    /// The status of its requests.
    pub status: String,
    /// The path of its requests.
    pub path: String,
    /// The only task whose lines it shows.
    pub task: String,
    /// The text in its lines.
    pub grep: String,
    /// Whether that text is a pattern.
    pub pattern: bool,
    /// Whether it shows the lines around each match.
    pub context: bool,
    /// Whether the request has the key of its session. The server sets this.
    #[serde(skip)]
    pub has_key: bool,
}

/// The user, and a description of the request.
type CacheKey = (Option<AsciiMetadataValue>, String);

/// The latest replies of all users.
#[derive(Default)]
pub struct ReplyCache {
    /// The time and the messages of each reply. Encoded messages need much less memory.
    replies: Mutex<HashMap<CacheKey, (u64, Bytes)>>,
    /// The reason why the managers did not answer the previous page.
    outage: Mutex<Option<Status>>,
}

/// Omits the tokens.
impl std::fmt::Debug for ReplyCache {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("ReplyCache").finish_non_exhaustive()
    }
}

impl ReplyCache {
    fn store(&self, key: CacheKey, messages: Bytes) {
        let mut replies = self.replies.lock();
        replies.insert(key, (now_ms(), messages));
        while replies.len() > CACHE_REPLIES_MAX
            || replies.values().map(|(_, bytes)| bytes.len()).sum::<usize>() > CACHE_BYTES_MAX
        {
            let oldest = replies.values().map(|(at, _)| *at).min();
            replies.retain(|_, (at, _)| Some(*at) != oldest);
        }
    }
}

/// The cluster as one request sees it.
#[derive(Debug)]
pub struct ClusterView<'a> {
    cache: &'a ReplyCache,
    /// The parameters of the page.
    pub query: PageQuery,
    /// The user's name and rights.
    pub caller: pb::CallerReply,
    /// The first failure to reach the managers. Later reads do not try again.
    pub outage: OnceLock<Status>,
    oldest_reply_ms: AtomicU64,
    /// The way to calls whose replies are not cached.
    pub client: UserClient,
}

type Read<'a, T> = BoxFuture<'a, Result<Vec<T>, Status>>;

fn unary<'a, T: Send>(call: impl Future<Output = Result<Response<T>, Status>> + Send + 'a) -> Read<'a, T> {
    async { Ok(vec![call.await?.into_inner()]) }.boxed()
}

fn whole<'a, T: Send>(call: impl Future<Output = Result<Response<Streaming<T>>, Status>> + Send + 'a) -> Read<'a, T> {
    async { call.await?.into_inner().try_collect().await }.boxed()
}

fn first<'a, T>(call: impl Future<Output = Result<Response<Streaming<T>>, Status>> + Send + 'a) -> Read<'a, T> {
    async { Ok(call.await?.into_inner().message().await?.into_iter().collect()) }.boxed()
}

impl<'a> ClusterView<'a> {
    /// Asks for the user's rights. Fails only if the user's token is not valid.
    pub async fn open(
        cache: &'a ReplyCache,
        client: UserClient,
        query: PageQuery,
        is_refresh: bool,
    ) -> Result<Self, Status> {
        let known = cache.outage.lock().clone().filter(|_| !is_refresh);
        let caller = match known {
            Some(status) => tokio::time::timeout(RETRY_TIME_MAX, client.caller()).await.unwrap_or(Err(status)),
            None => client.caller().await,
        };
        let mut view = Self {
            cache,
            query,
            caller: pb::CallerReply::default(),
            outage: OnceLock::new(),
            oldest_reply_ms: u64::MAX.into(),
            client,
        };
        match view.read_one("caller", async { Ok(vec![caller?]) }.boxed()).await {
            Err(status) if status.code() == Code::Unauthenticated => return Err(status),
            caller => view.caller = caller.unwrap_or_default(),
        }
        *cache.outage.lock() = view.outage.get().cloned();
        Ok(view)
    }

    /// Returns the time of the oldest reply that came from the cache.
    pub fn stale_since(&self) -> Option<u64> {
        Some(self.oldest_reply_ms.load(Ordering::Relaxed)).filter(|at| *at != u64::MAX)
    }

    /// Returns the user's role.
    pub fn role(&self) -> pb::ApiRole {
        self.caller.rights.as_ref().map_or(pb::ApiRole::Unspecified, pb::ApiRights::role)
    }

    /// Returns whether the user may open terminals.
    pub fn may_exec(&self) -> bool {
        self.caller.rights.as_ref().is_some_and(|rights| rights.exec)
    }

    async fn read<T: Message + Default>(&self, request: &str, call: Read<'_, T>) -> Result<Vec<T>, Status> {
        let key = (self.client.authorization.clone(), request.to_owned());
        let outage = match self.outage.get() {
            Some(status) => status,
            None => match within(READ_TIME_MAX, call).await {
                Ok(messages) => {
                    let encoded: Vec<_> = messages.iter().map(T::encode_length_delimited_to_vec).collect();
                    self.cache.store(key, encoded.concat().into());
                    return Ok(messages);
                }
                Err(status) if is_outage(&status) => self.outage.get_or_init(|| status),
                Err(status) => return Err(status),
            },
        };
        let (at, mut bytes) = self.cache.replies.lock().get(&key).cloned().ok_or_else(|| outage.clone())?;
        self.oldest_reply_ms.fetch_min(at, Ordering::Relaxed);
        Ok(std::iter::from_fn(|| T::decode_length_delimited(&mut bytes).ok()).collect())
    }

    async fn read_one<T: Message + Default>(&self, request: &str, call: Read<'_, T>) -> Result<T, Status> {
        self.read(request, call).await?.pop().ok_or_else(|| Status::not_found(format!("there is no {request}")))
    }

    /// Returns the reply of this minute to a request. Awaits `call` only if there is none.
    pub async fn once_a_minute<T: Message + Default>(&self, request: &str, call: impl Future<Output = T>) -> T {
        let key = (self.client.authorization.clone(), request.to_owned());
        let known =
            self.cache.replies.lock().get(&key).filter(|(at, _)| at / MINUTE_MS == now_ms() / MINUTE_MS).cloned();
        if let Some(reply) = known.and_then(|(_, bytes)| T::decode(bytes).ok()) {
            return reply;
        }
        let reply = call.await;
        self.cache.store(key, reply.encode_to_vec().into());
        reply
    }

    pub(crate) async fn cluster(&self) -> Result<pb::ClusterReply, Status> {
        self.read_one("cluster", unary(self.client.control().get_cluster(pb::Empty {}))).await
    }

    /// Returns all services, those with problems first.
    pub async fn services(&self) -> Result<Vec<ServiceSummary>, Status> {
        let entries = self
            .read("services", whole(self.client.control().list_services(pb::ListServicesRequest::default())))
            .await?;
        let mut services: Vec<_> = entries.into_iter().map(ServiceSummary::from).collect();
        self.mark_done(&mut services).await;
        services.sort_by_cached_key(|service| (service.state().0.rank(), service.spec.name.clone()));
        Ok(services)
    }

    /// Returns the service with this name.
    pub async fn service(&self, name: &str) -> Result<ServiceSummary, Status> {
        let request = pb::ListServicesRequest { refs: vec![name.to_owned()], ..Default::default() };
        match self.read_one(&format!("service {name}"), whole(self.client.control().list_services(request))).await {
            Err(status) if is_outage(&status) => {
                self.services().await?.into_iter().find(|service| service.spec.name == name).ok_or(status)
            }
            entry => {
                let mut service = entry?.into();
                self.mark_done(std::slice::from_mut(&mut service)).await;
                Ok(service)
            }
        }
    }

    /// Tells finished services from broken ones, which look the same in the list.
    async fn mark_done(&self, services: &mut [ServiceSummary]) {
        let mut reads = Vec::new();
        for service in services.iter_mut().filter(|service| service.may_be_done()).take(DONE_CHECKS_MAX) {
            reads.push(async move {
                service.is_done = self.progress(&service.spec.name).await.is_ok_and(|progress| progress.converged);
            });
        }
        join_all(reads).await;
    }

    /// Returns how far the slots of a service are from their goal.
    pub async fn progress(&self, name: &str) -> Result<pb::ServiceProgress, Status> {
        let request = pb::WatchServiceRequest { r#ref: name.to_owned(), until_removed: false };
        self.read_one(&format!("progress of {name}"), first(self.client.control().watch_service(request))).await
    }

    /// Returns the versions of a service.
    pub async fn history(&self, name: &str) -> Result<Vec<pb::SpecRecord>, Status> {
        Ok(self
            .read_one(&format!("history of {name}"), unary(self.client.control().get_service_history(reference(name))))
            .await?
            .specs)
    }

    /// Returns the CPU and memory use of a service.
    pub async fn usage(&self, name: &str) -> Result<pb::ServiceUsageReply, Status> {
        self.read_one(&format!("usage of {name}"), unary(self.client.control().get_service_usage(reference(name))))
            .await
    }

    /// Returns the tasks that match a request.
    pub async fn tasks(&self, request: pb::ListTasksRequest) -> Result<Vec<TaskSummary>, Status> {
        let stacks = self.caller.rights.as_ref().map_or(&[][..], |rights| &rights.stacks);
        if stacks.is_empty() || !request.services.is_empty() || !request.service_labels.is_empty() {
            return self.list_tasks(request).await;
        }
        // The managers apply the limit before they hide the tasks of other stacks.
        let (mut tasks, limit) = (Vec::new(), request.offset.saturating_add(request.limit));
        for stack in stacks {
            let service_labels = vec![format!("{NAMESPACE_LABEL}={stack}")];
            tasks.extend(
                self.list_tasks(pb::ListTasksRequest { service_labels, limit, offset: 0, ..request.clone() }).await?,
            );
        }
        Ok(tasks.into_iter().take(limit as usize).skip(request.offset as usize).collect())
    }

    async fn list_tasks(&self, request: pb::ListTasksRequest) -> Result<Vec<TaskSummary>, Status> {
        let entries = self.read(&format!("{request:?}"), whole(self.client.control().list_tasks(request))).await?;
        Ok(entries.into_iter().map(TaskSummary::from).collect())
    }

    /// Returns the task with this id.
    pub async fn task(&self, id: &str) -> Result<TaskSummary, Status> {
        Ok(self.read_one(&format!("task {id}"), unary(self.client.control().get_task(reference(id)))).await?.into())
    }

    /// Returns all nodes as the managers send them.
    pub async fn node_entries(&self) -> Result<Vec<pb::NodeEntry>, Status> {
        self.read("nodes", whole(self.client.control().list_nodes(pb::ListNodesRequest::default()))).await
    }

    /// Returns all nodes, those with problems first.
    pub async fn nodes(&self) -> Result<Vec<NodeSummary>, Status> {
        let mut nodes: Vec<_> = self.node_entries().await?.into_iter().map(NodeSummary::from).collect();
        nodes.sort_by_cached_key(|node| (node.state().0.rank(), !node.is_manager, node.name().to_owned()));
        Ok(nodes)
    }

    /// Returns the node with this name or id.
    pub async fn node(&self, word: &str) -> Result<NodeSummary, Status> {
        let node = self.nodes().await?.into_iter().find(|node| node.id == word || node.name() == word);
        node.ok_or_else(|| Status::not_found(format!("there is no node {word}")))
    }

    /// Names the data that services can use only on this node.
    pub async fn bound_data(&self, node: &str) -> Result<Vec<String>, Status> {
        let entry =
            self.read_one(&format!("node {node}"), unary(self.client.control().get_node(reference(node)))).await?;
        Ok(entry.bound_data)
    }

    /// Returns the objects of a kind by name, without their data.
    pub async fn objects(&self, kind: pb::ObjectKind) -> Result<Vec<(pb::Meta, pb::ObjectSpec)>, Status> {
        let request = pb::ListObjectsRequest { kind: kind.into(), ..Default::default() };
        let entries = self.read(kind.as_str_name(), whole(self.client.control().list_objects(request))).await?;
        let mut objects: Vec<_> = entries
            .into_iter()
            .filter_map(|entry| entry.object)
            .filter_map(|object| object.meta.zip(object.spec))
            .collect();
        objects.sort_by(|a, b| a.1.name.cmp(&b.1.name));
        Ok(objects)
    }

    /// Returns the revisions of each stack that has a history, oldest first.
    pub async fn revisions(&self) -> Result<BTreeMap<String, Vec<pb::StackRevision>>, Status> {
        let stacks =
            self.objects(pb::ObjectKind::Stack).await?.into_iter().filter_map(|(_, spec)| match spec.content {
                Some(pb::object_spec::Content::Stack(stack)) => Some((spec.name, stack.revisions)),
                _ => None,
            });
        Ok(stacks.collect())
    }

    /// Returns the output of the running or last deploy of a followed stack.
    pub async fn follower_log(&self, stack: &str) -> Option<String> {
        let request = pb::FollowerLogRequest { stack: stack.to_owned(), ..Default::default() };
        let log = FollowersClient::new(self.client.channel()).get_follower_log(request).await.ok()?.into_inner();
        Some(String::from_utf8_lossy(&log.text).into_owned())
    }

    /// Returns the followers of branches.
    pub async fn followers(&self) -> Vec<pb::Follower> {
        let mut client = FollowersClient::new(self.client.channel()).max_decoding_message_size(usize::MAX);
        let list = self.read_one("followers", unary(client.list_followers(pb::ListFollowersRequest {}))).await;
        list.unwrap_or_default().followers
    }

    /// Returns the volumes of all nodes.
    pub async fn volumes(&self) -> Result<Vec<pb::ClusterVolume>, Status> {
        let mut client = VolumesClient::new(self.client.channel());
        Ok(self
            .read_one("volumes", unary(client.list_cluster_volumes(pb::ListClusterVolumesRequest::default())))
            .await?
            .volumes)
    }

    /// Returns the backup targets.
    pub async fn backup_targets(&self) -> Result<Vec<pb::BackupTarget>, Status> {
        let mut client = BackupsClient::new(self.client.channel());
        Ok(self.read_one("targets", unary(client.list_backup_targets(pb::ListBackupTargetsRequest {}))).await?.targets)
    }

    /// Returns the state of the snapshots of each volume.
    pub async fn volume_backups(&self) -> Result<Vec<pb::VolumeBackup>, Status> {
        Ok(self.backups().await?.volumes)
    }

    /// Returns what the leader does about the data of lost nodes.
    pub async fn recoveries(&self) -> Vec<pb::RecoveryNote> {
        self.backups().await.unwrap_or_default().recoveries
    }

    async fn backups(&self) -> Result<pb::VolumeBackups, Status> {
        let mut client = BackupsClient::new(self.client.channel()).max_decoding_message_size(usize::MAX);
        self.read_one("backups", unary(client.list_volume_backups(pb::ListVolumeBackupsRequest {}))).await
    }

    /// Returns the routes that match a request.
    pub async fn routes(&self, request: pb::ListRoutesRequest) -> Result<pb::RouteList, Status> {
        let mut client = RoutesClient::new(self.client.channel()).max_decoding_message_size(usize::MAX);
        self.read_one(&format!("{request:?}"), unary(client.list_routes(request))).await
    }

    /// Returns the images that the cluster stores, if the user may list them.
    pub async fn images(&self) -> Result<Vec<pb::ClusterImageEntry>, Status> {
        if self.role() < pb::ApiRole::Deployer {
            return Ok(Vec::new());
        }
        let mut client = ClusterImagesClient::new(self.client.channel());
        self.read("images", whole(client.list_cluster_images(pb::ImageSelector::default()))).await
    }

    /// Returns the newest changes of the cluster.
    pub async fn events(&self) -> Result<Vec<pb::ClusterChange>, Status> {
        let request = pb::WatchChangesRequest { recent: RECORDS_MAX, ..Default::default() };
        Ok(self.read_one("events", first(self.client.control().watch_changes(request))).await?.changes)
    }

    /// Returns the newest records of the audit log.
    pub async fn audit(&self) -> Result<Vec<pb::AuditRecord>, Status> {
        let request = pb::ListAuditRequest { last: RECORDS_MAX, ..Default::default() };
        self.read("audit", whole(RightsClient::new(self.client.channel()).list_audit(request))).await
    }
}
