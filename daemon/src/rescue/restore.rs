//! The steps of `skep restore --from`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use skep_manager::backups::{Losses, RestoredSwarm};
use skep_manager::run::Manager;
use skep_manager::store::{Change, ProposeError, Refusal, State, Store, Transaction};
use skep_manager::sys::{now, seed};
use skep_proto::model::{Availability, NodeId, NodeSpec};
use skep_proto::pb;
use skep_proto::pb::rescue_server::Rescue;
use skep_proto::pb::restore_swarm_event::Event;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::admission::{continued_target, wants_newest};
use super::advice::Aftermath;
use super::archive::saved_at;
use super::source::{SavedSwarm, images};
use super::volumes::VolumeRescue;
use super::{POLL_EVERY, RestoreEvents, ago, listing, services};
use crate::grpc::Reply;
use crate::grpc::local::LocalService;
use crate::grpc::status::membership_status;
use crate::grpc::swarm::restore_options;
use crate::membership::{RestoreOptions, refuse_living_managers};
use crate::registry::ClusterRegistry;

/// The restore fails if the manager has not decided about each node after this time.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// Maximum number of unsent events. The restore then waits for its client.
const EVENTS_MAX: usize = 64;

/// Makes a second restore wait for the first.
static TURN: Mutex<()> = Mutex::const_new(());

struct SwarmRestore {
    local: LocalService,
    request: pb::RestoreSwarmRequest,
    options: RestoreOptions,
    events: RestoreEvents,
}

#[tonic::async_trait]
impl Rescue for LocalService {
    type RestoreSwarmStream = ReceiverStream<Result<pb::RestoreSwarmEvent, Status>>;

    async fn restore_swarm(&self, request: Request<pb::RestoreSwarmRequest>) -> Reply<Self::RestoreSwarmStream> {
        let request = request.into_inner();
        let options = restore_options(&request.options.clone().unwrap_or_default())?;
        let (client, events) = mpsc::channel(EVENTS_MAX);
        let restore = SwarmRestore { local: self.clone(), request, options, events: RestoreEvents(client.clone()) };
        tokio::spawn(async move {
            let _turn = TURN.lock().await;
            let result = tokio::select! { result = restore.run() => result, () = client.closed() => return };
            let done = pb::RestoreSwarmEvent { event: Some(Event::IsDone(true)) };
            drop(client.send(result.map(|()| done).map_err(|error| membership_status(&error))).await);
        });
        Ok(Response::new(ReceiverStream::new(events)))
    }

    async fn list_moments(&self, request: Request<pb::RestoreSwarmRequest>) -> Reply<pb::VolumeSnapshots> {
        let request = request.into_inner();
        let action = format!("list the backups in {}", request.location);
        listing::moments(request).await.context(action).map(Response::new).map_err(|error| membership_status(&error))
    }
}

impl SwarmRestore {
    async fn run(&self) -> anyhow::Result<()> {
        let Self { local, request, events, .. } = self;
        let saved = SavedSwarm::find(request).await.with_context(|| format!("restore from {}", request.location))?;
        let image_gaps = self.restore_state(&saved).await?;
        let stopped = "continue the restore: the manager has stopped; see `skep info`";
        let store = local.membership.store().await.context(stopped)?;
        let (node, _) = local.membership.manager_gate().await.context(stopped)?;
        let manager = ClusterRegistry::open(local, &http::HeaderMap::new()).await.context(stopped)?;
        let target = self.own_target(&store.read(), &saved)?;
        self.settle(&store, node).await?;
        // The credentials of an interrupted restore may have expired.
        write(&store, |state| with_secrets(state, &target, request)).await?;
        let others = &self.other_sources(&saved, &store).await;
        let rescue = VolumeRescue { store: &store, manager: &manager, request, events, target: &target, others, node };
        let rescued = rescue.run().await;
        let mut losses = RestoredSwarm(&store.read()).losses(&rescued.failures);
        losses.gaps.extend(image_gaps);
        losses.gaps.extend(self.repeat_steps(&store, &rescued.snapshots).await?);
        self.add_later_volumes(&saved, &store, &mut losses).await?;
        if self.start_tasks(&store, node, &mut losses).await? {
            let limit = Duration::from_millis(request.start_timeout_ms);
            losses.gaps.extend(services::wait(&store, &manager, events, limit).await?);
        }
        let advice = Aftermath::of(&store.read(), request.is_trial).advice();
        for notice in losses.notices.into_iter().chain(advice) {
            events.send(Event::Notice(notice)).await;
        }
        for gap in losses.gaps {
            events.send(Event::Gap(gap)).await;
        }
        Ok(())
    }

    /// Keeps an earlier state from reviving a token. If the newest state is unreadable, no token stays.
    async fn end_removed_tokens(&self, saved: &SavedSwarm, state: &mut State) {
        let Some(later) = &saved.later_state else { return };
        let names = state.end_tokens_missing_in(&saved.stored_state(later).await.unwrap_or_default()).join(", ");
        if !names.is_empty() {
            let text = format!("These tokens do not return, because they may have been removed since: {names}.");
            self.events.send(Event::Notice(text)).await;
        }
    }

    /// Brings the images and the state to this machine, unless it has them. Returns the gaps in the images.
    async fn restore_state(&self, saved: &SavedSwarm) -> anyhow::Result<BTreeSet<String>> {
        let blobs = self.local.runtime.images().cluster_blobs();
        if let Some(store) = self.local.membership.store().await {
            self.own_target(&store.read(), saved)?;
            ensure!(
                self.request.reach.is_empty() || store.read().trial_reach() == Some(self.request.reach.as_slice()),
                "change --reach of a trial that has begun; run `skep swarm leave --force`, and repeat the command"
            );
            self.check_survivors(&store.read())?;
            self.events.step("state", "restored earlier".to_owned()).await;
            let mut lacking = images(&store.read());
            lacking
                .retain(|image| !image.holder_ids().any(|id| store.read().node(id).is_some_and(|it| it.has_contact())));
            let others = saved.other_targets(&store.read());
            let sources = saved.image_sources(others).await;
            return saved.restore_images(&lacking, &sources, &blobs, &self.events).await.context("restore the images");
        }
        self.local.membership.require_free().await?;
        let (state, substitution) = saved.intact_state(self.request.before).await?;
        let mut state = saved.adopted(state)?;
        self.check_survivors(&state)?;
        self.end_removed_tokens(saved, &mut state).await;
        if self.request.is_trial {
            for name in Manager::separate_for_trial(&mut state)? {
                let notice = format!(
                    "The trial leaves out service {name}, which writes to shared storage or uses the network of its node."
                );
                self.events.send(Event::Notice(notice)).await;
            }
            state.set_trial_reach(&self.request.reach);
        } else if !self.options.force {
            refuse_living_managers(&state).await?;
        }
        let machine = self.local.membership.description().await?;
        let leftovers = RestoredSwarm(&state).leftovers(&machine.data.marks).join(" ");
        ensure!(
            leftovers.is_empty() || self.request.is_trial,
            "restore the swarm: services would start on other files of this machine, such as those of a trial; use \
             another machine, or delete them with `skep volume rm {leftovers}`"
        );
        if let Some(message) = substitution {
            self.events.send(message).await;
        } else if wants_newest(&self.request) {
            saved.refuse_outdated(&state).await?;
        }
        self.events
            .step("state", format!("swarm {}, saved {}", saved.target.prefix, ago(saved_at(&saved.states[0]))))
            .await;
        let gaps = saved.restore_all_images(&mut state, &blobs, &self.events).await.context("restore the images")?;
        let membership = self.local.membership.clone();
        let options = RestoreOptions { availability: Availability::Pause, ..self.options };
        // This step must not be cancelled halfway.
        tokio::spawn(async move { membership.restore(options, state).await }).await??;
        Ok(gaps)
    }

    /// Returns the names of the other targets that may have newer snapshots.
    async fn other_sources(&self, saved: &SavedSwarm, store: &Store) -> Vec<String> {
        if !wants_newest(&self.request) {
            return Vec::new();
        }
        let mut names: Vec<String> =
            store.read().backup_targets().filter(|it| it.is_nodes()).map(|it| it.name.clone()).collect();
        let targets = saved.other_targets(&store.read());
        for target in targets {
            if SavedSwarm::open(&target).await.is_some() {
                names.push(target.name);
            } else {
                let notice = format!("WARNING: target {} cannot be read, and may have newer data.", target.name);
                self.events.send(Event::Notice(notice)).await;
            }
        }
        names
    }

    fn check_survivors(&self, state: &State) -> anyhow::Result<()> {
        for name in &self.request.surviving_nodes {
            ensure!(
                state.nodes().any(|it| it.description.hostname == *name),
                "restore the swarm: it has no node {name}"
            );
        }
        Ok(())
    }

    /// Returns the name of the target, if this swarm is an earlier restore of the same kind from it.
    fn own_target(&self, state: &State, saved: &SavedSwarm) -> anyhow::Result<String> {
        let mut targets = state.backup_targets();
        let found = targets.find(|it| it.location == saved.target.location && it.prefix == saved.target.prefix);
        continued_target(found, &self.request)
    }

    /// Gives the nodes that still run their time to connect, because their data is newer than any snapshot.
    async fn settle(&self, store: &Store, own: NodeId) -> anyhow::Result<()> {
        self.events.step("nodes", "waiting for those that have survived".to_owned()).await;
        let is_settled = || {
            let state = store.read();
            state.node(own).is_some_and(|node| node.has_contact()) && RestoredSwarm(&state).is_settled(now())
        };
        let settling = async {
            while store.barrier().await.is_err() || !is_settled() {
                sleep(POLL_EVERY).await;
            }
        };
        let settled = timeout(SETTLE_TIME_MAX, settling).await;
        settled.ok().context("continue the restore: this node is not ready, or not the leader; see `skep node ls`")?;
        let lost = store.read().nodes().filter(|node| !node.has_contact()).count();
        let ready = store.read().nodes().count().saturating_sub(lost);
        self.events.step("nodes", format!("{ready} ready, {lost} down")).await;
        Ok(())
    }

    /// Lets the migrations that the restored data lacks run before their services. Returns the gaps.
    async fn repeat_steps(&self, store: &Store, snapshots: &[pb::VolumeSnapshot]) -> anyhow::Result<Vec<String>> {
        let plan = |state: &State| RestoredSwarm(state).repeat_steps(snapshots, now(), seed());
        let repetition = plan(&store.read());
        write(store, |state| plan(state).changes).await.context("repeat the migrations")?;
        write(store, |state| RestoredSwarm(state).withdraw_held_tasks()).await?;
        for name in repetition.steps {
            let text = "runs again, because the restored data is older than its last run".to_owned();
            self.events.step(&format!("job {name}"), text).await;
        }
        Ok(repetition.gaps)
    }

    async fn add_later_volumes(&self, saved: &SavedSwarm, store: &Store, losses: &mut Losses) -> anyhow::Result<()> {
        let known: BTreeSet<String> = store.read().volume_backups().map(|it| it.name.clone()).collect();
        for path in saved.later_volumes(&known).await.context("list the snapshots")? {
            let fact = format!("volume in {path} is newer than the restored state; get its files with restic");
            if wants_newest(&self.request) {
                losses.would_start_empty = true;
                losses.gaps.insert(format!("the {fact}"));
            } else {
                losses.notices.insert(format!("The {fact}."));
            }
        }
        Ok(())
    }

    /// Ends the pause of this node, unless a service would then start empty. Returns whether tasks can start.
    async fn start_tasks(&self, store: &Store, own: NodeId, losses: &mut Losses) -> anyhow::Result<bool> {
        let paused = |state: &State| state.node(own).filter(|it| it.spec.availability == Availability::Pause).cloned();
        if losses.would_start_empty && paused(&store.read()).is_some() {
            losses.gaps.insert(format!(
                "this node stays paused, because a service would start without its data; to accept that, run `skep node \
                 update --availability active {own}`"
            ));
            return Ok(false);
        }
        let plan = |state: &State| {
            let mut changes = RestoredSwarm(state).release_empty_copies(own, &self.request.surviving_nodes);
            changes.extend(RestoredSwarm(state).withdraw_held_tasks());
            changes.extend(paused(state).map(|node| {
                let spec = NodeSpec { availability: self.options.availability, ..node.spec.clone() };
                Change::SetNodeSpec { node: own, if_version: node.meta.version, spec }
            }));
            changes
        };
        write(store, plan).await.map(|()| true)
    }
}

/// Stores the credentials of a request. Its recovery key may be only a spelling of the stored one.
fn with_secrets(state: &State, name: &str, request: &pb::RestoreSwarmRequest) -> Vec<Change> {
    let Some(stored) = state.backup_target(name) else { return Vec::new() };
    let renewed = pb::BackupTarget { secrets: request.secrets.clone(), ..stored.clone() };
    let renewed = Some(renewed.with_recovery_key(stored.recovery_key().to_owned())).filter(|it| it != stored);
    renewed.map(pb::backup_record::Record::Target).map(Change::put_backup).into_iter().collect()
}

/// Stores the changes that `plan` returns. Plans again if an object has changed meanwhile.
async fn write(store: &Store, plan: impl Fn(&State) -> Vec<Change>) -> anyhow::Result<()> {
    loop {
        let changes = plan(&store.read());
        if changes.is_empty() {
            return Ok(());
        }
        match store.propose(Transaction { changes, at: now() }).await {
            Err(ProposeError::Refused(Refusal::Stale { .. })) => sleep(POLL_EVERY).await,
            result => return Ok(result.map(drop)?),
        }
    }
}
