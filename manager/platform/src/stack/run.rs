//! The leader's loop for stacks. It waits for changes, plans the next steps, and proposes them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::chain::chain;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Mode, ObjectKind, ServiceSpec};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::advance::{StackAdvance, abandoned, advance_through, give_up};
use super::progress::pause_after_check;
use crate::guard::leader_record;
use crate::releases::Trials;
use crate::routes::EdgeAccess;
use skep_manager_state::store::{
    Change, ChangedObjects, Fetches, ImageSupply, ProposeError, Refusal, State, Store, Topics, Transaction,
};
use skep_manager_state::sys;
use skep_manager_swarm::updates::ReleaseGate;

/// Interval between full checks of all stacks.
const CHECK_PERIOD: Duration = Duration::from_secs(30);

/// Delay after a proposal that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A rollback that removes tasks waits this long, so that clients can still read their logs.
const LOG_TIME: Duration = Duration::from_secs(2);

/// The times at which waiting rollbacks are due, by the name of the stack.
type DueRollbacks = BTreeMap<String, Instant>;

/// Runs the loop until this manager loses leadership or `stop` is cancelled.
pub async fn run(store: Store, stop: CancellationToken) {
    let both = async {
        tokio::select! {
            () = advance_stacks(&store) => {}
            () = super::sleep::run(&store) => {}
        }
    };
    stop.run_until_cancelled(both).await;
}

async fn advance_stacks(store: &Store) {
    let mut topics = Topics { objects: true, ..Topics::NONE };
    let mut subscription = store.subscribe_to(topics);
    let (mut next_check, mut due) = (Instant::now(), DueRollbacks::new());
    let mut findings = store.edges().findings.subscribe();
    loop {
        // Subscribe to service changes only while a stack exists. Resubscribing can miss a change,
        // so check all stacks afterwards.
        if topics.services != has_stacks(&store.read()) {
            topics.services = !topics.services;
            (subscription, next_check) = (store.subscribe_to(topics), Instant::now());
        }
        let changed = tokio::select! {
            biased;
            () = sleep_until(due.values().copied().fold(next_check, Instant::min)) => ChangedObjects { all: true, ..ChangedObjects::default() },
            changed = subscription.changed() => changed,
            Ok(()) = findings.changed() => ChangedObjects { all: true, ..ChangedObjects::default() },
        };
        if changed.all {
            next_check = Instant::now() + CHECK_PERIOD;
        }
        match run_round(store, &changed, &mut due).await {
            Ok(()) => {}
            Err(ProposeError::NotLeader) => return,
            Err(error) => {
                tracing::debug!(error = %chain(&error), "a step of a stack was not accepted");
                sleep(RETRY_DELAY).await;
                next_check = Instant::now();
            }
        }
    }
}

/// Takes the next step for each stack that the given changes affect. A failure in one stack does
/// not stop the other stacks.
async fn run_round(store: &Store, changed: &ChangedObjects, due: &mut DueRollbacks) -> Result<(), ProposeError> {
    let (mut result, mut cost) = (Ok(()), Duration::ZERO);
    let names = concerned(&store.read(), changed);
    due.retain(|name, _| !changed.all || names.contains(name));
    for name in names {
        let began = Instant::now();
        let (step, version) = {
            let findings = store.edges().findings.borrow().clone();
            let state = store.read();
            let overdue = store.leader_state().notes.overdue_services(&state);
            let gate = failed_pull(&state, &store.leader_state().fetches, &name);
            (
                advance_through(
                    &state,
                    (&name, &gate.unwrap_or_else(|| state.stack_gate(&name, &findings))),
                    &overdue,
                    sys::now(),
                    sys::seed(),
                ),
                state.stack(&name).map_or(0, |(object, _)| object.meta.version),
            )
        };
        cost += began.elapsed();
        let due_at = due.remove(&name).unwrap_or(began + LOG_TIME);
        if step.failure.is_some() && began < due_at && removes_tasks(&store.read(), &step.changes) {
            due.insert(name, due_at);
            continue;
        }
        match propose(store, (&name, version), step).await {
            Err(ProposeError::NotLeader) => return Err(ProposeError::NotLeader),
            proposed => result = result.and(proposed),
        }
    }
    if changed.all {
        let removals = abandoned(&store.read());
        propose_each(store, removals).await?;
    }
    let pause = pause_after_check(&store.read(), cost);
    if !pause.is_zero() {
        sleep(pause).await;
    }
    result
}

/// Returns the failure of a deploy for which a node cannot get an image.
fn failed_pull(state: &State, fetches: &Fetches, name: &str) -> Option<ReleaseGate> {
    let (object, stack) = state.stack(name)?;
    let (revision, ImageSupply::Failed(_, why)) = fetches.by_stack.get(&object.spec.name)? else { return None };
    (*revision == stack.revisions.last()?.number).then(|| ReleaseGate::Failed(why.clone()))
}

/// Returns whether the changes remove a service or some of its replicas.
fn removes_tasks(state: &State, changes: &[Change]) -> bool {
    let shrinks = |id, new: &ServiceSpec| match (state.service(id).map(|live| live.spec.mode), new.mode) {
        (Some(Mode::Replicated { replicas: before }), Mode::Replicated { replicas }) => replicas < before,
        _ => false,
    };
    changes.iter().any(|change| match change {
        Change::RemoveService { .. } => true,
        Change::UpdateService { service, spec, .. } => shrinks(*service, spec),
        Change::RollbackService { service, to, .. } => {
            state.service(*service).and_then(|live| live.past_spec(*to)).is_some_and(|spec| shrinks(*service, spec))
        }
        _ => false,
    })
}

fn has_stacks(state: &State) -> bool {
    state.objects(ObjectKind::Stack).next().is_some()
}

/// Returns the names of the stacks that must be checked. After a service deletion, returns all
/// stacks, because the deleted service's stack label is no longer available.
fn concerned(state: &State, changed: &ChangedObjects) -> BTreeSet<String> {
    if changed.all || changed.services.iter().any(|id| state.service(*id).is_none()) {
        return state.objects(ObjectKind::Stack).map(|object| object.spec.name.clone()).collect();
    }
    let by_service = changed.services.iter().filter_map(|id| stack_of(&state.service(*id)?.spec.labels));
    let by_object =
        changed.objects.iter().filter_map(|(_, id)| Some(&*state.object(ObjectKind::Stack, *id)?.spec.name));
    by_service.chain(by_object).map(str::to_owned).collect()
}

async fn propose(store: &Store, stack: (&str, u64), step: StackAdvance) -> Result<(), ProposeError> {
    propose_each(store, step.cleanup).await?;
    if step.changes.is_empty() {
        return Ok(());
    }
    let mut transaction = Transaction { changes: step.changes, at: sys::now() };
    // A step with a single change touches only the stack object.
    if step.failure.is_some() || transaction.changes.len() > 1 {
        let action = if step.failure.is_some() { "RollbackStack" } else { "ContinueStack" };
        let record = leader_record(&store.read(), action, &transaction);
        transaction.changes.push(record);
    }
    match (store.propose(transaction).await, step.failure) {
        (Ok(_), failure) => {
            if let Some(failure) = failure {
                tracing::info!(stack.name = stack.0, %failure, "stack is rolled back");
            }
            Ok(())
        }
        // The plan is stale. No retry is needed, because the state change triggers another round.
        (Err(ProposeError::Refused(Refusal::Stale { .. })), _) => Ok(()),
        (Err(error @ (ProposeError::Refused(_) | ProposeError::TooLarge { .. })), Some(failure)) => {
            let change = give_up(&store.read(), stack, &failure, &error.to_string());
            propose_each(store, change.into_iter().collect()).await
        }
        (Err(error), _) => Err(error),
    }
}

/// Proposes each change in its own transaction. The store may refuse any of them.
async fn propose_each(store: &Store, changes: Vec<Change>) -> Result<(), ProposeError> {
    if changes.is_empty() {
        return Ok(());
    }
    let at = sys::now();
    store
        .propose_all(changes.into_iter().map(|change| Transaction { changes: vec![change], at }).collect())
        .await
        .map(drop)
}
