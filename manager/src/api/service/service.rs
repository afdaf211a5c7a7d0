//! RPCs for services.

use std::time::Duration;

use skep_proto::convert::required;
use skep_proto::model::{Service, ServiceId, ServiceSpec};
use skep_proto::pb;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::control::{ControlService, ReplyStream, stream_entries};
use crate::api::login::login_change;
use crate::api::service_progress::{JobCount, count_tasks, service_progress, warnings};
use crate::api::{ApiError, lookup, network, validate};
use crate::store::{Change, LeaderState, State, Store, Transaction};
use crate::sys;

/// Number of services whose tasks are counted under one read lock of the state. One service can
/// have 100,000 tasks.
const SERVICES_PAGE_MAX: usize = 1;
/// Maximum number of progress messages that are queued for a slow client. Progress is computed only
/// when the queue is not full, so a slow client gets fewer messages instead of stale messages.
pub(super) const PROGRESS_MAX: usize = 1;
/// After each progress report, the pause is this many times longer than the computation of the
/// report. The pause limits the load that clients cause when they watch very large services.
const PAUSE_FACTOR: u32 = 10;

impl ControlService {
    pub(super) async fn create(&self, request: pb::CreateServiceRequest) -> Result<pb::CreateServiceReply, ApiError> {
        let spec = Box::new(self.check_spec(request.spec.map(|spec| *spec), "create service request")?);
        let is_global = spec.mode.is_global();
        let service = ServiceId::new(sys::random_bits());
        let at = sys::now();
        let login = login_change(service, &spec, request.registry_login)?;
        let changes = [Change::CreateService { service, spec }].into_iter().chain(login).collect();
        let version = self.store.propose(Transaction { changes, at }).await?;
        let meta = pb::Meta { id: service.to_bytes(), version, created_at: at.0, updated_at: at.0 };
        // Only global services have warnings. Other services must not wait for the lock again.
        let state = is_global.then(|| self.store.read());
        let warnings = state.and_then(|state| Some(warnings(&state, state.service(service)?))).unwrap_or_default();
        Ok(pb::CreateServiceReply { meta: Some(meta), warnings })
    }

    pub(super) async fn update(&self, request: pb::UpdateServiceRequest) -> Result<pb::ServiceReply, ApiError> {
        let spec = self.check_spec(request.spec, "update service request")?;
        let (service, name) = {
            let state = self.store.read();
            let service = lookup::service(&state, &request.r#ref)?;
            (service.id, service.spec.name.clone())
        };
        if name != spec.name {
            return Err(ApiError::Rename { from: name.to_string(), to: spec.name.to_string() });
        }
        if request.version == 0 {
            return Err(ApiError::NoVersion { what: format!("service {name}") });
        }
        let login = login_change(service, &spec, request.registry_login)?;
        let change = Change::UpdateService { service, if_version: request.version, spec: Box::new(spec) };
        self.store
            .propose(Transaction { changes: [change].into_iter().chain(login).collect(), at: sys::now() })
            .await?;
        let reply = self.reply(service)?;
        let state = self.store.read();
        let warnings = state.service(service).map(|service| warnings(&state, service)).unwrap_or_default();
        Ok(pb::ServiceReply { warnings, ..reply })
    }

    pub(super) async fn remove(&self, word: &str) -> Result<(), ApiError> {
        let change = |state: &State| {
            let service = lookup::service(state, word)?;
            Ok(Change::RemoveService { service: service.id, if_version: service.meta.version })
        };
        self.propose_newest(change).await.map(|_| ())
    }

    pub(super) fn get(&self, word: &str) -> Result<pb::ServiceReply, ApiError> {
        let id = lookup::service(&self.store.read(), word)?.id;
        self.reply(id)
    }

    pub(super) fn list(&self, words: &[String]) -> Result<ReplyStream<pb::ServiceEntry>, ApiError> {
        let ids: Vec<ServiceId> = {
            let state = self.store.read();
            let named: Result<Vec<_>, _> = words.iter().map(|w| lookup::service(&state, w).map(|s| s.id)).collect();
            let all =
                state.services().filter(|service| words.is_empty() && !service.removing).map(|service| service.id);
            named?.into_iter().chain(all).collect()
        };
        Ok(stream_entries(self.store.clone(), &ids, SERVICES_PAGE_MAX, entry))
    }

    pub(super) fn watch(
        &self,
        request: &pb::WatchServiceRequest,
    ) -> Result<ReplyStream<pb::ServiceProgress>, ApiError> {
        let id = self.service_to_watch(&request.r#ref)?;
        let (sender, receiver) = mpsc::channel(PROGRESS_MAX);
        let watching = watch(self.store.clone(), id, request.until_removed, sender);
        Ok(Box::pin(with_producer(receiver, watching)))
    }

    /// Returns the service that the client wants to watch. A service that is being removed can be
    /// found by its full id, so that a client can wait until the service is gone.
    fn service_to_watch(&self, word: &str) -> Result<ServiceId, ApiError> {
        let state = self.store.read();
        let removing = word.parse::<ServiceId>().ok().filter(|id| state.service(*id).is_some());
        Ok(removing.map_or_else(|| lookup::service(&state, word).map(|service| service.id), Ok)?)
    }

    fn check_spec(&self, spec: Option<pb::ServiceSpec>, message: &'static str) -> Result<ServiceSpec, ApiError> {
        let mut spec = ServiceSpec::try_from(required(spec, message, "spec")?)?;
        validate::service(&spec)?;
        // Most specs do not refer to the state. They must not wait for the lock while Raft applies
        // other changes.
        if !spec.task.networks.is_empty() || !spec.ports.is_empty() || !spec.task.container.hostname.is_empty() {
            let state = self.store.read();
            network::resolve(&state, &mut spec)?;
            validate::hostnames(&spec, state.nodes().map(AsRef::as_ref))?;
        }
        Ok(spec)
    }

    pub(super) fn reply(&self, id: ServiceId) -> Result<pb::ServiceReply, ApiError> {
        let state = self.store.read();
        let service = state.service(id).ok_or_else(|| lookup::not_found("service", &id))?;
        Ok(pb::ServiceReply { service: Some(without_old_revisions(service)), warnings: Vec::new() })
    }
}

fn entry(state: &State, leader_state: &LeaderState, id: ServiceId) -> Option<pb::ServiceEntry> {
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
        ..Default::default()
    })
}

/// Converts the service for a reply, and omits the older revisions that old tasks still use. With
/// these revisions, the reply could exceed the client's message size limit.
fn without_old_revisions(service: &Service) -> pb::Service {
    pb::Service { revisions: Vec::new(), history: None, ..service.into() }
}

/// Returns a stream with the items of `receiver`. The stream also runs `producer`, the future that
/// sends these items. The stream and the producer end when the client disconnects.
pub(super) fn with_producer<T: Send + 'static>(
    receiver: mpsc::Receiver<Result<T, Status>>,
    producer: impl Future<Output = ()> + Send + 'static,
) -> impl tokio_stream::Stream<Item = Result<T, Status>> + Send {
    use futures_util::{FutureExt, StreamExt, stream};
    let nothing = producer.into_stream().filter_map(|()| std::future::ready(None));
    stream::select(ReceiverStream::new(receiver), nothing)
}

/// Sends the progress of a service whenever the progress changes, until the service has converged
/// or was removed.
async fn watch(
    store: Store,
    id: ServiceId,
    until_removed: bool,
    out: mpsc::Sender<Result<pb::ServiceProgress, Status>>,
) {
    let mut watch = store.watch_service(id);
    let mut sent = None;
    loop {
        watch.changed().await;
        // Reserve space in the channel before computing the progress, so that a slow client does
        // not get stale progress.
        let Ok(place) = out.reserve().await else { return };
        let begun = tokio::time::Instant::now();
        let now = {
            let state = store.read();
            service_progress(&state, &store.leader_state(), id)
        };
        let done = now.removed || (now.converged && !until_removed);
        if sent.as_ref() != Some(&now) {
            place.send(Ok(now.clone()));
            sent = Some(now);
        }
        if done {
            return;
        }
        pause_after(begun.elapsed()).await;
    }
}

/// Pauses after a progress report. The longer the computation of the report took, the longer the
/// pause is. There is no pause if the computation took less than a millisecond.
pub(super) async fn pause_after(cost: Duration) {
    if cost >= Duration::from_millis(1) {
        tokio::time::sleep(cost * PAUSE_FACTOR).await;
    }
}
