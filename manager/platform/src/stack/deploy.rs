//! Plans the changes that deploy or remove a stack.

use std::collections::BTreeSet;

use skep_api::validate;
use skep_manager_swarm::data::Replacements;
use skep_proto::convert::required;
use skep_proto::model::image::digest_in;
use skep_proto::model::settings::TimeSetting;
use skep_proto::model::stack::{NAMESPACE_LABEL, find_cycle, is_same_image_name, stack_of};
use skep_proto::model::{
    FailureEvidence, Moment, Mount, MountKind, RestartCondition, RunState, Seed, Service, ServiceName, ServiceSpec,
    UpdateState,
};
use skep_proto::pb;

use super::database_image;
use super::draft::{StackDraft, StackTransaction, Stage, belongs_to, keep_scaled_replicas};
use super::objects::{KINDS, ObjectNames};
use super::progress::stored_progress;
use crate::images::records;
use crate::releases::steps::current_run;
use crate::sleep::SleepRules;
use crate::sleep::sleep_time;
use skep_manager_state::limits::STACK_PARTS_MAX;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::data::together::choose_copies;
use skep_manager_swarm::requests::ApiError;
use skep_manager_swarm::requests::login::login_change;
use skep_manager_swarm::requests::network::renew_tasks_for_routes;
use skep_manager_swarm::requests::service_progress::check_external_volumes;

pub use skep_api::validate::service_problem;

/// Number of digits of the hash with which the command names travelling files.
const FINGERPRINT_LEN: usize = 24;

/// Maximum size of the message and the commit of a revision. A deploy with longer ones is refused.
const NOTE_BYTES_MAX: usize = 64 << 10;

/// Plans the changes that make a stack match the request.
///
/// # Errors
/// If the request as a whole is invalid. The problems of individual services and objects are
/// reported in the plan instead.
pub fn deploy(
    state: &State,
    request: &pb::DeployStackRequest,
    now: Moment,
    seed: Seed,
) -> Result<StackTransaction, ApiError> {
    let spec = required(request.spec.as_ref(), "deploy request", "spec")?;
    let mut draft = StackDraft::new(state, &spec.name, seed);
    if let Some(seen) = &request.seen_notices {
        draft = draft.without_known_notices();
        draft.plan.lasting_notices.clone_from(&seen.ids);
    }
    let refusal = |problem| ApiError::Stack { action: "deploy", name: spec.name.clone(), problem };
    check(spec).and_then(|()| draft.check_spelling()).map_err(refusal)?;
    let mut revision = new_revision(request, now).map_err(refusal)?;
    draft.rollout.rolls_back = !request.no_rollback;
    draft.rollout.is_unjudged = request.no_judge;
    let names = draft.put_objects(&spec.objects);
    let (mut valid, mut specs) = (Vec::new(), Vec::new());
    for service in &spec.services {
        match draft.requested_spec(service, &names) {
            Ok(mut spec) => {
                draft.close_inner_ports(&mut spec);
                valid.push((service, database_image::keep_in_deploy(state, &mut spec)));
                specs.push(spec);
            }
            Err(error) => draft.refuse(service.name(), &error),
        }
    }
    revision.dependencies = requested_dependencies(spec);
    draft.repeat_steps(&mut specs, &revision.dependencies);
    draft.prepare_steps(&mut specs, &revision.dependencies);
    for ((service, skipped), spec) in valid.into_iter().zip(&mut specs) {
        draft.fence_data(spec, request);
        draft.choose_orders(spec, request);
        draft.retry_failed_job(spec);
        let id = draft.put_service(spec.clone());
        match login_change(id, spec, request.registry_logins.get(service.name()).cloned()) {
            Ok(login) => draft.changes.extend(login.map(|change| (Stage::Logins, change))),
            Err(error) => draft.refuse(service.name(), &error),
        }
        if let Some(image) = skipped {
            draft.notice_once(service.name(), &image.newer(), true);
        }
        draft.announce_repetition(service.name());
        draft.announce_covered_files(spec);
    }
    draft.handle_other_services(|name| request.prune || request.prune_services.iter().any(|it| it == name));
    draft.announce_undone_changes();
    draft.announce_traefik_labels();
    draft.check_routes();
    draft.check_sleep();
    draft.announce_recovery();
    draft.check_data(&specs, request);
    draft.announce_outages(request);
    revision.dependencies.extend(draft.kept_dependencies(spec));
    let rival = request.base.as_ref().and_then(|base| draft.change_since(base));
    let transaction = draft.finish(revision, None);
    match rival.filter(|_| transaction.plan.changes) {
        Some(rival) => Err(refusal(format!(
            "{rival} since this deploy began; see `skep stack history {}`, and deploy again if your files are newer",
            spec.name
        ))),
        None => Ok(transaction),
    }
}

/// Returns a revision with the message and the commit of a request.
fn new_revision(request: &pb::DeployStackRequest, now: Moment) -> Result<pb::StackRevision, String> {
    if request.note.len() + request.commit.len() > NOTE_BYTES_MAX {
        return Err(format!("its message has more than {} KiB; shorten it", NOTE_BYTES_MAX >> 10));
    }
    Ok(pb::StackRevision {
        created_at: now.0,
        note: request.note.clone(),
        commit: request.commit.clone(),
        ..Default::default()
    })
}

fn requested_dependencies(request: &pb::StackSpec) -> Vec<pb::ServiceDependencies> {
    let dependent = request.services.iter().filter(|service| !service.dependencies.is_empty());
    dependent
        .map(|it| pb::ServiceDependencies { service: it.name().to_owned(), dependencies: it.dependencies.clone() })
        .collect()
}

fn check(spec: &pb::StackSpec) -> Result<(), String> {
    if ServiceName::new(&spec.name).is_err() {
        return Err(
            "a name has only letters, digits, '-' and '_', and begins and ends with a letter or digit".to_owned()
        );
    }
    if spec.services.is_empty() || spec.services.len().max(spec.objects.len()) > STACK_PARTS_MAX {
        return Err(format!(
            "a stack has 1 to {STACK_PARTS_MAX} services, and at most {STACK_PARTS_MAX} networks, secrets and configs"
        ));
    }
    let names: BTreeSet<&str> = spec.services.iter().map(pb::StackService::name).collect();
    let mut dependencies = spec.services.iter().flat_map(|service| &service.dependencies);
    if let Some(unknown) = dependencies.find(|dependency| !names.contains(dependency.service.as_str())) {
        return Err(format!("a service depends on {}, which is not in the stack; add it", unknown.service));
    }
    let is_scheduled = |service: &&pb::StackService| {
        service.spec.as_ref().and_then(|spec| spec.job.as_ref()).is_some_and(|job| job.schedule.is_some())
    };
    let scheduled: BTreeSet<&str> = spec.services.iter().filter(is_scheduled).map(pb::StackService::name).collect();
    let mut awaited = spec.services.iter().flat_map(|service| &service.dependencies);
    if let Some(job) = awaited
        .find(|it| it.condition() == pb::DependencyCondition::Completed && scheduled.contains(it.service.as_str()))
    {
        return Err(format!(
            "a service waits for the completion of {}, but a deploy starts no job that has a schedule; remove the \
             dependency or the schedule",
            job.service
        ));
    }
    let Some(cycle) = find_cycle(&spec.services) else { return Ok(()) };
    let members: Vec<&str> = cycle.into_iter().map(|position| spec.services[position].name()).collect();
    Err(format!("its services wait for each other: {}; remove one of these dependencies", members.join(" -> ")))
}

impl StackDraft<'_> {
    /// Refuses a stack name that differs from an existing one only in case. Volume names are
    /// case-sensitive, so such a deploy would give the services new, empty volumes.
    fn check_spelling(&self) -> Result<(), String> {
        let names: BTreeSet<&str> = self.live.values().filter_map(|service| stack_of(&service.spec.labels)).collect();
        match names.first().filter(|_| !names.contains(self.name)) {
            Some(other) => Err(format!(
                "its name differs from the stack {other} only in upper and lower case; write {other}, or choose another name"
            )),
            None => Ok(()),
        }
    }

    /// Refuses a time for sleep that could have no effect.
    fn check_sleep(&mut self) {
        let specs = || self.wanted.values().map(|(_, spec)| spec);
        let sleeps = sleep_time(specs()).is_some();
        let problem = |spec: &ServiceSpec| {
            let why = match spec.settings().sleep() {
                TimeSetting::Invalid(text) => {
                    format!("{text:?} is no time of at least a second; write one such as 15m")
                }
                _ if sleeps => self.state.sleep_obstacle(self.name, spec)?.to_string(),
                _ => return None,
            };
            Some((spec.name.to_string(), format!("let the stack sleep: {why}, or leave out x-skep.sleep")))
        };
        if let Some((subject, message)) = specs().find_map(problem) {
            self.problem(&subject, message, false);
        }
    }

    /// Checks and completes the spec of a service.
    fn requested_spec(&mut self, service: &pb::StackService, names: &ObjectNames) -> Result<ServiceSpec, ApiError> {
        let mut spec = required(service.spec.clone(), "service of a stack", "spec")?;
        spec.labels.insert(NAMESPACE_LABEL.to_owned(), self.name.to_owned());
        let mut spec = ServiceSpec::try_from(spec)?;
        let live = self.live.get(&spec.name.folded()).copied();
        choose_copies(&mut spec, live.map(|live| &live.spec));
        if let Some(live) = live {
            keep_runtime_values(&live.spec, &mut spec);
            self.keep_equal_files(&live.spec, &mut spec);
        }
        keep_scaled_replicas(live.map(|live| &live.spec), &mut spec);
        validate::service(&spec)?;
        self.resolve_objects(&mut spec, names)?;
        renew_tasks_for_routes(self.state, &mut spec);
        check_external_volumes(self.state, &spec)?;
        validate::hostnames(&spec, self.state.nodes().map(AsRef::as_ref))?;
        Ok(spec)
    }

    /// Keeps the copy of travelling files that a simultaneous deploy has sent. The subpath is the hash
    /// of their content, so the two images differ only in the times of the files.
    fn keep_equal_files(&self, live: &ServiceSpec, spec: &mut ServiceSpec) {
        let repository = format!("{}/files:", self.name.to_ascii_lowercase());
        let is_hash = |path: &str| path.len() == FINGERPRINT_LEN && skep_image_reference::is_hex(path);
        let travels =
            |it: &Mount| it.kind == MountKind::Image && it.source.starts_with(&repository) && is_hash(&it.subpath);
        let is_stored = |it: &Mount| digest_in(&it.source).is_some_and(|digest| records::is_stored(self.state, digest));
        for mount in spec.task.container.mounts.iter_mut().filter(|it| travels(it)) {
            let is_equal =
                |old: &&Mount| travels(old) && (&old.target, &old.subpath) == (&mount.target, &mount.subpath);
            if let Some(old) = live.task.container.mounts.iter().find(is_equal).filter(|old| is_stored(old)) {
                mount.source.clone_from(&old.source);
            }
        }
    }

    /// Makes an unchanged job run again if its last run has failed. Otherwise, no deploy of the same
    /// files could succeed. A job with a schedule waits for its next time. The same applies to a
    /// service that is meant to run once, if all its tasks have ended and one of them has failed.
    /// It also applies to a new service that has failed, because the deploy may repair its database, and with
    /// `--no-judge` to an update that requests have failed.
    fn retry_failed_job(&self, spec: &mut ServiceSpec) {
        let unchanged = self.live.get(&spec.name.folded()).filter(|live| live.spec == *spec);
        let last_run = unchanged.and_then(|live| current_run(live));
        let is_failed_job = spec.job.schedule.is_none() && last_run.is_some_and(|run| run.state == RunState::Failed);
        let runs_once = !spec.mode.is_job() && spec.task.restart.condition != RestartCondition::Any;
        let has_failed = |live: &&Service| {
            let progress = stored_progress(self.state, live);
            progress.ended > progress.done && progress.ended >= progress.desired && progress.leftover == 0
        };
        let never_started = |live: &&Service| {
            let status = live.update_status.as_ref();
            live.is_new() && status.is_some_and(|it| it.failure.is_some() && it.state != UpdateState::Completed)
        };
        let is_pardoned = |live: &&Service| {
            let failure = live.update_status.as_ref().and_then(|it| it.failure.as_ref());
            self.rollout.is_unjudged && failure.is_some_and(|it| it.evidence() == FailureEvidence::Requests)
        };
        if is_failed_job
            || unchanged.is_some_and(is_pardoned)
            || unchanged.is_some_and(never_started)
            || (runs_once && unchanged.is_some_and(has_failed))
        {
            spec.task.force_update = spec.task.force_update.wrapping_add(1);
        }
    }

    /// Returns the earlier dependencies of the services that stay although the request omits them.
    fn kept_dependencies(&self, request: &pb::StackSpec) -> Vec<pb::ServiceDependencies> {
        let requested: BTreeSet<&str> = request.services.iter().map(pb::StackService::name).collect();
        let kept = self.newest().into_iter().flat_map(|newest| &newest.dependencies).filter(|earlier| {
            !requested.contains(earlier.service.as_str())
                && self.wanted.contains_key(&earlier.service.to_ascii_lowercase())
        });
        kept.cloned().collect()
    }
}

/// Copies the values that a Compose file cannot set, such as the force-update counter, from the
/// current spec to the new spec. Otherwise each deploy would reset them.
fn keep_runtime_values(live: &ServiceSpec, spec: &mut ServiceSpec) {
    spec.task.force_update = live.task.force_update;
    // For a job, these two conditions mean the same. The `docker` command sends the first.
    let conditions = (live.task.restart.condition, spec.task.restart.condition);
    if live.mode.is_job() && spec.mode.is_job() && conditions == (RestartCondition::Any, RestartCondition::OnFailure) {
        spec.task.restart.condition = RestartCondition::Any;
    }
    // Equal constraints can differ in their spelling. The revision must match the stored spec.
    if spec.task.placement == live.task.placement {
        spec.task.placement.clone_from(&live.task.placement);
    }
    let (before, container) = (&live.task.container, &mut spec.task.container);
    // Keep the current image name if the new name differs only by the default tag or the digest.
    // The `docker` command adds these to image names. A changed name would replace the tasks.
    if is_same_image_name(&live.labels, &before.image, &container.image) {
        match before.image.split_once('@') {
            None => container.image.clone_from(&before.image),
            Some((_, digest)) if container.image_digest.is_empty() || container.image_digest == digest => {
                container.image.clone_from(&before.image);
                container.image_digest.clear();
            }
            Some(_) => {}
        }
    }
    if container.image_digest.is_empty() && container.image == before.image {
        container.image_digest.clone_from(&before.image_digest);
    }
    container.keep_pins_of(before);
    // Ignore the order of aliases. It has no effect, and the `docker` command uses a different
    // order than Skep.
    for (old, new) in live.task.networks.iter().zip(&mut spec.task.networks) {
        if old.aliases.iter().collect::<BTreeSet<_>>() == new.aliases.iter().collect::<BTreeSet<_>>() {
            new.aliases.clone_from(&old.aliases);
        }
    }
}

/// Returns the changes that begin to remove a stack, or `None` if no stack has exactly this name.
/// After the tasks have stopped, the stack loop removes the networks, secrets and configs.
#[must_use]
pub fn remove(state: &State, name: &str, seed: Seed) -> Option<Vec<Change>> {
    let mut draft = StackDraft::new(state, name, seed);
    let has_objects =
        KINDS.into_iter().flat_map(|kind| state.objects(kind)).any(|object| belongs_to(&object.spec.labels, name));
    if draft.check_spelling().is_err() || (draft.live.is_empty() && !has_objects && state.stack(name).is_none()) {
        return None;
    }
    let rollout = Some(pb::StackRollout { removing: true, ..Default::default() });
    let mark = draft.object_change(pb::StackChange {
        name: name.to_owned(),
        forgets_history: true,
        rollout,
        ..Default::default()
    });
    let removals = draft.live.values().flat_map(|service| state.removal_of(service));
    Some(removals.chain(crate::routes::end_pauses(state, name)).chain([mark]).collect())
}
