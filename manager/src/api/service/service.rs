//! The RPCs for services, including their updates, job runs and rebalancing.

use std::time::Duration;

use skep_common::name::has_prefix;
use skep_manager_platform::releases::Symptoms;
use skep_manager_platform::releases::checked_rollback;
use skep_manager_platform::routes::EdgeAccess;
use skep_manager_swarm::data::{CoveringVolume, LeftFiles, covering_volumes};
use skep_proto::convert::{ConvertError, required};
use skep_proto::model::{Moment, NodeId, RunCause, Service, ServiceId, ServiceSpec, Slot};
use skep_proto::pb;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::control::{ReplyStream, propose, propose_all_newest, propose_newest, stream_entries};
use super::specs;
use super::verdict::ProgressWatch;
use crate::api::data;
use crate::api::rollout;
use crate::api::service_progress::{JobCount, can_have_warnings, check_external_volumes, count_tasks, warnings};
use crate::api::{ApiError, lookup, network, routes, validate};
use skep_manager_state::store::{CallStore, Change, LeaderState, Release, State, StoreView, Transaction};
use skep_manager_state::sys;
use skep_manager_swarm::balance::{self, Move};
use skep_manager_swarm::requests::login::login_change;

/// Maximum number of services whose tasks are counted under one read lock on the state. The limit
/// is low because one service can have 100,000 tasks.
const SERVICES_PAGE_MAX: usize = 1;
/// Maximum number of progress messages that are queued for a slow client. Progress is computed only
/// when the queue is not full, so a slow client gets fewer messages instead of stale messages.
pub(super) const PROGRESS_MAX: usize = 1;
/// After a progress report, the manager pauses for the report's CPU time multiplied by this
/// factor. The pause limits the load from clients that watch very large services.
const PAUSE_FACTOR: u32 = 10;

/// A user may choose a copy right after filling it. So a refusal waits this long for the node's next
/// report.
pub(super) const REPORT_WAIT: Duration = Duration::from_secs(3);

/// Waits until no other deploy stores a service with mounts. Two deploys at the same moment would not see each
/// other's changes.
pub(super) async fn turn_of_writer<'a>(
    writers: &'a Semaphore,
    deployed: Option<&pb::ServiceSpec>,
) -> Option<SemaphorePermit<'a>> {
    deployed?.task.as_ref()?.container.as_ref()?.mounts.first()?;
    writers.acquire().await.ok()
}

pub(super) async fn create(
    store: &CallStore,
    mut request: pb::CreateServiceRequest,
) -> Result<pb::CreateServiceReply, ApiError> {
    let zeros = request.zeros();
    let mut completion_warnings = match &mut request.spec {
        Some(spec) => specs::complete(spec, None, zeros)?,
        None => Vec::new(),
    };
    completion_warnings.extend(specs::confine(store, request.spec.as_deref_mut(), true)?);
    let mut spec = Box::new(check_spec(store, request.spec.map(|spec| *spec), "create service request")?);
    completion_warnings.extend(specs::close_inner_ports(&mut spec, None));
    let needs_state = can_have_warnings(&spec);
    if needs_state {
        check_external_volumes(&store.read(), &spec)?;
    }
    let mut request_warnings = spec.ineffective_warnings();
    request_warnings.extend(completion_warnings);
    let service = ServiceId::new(sys::random_id());
    let at = sys::now();
    let login = login_change(service, &spec, request.registry_login)?;
    // Outside a deploy, a new service without data needs no lock on the state.
    let deployed = request.deployed_with.as_ref();
    let admitted = (needs_state || deployed.is_some())
        .then(|| data::admit_service(&store.read(), (service, &spec), deployed, None));
    let (claims, conflicts) = admitted.transpose()?.unwrap_or_default();
    request_warnings.extend(conflicts);
    let changes = [Change::CreateService { service, spec }].into_iter().chain(login).chain(claims).collect();
    let version = store.propose(Transaction { changes, at }).await?;
    let meta = pb::Meta { id: service.to_bytes(), version, created_at: at.0, updated_at: at.0 };
    // Most services have no warnings, so avoid the lock for them.
    let state = needs_state.then(|| store.read());
    let warnings = state.and_then(|state| Some(warnings(&state, state.service(service)?))).unwrap_or_default();
    Ok(pb::CreateServiceReply { meta: Some(meta), warnings: [request_warnings, warnings].concat() })
}

pub(super) async fn update(
    store: &CallStore,
    writers: &Semaphore,
    mut request: pb::UpdateServiceRequest,
) -> Result<pb::ServiceReply, ApiError> {
    let zeros = request.zeros();
    let kept = request.spec.as_mut().and_then(|spec| routes::keep_omitted(&store.read(), spec, zeros));
    let mut request_warnings = match &mut request.spec {
        Some(spec) => specs::complete_update(store, spec, zeros)?,
        None => Vec::new(),
    };
    request_warnings.extend(specs::confine(store, request.spec.as_mut(), false)?);
    let mut spec = check_spec(store, request.spec, "update service request")?;
    let live = store.read().service_by_name(spec.name.as_str()).cloned();
    // Docker's client sends the labels of its files. Any other client has removed the label on purpose.
    if let Some(live) = live.as_ref().filter(|_| request.deployed_with.is_some()) {
        spec.keep_opened_ports(&live.spec);
        request_warnings.extend(specs::docker_deploy_warnings(&store.read(), live, &spec));
    }
    request_warnings.extend(specs::close_inner_ports(&mut spec, live.as_ref().map(|live| &live.spec)));
    network::renew_tasks_for_routes(&store.read(), &mut spec);
    if request.deployed_with.is_some() {
        let kept_image = skep_manager_platform::stack::database_image::keep_in_deploy(&store.read(), &mut spec);
        request_warnings.extend(kept_image.map(|image| image.newer()));
    }
    let (service, name, scale) = {
        let state = store.read();
        let service = lookup::service(&state, &request.r#ref)?;
        (service.id, service.spec.name.clone(), rollout::scale_in_pause(service, request.version, &spec))
    };
    if name != spec.name {
        return Err(ApiError::Rename { from: name.to_string(), to: spec.name.to_string() });
    }
    if request.version == 0 {
        return Err(ApiError::NoVersion { what: format!("service {name}") });
    }
    let login = login_change(service, &spec, request.registry_login)?;
    let deployed = request.deployed_with.as_ref().map(|_| pb::ServiceSpec::from(&spec));
    let _turn = turn_of_writer(writers, deployed.as_ref()).await;
    let (claims, conflicts) = data::admit_service(
        &store.read(),
        (service, &spec),
        request.deployed_with.as_ref(),
        request.volume_paths.as_ref(),
    )?;
    let unjudged = routes::unjudged_update(&store.read(), &spec);
    request_warnings.extend(kept);
    request_warnings.extend(unjudged);
    request_warnings.extend(conflicts);
    let known = lasting_warnings(&store.read(), service);
    let update = || Change::UpdateService { service, if_version: request.version, spec: Box::new(spec) };
    let change = scale.unwrap_or_else(update);
    let changes = [change].into_iter().chain(login).chain(claims).collect();
    store.propose(Transaction { changes, at: sys::now() }).await?;
    let reply = reply(store, service)?;
    let state = store.read();
    let mut warnings = lasting_warnings(&state, service);
    warnings.retain(|warning| !known.contains(warning));
    Ok(pb::ServiceReply {
        warnings: [request_warnings, warnings, routes::just_lost_rules(&state, name.as_str())].concat(),
        ..reply
    })
}

/// Returns the warnings that hold for as long as a service has its spec. An update names only the new ones.
fn lasting_warnings(state: &State, id: ServiceId) -> Vec<String> {
    state.service(id).map(|it| [it.spec.ineffective_warnings(), warnings(state, it)].concat()).unwrap_or_default()
}

pub(super) async fn remove(store: &CallStore, word: &str) -> Result<(), ApiError> {
    propose_all_newest(store, |state| Ok(data::removal(state, lookup::service(state, word)?))).await.map(|_| ())
}

pub(super) fn get(store: &StoreView, word: &str) -> Result<pb::ServiceReply, ApiError> {
    let id = lookup::service(&store.read(), word)?.id;
    reply(store, id)
}

pub(super) fn list(
    store: &StoreView,
    request: &pb::ListServicesRequest,
) -> Result<ReplyStream<pb::ServiceEntry>, ApiError> {
    let pb::ListServicesRequest { refs: words, id_prefixes, name_prefixes, stack } = request;
    let ids: Vec<ServiceId> = {
        let state = store.read();
        let named: Result<Vec<_>, _> = words.iter().map(|w| lookup::service(&state, w).map(|s| s.id)).collect();
        let all = stack.is_empty().then(|| state.services()).into_iter().flatten();
        let all = all.chain(state.services_of_stack(stack).filter(|_| !stack.is_empty())).filter(|it| !it.removing);
        let all = all.filter(|it| name_prefixes.is_empty() || has_any_prefix(it.spec.name.as_str(), name_prefixes));
        let all =
            all.map(|it| it.id).filter(|id| id_prefixes.is_empty() || has_any_prefix(&id.to_string(), id_prefixes));
        if words.is_empty() { all.collect() } else { named? }
    };
    let own = store.clone();
    let entry = move |state: &State, leader_state: &LeaderState, id| {
        entry(state, (leader_state, &own.edges().traffic.lock()), id)
    };
    Ok(stream_entries(store.clone(), &ids, SERVICES_PAGE_MAX, entry))
}

fn has_any_prefix(text: &str, prefixes: &[String]) -> bool {
    prefixes.iter().any(|prefix| has_prefix(text, prefix))
}

pub(super) fn watch(
    store: &StoreView,
    request: &pb::WatchServiceRequest,
) -> Result<ReplyStream<pb::ServiceProgress>, ApiError> {
    let id = service_to_watch(store, &request.r#ref)?;
    let (sender, receiver) = mpsc::channel(PROGRESS_MAX);
    let watching = send_progress(store.clone(), id, request.until_removed, sender);
    Ok(Box::pin(with_producer(receiver, watching)))
}

/// Returns the service that the client wants to watch. A service that is being removed can be
/// found by its full id, so that a client can wait until the service is gone.
fn service_to_watch(store: &StoreView, word: &str) -> Result<ServiceId, ApiError> {
    let state = store.read();
    let removing = word.parse::<ServiceId>().ok().filter(|id| state.service(*id).is_some());
    Ok(removing.map_or_else(|| lookup::service(&state, word).map(|service| service.id), Ok)?)
}

fn check_spec(
    store: &StoreView,
    spec: Option<pb::ServiceSpec>,
    message: &'static str,
) -> Result<ServiceSpec, ApiError> {
    let mut spec = ServiceSpec::try_from(required(spec, message, "spec")?)?;
    validate::service(&spec)?;
    // Most specs can be checked without the state. For such specs, avoid the state lock,
    // because Raft may hold it.
    if !spec.task.networks.is_empty() || !spec.ports.is_empty() || !spec.task.container.hostname.is_empty() {
        let state = store.read();
        network::resolve(&state, &mut spec)?;
        validate::hostnames(&spec, state.nodes().map(AsRef::as_ref))?;
    }
    Ok(spec)
}

pub(super) fn reply(store: &StoreView, id: ServiceId) -> Result<pb::ServiceReply, ApiError> {
    let state = store.read();
    let service = state.service(id).ok_or_else(|| lookup::not_found("service", &id))?;
    Ok(pb::ServiceReply { service: Some(without_old_revisions(service)), warnings: Vec::new() })
}

pub(super) async fn rollback(
    store: &CallStore,
    request: pb::RollbackServiceRequest,
) -> Result<pb::ServiceReply, ApiError> {
    let mut reply = restore_spec(store, request).await?;
    if let Some(spec) = reply.service.as_ref().and_then(|service| service.spec.as_ref()) {
        let state = store.read();
        reply.warnings.extend(routes::just_lost_rules(&state, &spec.name));
    }
    Ok(reply)
}

async fn restore_spec(store: &CallStore, request: pb::RollbackServiceRequest) -> Result<pb::ServiceReply, ApiError> {
    if request.version == 0 {
        return change_rollout(store, &request.r#ref, |state, service| checked_rollback(state, service, &request))
            .await;
    }
    let service = Service::clone(lookup::service(&store.read(), &request.r#ref)?);
    let mut change = checked_rollback(&store.read(), &service, &request)?;
    let warnings = data::admit_rollback(&store.read(), &service, &change)?;
    if let Change::RollbackService { if_version, .. } = &mut change {
        *if_version = request.version;
    }
    propose(store, change).await?;
    Ok(pb::ServiceReply { warnings, ..reply(store, service.id)? })
}

pub(super) async fn steer_update(
    store: &CallStore,
    request: pb::ControlUpdateRequest,
) -> Result<pb::ServiceReply, ApiError> {
    let (word, now) = (&request.r#ref, sys::now());
    match request.action() {
        pb::UpdateAction::Pause => change_rollout(store, word, |state, it| rollout::pause(state, it, now)).await,
        pb::UpdateAction::Resume => change_rollout(store, word, |_, it| rollout::resume(it, now)).await,
        pb::UpdateAction::Abort => {
            change_rollout(store, word, |state, it| rollout::unless_failed(it, rollout::abort(state, it, now)?)).await
        }
        pb::UpdateAction::Unspecified => Err(ConvertError::Missing { message: "request", field: "action" }.into()),
    }
}

pub(super) fn history(store: &StoreView, word: &str) -> Result<pb::ServiceHistoryReply, ApiError> {
    let state = store.read();
    let service = lookup::service(&state, word)?;
    let mut specs = rollout::history(service);
    let before_release = skep_manager_platform::releases::version_before_release(&state, service);
    for record in &mut specs {
        record.is_before_release = before_release == Some(record.spec_version);
        let release = Release::Service { id: service.id, spec_version: record.spec_version };
        state.release_failure(release).clone_into(&mut record.failure);
    }
    Ok(pb::ServiceHistoryReply { specs })
}

pub(super) fn usage(store: &StoreView, word: &str) -> Result<pb::ServiceUsageReply, ApiError> {
    let id = lookup::service(&store.read(), word)?.id;
    Ok(store.leader_state().load.history(id))
}

/// Proposes a change that is computed from the newest version of a service.
async fn change_rollout<E: Into<ApiError>>(
    store: &CallStore,
    word: &str,
    change: impl Fn(&State, &Service) -> Result<Change, E>,
) -> Result<pb::ServiceReply, ApiError> {
    let id = lookup::service(&store.read(), word)?.id;
    let mut warnings = Vec::new();
    let change = |state: &State| -> Result<Change, ApiError> {
        let service = state.service(id).ok_or_else(|| lookup::not_found("service", &id))?;
        let change = change(state, service).map_err(Into::into)?;
        warnings = data::admit_rollback(state, service, &change)?;
        Ok(change)
    };
    propose_newest(store, change).await?;
    Ok(pb::ServiceReply { warnings, ..reply(store, id)? })
}

pub(super) async fn begin_run(store: &CallStore, word: &str) -> Result<pb::RunJobReply, ApiError> {
    let mut iteration = 0;
    let change = |state: &State| {
        let service = lookup::service(state, word)?;
        let refuse = |reason: &str| not_possible("run", service, reason);
        let mut status = service
            .job_status
            .clone()
            .ok_or_else(|| refuse("it is not a job; to run a program with its settings, add a command"))?;
        if let Some(obstacle) = status.obstacle(service.spec.job.concurrency) {
            return Err(refuse(&format!("{obstacle}; wait for the end, or change --concurrency-policy")));
        }
        status.begin_run((&service.spec, service.spec_version), RunCause::User, sys::now());
        iteration = status.runs.last().map_or(0, |run| run.iteration);
        Ok(Change::SetJobStatus { service: service.id, if_version: service.meta.version, status: Box::new(status) })
    };
    propose_newest(store, change).await?;
    Ok(pb::RunJobReply { iteration })
}

pub(super) async fn rebalance(
    store: &CallStore,
    request: &pb::RebalanceRequest,
) -> Result<pb::RebalanceReply, ApiError> {
    let (reply, transaction) = plan_rebalance(&store.read(), request)?;
    if let Some(transaction) = transaction {
        store.propose(transaction).await?;
    }
    Ok(reply)
}

pub(super) async fn rebind_data(
    store: &CallStore,
    request: &pb::RebindDataRequest,
) -> Result<pb::RebindDataReply, ApiError> {
    let deadline = tokio::time::Instant::now() + REPORT_WAIT;
    let mut subscription = store.subscribe();
    loop {
        let planned = data::rebind(&store.read(), request);
        match planned {
            Ok((mut changes, sentences)) => {
                if let Some(Change::SetDataClaims(claims)) = changes.first() {
                    changes.extend(skep_manager_platform::backups::records_for_claims(&store.read(), claims));
                }
                store.propose(Transaction { changes, at: sys::now() }).await?;
                return Ok(pb::RebindDataReply { changes: sentences });
            }
            Err(refusal @ ApiError::NotPossible { .. }) => {
                tokio::time::timeout_at(deadline, subscription.changed()).await.map_err(|_| refusal)?;
            }
            Err(error) => return Err(error),
        }
    }
}

fn entry(
    state: &State,
    (leader_state, traffic): (&LeaderState, &skep_manager_platform::releases::TrafficHistory),
    id: ServiceId,
) -> Option<pb::ServiceEntry> {
    let service = state.service(id)?;
    if let Some(job) = JobCount::of(state, service) {
        let service = Some(pb::Service { job_status: Some((&job.status).into()), ..without_old_revisions(service) });
        return Some(pb::ServiceEntry {
            service,
            running: job.running,
            desired: job.desired,
            completed: job.completed(),
            ..Default::default()
        });
    }
    let count = count_tasks(state, service);
    Some(pb::ServiceEntry {
        service: Some(without_old_revisions(service)),
        load: leader_state.usage.load(id).unwrap_or_default().to_owned(),
        running: count.running,
        desired: count.desired,
        is_asleep: state.is_asleep(service),
        symptoms: state.symptoms(service, (leader_state, traffic), sys::now()),
        left_files: state.left_files(service).into_iter().map(|(_, sentence)| sentence).collect(),
        old_files: covering_volumes(state, service).iter().filter_map(CoveringVolume::old_files).collect(),
        warnings: if service.removing { Vec::new() } else { warnings(state, service) },
        ..Default::default()
    })
}

/// Converts the service for a reply. Omits the old revisions, which are stored only for old tasks
/// and could make the reply exceed the client's message size limit.
fn without_old_revisions(service: &Service) -> pb::Service {
    pb::Service { revisions: Vec::new(), history: None, ..service.into() }
}

/// Returns a stream that reads from a channel. Polling the stream also drives `producer`, the
/// future that fills the channel. Both end when the client disconnects.
pub(super) fn with_producer<T: Send + 'static>(
    receiver: mpsc::Receiver<Result<T, Status>>,
    producer: impl Future<Output = ()> + Send + 'static,
) -> impl tokio_stream::Stream<Item = Result<T, Status>> + Send {
    use futures_util::{FutureExt, StreamExt, stream};
    let nothing = producer.into_stream().filter_map(|()| std::future::ready(None));
    stream::select(ReceiverStream::new(receiver), nothing)
}

/// Sends the progress of a service whenever the progress changes, until the service has converged
/// and its routes are judged, or it was removed.
async fn send_progress(
    store: StoreView,
    id: ServiceId,
    until_removed: bool,
    out: mpsc::Sender<Result<pb::ServiceProgress, Status>>,
) {
    let mut watch = store.watch_service(id);
    let mut progress = ProgressWatch::new(store);
    let mut sent = None;
    loop {
        tokio::select! {
            _ = watch.changed() => {}
            () = progress.outdated() => {}
        }
        // Reserve space in the channel before computing the progress, so that a slow client does
        // not get stale progress.
        let Ok(place) = out.reserve().await else { return };
        let begun = sys::thread_time();
        let now = progress.of_service(id);
        let cost = sys::thread_time().saturating_sub(begun);
        progress.record_service(id, &now).await;
        let done = now.removed || (!until_removed && now.routes.as_ref().is_some_and(|routes| !routes.waits()));
        if sent.as_ref() != Some(&now) {
            place.send(Ok(now.clone()));
            sent = Some(now);
        }
        if done {
            return;
        }
        pause_after(cost).await;
    }
}

/// Pauses after a progress report. `cost` is the CPU time spent on computing the report. The pause
/// is `cost` multiplied by [`PAUSE_FACTOR`], or zero if `cost` is less than a millisecond.
pub(super) async fn pause_after(cost: Duration) {
    if cost >= Duration::from_millis(1) {
        tokio::time::sleep(cost * PAUSE_FACTOR).await;
    }
}

/// Plans a rebalance. Returns the reply, and the transaction that starts to move the first tasks.
fn plan_rebalance(
    state: &State,
    request: &pb::RebalanceRequest,
) -> Result<(pb::RebalanceReply, Option<Transaction>), ApiError> {
    let service = lookup::service(state, &request.r#ref)?;
    let unfinished = balance::unfinished(state, service);
    let moves =
        if unfinished == 0 { balance::moves(state, service, balance::MOVES_MAX, Moment(u64::MAX)) } else { Vec::new() };
    if let Some(reason) = balance::obstacle_in(state, service) {
        return Err(not_possible("rebalance", service, reason));
    }
    let begun = if request.dry_run { 0 } else { moves.len().min(balance::moves_at_once_in(state, service)) };
    let name = |node: Option<NodeId>| node.and_then(|id| state.node(id)).map(|node| node.description.hostname.clone());
    let planned = |it: &Move<'_>| pb::PlannedMove {
        slot: if let Slot::Replica(number) = it.task.slot { number } else { 0 },
        from: name(it.task.node).unwrap_or_default(),
        to: name(Some(it.to)).unwrap_or_default(),
    };
    let reply = pb::RebalanceReply {
        moves: moves.iter().map(planned).collect(),
        begun: u32::try_from(begun).unwrap_or(u32::MAX),
        unfinished: u32::try_from(unfinished).unwrap_or(u32::MAX),
        last_move: service.placement_status.last_move.as_ref().map(Into::into),
    };
    Ok((reply, balance::begin(state, service, &moves[..begun], sys::now(), sys::seed())))
}

pub(super) fn not_possible(action: &'static str, service: &Service, reason: &str) -> ApiError {
    ApiError::NotPossible { action, name: service.spec.name.to_string(), reason: reason.to_owned() }
}
