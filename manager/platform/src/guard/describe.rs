//! Describes a transaction for the audit log. The text has names, but no confidential values.

use std::collections::BTreeSet;

use skep_manager_swarm::data::LastUses;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{ApiToken, ClusterSpec, Mode, NodeId, NodeSpec, ObjectSpec, ServiceId, ServiceSpec};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{AuditBatch, AuditKind, AuditRecord, StackChange};

use super::backlog::bounded;
use super::changes::any_object;
use skep_manager_state::store::{Change, State, Transaction};

/// Returns a record with the fields `object`, `stack` and `detail`.
pub(super) fn describe(state: &State, changes: &[Change]) -> AuditRecord {
    // A change of an image removes its object and creates it again.
    let is_created = |old| changes.iter().any(|it| matches!(it, Change::CreateObject { id, .. } if id == old));
    let lasting = changes.iter().filter(|it| !matches!(it, Change::RemoveObject { id, .. } if is_created(id)));
    let mut parts =
        lasting.filter(|it| !is_note_of_removal(state, it, changes)).filter_map(|change| part(state, change));
    let mut record = match changes.last() {
        Some(Change::ChangeStack { change, .. }) => {
            about(format!("stack {}", change.name), Some(&change.name), stack_detail(state, change))
        }
        Some(Change::SetFormerService(it)) => parts.next().unwrap_or_else(|| {
            about(format!("stack {}", it.stack), Some(&it.stack), "goes on without removed services")
        }),
        _ => parts.next().unwrap_or_default(),
    };
    for part in parts {
        record.detail += &format!("; {}: {}", part.object, part.detail);
    }
    record
}

/// Returns whether a change only stores which data a service has used last, because it is removed. No user chose that.
fn is_note_of_removal(state: &State, change: &Change, changes: &[Change]) -> bool {
    let Change::SetDataClaims(claims) = change else { return false };
    let owner = claims.first().and_then(|claim| state.service_by_name(&claim.service));
    let removal = owner.map(|it| state.service_removal(it)).unwrap_or_default();
    removal.contains(change) && removal.iter().all(|it| changes.contains(it))
}

/// Returns the records of a transaction. Each backup job has its own, because it may concern another stack.
pub(super) fn records(state: &State, changes: &[Change]) -> Vec<AuditRecord> {
    let is_job =
        |change: &Change| matches!(change, Change::SetBackupRecord(it) if matches!(it.record, Some(Record::Job(_))));
    if changes.len() > 1 && changes.iter().all(is_job) {
        return changes.iter().filter_map(|change| part(state, change)).collect();
    }
    vec![describe(state, changes)]
}

/// Names the revision of a change, and the services whose change waits for their dependencies.
fn stack_detail(state: &State, change: &StackChange) -> String {
    let stored = state.stack(&change.name).and_then(|(_, stack)| stack.revisions.last());
    let Some(revision) = change.added.last().or(stored.filter(|_| !change.forgets_history)) else {
        return "removed".to_owned();
    };
    let mut detail = format!("revision {}", revision.number);
    let deferred = change.rollout.iter().flat_map(|rollout| &rollout.deferred);
    for service in deferred.filter_map(|it| state.service(ServiceId::from_bytes(&it.id).ok()?)) {
        detail += &format!("; service {}: waits for its turn", service.spec.name);
    }
    detail
}

/// Returns the change that records a decision of the leader itself.
pub(crate) fn leader_record(state: &State, action: &str, transaction: &Transaction) -> Change {
    by_leader(action, AuditRecord { at: transaction.at.0, ..describe(state, &transaction.changes) })
}

/// Like [`leader_record`], for a decision that its changes do not describe.
pub(crate) fn leader_note(action: &str, object: String, stack: &str, detail: &str) -> Change {
    by_leader(action, AuditRecord { at: skep_manager_state::sys::now().0, ..about(object, Some(stack), detail) })
}

fn by_leader(action: &str, record: AuditRecord) -> Change {
    let (kind, actor, action) = (AuditKind::Change.into(), "leader".to_owned(), action.to_owned());
    let record = bounded(AuditRecord { kind, actor, action, ..record });
    let batch = AuditBatch { records: vec![record], ..Default::default() };
    Change::Audit(Box::new(batch))
}

pub(super) fn hostname(state: &State, id: NodeId) -> String {
    let name = state.node(id).map(|node| &node.description.hostname).filter(|name| !name.is_empty());
    name.cloned().unwrap_or_else(|| id.to_string())
}

fn about(object: String, stack: Option<&str>, detail: impl Into<String>) -> AuditRecord {
    AuditRecord { object, stack: stack.unwrap_or_default().to_owned(), detail: detail.into(), ..Default::default() }
}

#[expect(clippy::too_many_lines, reason = "one table, with an arm for each kind of change")]
fn part(state: &State, change: &Change) -> Option<AuditRecord> {
    let of_spec = |it: &ServiceSpec, detail: &str| about(format!("service {}", it.name), stack_of(&it.labels), detail);
    let service = |id, detail: &str| Some(of_spec(&state.service(id)?.spec, detail));
    let of_object =
        |it: &ObjectSpec, detail| about(format!("{} {}", it.content.kind(), it.name), stack_of(&it.labels), detail);
    let object = |id, detail| Some(of_object(&any_object(state, id)?.spec, detail));
    let node = |id, detail: &str| Some(about(format!("node {}", hostname(state, id)), None, detail));
    match change {
        Change::CreateService { spec, .. } => {
            Some(of_spec(spec, &format!("created with {}", spec.task.container.image)))
        }
        Change::UpdateService { service: id, spec, .. } => service(*id, &differences(&state.service(*id)?.spec, spec)),
        Change::RollbackService { service: id, to, .. } => service(*id, &format!("back to version {to}")),
        Change::ScaleService { service: id, replicas, .. } => service(*id, &format!("replicas {replicas}")),
        Change::RemoveService { service: id, .. } => service(*id, "removed"),
        Change::SetUpdateStatus { service: id, status, .. } => {
            service(*id, status.as_ref().map_or("", |it| &it.message))
        }
        Change::SetJobStatus { service: id, .. } => service(*id, "new run"),
        Change::SetRegistryLogin { service: id, .. } => service(*id, "registry login"),
        Change::CreateTask(task) => service(task.service, "task moved"),
        Change::CreateObject { spec, .. } => Some(match spec.content.image() {
            Some(image) => about(
                format!("image {}", image.repository),
                None,
                format!("{} has the tags {:?}", image.digest(), image.tags.keys()),
            ),
            None => of_object(spec, "created"),
        }),
        Change::SetObjectLabels { id, labels, .. } if any_object(state, *id)?.spec.labels == *labels => {
            object(*id, "unchanged")
        }
        Change::SetObjectLabels { id, .. } => object(*id, "labels"),
        Change::AddObjectVersion { id, .. } => object(*id, "new version"),
        Change::RemoveObject { id, .. } => object(*id, "removed"),
        Change::PutNode(it) => node(it.id, &node_settings(&it.spec)),
        Change::SetNodeSpec { node: id, spec, .. } => node(*id, &node_settings(spec)),
        Change::RemoveNode { node: id, .. } => node(*id, "removed"),
        Change::PutCluster(new) if new.edge != state.edge_settings() => {
            Some(about("swarm".to_owned(), None, "settings of the edge".to_owned()))
        }
        Change::PutCluster(new) => {
            let detail = state.cluster().map(|old| swarm_settings(&old.spec, &new.spec));
            Some(about("swarm".to_owned(), None, detail.unwrap_or_default()))
        }
        Change::SetNotify(it) => Some(about(
            "swarm".to_owned(),
            None,
            if it.0.url.is_empty() { "notifications off" } else { "URL for notifications" },
        )),
        Change::SetRoutePause(it) => Some(about(
            if it.host.is_empty() { format!("stack {}", it.stack) } else { format!("host {}", it.host) },
            Some(&it.stack),
            if it.is_ended { "routes resumed" } else { "routes paused" },
        )),
        Change::SetFollower(follower) => follower_part(state, follower),
        Change::SetCertificates(change) => certificate_part(state, &change.0),
        Change::SetBackupRecord(record) => super::backups::describe(state, record),
        Change::SetVolumeMove(it) => {
            let way = format!("from {} to {}", hostname(state, it.source), hostname(state, it.target));
            Some(about(format!("volume {}", it.volumes.join(",")), None, way))
        }
        Change::SetDataClaims(claims) => {
            let claim = claims.last()?;
            let stack = Some(claim.stack.as_str()).filter(|stack| !stack.is_empty());
            let choices: Vec<String> = claims.iter().map(data_choice).collect();
            Some(about(format!("service {}", claim.service), stack, choices.join(", ")))
        }
        Change::CreateApiToken(token) => Some(about(format!("token {}", token.name), None, token_flags(token))),
        Change::SetLoginRule(stored) => {
            let rule = stored.rule.as_ref()?;
            let detail = format!("--issuer {} --claim {}", rule.issuer, rule.claims.join(" --claim "));
            Some(about(format!("token {}", rule.name), None, detail))
        }
        Change::RemoveApiToken(id) => {
            let name = &state.api_token(*id)?.name;
            // Only the deploy of a follower has such a token, and cannot go on without it.
            Some(match name.strip_prefix(skep_proto::model::follow::TOKEN_PREFIX) {
                Some(stack) => about(format!("stack {stack}"), Some(stack), "build and deploy ended"),
                None => about(format!("token {name}"), None, "removed"),
            })
        }
        _ => None,
    }
}

fn follower_part(state: &State, follower: &skep_proto::pb::Follower) -> Option<AuditRecord> {
    let detail = match state.follower(&follower.name) {
        _ if follower.is_removed => "removed".to_owned(),
        Some(old) if old.asked == follower.asked => return None,
        Some(old) if old.pauses.len() < follower.pauses.len() => "paused".to_owned(),
        Some(old) if old.pauses.len() > follower.pauses.len() => "resumed".to_owned(),
        Some(old) if old.stacks.iter().zip(&follower.stacks).any(|(old, new)| old.cancelled_by < new.cancelled_by) => {
            "cancelled".to_owned()
        }
        Some(old) if old.spec == follower.spec && old.variable_changes != follower.variable_changes => {
            let new = follower.variable_changes.iter().filter(|(name, it)| old.variable_changes.get(*name) != Some(it));
            format!("variables {}", Vec::from_iter(new.map(|(name, _)| name.as_str())).join(", "))
        }
        Some(old) if (&old.spec, &old.secrets) == (&follower.spec, &follower.secrets) => "look now".to_owned(),
        _ => {
            let flags = Vec::from_iter(follower.spec().allowed.iter().map(|it| format!(" --allow {it}")));
            follower.spec().address() + &flags.concat()
        }
    };
    Some(about(format!("follower {}", follower.name), Some(&follower.name), detail))
}

fn certificate_part(state: &State, update: &skep_proto::pb::CertificateUpdate) -> Option<AuditRecord> {
    if let Some(acme) = update.issuers.as_ref().and_then(|issuers| issuers.acme.as_ref()) {
        return Some(about("swarm".to_owned(), None, format!("settings of ACME {}", acme.directory)));
    }
    let host = update.hosts.first()?.host.as_str();
    let (service, _) = state.routes().find(|(_, route)| route.hosts().any(|it| it == host))?;
    Some(about(format!("host {host}"), stack_of(&service.spec.labels), "new try"))
}

fn data_choice(claim: &skep_manager_state::store::DataClaim) -> String {
    let source = skep_proto::model::data::source_text(&claim.source);
    let place = if claim.hostname.is_empty() { String::new() } else { format!(" on {}", claim.hostname) };
    match claim.is_filled() {
        _ if !claim.rival.is_empty() => format!("waits until {} leaves {source}", claim.rival),
        _ if !claim.partners.is_empty() => format!("writes {source} beside {}", claim.partners.join(" and ")),
        true => format!("uses the copy of {source}{place}"),
        false => format!("starts without its data in {source}{place}"),
    }
}

/// Names the settings of the swarm that differ.
fn swarm_settings(old: &ClusterSpec, new: &ClusterSpec) -> String {
    let mut words = Vec::new();
    for (verb, with, without) in [("deny", new, old), ("allow", old, new)] {
        let changed = with.denied.iter().filter(|option| without.denied.iter().all(|other| other != *option));
        words.extend(changed.map(|option| format!("{verb} {option}")));
    }
    let settings = [
        (old.autolock != new.autolock, format!("autolock {}", new.autolock)),
        (old.task_history_limit != new.task_history_limit, format!("task history limit {}", new.task_history_limit)),
        (old.heartbeat != new.heartbeat, format!("heartbeat {:?}", new.heartbeat)),
        (old.daemon_grace != new.daemon_grace, format!("daemon grace {:?}", new.daemon_grace)),
        (old.certificate_life != new.certificate_life, format!("certificate expiry {:?}", new.certificate_life)),
        (old.declines_automatic_target != new.declines_automatic_target, "automatic backup target".to_owned()),
        (old.encryption != new.encryption, format!("data path encryption {:?}", new.encryption).to_lowercase()),
        (old.raft != new.raft, "Raft timing".to_owned()),
        (old.snapshots != new.snapshots, "snapshots".to_owned()),
        (old.overlay != new.overlay, "overlay settings".to_owned()),
    ];
    words.extend(settings.into_iter().filter(|(differs, _)| *differs).map(|(_, text)| text));
    words.join(", ")
}

fn node_settings(spec: &NodeSpec) -> String {
    let labels = spec.labels.keys().map(|key| format!(", label {key}")).collect::<String>();
    format!("{:?}, {:?}", spec.role, spec.availability).to_lowercase() + &labels
}

fn token_flags(ApiToken { rights, created_at, expires_at, .. }: &ApiToken) -> String {
    let stacks = rights.stacks.iter().map(|stack| format!(" --stack {stack}"));
    let expiry = expires_at.map(|end| format!(" --expires {}s", end.since(*created_at).as_secs()));
    let flags: String = stacks.chain(expiry).chain(rights.allowed.iter().map(|it| format!(" --allow {it}"))).collect();
    format!("created with --role {}{flags}{}", rights.role, if rights.exec { " --allow-exec" } else { "" })
}

/// Names the parts in which two specs differ.
fn differences(old: &ServiceSpec, new: &ServiceSpec) -> String {
    // Each named part is copied, so the remaining difference is the other settings.
    let (mut rest, mut words) = (old.clone(), Vec::new());
    macro_rules! compare {
        ($($($field:ident).+ => $text:expr;)*) => {$(
            if rest.$($field).+ != new.$($field).+ {
                rest.$($field).+.clone_from(&new.$($field).+);
                words.push(String::from($text));
            }
        )*};
    }
    compare! {
        task.container.image => format!("image {} -> {}", old.task.container.image, new.task.container.image);
        task.container.image_digest => "image content";
        mode => match (old.mode, new.mode) {
            (Mode::Replicated { replicas: from }, Mode::Replicated { replicas }) => format!("replicas {from} -> {replicas}"),
            _ => "replicas".to_owned(),
        };
        task.force_update => "restart";
        task.container.env => format!("variables {}", changed_names(&old.task.container.env, &new.task.container.env));
        task.container.command => "entrypoint";
        task.container.args => "command";
        task.container.mounts => "mounts";
        task.container.secrets => "secrets";
        task.container.configs => "configs";
        task.container.privileges => "privileges";
        task.container.cap_add => "capabilities";
        task.networks => "networks";
        task.placement => "placement";
        ports => "ports";
        routes => "routes";
        labels => "labels";
    }
    if rest != *new {
        words.push("other settings".to_owned());
    }
    if words.is_empty() { "the same spec".to_owned() } else { words.join(", ") }
}

fn changed_names(old: &[String], new: &[String]) -> String {
    let [old, new] = [old, new].map(BTreeSet::from_iter);
    let names: BTreeSet<&str> = old.symmetric_difference(&new).filter_map(|it| Some(it.split_once('=')?.0)).collect();
    Vec::from_iter(names).join(" ")
}
