//! One-time steps: the services whose completion others await, such as migrations and pre-start jobs.
//!
//! A step is a job. It runs when a deploy creates or changes it or finds other data below it, and never
//! in a rollback.

use std::collections::BTreeMap;

use prost::Message;
use ring::digest::{SHA256, digest};
use skep_proto::model::stack::StackContent;
use skep_proto::model::{
    FailureAction, HealthCheck, HealthTest, Mode, Moment, RestartCondition, ServiceSpec, UpdateConfig,
};
use skep_proto::pb;

use super::draft::StackDraft;
use super::progress::stored_progress;
use crate::releases::steps::{current_run, step_names};
use skep_manager_state::store::State;

/// Label on a pre-start job that holds a hash of its service's task spec. When that spec changes,
/// the label changes too, which makes the job run again.
const HASH_LABEL: &str = "skep.stack.pre-start-hash";

/// Number of failures that a step may have while a new database sets itself up. With the default
/// delays, the last try starts after 75 seconds, as for any new service.
pub(super) const FIRST_RETRIES: u32 = 4;

/// Returns whether a rollback would interrupt a step, and so leave a migration half done. A step
/// has this protection for its update deadline.
pub(super) fn has_running_step(state: &State, stack: &StackContent, now: Moment) -> bool {
    let names = stack.revisions.last().map(|newest| step_names(&newest.dependencies)).unwrap_or_default();
    names.into_iter().filter_map(|name| state.service_by_name(name)).any(|step| {
        let is_in_time = current_run(step).is_some_and(|run| now < run.started_at + step.rollout().deadline);
        is_in_time && stored_progress(state, step).running > 0
    })
}

impl StackDraft<'_> {
    /// Turns the steps among the specs of a deploy into jobs, and decides when and how often they run.
    pub(super) fn prepare_steps(&self, specs: &mut [ServiceSpec], graph: &[pb::ServiceDependencies]) {
        label_jobs(specs);
        let names = step_names(graph);
        for spec in specs.iter_mut().filter(|spec| names.contains(spec.name.as_str())) {
            let is_declared_job = spec.mode.is_job() && spec.settings().pre_start_of().is_none();
            self.make_job(spec);
            if spec.mode.is_job() && !is_declared_job {
                self.limit_tries(spec, graph);
            }
        }
    }

    /// Turns a step into a job. An earlier release may have completed the same step as a service. It
    /// then stays one, because a job would run again.
    pub(super) fn make_job(&self, spec: &mut ServiceSpec) {
        let mode = match spec.mode {
            Mode::Replicated { replicas: count @ 1.. } => {
                Mode::ReplicatedJob { max_concurrent: count, total_completions: count }
            }
            Mode::Global => Mode::GlobalJob,
            _ => return,
        };
        let live = self.live.get(&spec.name.folded());
        let same = live.filter(|live| live.spec.mode == spec.mode && live.spec.task == spec.task);
        if same.map(|live| stored_progress(self.state, live)).is_some_and(|it| it.converged && it.running == 0) {
            return;
        }
        spec.mode = mode;
        let failure_action = match spec.update.failure_action {
            FailureAction::Continue => FailureAction::Continue,
            FailureAction::Pause | FailureAction::Rollback => FailureAction::default(),
        };
        spec.update = UpdateConfig { deadline: spec.update.deadline, failure_action, ..UpdateConfig::default() };
        spec.rollback = UpdateConfig::default();
        spec.min_available = Default::default();
        spec.autoscale = None;
        spec.task.placement.rebalance_every = None;
        // A migration often has the image of the server, whose health check would kill it.
        spec.task.container.health = HealthCheck { test: HealthTest::None, ..HealthCheck::default() };
    }

    /// Gives a step one try, unless its restart policy has a limit or its database may be new.
    fn limit_tries(&self, spec: &mut ServiceSpec, graph: &[pb::ServiceDependencies]) {
        let restart = &spec.task.restart;
        if restart.condition == RestartCondition::None || restart.max_attempts.is_some() {
            return;
        }
        // The limit alone must not run the step again.
        if let Some(live) = self.live.get(&spec.name.folded()) {
            spec.job.backoff_limit = live.spec.job.backoff_limit;
            if live.spec == *spec {
                return;
            }
        }
        let mut own = graph.iter().filter(|it| it.service == spec.name.as_str()).flat_map(|it| &it.dependencies);
        let is_new = |other: &pb::Dependency| !self.live.contains_key(&other.service.to_ascii_lowercase());
        let may_be_early =
            self.live.is_empty() || own.any(is_new) || self.repeated_steps.contains_key(spec.name.as_str());
        spec.job.backoff_limit = Some(if may_be_early { FIRST_RETRIES } else { 0 });
    }
}

/// Labels the pre-start jobs, so that each job runs again if its service gets new tasks.
fn label_jobs(specs: &mut [ServiceSpec]) {
    let positions: BTreeMap<String, usize> = specs.iter().map(|spec| spec.name.to_string()).zip(0..).collect();
    for position in 0..specs.len() {
        let owner = specs[position].settings().pre_start_of().and_then(|name| positions.get(name));
        let Some(hash) = owner.map(|owner| task_hash(&specs[*owner])) else { continue };
        specs[position].labels.insert(HASH_LABEL.to_owned(), hash);
    }
}

fn task_hash(spec: &ServiceSpec) -> String {
    let mut task = pb::ServiceSpec::from(spec).task.unwrap_or_default();
    // Exclude this counter from the hash, because `service update --force` changes it outside of a
    // deploy.
    task.force_update = 0;
    let hash = digest(&SHA256, &task.encode_to_vec());
    format!("{:016x}", hash.as_ref().iter().take(8).fold(0_u64, |all, byte| (all << 8) | u64::from(*byte)))
}
