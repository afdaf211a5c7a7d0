//! Splits the whole state into chunks, and rebuilds a state from chunks. A chunk is a message of
//! limited size.

use std::sync::Arc;
use std::vec::IntoIter;

use bytes::Bytes;
use prost::Message;

use skep_proto::convert::ConvertError;
use skep_proto::model::{ApiToken, Cluster, Node, Object, Service, Task};
use skep_proto::pb::{self, SnapshotChunk};

use super::claims::DataClaim;
use super::state::State;

/// A chunk is full once it reaches this size in bytes. The last object is added whole, so the chunk
/// can end up larger.
const CHUNK_BYTES: usize = 256 << 10;

/// Number of task table rows in one chunk. A task takes about 200 bytes, so a chunk has about 100
/// kB, and the read lock is held only for a short time.
pub(super) const CHUNK_POSITIONS: usize = 512;

/// The reason why chunks cannot be converted to a state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateBuildError {
    /// An object cannot be read.
    #[error("read an object of the snapshot")]
    Convert(#[from] ConvertError),
    /// A record of the audit log is damaged.
    #[error("read an audit record of the snapshot")]
    Audit(#[from] prost::DecodeError),
    /// A task refers to a service or revision that is not in the earlier chunks.
    #[error("restore task {task}: its service or spec version is not in the snapshot")]
    UnknownRevision {
        /// The task.
        task: skep_proto::model::TaskId,
    },
    /// An object occurs twice.
    #[error("restore {what}: it occurs twice")]
    Duplicate {
        /// Kind and id of the object.
        what: String,
    },
}

/// The first chunks of a snapshot. They contain the cluster, the nodes, the services and the named
/// objects. The tasks follow in later chunks.
#[derive(Debug)]
pub(super) struct HeadChunks {
    cluster: Option<Arc<Cluster>>,
    nodes: IntoIter<Arc<Node>>,
    services: IntoIter<Arc<Service>>,
    objects: IntoIter<Arc<Object>>,
    issuers: Option<Box<pb::CertificateIssuers>>,
    hosts: IntoIter<Arc<pb::HostRecord>>,
    api_tokens: IntoIter<Arc<ApiToken>>,
    login_rules: IntoIter<Arc<pb::StoredLoginRule>>,
    backups: IntoIter<pb::BackupRecord>,
    audit: IntoIter<Bytes>,
    notify: Option<pb::NotifyState>,
    pauses: IntoIter<Arc<pb::RoutePause>>,
    followers: IntoIter<Arc<pb::Follower>>,
    releases: IntoIter<Arc<pb::ReleaseRecord>>,
    former: IntoIter<Arc<pb::FormerService>>,
    claims: IntoIter<Arc<DataClaim>>,
}

impl HeadChunks {
    /// Takes a point-in-time view of the objects in the state. The iterator converts them later,
    /// one chunk at a time.
    pub(super) fn new(state: &State) -> Self {
        Self {
            cluster: state.cluster.clone(),
            nodes: shared(state.nodes()),
            services: shared(state.services()),
            objects: shared(state.objects.iter()),
            issuers: Some(Box::new(state.certificates.issuers.clone())).filter(|it| it.encoded_len() > 0),
            hosts: shared(state.certificates.hosts.values()),
            api_tokens: shared(state.api_tokens()),
            login_rules: shared(state.login_rules.values()),
            backups: state.backups.records().into_iter(),
            audit: state.audit_records().into_iter(),
            notify: Some(pb::NotifyState::clone(&state.notify.0)).filter(|it| it.version > 0),
            pauses: shared(state.pauses.values()),
            followers: shared(state.followers()),
            releases: shared(state.releases.values()),
            former: shared(state.former.values()),
            claims: shared(state.claims.iter()),
        }
    }

    /// Fills a chunk that has so many `bytes` with the parts that follow the nodes, services and objects.
    fn add_records(&mut self, chunk: &mut SnapshotChunk, mut bytes: usize) {
        chunk.certificate_issuers = self.issuers.take();
        chunk.host_records = take_fitting(&mut self.hosts, Arc::unwrap_or_clone, &mut bytes);
        chunk.api_tokens = take_fitting(&mut self.api_tokens, |token| (&*token).into(), &mut bytes);
        chunk.login_rules = take_fitting(&mut self.login_rules, Arc::unwrap_or_clone, &mut bytes);
        chunk.notify = self.notify.take();
        chunk.route_pauses = take_fitting(&mut self.pauses, Arc::unwrap_or_clone, &mut bytes);
        chunk.followers = take_fitting(&mut self.followers, Arc::unwrap_or_clone, &mut bytes);
        chunk.release_records = take_fitting(&mut self.releases, Arc::unwrap_or_clone, &mut bytes);
        chunk.former_services = take_fitting(&mut self.former, Arc::unwrap_or_clone, &mut bytes);
        while bytes < CHUNK_BYTES
            && let Some(record) = self.audit.next()
        {
            bytes += record.len();
            chunk.audit.push(record);
        }
        chunk.backups = take_fitting(&mut self.backups, |record| record, &mut bytes);
        chunk.data_claims = take_fitting(&mut self.claims, |claim| (&*claim).into(), &mut bytes);
    }
}

/// Keeps the current version of each item, without copying it.
fn shared<'a, T: 'a>(items: impl Iterator<Item = &'a Arc<T>>) -> IntoIter<Arc<T>> {
    Vec::from_iter(items.cloned()).into_iter()
}

/// Takes and converts items until a chunk that has so many `bytes` is full. Adds their size to `bytes`.
fn take_fitting<T, M: Message>(items: &mut IntoIter<T>, convert: impl Fn(T) -> M, bytes: &mut usize) -> Vec<M> {
    let mut messages = Vec::new();
    while *bytes < CHUNK_BYTES
        && let Some(message) = items.next().map(&convert)
    {
        *bytes += message.encoded_len();
        messages.push(message);
    }
    messages
}

impl Iterator for HeadChunks {
    type Item = SnapshotChunk;

    fn next(&mut self) -> Option<SnapshotChunk> {
        let cluster = self.cluster.take().map(|it| Box::new((&*it).into()));
        let mut chunk = SnapshotChunk { cluster, ..SnapshotChunk::default() };
        let mut bytes = 0;
        chunk.nodes = take_fitting(&mut self.nodes, |node| (&*node).into(), &mut bytes);
        while bytes < CHUNK_BYTES
            && let Some(service) = self.services.next()
        {
            for login in service.logins.0.iter().map(|login| login.stored(service.id.to_bytes())) {
                bytes += login.encoded_len();
                chunk.logins.push(login);
            }
            let service = pb::Service::from(&*service);
            bytes += service.encoded_len();
            chunk.services.push(service);
        }
        while bytes < CHUNK_BYTES
            && let Some(object) = self.objects.next()
        {
            for version in object.stored_versions() {
                bytes += version.encoded_len();
                chunk.versions.push(version);
            }
            let object = pb::Object::from(&*object);
            bytes += object.encoded_len();
            chunk.objects.push(object);
        }
        self.add_records(&mut chunk, bytes);
        (chunk != SnapshotChunk::default()).then_some(chunk)
    }
}

/// Converts tasks to one chunk.
pub(super) fn tasks(tasks: &[&Task]) -> SnapshotChunk {
    SnapshotChunk { tasks: tasks.iter().map(|&task| task.into()).collect(), ..SnapshotChunk::default() }
}

/// Builds a state from chunks.
#[derive(Debug, Default)]
pub struct StateBuilder {
    state: State,
}

impl StateBuilder {
    /// Adds the next chunk. The chunks must have the order in which they were written.
    ///
    /// # Errors
    /// If an object cannot be read, occurs twice, or refers to an unknown revision.
    pub fn add(&mut self, mut chunk: SnapshotChunk) -> Result<(), StateBuildError> {
        super::migrate::causes::complete_chunk(&mut chunk);
        if let Some(cluster) = chunk.cluster {
            self.state.set_cluster(Some(Arc::new((*cluster).try_into()?)));
        }
        for node in chunk.nodes {
            self.node(node.try_into()?)?;
        }
        // Registry logins are stored in the same order as their services, so a single pass can
        // match them up. The same is true for older object versions and their objects.
        let (mut logins, mut versions) = (chunk.logins.into_iter().peekable(), chunk.versions.into_iter().peekable());
        for service in chunk.services {
            let mut service = Service::try_from(service)?;
            while let Some(login) = logins.next_if(|login| login.service == service.id.to_bytes()) {
                service.logins.0.push(login.into());
            }
            self.service(service)?;
        }
        for object in chunk.objects {
            let mut object = Object::try_from(object)?;
            while let Some(older) = versions.next_if(|older| older.id == object.id.to_bytes()) {
                object.versions.older.insert(older.version, older.data.into());
            }
            self.object(object)?;
        }
        Arc::make_mut(&mut self.state.certificates).add(chunk.certificate_issuers.map(|it| *it), chunk.host_records);
        for token in chunk.api_tokens {
            let token = ApiToken::try_from(token)?;
            self.state.api_tokens.insert(token.id, Arc::new(token));
        }
        for rule in chunk.login_rules {
            self.state.login_rules.insert(rule.token_id.parse().map_err(ConvertError::from)?, Arc::new(rule));
        }
        if let Some(notify) = chunk.notify {
            self.state.notify.0 = Arc::new(notify);
        }
        for pause in chunk.route_pauses {
            self.state.set_pause(pause);
        }
        for follower in chunk.followers {
            self.state.set_follower(follower);
        }
        for record in chunk.release_records {
            self.state.set_release_record(record);
        }
        for record in chunk.former_services {
            self.state.set_former_service(record);
        }
        for record in chunk.backups {
            self.state.backups.set(record);
        }
        for record in chunk.audit {
            self.state.audit.add(&pb::AuditRecord::decode(record)?);
        }
        for claim in chunk.data_claims {
            let claim = DataClaim::try_from(claim)?;
            self.state.claims.set(claim.key(), Some(Arc::new(claim)));
        }
        chunk.tasks.into_iter().try_for_each(|task| self.task(task.try_into()?))
    }

    /// Returns the complete state. `index` is the Raft index of the last entry that was applied to
    /// this state.
    #[must_use]
    pub fn finish(mut self, index: u64) -> State {
        self.state.index = index;
        self.state
    }

    fn node(&mut self, node: Node) -> Result<(), StateBuildError> {
        let id = node.id;
        let before = self.state.set_node(id, Some(Arc::new(node)));
        before.map_or(Ok(()), |_| Err(StateBuildError::Duplicate { what: format!("node {id}") }))
    }

    fn service(&mut self, service: Service) -> Result<(), StateBuildError> {
        let id = service.id;
        let before = self.state.set_service(id, Some(Arc::new(service)));
        before.map_or(Ok(()), |_| Err(StateBuildError::Duplicate { what: format!("service {id}") }))
    }

    fn object(&mut self, object: Object) -> Result<(), StateBuildError> {
        let (kind, id) = (object.kind(), object.id);
        let before = self.state.objects.set((kind, id), Some(Arc::new(object)));
        before.map_or(Ok(()), |_| Err(StateBuildError::Duplicate { what: format!("{kind} {id}") }))
    }

    fn task(&mut self, task: Task) -> Result<(), StateBuildError> {
        let service = self.state.service(task.service);
        if !service.is_some_and(|service| service.revisions.contains_key(&task.spec_version)) {
            return Err(StateBuildError::UnknownRevision { task: task.id });
        }
        if self.state.tasks.find(task.id).is_some() {
            return Err(StateBuildError::Duplicate { what: format!("task {}", task.id) });
        }
        self.state.insert_task(task);
        Ok(())
    }
}
