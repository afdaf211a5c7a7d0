//! Finds the steps whose changes a snapshot lacks, and runs them again in a restored swarm.
//!
//! The repetition is a revision in which the steps and their services wait as in a first deploy. So the
//! stack's loop finishes it, also if the restore is interrupted.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, RunState, Seed, Service, TaskState};
use skep_proto::pb;

use super::draft::{StackDraft, StackTransaction};
use super::steps::FIRST_RETRIES;
use crate::backups::RestoredSwarm;
use crate::releases::all_dependencies;
use crate::releases::steps::{current_run, graph_of, missed_steps};
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::data::stop_task;

/// The plan to run some steps again.
#[derive(Debug, Default)]
pub struct StepRepetition {
    /// The changes of one transaction.
    pub changes: Vec<Change>,
    /// The names of the steps that run.
    pub steps: Vec<String>,
    /// A sentence for each step that cannot run.
    pub gaps: Vec<String>,
}

impl RestoredSwarm<'_> {
    /// Plans to run the steps again that the data of these snapshots lacks. Their services wait for them.
    #[must_use]
    pub fn repeat_steps(self, snapshots: &[pb::VolumeSnapshot], now: Moment, seed: Seed) -> StepRepetition {
        let steps = missed_steps(self.0, &Vec::from_iter(snapshots));
        repeat(self.0, &Vec::from_iter(steps.into_values()), now, seed)
    }

    /// Returns the changes that keep the services which wait for a step from starting.
    ///
    /// They stop the tasks which these services have got before their wait began, unless a node has
    /// them already.
    #[must_use]
    pub fn withdraw_held_tasks(self) -> Vec<Change> {
        let state = self.0;
        let tasks = state.services().filter(|it| state.is_held_by_stack(it)).flat_map(|it| state.tasks_of(it.id));
        tasks.filter(|task| task.is_live() && task.status.state < TaskState::Assigned).map(stop_task).collect()
    }
}

/// Plans to run these steps again. A step that is still running needs nothing.
pub(crate) fn repeat(state: &State, steps: &[&Service], now: Moment, mut seed: Seed) -> StepRepetition {
    let mut plan = StepRepetition::default();
    let gap = |name: &str, reason: &str| {
        format!("the changes of job {name}, because {reason}; run `skep service run {name}`, or deploy the stack again")
    };
    let mut stacks = BTreeMap::<&str, BTreeSet<&str>>::new();
    for step in steps {
        let name = step.spec.name.as_str();
        match (current_run(step).map(|run| run.state), stack_of(&step.spec.labels)) {
            (Some(RunState::Running), _) | (_, None) => {}
            (Some(RunState::Failed), _) => plan.gaps.push(gap(name, "its last run has failed")),
            (_, Some(stack)) => drop(stacks.entry(stack).or_default().insert(name)),
        }
    }
    for (stack, names) in stacks {
        let revision = revision(StackDraft::new(state, stack, Seed::new(seed.draw())), &names, now);
        if let Some(problem) = revision.plan.problems.first() {
            plan.gaps.extend(names.iter().map(|name| gap(name, &format!("its stack fails to {}", problem.message))));
        } else {
            plan.changes.extend(revision.changes);
            plan.steps.extend(names.into_iter().map(str::to_owned));
        }
    }
    plan
}

fn revision(mut draft: StackDraft<'_>, steps: &BTreeSet<&str>, now: Moment) -> StackTransaction {
    let state = draft.state;
    let graph = graph_of(state, draft.name);
    for live in draft.live.clone().into_values() {
        let mut spec = live.spec.clone();
        let is_repeated = steps.contains(spec.name.as_str());
        let can_start = !spec.mode.is_job() || spec.job.schedule.is_some();
        if is_repeated || (can_start && !all_dependencies(graph, spec.name.as_str()).is_disjoint(steps)) {
            draft.starts_anew.insert(live.id);
        }
        if is_repeated {
            spec.task.force_update = spec.task.force_update.wrapping_add(1);
            // The database may still recover from its snapshot.
            spec.job.backoff_limit = spec.job.backoff_limit.map(|limit| if limit == 0 { FIRST_RETRIES } else { limit });
        }
        draft.put_service(spec);
    }
    let revision = pb::StackRevision { created_at: now.0, dependencies: graph.to_vec(), ..Default::default() };
    let mut transaction = draft.finish(revision, None);
    transaction.sign("restore");
    transaction
}
