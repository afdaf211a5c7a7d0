//! Encodes and decodes the transactions in the Raft log.
//!
//! Encoding has two steps: convert a transaction to a protobuf message, then serialize the message.
//! The conversion can alter a value, and the followers see only the altered value. To get the same
//! state as the followers, the leader does not apply its original transaction. It converts the
//! message back and applies the result. Serialization is lossless, so the leader can use its cached
//! messages and does not need to parse the bytes.
//!
//! An unknown kind of change means that a newer Skep version wrote the entry. A manager that
//! skipped the change would diverge from the other managers. So the manager stops before it applies
//! such an entry.

use prost::Message;

use skep_proto::convert::{ConvertError, required};
use skep_proto::model::{ApiTokenId, FeatureLevel, NodeId, ObjectId, ServiceId, ServiceSpec, TaskId, TokenText};
use skep_proto::pb::{self, change::Change as Wire};

use super::change::{Change, ObservedStatus, TaskPlacement, Transaction};
use super::error::Refusal;

/// Encodes transactions as one log entry.
#[must_use]
pub fn encode(transactions: &[Transaction]) -> Vec<u8> {
    let mut bytes = Vec::new();
    append_encoded(&mut bytes, transactions);
    bytes
}

/// Encodes transactions and appends them to `bytes`, which may already contain an encoded log
/// entry. The result is a single entry with the old transactions followed by the new ones. Returns
/// the new transactions as protobuf messages, which can be passed to [`read_messages`].
pub fn append_encoded(bytes: &mut Vec<u8>, transactions: &[Transaction]) -> Vec<pb::Transaction> {
    let entry = pb::Entry { transactions: transactions.iter().map(Into::into).collect() };
    bytes.reserve(entry.encoded_len());
    entry.encode_raw(bytes);
    entry.transactions
}

/// Decodes the transactions of a log entry. If a transaction cannot be read, the list contains a
/// [`Refusal`] in its place. All managers at the same feature level refuse the same transactions.
///
/// # Errors
/// If the bytes are not a log entry.
pub fn decode(bytes: &[u8]) -> Result<Vec<Result<Transaction, Refusal>>, prost::DecodeError> {
    Ok(read_messages(pb::Entry::decode(bytes)?.transactions))
}

/// Returns whether the bytes of a log entry contain exactly these messages.
#[must_use]
pub(crate) fn has_messages(bytes: &[u8], messages: &[pb::Transaction]) -> bool {
    pb::Entry::decode(bytes).is_ok_and(|entry| entry.transactions == messages)
}

/// Like [`decode`], but takes the entry's protobuf messages instead of its bytes.
#[must_use]
pub(crate) fn read_messages(messages: Vec<pb::Transaction>) -> Vec<Result<Transaction, Refusal>> {
    let read = |transaction: pb::Transaction| {
        if transaction.changes.iter().any(|change| change.change.is_none()) {
            return Err(Refusal::UnknownKind);
        }
        Transaction::try_from(transaction).map_err(|error: ConvertError| Refusal::Unknown(error.to_string()))
    };
    messages.into_iter().map(read).collect()
}

impl From<&Transaction> for pb::Transaction {
    fn from(transaction: &Transaction) -> Self {
        let change = |change| pb::Change { change: Some(Wire::from(change)) };
        Self { changes: transaction.changes.iter().map(change).collect(), at: transaction.at.0 }
    }
}

impl TryFrom<pb::Transaction> for Transaction {
    type Error = ConvertError;

    fn try_from(transaction: pb::Transaction) -> Result<Self, ConvertError> {
        let change = |change: pb::Change| Change::try_from(required(change.change, "change", "known kind of change")?);
        let changes: Result<_, ConvertError> = transaction.changes.into_iter().map(change).collect();
        Ok(Self { changes: changes?, at: skep_proto::model::Moment(transaction.at) })
    }
}

impl From<&Change> for Wire {
    #[expect(clippy::too_many_lines, reason = "a table with one entry for each kind of change")]
    fn from(change: &Change) -> Self {
        match change {
            Change::PutCluster(cluster) => Self::PutCluster(Box::new((&**cluster).into())),
            Change::UseToken(token) => Self::UseToken(pb::TokenUse { token: token.0.clone() }),
            Change::CreateApiToken(token) => Self::CreateApiToken((&**token).into()),
            Change::SetCertificates(change) => Self::SetCertificates(change.0.clone()),
            Change::SetLoginRule(rule) => Self::SetLoginRule(rule.clone()),
            Change::AddLogin { rule, token } => {
                Self::AddLogin(Box::new(pb::RuleLogin { rule: rule.to_bytes(), token: Some((&**token).into()) }))
            }
            Change::RemoveApiToken(id) => Self::RemoveApiToken(id.to_bytes()),
            Change::Audit(batch) => Self::Audit(pb::AuditBatch::clone(batch)),
            Change::SetNotify(record) => Self::SetNotify(Box::new(pb::NotifyState::clone(&record.0))),
            Change::SetRoutePause(pause) => Self::SetRoutePause(pause.clone()),
            Change::SetFollower(follower) => Self::SetFollower(follower.clone()),
            Change::SetReleaseRecord(record) => Self::SetReleaseRecord(record.clone()),
            Change::SetInspectedVolumes(node, sources) => {
                Self::SetInspectedVolumes(pb::InspectedVolumes { node: node.to_bytes(), sources: sources.clone() })
            }
            Change::SetFormerService(record) => Self::SetFormerService(record.clone()),
            Change::PutNode(node) => Self::PutNode(Box::new((&**node).into())),
            Change::SetNodeSpec { node, if_version, spec } => Self::SetNodeSpec(pb::NodeSpecChange {
                r#ref: some_ref(node.to_bytes(), *if_version),
                spec: Some(spec.into()),
            }),
            Change::SetNodeStatus { node, status, description } => Self::SetNodeStatus(pb::NodeStatusChange {
                id: node.to_bytes(),
                status: Some(status.into()),
                description: description.as_deref().map(Into::into),
            }),
            Change::RemoveNode { node, if_version } => Self::RemoveNode(new_ref(node.to_bytes(), *if_version)),
            Change::CreateService { service, spec } => Self::CreateService(create_service(*service, spec)),
            Change::UpdateService { service, if_version, spec } => Self::UpdateService(Box::new(pb::ServiceUpdate {
                r#ref: some_ref(service.to_bytes(), *if_version),
                spec: Some((&**spec).into()),
            })),
            Change::RollbackService { service, if_version, to, cause, keeps_replicas } => {
                Self::RollbackService(pb::ServiceRollback {
                    r#ref: some_ref(service.to_bytes(), *if_version),
                    to: *to,
                    cause: cause.as_ref().map(Into::into),
                    keeps_replicas: *keeps_replicas,
                })
            }
            Change::ScaleService { service, if_version, replicas, reason } => Self::ScaleService(pb::ServiceScale {
                r#ref: some_ref(service.to_bytes(), *if_version),
                replicas: *replicas,
                reason: reason.clone(),
            }),
            Change::RemoveService { service, if_version } => {
                Self::RemoveService(new_ref(service.to_bytes(), *if_version))
            }
            Change::SetServicePorts { service, if_version, ports } => Self::SetServicePorts(pb::ServicePorts {
                r#ref: some_ref(service.to_bytes(), *if_version),
                ports: ports.iter().map(Into::into).collect(),
            }),
            Change::SetUpdateStatus { service, if_version, status } => Self::SetUpdateStatus(pb::ServiceUpdateStatus {
                r#ref: some_ref(service.to_bytes(), *if_version),
                status: status.as_ref().map(Into::into),
            }),
            Change::SetJobStatus { service, if_version, status } => Self::SetJobStatus(pb::ServiceJobStatus {
                r#ref: some_ref(service.to_bytes(), *if_version),
                status: Some((&**status).into()),
            }),
            Change::SetMoveStatus { service, if_version, status } => Self::SetMoveStatus(pb::ServiceMoveStatus {
                r#ref: some_ref(service.to_bytes(), *if_version),
                status: Some(status.into()),
            }),
            Change::PreemptTask { task, if_version } => Self::PreemptTask(new_ref(task.to_bytes(), *if_version)),
            Change::SetBackupRecord(record) => Self::SetBackupRecord(record.clone()),
            Change::SetVolumeMove(next) => Self::SetVolumeMove(Box::new((&**next).into())),
            Change::SetDataClaims(claims) => {
                Self::SetDataClaims(pb::DataClaims { claims: claims.iter().map(Into::into).collect() })
            }
            Change::UpdateClaims(updates) => {
                Self::UpdateClaims(pb::ClaimUpdates { updates: updates.iter().map(Into::into).collect() })
            }
            Change::SetAttachment(node, container) => Self::SetAttachment(pb::NodeAttachment {
                node: node.to_bytes(),
                container: Some((&**container).into()),
            }),
            Change::SetRegistryLogin { service, login } => Self::SetRegistryLogin(login.stored(service.to_bytes())),
            Change::AddObjectVersion { id, if_version, content } => Self::AddObjectVersion(pb::NewObjectVersion {
                r#ref: some_ref(id.to_bytes(), *if_version),
                data: content.data.to_vec(),
            }),
            Change::CreateTask(task) => Self::CreateTask((&**task).into()),
            Change::SetDesired { task, if_version, desired } => Self::SetDesired(pb::DesiredStateChange {
                r#ref: some_ref(task.to_bytes(), *if_version),
                desired: pb::DesiredState::from(*desired).into(),
            }),
            Change::Assign(placed) => Self::Assign(pb::Assign { placed: placed.iter().map(Into::into).collect() }),
            Change::Report(reported) => {
                Self::Report(pb::Report { reported: reported.iter().map(Into::into).collect() })
            }
            Change::RemoveTask { task, if_version } => Self::RemoveTask(new_ref(task.to_bytes(), *if_version)),
            Change::RaiseFeatureLevel(level) => Self::RaiseFeatureLevel(level.0),
            Change::CreateObject { id, spec } => {
                Self::CreateObject(pb::ObjectCreation { id: id.to_bytes(), spec: Some((&**spec).into()) })
            }
            Change::SetObjectLabels { id, if_version, labels } => Self::SetObjectLabels(pb::ObjectLabels {
                r#ref: Some(new_ref(id.to_bytes(), *if_version)),
                labels: labels.clone(),
            }),
            Change::ChangeStack { id, if_version, change } => Self::ChangeStack(Box::new(pb::StackUpdate {
                r#ref: Some(new_ref(id.to_bytes(), *if_version)),
                change: Some(pb::StackChange::clone(change)),
            })),
            Change::RemoveObject { id, if_version } => Self::RemoveObject(new_ref(id.to_bytes(), *if_version)),
        }
    }
}

impl TryFrom<Wire> for Change {
    type Error = ConvertError;

    fn try_from(wire: Wire) -> Result<Self, ConvertError> {
        Ok(match wire {
            Wire::PutCluster(cluster) => Self::PutCluster(Box::new((*cluster).try_into()?)),
            Wire::UseToken(wire) => Self::UseToken(TokenText(wire.token)),
            Wire::SetBackupRecord(record) => Self::SetBackupRecord(record),
            Wire::SetVolumeMove(next) => Self::SetVolumeMove(Box::new((*next).try_into()?)),
            Wire::SetDataClaims(wire) => {
                Self::SetDataClaims(wire.claims.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?)
            }
            Wire::UpdateClaims(wire) => {
                Self::UpdateClaims(wire.updates.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?)
            }
            Wire::SetAttachment(change) => set_attachment(change)?,
            Wire::SetRegistryLogin(stored) => Self::SetRegistryLogin {
                service: ServiceId::from_bytes(&stored.service)?,
                login: Box::new(stored.into()),
            },
            Wire::AddObjectVersion(change) => add_object_version(change)?,
            Wire::CreateApiToken(token) => Self::CreateApiToken(Box::new(token.try_into()?)),
            Wire::SetCertificates(update) => Self::certificates(*update),
            Wire::SetLoginRule(rule) => Self::SetLoginRule(rule),
            Wire::AddLogin(login) => Self::AddLogin {
                rule: ApiTokenId::from_bytes(&login.rule)?,
                token: Box::new(login.token.unwrap_or_default().try_into()?),
            },
            Wire::RemoveApiToken(id) => Self::RemoveApiToken(ApiTokenId::from_bytes(&id)?),
            Wire::Audit(batch) => Self::Audit(Box::new(batch)),
            Wire::SetNotify(state) => Self::notify(*state),
            Wire::SetRoutePause(pause) => Self::SetRoutePause(pause),
            Wire::SetFollower(follower) => Self::SetFollower(follower),
            Wire::SetReleaseRecord(record) => Self::SetReleaseRecord(record),
            Wire::SetInspectedVolumes(it) => Self::SetInspectedVolumes(NodeId::from_bytes(&it.node)?, it.sources),
            Wire::SetFormerService(record) => Self::SetFormerService(record),
            Wire::PutNode(node) => Self::PutNode(Box::new((*node).try_into()?)),
            Wire::SetNodeSpec(change) => set_node_spec(change)?,
            Wire::SetNodeStatus(change) => set_node_status(change)?,
            Wire::RemoveNode(node) => {
                Self::RemoveNode { node: NodeId::from_bytes(&node.id)?, if_version: node.if_version }
            }
            Wire::CreateService(service) => read_new_service(*service)?,
            Wire::UpdateService(update) => update_service(*update)?,
            Wire::RollbackService(rollback) => rollback_service(rollback)?,
            Wire::ScaleService(scale) => scale_service(scale)?,
            Wire::RemoveService(service) => {
                Self::RemoveService { service: ServiceId::from_bytes(&service.id)?, if_version: service.if_version }
            }
            Wire::SetServicePorts(ports) => set_service_ports(ports)?,
            Wire::SetUpdateStatus(status) => set_update_status(status)?,
            Wire::SetJobStatus(status) => set_job_status(status)?,
            Wire::SetMoveStatus(status) => set_move_status(status)?,
            Wire::PreemptTask(it) => Self::PreemptTask { task: TaskId::from_bytes(&it.id)?, if_version: it.if_version },
            Wire::CreateTask(task) => Self::CreateTask(Box::new(task.try_into()?)),
            Wire::SetDesired(desire) => set_desired(desire)?,
            Wire::Assign(assign) => Self::Assign(each(assign.placed, placed)?),
            Wire::Report(report) => Self::Report(each(report.reported, reported)?),
            Wire::RemoveTask(task) => {
                Self::RemoveTask { task: TaskId::from_bytes(&task.id)?, if_version: task.if_version }
            }
            Wire::RaiseFeatureLevel(level) => Self::RaiseFeatureLevel(FeatureLevel(level)),
            Wire::CreateObject(object) => Self::CreateObject {
                id: ObjectId::from_bytes(&object.id)?,
                spec: Box::new(required(object.spec, "object", "spec")?.try_into()?),
            },
            Wire::SetObjectLabels(change) => set_object_labels(change)?,
            Wire::ChangeStack(update) => change_stack(*update)?,
            Wire::RemoveObject(object) => {
                Self::RemoveObject { id: ObjectId::from_bytes(&object.id)?, if_version: object.if_version }
            }
        })
    }
}

/// Encodes a new service, which consists only of an id and a spec.
fn create_service(id: ServiceId, spec: &ServiceSpec) -> Box<pb::ServiceCreation> {
    let meta = pb::Meta { id: id.to_bytes(), ..pb::Meta::default() };
    Box::new(pb::ServiceCreation { meta: Some(meta), spec: Some(spec.into()) })
}

fn read_new_service(wire: pb::ServiceCreation) -> Result<Change, ConvertError> {
    let id = required(wire.meta, "service", "meta")?.id;
    let spec = Box::new(required(wire.spec, "service", "spec")?.try_into()?);
    Ok(Change::CreateService { service: ServiceId::from_bytes(&id)?, spec })
}

impl From<&TaskPlacement> for pb::TaskPlacement {
    fn from(placed: &TaskPlacement) -> Self {
        let (task, node) = (placed.task.to_bytes(), placed.node.to_bytes());
        Self { task, if_version: placed.if_version, node }
    }
}

impl From<&ObservedStatus> for pb::ObservedStatus {
    fn from(reported: &ObservedStatus) -> Self {
        let node = reported.node.map(NodeId::to_bytes).unwrap_or_default();
        Self { task: reported.task.to_bytes(), node, status: Some((&reported.status).into()) }
    }
}

fn placed(wire: pb::TaskPlacement) -> Result<TaskPlacement, ConvertError> {
    let (task, node) = (TaskId::from_bytes(&wire.task)?, NodeId::from_bytes(&wire.node)?);
    Ok(TaskPlacement { task, if_version: wire.if_version, node })
}

fn reported(wire: pb::ObservedStatus) -> Result<ObservedStatus, ConvertError> {
    let node = if wire.node.is_empty() { None } else { Some(NodeId::from_bytes(&wire.node)?) };
    let status = required(wire.status, "report", "status")?.try_into()?;
    Ok(ObservedStatus { task: TaskId::from_bytes(&wire.task)?, node, status })
}

fn set_node_spec(wire: pb::NodeSpecChange) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let spec = required(wire.spec, "node change", "spec")?.try_into()?;
    Ok(Change::SetNodeSpec { node: NodeId::from_bytes(&id)?, if_version, spec })
}

fn set_node_status(wire: pb::NodeStatusChange) -> Result<Change, ConvertError> {
    let status = required(wire.status, "node change", "status")?.try_into()?;
    let description = wire.description.map(|description| Box::new(description.into()));
    Ok(Change::SetNodeStatus { node: NodeId::from_bytes(&wire.id)?, status, description })
}

fn update_service(wire: pb::ServiceUpdate) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let spec = Box::new(required(wire.spec, "service change", "spec")?.try_into()?);
    Ok(Change::UpdateService { service: ServiceId::from_bytes(&id)?, if_version, spec })
}

fn rollback_service(wire: pb::ServiceRollback) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let cause = wire.cause.map(TryInto::try_into).transpose()?;
    Ok(Change::RollbackService {
        service: ServiceId::from_bytes(&id)?,
        if_version,
        to: wire.to,
        cause,
        keeps_replicas: wire.keeps_replicas,
    })
}

fn scale_service(wire: pb::ServiceScale) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let service = ServiceId::from_bytes(&id)?;
    Ok(Change::ScaleService { service, if_version, replicas: wire.replicas, reason: wire.reason })
}

fn set_service_ports(wire: pb::ServicePorts) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let ports = each(wire.ports, TryInto::try_into)?;
    Ok(Change::SetServicePorts { service: ServiceId::from_bytes(&id)?, if_version, ports })
}

fn set_update_status(wire: pb::ServiceUpdateStatus) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let status = wire.status.map(TryInto::try_into).transpose()?;
    Ok(Change::SetUpdateStatus { service: ServiceId::from_bytes(&id)?, if_version, status })
}

fn add_object_version(wire: pb::NewObjectVersion) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let content = skep_proto::model::FileContent { data: wire.data.into(), is_template: false };
    Ok(Change::AddObjectVersion { id: ObjectId::from_bytes(&id)?, if_version, content })
}

fn change_stack(wire: pb::StackUpdate) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let change = Box::new(required(wire.change, "update of a stack", "change")?);
    Ok(Change::ChangeStack { id: ObjectId::from_bytes(&id)?, if_version, change })
}

fn set_object_labels(wire: pb::ObjectLabels) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    Ok(Change::SetObjectLabels { id: ObjectId::from_bytes(&id)?, if_version, labels: wire.labels })
}

fn set_job_status(wire: pb::ServiceJobStatus) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let status = Box::new(required(wire.status, "job change", "status")?.try_into()?);
    Ok(Change::SetJobStatus { service: ServiceId::from_bytes(&id)?, if_version, status })
}

fn set_move_status(wire: pb::ServiceMoveStatus) -> Result<Change, ConvertError> {
    let (id, if_version) = read_ref(wire.r#ref)?;
    let status = required(wire.status, "move", "status")?.into();
    Ok(Change::SetMoveStatus { service: ServiceId::from_bytes(&id)?, if_version, status })
}

fn set_desired(wire: pb::DesiredStateChange) -> Result<Change, ConvertError> {
    let desired = wire.desired().try_into()?;
    let (id, if_version) = read_ref(wire.r#ref)?;
    Ok(Change::SetDesired { task: TaskId::from_bytes(&id)?, if_version, desired })
}

fn each<A, B>(items: Vec<A>, read: impl Fn(A) -> Result<B, ConvertError>) -> Result<Vec<B>, ConvertError> {
    items.into_iter().map(read).collect()
}

fn new_ref(id: Vec<u8>, if_version: u64) -> pb::Ref {
    pb::Ref { id, if_version }
}

fn some_ref(id: Vec<u8>, if_version: u64) -> Option<pb::Ref> {
    Some(new_ref(id, if_version))
}

fn read_ref(wire: Option<pb::Ref>) -> Result<(Vec<u8>, u64), ConvertError> {
    required(wire, "change", "ref").map(|wire| (wire.id, wire.if_version))
}

fn set_attachment(wire: pb::NodeAttachment) -> Result<Change, ConvertError> {
    let container = required(wire.container, "attachment", "container")?.try_into()?;
    Ok(Change::SetAttachment(NodeId::from_bytes(&wire.node)?, Box::new(container)))
}
