//! Adds the parts of a verdict that depend on time and on the edges to the progress that a client watches.
//!
//! These parts can fail a change that has completed. The history gets such a verdict before the client does.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_manager_platform::routes::EdgeAccess;
use skep_manager_swarm::data::{CoveringVolume, covering_volumes};
use skep_proto::model::{Moment, Service, ServiceId};
use skep_proto::pb;
use skep_proto::verdict::Verdict;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::api::late_verdict::{service_change, service_verdict, stack_change};
use crate::api::service_progress::{accept_absent_replicas, follows_failure, service_progress, watch_restarts};
use skep_manager_platform::releases::release_version;
use skep_manager_platform::routes::RouteListing;
use skep_manager_platform::stack::progress::{failure, newest_verdict, stack_progress};
use skep_manager_state::store::{Change, Exemption, Release, State, StoreView, Transaction};
use skep_manager_state::sys;

/// After this time, the routes are listed without the slow nodes, and so are pending.
const NODES_WAIT_MAX: Duration = Duration::from_secs(3);

/// Interval at which pending routes and certificates are listed again.
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// What the edges must have for one service: its spec version, and the serial numbers of its certificates.
type EdgeNeeds = (ServiceId, u64, Vec<String>);

/// The memory of one stream of progress reports.
pub(super) struct ProgressWatch {
    store: StoreView,
    /// Failures of restarted tasks count from this time.
    since: Moment,
    began: Moment,
    needs: Vec<EdgeNeeds>,
    needs_changed_at: Instant,
    /// The Raft index that the edges may still lack.
    unsent: Option<u64>,
    /// The time after which the last report may be outdated, even if the state has not changed.
    valid_for: Option<Duration>,
    /// Whether the last report had no verdict.
    has_waited: bool,
    releases: watch::Receiver<BTreeMap<Release, pb::ReleaseReport>>,
}

impl ProgressWatch {
    pub(super) fn new(store: StoreView) -> Self {
        Self {
            releases: store.edges().releases.subscribe(),
            store,
            since: sys::now(),
            began: sys::now(),
            needs: Vec::new(),
            needs_changed_at: Instant::now(),
            unsent: None,
            valid_for: None,
            has_waited: false,
        }
    }

    /// Returns the progress of a service.
    pub(super) fn of_service(&mut self, id: ServiceId) -> pb::ServiceProgress {
        let store = self.store.clone();
        let state = store.read();
        let mut progress = service_progress(&state, &store.leader_state(), id);
        progress.warnings = store.leader_state().notes.kills(self.began, |it| it.service == id);
        let absent = state.service(id).and_then(|service| accept_absent_replicas(&state, service, &mut progress));
        progress.warnings.extend(absent);
        if let Some(service) = state.service(id).filter(|_| progress.converged) {
            progress.warnings.extend(covering_volumes(&state, service).iter().filter_map(CoveringVolume::warning));
        }
        self.complete(&state, state.service(id).map(|service| (&**service, &mut progress)).into_iter().collect());
        progress
    }

    /// Returns the progress of a stack.
    pub(super) fn of_stack(&mut self, name: &str) -> pb::StackProgress {
        let store = self.store.clone();
        let state = store.read();
        let mut stack = stack_progress(&state, &store.leader_state(), name);
        let is_own = |stack: &String| stack.eq_ignore_ascii_case(name);
        stack.warnings.extend(store.leader_state().notes.kills(self.began, |it| it.stack.as_ref().is_some_and(is_own)));
        if let Some((object, content)) = state.stack(name) {
            let revision = content.revisions.last().map_or(0, |it| it.number);
            stack.release = self.report_of(&Release::Stack { name: object.spec.name.clone(), revision });
        }
        // A program may fail because another one is not ready yet.
        let is_deploying = state.stack(name).is_some_and(|(_, it)| it.state() == Some(pb::StackState::Deploying));
        let services = stack.services.iter_mut();
        let services = services.filter_map(|it| Some((&**state.service_by_name(&it.name)?, it.progress.as_mut()?)));
        let services: Vec<_> = services.filter(|(_, progress)| !progress.removing).collect();
        for (service, _) in services.iter().filter(|(_, progress)| progress.converged) {
            stack.warnings.extend(covering_volumes(&state, service).iter().filter_map(CoveringVolume::warning));
        }
        let is_quiet =
            !is_deploying && !services.iter().any(|(service, progress)| is_starting(&state, service, progress));
        if !is_quiet {
            self.since = sys::now() + Duration::from_millis(1);
        }
        self.complete(&state, services);
        for service in
            stack.services.iter_mut().filter(|it| is_quiet && it.failure.is_empty() && it.waits_for.is_empty())
        {
            service.failure = service.progress.as_ref().and_then(|it| failure(it, true)).unwrap_or_default();
        }
        stack
    }

    /// Gives the verdict in the progress of a service to its history.
    pub(super) async fn record_service(&mut self, id: ServiceId, progress: &pb::ServiceProgress) {
        let verdict = service_verdict(progress);
        self.record(verdict, |state, failure| service_change(state, (id, progress.spec_version), failure)).await;
    }

    /// Gives the verdict in the progress of a stack to its history.
    pub(super) async fn record_stack(&mut self, name: &str, progress: &pb::StackProgress) {
        let (number, verdict) = newest_verdict(progress);
        self.record(verdict, |state, failure| stack_change(state, (name, number), failure)).await;
    }

    /// Stores only a failure that ends a wait. A client that just looks at a later fault changes nothing.
    async fn record(&mut self, verdict: Verdict, change: impl FnOnce(&State, String) -> Option<Change>) {
        let has_waited = std::mem::replace(&mut self.has_waited, verdict == Verdict::Waiting);
        let failure = match verdict {
            Verdict::Done => String::new(),
            Verdict::Failed(why) if has_waited => why,
            _ => return,
        };
        let Some(change) = change(&self.store.read(), failure) else { return };
        let transaction = Transaction { changes: vec![change], at: sys::now() };
        if let Err(error) = self.store.unreviewed(Exemption::ReleaseVerdict).propose(transaction).await {
            tracing::debug!(%error, "the history has not got a verdict");
        }
    }

    fn report_of(&self, release: &Release) -> Option<pb::ReleaseReport> {
        self.store.edges().releases.borrow().get(release).cloned()
    }

    fn complete(&mut self, state: &State, mut services: Vec<(&Service, &mut pb::ServiceProgress)>) {
        let now = sys::now();
        let ends =
            services.iter_mut().filter_map(|(service, it)| watch_restarts(state, service, it, (self.since, now)));
        self.valid_for = ends.min().map(|at| at.since(now));
        for (service, progress) in &mut services {
            let release = Release::Service { id: service.id, spec_version: release_version(service) };
            progress.release = self.report_of(&release);
        }
        services.retain(|(_, progress)| progress.converged);
        for (_, progress) in &mut services {
            progress.routes = Some(pb::RouteProgress::default());
        }
        // A removed route must have left the edges, too.
        services
            .retain(|(it, _)| !it.spec.routes.is_empty() || it.previous_spec.iter().any(|it| !it.routes.is_empty()));
        if services.is_empty() {
            self.needs.clear();
            self.unsent = None;
        } else {
            self.add_routes(state, services, now);
        }
    }

    fn add_routes(&mut self, state: &State, services: Vec<(&Service, &mut pb::ServiceProgress)>, now: Moment) {
        let table = self.store.edges().table.borrow().clone().unwrap_or_default();
        let reports = self.store.edges().reports.borrow().clone();
        let listing = RouteListing::new(state, &table, &reports);
        let mut entries: Vec<_> = services.iter().map(|(service, _)| listing.entries_of(service, now)).collect();
        entries.iter_mut().flatten().for_each(|it| self.store.edges().traffic.lock().add_trouble(state, it, now));
        let needs = services.iter().zip(&entries).map(|((service, _), entries)| {
            let serials = entries.iter().flat_map(|entry| &entry.certificates).map(|it| it.serial.clone());
            (service.id, service.spec_version, serials.collect())
        });
        let needs: Vec<EdgeNeeds> = needs.collect();
        if needs != self.needs {
            self.needs = needs;
            self.needs_changed_at = Instant::now();
            self.unsent = Some(state.index());
        }
        for ((_, progress), entries) in services.into_iter().zip(entries) {
            let routes = match self.unsent {
                Some(_) => {
                    pb::RouteProgress { pending: "send the routes to all nodes".to_owned(), ..Default::default() }
                }
                None => pb::RouteProgress::judged(entries, self.needs_changed_at.elapsed()),
            };
            if routes.waits() {
                self.valid_for = Some(POLL_PERIOD);
            }
            progress.routes = Some(routes);
        }
    }

    /// Waits until the last report may be outdated for another reason than a change of the state.
    pub(super) async fn outdated(&mut self) {
        match (self.unsent, self.valid_for) {
            (Some(index), _) => {
                let _ = timeout_at(self.needs_changed_at + NODES_WAIT_MAX, self.store.until_edges_have(index)).await;
                self.unsent = None;
            }
            (None, Some(time)) => drop(timeout(time, self.releases.changed()).await),
            (None, None) => drop(self.releases.changed().await),
        }
    }
}

/// Returns whether a service lacks tasks, and none of its tasks has failed.
fn is_starting(state: &State, service: &Service, progress: &pb::ServiceProgress) -> bool {
    progress.job.is_none()
        && progress.running + progress.ended < progress.desired
        && !state.tasks_of(service.id).any(|task| task.desired.is_live() && (follows_failure(task) || !task.is_live()))
}
