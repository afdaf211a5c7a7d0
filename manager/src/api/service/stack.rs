//! RPCs for stacks.

use std::time::Duration;

use skep_manager_platform::sleep::StackWaking;
use skep_proto::pb;
use tokio::sync::mpsc;
use tonic::Status;

use super::control::ReplyStream;
use super::service::{PROGRESS_MAX, REPORT_WAIT, with_producer};
use super::verdict::ProgressWatch;
use crate::api::{ApiError, data, lookup};
use skep_manager_platform::follow::deploys;
use skep_manager_platform::stack::progress::pause_after_check;
use skep_manager_platform::stack::{StackTransaction, deploy, note_failed_deploy, notices, rollback};
use skep_manager_state::store::{
    CallStore, Change, Exemption, FileError, NetworkRefusal, ProposeError, Refusal, State, StoreView, Topics,
    Transaction,
};
use skep_manager_state::sys;

/// Maximum number of attempts to write a change. An attempt can fail with a version conflict,
/// because a running update changes the version of its service. After the last attempt, the call
/// fails.
const TRIES_MAX: u32 = 16;

/// The action that removes a stack.
const REMOVE: &str = "remove";

/// Maximum interval between progress reports. The manager must poll at this interval, because a
/// report includes the reasons why tasks wait. These reasons are not in the replicated state, so a
/// changed reason triggers no notification.
const PROGRESS_PERIOD: Duration = Duration::from_millis(500);

/// Waits for the next reports of the nodes, if a deploy would be refused and the user may just have filled one
/// of its volumes.
pub(super) async fn await_copied_files(store: &StoreView, request: &pb::DeployStackRequest) {
    let deadline = tokio::time::Instant::now() + REPORT_WAIT;
    let is_early = |state: &State| {
        data::may_await_files(state, request)
            && deploy::deploy(state, request, sys::now(), sys::seed()).is_ok_and(|it| !it.plan.problems.is_empty())
    };
    let mut subscription = store.subscribe_to(Topics { nodes: true, ..Topics::NONE });
    loop {
        let waits = is_early(&store.read());
        if !waits || tokio::time::timeout_at(deadline, subscription.changed()).await.is_err() {
            return;
        }
    }
}

pub(super) fn plan(store: &CallStore, request: &pb::DeployStackRequest) -> Result<pb::StackPlan, ApiError> {
    let author = store.author();
    let StackTransaction { changes, mut plan } =
        deploys::plan(&store.read(), &author, request, sys::now(), sys::seed())?;
    plan.problems.extend(store.missing_rights(&changes));
    Ok(plan)
}

pub(super) async fn apply(store: &CallStore, request: &pb::DeployStackRequest) -> Result<pb::StackPlan, ApiError> {
    let name = request.spec.as_ref().map_or("", |spec| &spec.name);
    let _awake = store.wake_stack(name).await;
    let author = store.author();
    let plan = |state: &State| {
        let planned = deploys::plan(state, &author, request, sys::now(), sys::seed())?;
        Ok(deploys::record(state, &author, request, planned, sys::now()))
    };
    let mut plan = propose_stack(store, ("deploy", name), plan).await?;
    plan.steps.iter_mut().for_each(|step| (step.before, step.after) = (None, None));
    if request.seen_notices.is_some() {
        // If this fails, the next deploy repeats the notices.
        store_note(store, |state| notices::remember(state, name, &plan.lasting_notices)).await;
    }
    Ok(plan)
}

/// Stores whether the last deploy of a stack has failed before it began.
pub(super) async fn note_deploy(store: &StoreView, stack: &str, has_failed: bool) {
    store_note(store, |state| note_failed_deploy(state, stack, has_failed)).await;
}

/// Stores a fact about a deploy in the labels of its stack.
async fn store_note(store: &StoreView, note: impl Fn(&State) -> Option<Change>) {
    for _ in 0..TRIES_MAX {
        let Some(change) = note(&store.read()) else { return };
        let transaction = Transaction { changes: vec![change], at: sys::now() };
        match store.unreviewed(Exemption::SeenNotices).propose(transaction).await {
            Err(ProposeError::Refused(refusal)) if is_outdated(&refusal) => {}
            _ => return,
        }
    }
}

pub(super) async fn restore(store: &CallStore, request: &pb::RollbackStackRequest) -> Result<pb::StackPlan, ApiError> {
    let _awake = store.wake_stack(&request.name).await;
    propose_stack(store, ("roll back", &request.name), |state| plan_restore(state, request)).await
}

pub(super) fn plan_restore(state: &State, request: &pb::RollbackStackRequest) -> Result<StackTransaction, ApiError> {
    let planned = rollback::rollback(state, request, sys::now(), sys::seed())?;
    Ok(deploys::explain_rollback(state, &request.name, planned))
}

pub(super) async fn remove(store: &CallStore, name: &str) -> Result<(), ApiError> {
    let plan = |state: &State| {
        let changes = deploy::remove(state, name, sys::seed()).or(deploys::has_follower(state, name).then(Vec::new));
        let changes = changes.ok_or_else(|| lookup::not_found("stack", &name))?;
        Ok(StackTransaction { changes, plan: pb::StackPlan::default() })
    };
    propose_stack(store, (REMOVE, name), plan).await.map(drop)
}

/// Plans a change from the newest state, and proposes it as one transaction.
async fn propose_stack(
    store: &CallStore,
    (action, name): (&'static str, &str),
    plan: impl Fn(&State) -> Result<StackTransaction, ApiError>,
) -> Result<pb::StackPlan, ApiError> {
    let mut tries = 0;
    loop {
        tries += 1;
        let author = store.author();
        let StackTransaction { changes, plan } = {
            let state = store.read();
            let mut transaction = plan(&state)?;
            transaction.sign(&author);
            deploys::accompany(&state, (name, &author), action == REMOVE, &mut transaction.changes)
                .map_err(|problem| ApiError::Stack { action, name: name.to_owned(), problem: problem.to_owned() })?;
            transaction
        };
        if let Some(pb::StackProblem { subject, message, .. }) = plan.problems.first() {
            let problem = format!("{subject}: failed to {message}");
            return Err(ApiError::Stack { action, name: name.to_owned(), problem });
        }
        if changes.is_empty() {
            return Ok(plan);
        }
        match store.propose(Transaction { changes, at: sys::now() }).await {
            Err(ProposeError::Refused(refusal)) if is_outdated(&refusal) && tries < TRIES_MAX => {}
            proposed => return Ok(proposed.map(|_| plan)?),
        }
    }
}

/// Returns whether the store refused the plan because the plan is stale. A "missing object" error
/// also counts as stale. If the stack was removed earlier, the cleanup may have deleted the object
/// after the plan was made. Likewise, another deploy may have created an object or a service.
fn is_outdated(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::Stale { .. }
            | Refusal::NoObject(_)
            | Refusal::ObjectExists { .. }
            | Refusal::NameTaken { .. }
            | Refusal::Network(NetworkRefusal::Missing(_))
            | Refusal::File(FileError::Missing { .. })
    )
}

pub(super) fn watch(store: &StoreView, name: String) -> ReplyStream<pb::StackProgress> {
    let (sender, receiver) = mpsc::channel(PROGRESS_MAX);
    Box::pin(with_producer(receiver, send_progress(store.clone(), name, sender)))
}

/// Sends the progress of a stack now and after each change, until the client disconnects.
async fn send_progress(store: StoreView, name: String, out: mpsc::Sender<Result<pb::StackProgress, Status>>) {
    let mut subscription = store.subscribe_to(Topics { services: true, objects: true, ..Topics::NONE });
    let mut watch = ProgressWatch::new(store.clone());
    let mut sent = None;
    loop {
        let Ok(place) = out.reserve().await else { return };
        let begun = tokio::time::Instant::now();
        let progress = watch.of_stack(&name);
        let cost = begun.elapsed();
        watch.record_stack(&name, &progress).await;
        if sent.as_ref() == Some(&progress) {
            drop(place);
        } else {
            place.send(Ok(progress.clone()));
            sent = Some(progress);
        }
        let pause = pause_after_check(&store.read(), cost);
        if !pause.is_zero() {
            // A progress check holds the state lock, so pause to let writers in.
            tokio::time::sleep(pause).await;
        }
        tokio::select! {
            _ = tokio::time::timeout(PROGRESS_PERIOD, subscription.changed()) => {}
            () = watch.outdated() => {}
        }
    }
}
