//! The loops of the followers that this manager has, or may take over.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_docker::DockerApi;
use skep_manager::store::Topics;
use skep_proto::pb::follower_report::Step;
use skep_proto::pb::{self, FollowerTask};
use skep_proto::sys::essential;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::log::saved;
use super::repository::{LISTING_TIME_MAX, ListedHead, Repository, failure, is_refused, is_throttled, keep_folders_of};
use super::step::{FollowerRound, RETRY_PERIOD};
use super::workspace::Workspace;
use crate::grpc::router::Router;

/// The pause between two looks.
const LOOK_PERIOD: Duration = Duration::from_secs(15);

/// The pause after a refused token. Some servers ban an address after many refusals.
const REFUSED_PERIOD: Duration = Duration::from_secs(60);

/// The pause after a server has answered with the status 429.
const THROTTLED_PERIOD: Duration = Duration::from_secs(300);

/// The pause between two searches for the files of removed followers.
const SWEEP_PERIOD: Duration = Duration::from_secs(300);

/// After this time, a look runs git, also if the answer of the web server is unchanged or was useless.
const SHORTCUT_LIFE: Duration = Duration::from_secs(900);

type Heads = BTreeMap<String, ListedHead>;

/// Returns whether the `PATH` of this daemon has no git.
pub(crate) fn lacks_git() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    !std::env::split_paths(&path).any(|folder| folder.join("git").is_file())
}

/// Starts the loops. They work only on a manager of a swarm that has a follower.
pub(crate) fn start(router: Router, api: DockerApi) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(essential("the followers of branches", supervise(router, api))))
}

/// Keeps one loop for each follower. New settings replace the loop, and so end its deploy.
async fn supervise(router: Router, api: DockerApi) {
    Workspace::prepare_node(&router).await;
    let (membership, mut is_manager) = (&router.local.membership, router.gate.watch());
    let (mut loops, mut swept_at) = (BTreeMap::new(), Instant::now());
    while is_manager.wait_for(|is_manager| *is_manager).await.is_ok() {
        let store = membership.store().await;
        let node = membership.agent_view().await.map(|agent| agent.identity.node.to_string());
        let mut subscription = store.as_ref().map(|store| store.subscribe_to(Topics { cluster: true, ..Topics::NONE }));
        let mut old = std::mem::take(&mut loops);
        if let Some((store, node)) = store.as_ref().zip(node) {
            let state = store.read();
            for follower in state.followers().filter(|it| !it.is_paused && (it.node == node || state.is_vacant(it))) {
                let key = (follower.name.clone(), follower.generation);
                let (current, task) = old.remove(&key).unwrap_or_else(|| {
                    let (current, changes) = watch::channel(Arc::clone(follower));
                    (current, AbortOnDropHandle::new(tokio::spawn(follow(router.clone(), api.clone(), changes))))
                });
                current.send_replace(Arc::clone(follower));
                loops.insert(key, (current, task));
            }
        }
        drop(old);
        if let Some(store) = store.filter(|_| swept_at.elapsed() >= SWEEP_PERIOD) {
            let names = Vec::from_iter(store.read().followers().map(|follower| follower.name.clone()));
            keep_folders_of(&router, &names).await;
            swept_at = Instant::now();
        }
        match &mut subscription {
            Some(subscription) => _ = timeout(RETRY_PERIOD, subscription.changed()).await,
            None => sleep(RETRY_PERIOD).await,
        }
        if !*is_manager.borrow() {
            loops.clear();
        }
    }
}

async fn follow(router: Router, api: DockerApi, mut current: watch::Receiver<Arc<pb::Follower>>) {
    let mut work = FollowerWork::default();
    loop {
        let follower = Arc::clone(&current.borrow());
        let (asked, round) = (follower.asked, FollowerRound { router: router.clone(), api: api.clone(), follower });
        let pause = Box::pin(work.look(&round)).await.unwrap_or_else(|status| {
            tracing::debug!(follower = round.follower.name, error = status.message(), "the leader has taken no report");
            RETRY_PERIOD
        });
        tokio::select! {
            Some(_) = work.steps.join_next() => {}
            () = sleep(pause) => {}
            true = async { current.wait_for(|newer| newer.asked != asked).await.is_ok() } => {}
        }
    }
}

/// Returns the pause after a look that has failed with this error of git.
fn pause_after(error: &str) -> Duration {
    if is_throttled(error) {
        THROTTLED_PERIOD
    } else if is_refused(error) {
        REFUSED_PERIOD
    } else {
        LOOK_PERIOD
    }
}

/// The last listing of git, and what the web server has answered just before it.
struct KnownHeads {
    at: Instant,
    asked: u64,
    hash: Option<Vec<u8>>,
    heads: Heads,
}

/// The running steps of one follower. Dropping the value ends them.
#[derive(Default)]
struct FollowerWork {
    steps: JoinSet<()>,
    by_branch: BTreeMap<String, AbortHandle>,
    known: Option<KnownHeads>,
}

impl FollowerWork {
    /// Reports the heads, and starts the steps that the leader orders. Returns the pause before the next look.
    async fn look(&mut self, round: &FollowerRound) -> Result<Duration, Status> {
        let mut listing = pb::BranchListing { asked: round.follower.asked, ..Default::default() };
        let mut pause = LOOK_PERIOD;
        let heads = self.list(round, &mut listing).await.unwrap_or_else(|error| {
            pause = pause_after(&error.to_string());
            listing.error = failure(&round.router, &round.follower, ("look at", true), &error);
            Heads::new()
        });
        while self.steps.try_join_next().is_some() {}
        self.by_branch.retain(|_, step| !step.is_finished());
        listing.busy = self.by_branch.keys().cloned().collect();
        let mut first = round.report(Step::Listed(listing)).await?;
        first.outdated.iter().filter_map(|branch| self.by_branch.remove(branch)).for_each(|step| step.abort());
        let (further, missing_logs) = (std::mem::take(&mut first.further), std::mem::take(&mut first.missing_logs));
        for order in [first].into_iter().chain(further).filter(|order| order.task() != FollowerTask::None) {
            let (branch, head) = (order.branch.clone(), heads.get(&order.branch).cloned());
            self.by_branch.insert(branch, self.steps.spawn(round.clone().carry_out(order, head)));
        }
        let is_idle = |entry: &&pb::FollowedStack| !self.by_branch.contains_key(&entry.branch);
        for entry in round.follower.stacks.iter().filter(is_idle).filter(|it| missing_logs.contains(&it.stack)) {
            let log = saved(&round.follower, &round.log_file(&entry.stack), &entry.stack, &entry.commit);
            round.report(Step::Printed(log)).await?;
        }
        Ok(pause)
    }

    /// Returns the heads, and adds them to a listing.
    async fn list(&mut self, round: &FollowerRound, listing: &mut pb::BranchListing) -> io::Result<Heads> {
        let (follower, repository) = (&round.follower, Repository::open(&round.router, Arc::clone(&round.follower))?);
        let known = self.known.take().filter(|it| it.at.elapsed() < SHORTCUT_LIFE && it.asked == follower.asked);
        let hash = match known.as_ref().map_or(follower.error.is_empty(), |known| known.hash.is_some()) {
            true => timeout(LOOK_PERIOD, repository.remote.advertisement_hash()).await.ok().flatten(),
            false => None,
        };
        let known = match known {
            Some(known) if hash.is_some() && known.hash == hash => known,
            Some(known) if known.hash.is_none() => KnownHeads { heads: repository.heads().await?, ..known },
            _ => KnownHeads { at: Instant::now(), asked: follower.asked, hash, heads: repository.heads().await? },
        };
        let heads = self.known.insert(known).heads.clone();
        listing.heads = heads.iter().map(|(branch, head)| (branch.clone(), head.commit.clone())).collect();
        if let Some(second) = heads.values().nth(1).filter(|_| !follower.has_listed && self.by_branch.is_empty()) {
            let workspace = Workspace::new(&round.router);
            let asking = repository.remote.commit_times(&follower.spec().branch, &second.commit, workspace.files());
            // Without the times, the leader orders a fetch of each branch.
            let times = timeout(LISTING_TIME_MAX, asking).await.ok().and_then(Result::ok).unwrap_or_default();
            listing.committed_at = times.into_iter().map(|(it, time_s)| (it, time_s.saturating_mul(1_000))).collect();
        }
        Ok(heads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_looks_less_often_if_the_server_objects() {
        let pause = |code| pause_after(&format!("fatal: unable to access: The requested URL returned error: {code}"));
        assert_eq!([502, 403, 429].map(|code| pause(code).as_secs()), [15, 60, 300]);
    }
}
