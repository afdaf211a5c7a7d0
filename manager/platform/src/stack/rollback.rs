//! Plans the rollback of a stack to an earlier revision.

use prost::Message;
use skep_proto::model::{Moment, RestartCondition, RunState, Seed, Service, ServiceSpec};
use skep_proto::pb;

use super::database_image;
use super::draft::{StackDraft, StackTransaction, keep_scaled_replicas};
use super::objects::used_by;
use super::revision::without_counters;
use super::rollback_target::{DefaultTarget, RollbackDoubt, default_target};
use crate::images::records::lost_image;
use crate::releases::can_keep_replicas;
use crate::releases::steps::{current_run, step_names};
use skep_manager_state::store::{Change, State, put_login};
use skep_manager_swarm::data::review::{SpecChange, SpecOrigin};
use skep_manager_swarm::requests::ApiError;
use skep_manager_swarm::requests::confine::stack_mark;
use skep_manager_swarm::requests::rollout::{RolloutError, differs_only_by_force};

/// Plans a rollback that a user has requested.
///
/// # Errors
/// If the revision is not in the stack history, or has failed.
pub fn rollback(
    state: &State,
    request: &pb::RollbackStackRequest,
    now: Moment,
    seed: Seed,
) -> Result<StackTransaction, ApiError> {
    let refuse = |problem: String| ApiError::Stack { action: "roll back", name: request.name.clone(), problem };
    let draft = StackDraft::new(state, &request.name, seed).without_known_notices();
    let stack =
        draft.history().ok_or_else(|| refuse("it has no history; only `skep stack deploy` records one".to_owned()))?;
    let (name, see) = (&request.name, format!("see `skep stack history {}`", request.name));
    let target = match request.revision {
        0 => match default_target(state, name, stack) {
            DefaultTarget { revision: Some(target), doubt: None } => target,
            DefaultTarget { revision: Some(target), doubt: Some(doubt) } => {
                let command = format!("skep stack rollback --to {} {name}", target.number);
                return Err(refuse(format!("{doubt}; `{command}` returns to the release before the one that runs")));
            }
            DefaultTarget { revision: None, doubt: Some(doubt @ RollbackDoubt::Repeated) } => {
                return Err(refuse(format!("{doubt}, and no release is older; {see}, and name a revision with --to")));
            }
            DefaultTarget { revision: None, .. } => {
                let changed = stack
                    .revisions
                    .last()
                    .filter(|it| it.state() == pb::StackState::Completed && draft.has_changed_since(it));
                let undo = |it: &pb::StackRevision| {
                    format!("`skep stack rollback --to {} {name}` undoes the changes by hand", it.number)
                };
                return Err(refuse(format!("no earlier release was completed; {}", changed.map_or(see, undo))));
            }
        },
        number => {
            let found = stack.revisions.iter().find(|revision| revision.number == number);
            found.ok_or_else(|| refuse(format!("its history has no revision {number}; {see}")))?
        }
    };
    if let Some(fault) = fault_of(target) {
        return Err(refuse(format!(
            "revision {} {fault}; choose a completed one from `skep stack history {}`, or deploy its files again",
            target.number, request.name
        )));
    }
    Ok(restore(draft, target, now, None))
}

/// Returns why a rollback must not lead to a revision.
fn fault_of(target: &pb::StackRevision) -> Option<&'static str> {
    let has_steps = target.origin() == pb::StackOrigin::Deploy && !step_names(&target.dependencies).is_empty();
    match target.state() {
        pb::StackState::Completed => None,
        pb::StackState::Failed | pb::StackState::RolledBack => Some("has failed"),
        pb::StackState::Deploying | pb::StackState::Replaced => {
            has_steps.then_some("was not finished, so its migrations may not have run")
        }
    }
}

/// How a user ends the confinement that a rollback keeps.
const RELEASE: &str = "\"x-skep: {confine: false}\" in a deploy releases it";

/// Returns the revision that a rollback to `target` adds.
fn restoring(target: &pb::StackRevision, now: Moment) -> pb::StackRevision {
    let (origin, dependencies) = (pb::StackOrigin::Rollback.into(), target.dependencies.clone());
    let (restores, commit) = (target.number, target.commit.clone());
    pb::StackRevision { created_at: now.0, origin, restores, commit, dependencies, ..Default::default() }
}

/// Plans the changes that restore the services of the target revision. The optional argument
/// `ended` is the outcome to record for the current revision.
pub(super) fn restore(
    mut draft: StackDraft<'_>,
    target: &pb::StackRevision,
    now: Moment,
    mut ended: Option<pb::StackOutcome>,
) -> StackTransaction {
    let state = draft.state;
    let steps = step_names(&target.dependencies);
    // A deploy that confines a stack may fail for this very reason, so its own rollback returns to the earlier state.
    let mark = stack_mark(state, draft.name).filter(|_| ended.is_none());
    let specs = pb::StackSnapshot::decode(target.snapshot.clone()).map(|snapshot| snapshot.services);
    for spec in specs.inspect_err(|error| draft.refuse("", error)).unwrap_or_default() {
        let name = spec.name.clone();
        let Ok(mut spec) = ServiceSpec::try_from(spec).inspect_err(|error| draft.refuse(&name, error)) else {
            continue;
        };
        for (kind, id) in used_by(&spec).filter(|(kind, id)| state.object(*kind, *id).is_none()) {
            draft.problem(
                &name,
                format!("find the {kind} {id}, which was removed; deploy the earlier file instead"),
                true,
            );
        }
        let live = draft.live.get(&spec.name.folded()).copied();
        let skipped = if ended.is_none() { database_image::keep(state, &mut spec) } else { None };
        if let Some(image) = lost_image(state, &spec, live.map(|live| &live.spec)).filter(|_| ended.is_none()) {
            draft.refuse(&name, &RolloutError::LostImage { name: name.clone(), image });
        }
        let stays_confined = mark.is_some() && !spec.task.is_confined();
        if let Some(mark) = &mark {
            mark.write(&mut spec.task.container.labels);
        }
        if let Some(follower) = state.follower_of(draft.name) {
            put_login(follower.spec(), &mut spec.routes);
        }
        keep_scaled_replicas(live.map(last_autoscaled_spec), &mut spec);
        if ended.is_none() {
            if let Some(live) = live.filter(|live| can_keep_replicas(state, &live.spec, &spec)) {
                spec.mode = live.spec.mode;
            }
            draft.keep_open_ports(&mut spec);
        }
        // Revisions of earlier releases have their steps as services.
        if steps.contains(name.as_str()) && spec.task.restart.condition != RestartCondition::Any {
            draft.make_job(&mut spec);
        }
        draft.keep_start_first(&mut spec, target);
        if let Some(live) = live.filter(|live| stays(&draft, (live, &spec), target, ended.is_some())) {
            spec = live.spec.clone();
        }
        draft.put_service(spec);
        if stays_confined {
            draft.notice_for(&name, &format!("service {name} stays confined; {RELEASE}"));
        }
        if let Some(image) = skipped {
            draft.notice_for(&name, &image.earlier());
        }
    }
    let is_repeated = draft.newest().is_some_and(|it| it.restores == target.number);
    if ended.is_some() || is_repeated {
        let kept = keep_new_writers(&mut draft);
        if let Some(ended) = ended.as_mut().filter(|_| !kept.is_empty()) {
            ended.message += &format!("; the rollback keeps the new services that write data: {}", kept.join(", "));
        }
    }
    draft.handle_other_services(|_| true);
    draft.announce_rollback_outages();
    let origin = if ended.is_some() { SpecOrigin::AutomaticRollback } else { SpecOrigin::Rollback };
    let declared = draft.wanted.keys().cloned().collect();
    let notices = draft.review_data(SpecChange { origin, declared, ..SpecChange::default() });
    if let Some(ended) = &mut ended {
        ended.message.extend(notices.iter().flat_map(|notice| ["; ", notice.as_str()]));
    }
    let is_automatic = ended.is_some();
    draft.plan.restores = target.number;
    let mut transaction = draft.finish(restoring(target, now), ended);
    mark_as_rollback(state, &mut transaction.changes, is_automatic);
    transaction
}

/// Returns whether a service keeps its spec, because it differs from the target's only by counters.
fn stays(
    draft: &StackDraft<'_>,
    (live, spec): (&Service, &ServiceSpec),
    target: &pb::StackRevision,
    is_automatic: bool,
) -> bool {
    // An automatic rollback must not undo the rotation of a secret in a service that the failed
    // deploy has not changed. A repetition of the last rollback must not do that either.
    let is_unaffected = draft.history().is_some_and(|stack| match is_automatic {
        true => !stack.rollout.watched.contains(&live.id.to_bytes()) || stack.jobs_before_update_of(live.id).is_some(),
        false => stack.revisions.last().is_some_and(|newest| newest.restores == target.number),
    });
    let has_failed = current_run(live).is_some_and(|run| run.state == RunState::Failed);
    !has_failed
        && (differs_only_by_force(&live.spec, spec) || (is_unaffected && differs_only_by_counters(&live.spec, spec)))
}

/// Tells the store that a transaction of a stack restores earlier specs. The store then runs no job.
/// After a failed deploy, it also marks the replaced specs as failed.
pub(super) fn mark_as_rollback(state: &State, changes: &mut [Change], after_failure: bool) {
    let mut services = Vec::new();
    for change in changes.iter_mut() {
        if let Change::CreateService { spec, .. } | Change::UpdateService { spec, .. } = change {
            services.push(spec.name.to_string());
        }
        use_rollback_settings(state, change);
    }
    if let Some(Change::ChangeStack { change, .. }) = changes.last_mut() {
        change.restored = Some(pb::RestoredServices { services, after_failure });
    }
}

/// Keeps the added services that write data and have not failed, and returns their names. Their
/// removal could interrupt a database while it sets up its volume. A service does not stay if a
/// restored service uses one of its ports or writes its data, as after a rename.
fn keep_new_writers(draft: &mut StackDraft<'_>) -> Vec<String> {
    fn sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
        spec.task.writable_mounts().map(|mount| mount.source.as_str()).filter(|source| !source.is_empty())
    }
    let is_rival = |own: &ServiceSpec, other: &ServiceSpec| {
        let mut ports = own.ports.iter().map(|port| port.published).filter(|port| *port != 0);
        ports.any(|port| other.ports.iter().any(|it| it.published == port))
            || sources(own).any(|source| sources(other).any(|it| it == source))
    };
    let stays = |(key, service): &(&String, &&Service)| {
        !draft.wanted.contains_key(*key)
            && sources(&service.spec).next().is_some()
            && !service.spec.mode.is_job()
            && service.update_status.as_ref().is_none_or(|status| status.failure.is_none())
            && draft.state.tasks_of(service.id).any(|task| task.is_live() && task.holds_resources())
            && !draft.wanted.values().any(|(_, restored)| is_rival(&service.spec, restored))
    };
    let kept: Vec<ServiceSpec> = draft.live.iter().filter(stays).map(|(_, service)| service.spec.clone()).collect();
    let names = kept.iter().map(|spec| spec.name.to_string()).collect();
    for spec in kept {
        draft.put_service(spec);
    }
    names
}

/// Returns the previous spec if the last change has ended the autoscaling, and otherwise the current
/// spec. A rollback must return to the number of replicas that the load has needed.
pub(super) fn last_autoscaled_spec(live: &Service) -> &ServiceSpec {
    let previous = live.previous_spec.as_deref().filter(|previous| previous.autoscale.is_some());
    previous.filter(|_| live.spec.autoscale.is_none()).unwrap_or(&live.spec)
}

fn differs_only_by_counters(live: &ServiceSpec, wanted: &ServiceSpec) -> bool {
    let plain = |spec: &ServiceSpec| ServiceSpec { task: without_counters(&spec.task).into(), ..spec.clone() };
    plain(live) == plain(wanted)
}

/// Converts an update into a rollback if the service has had the new spec, apart from its number of replicas. The service
/// then uses its `rollback_config`.
fn use_rollback_settings(state: &State, change: &mut Change) {
    let Change::UpdateService { service, if_version, spec } = change else { return };
    let Some(live) = state.service(*service) else { return };
    let restores = |to: u64| {
        let earlier = live.past_spec(to)?;
        let keeps_replicas = spec.mode == live.spec.mode && can_keep_replicas(state, &live.spec, earlier);
        let mode = if keeps_replicas { spec.mode } else { earlier.mode };
        let is_same = **spec == ServiceSpec { mode, ..earlier.clone() }
            && (to + 1 == live.spec_version || spec.autoscale.is_none());
        is_same.then_some(Change::RollbackService {
            service: *service,
            if_version: *if_version,
            to,
            cause: None,
            keeps_replicas,
        })
    };
    let earlier = live.history.past.iter().rev().map(|record| record.spec_version);
    if let Some(rollback) = [live.spec_version - 1].into_iter().chain(earlier).find_map(restores) {
        *change = rollback;
    }
}
