//! The loops of the followers that this manager has, or may take over.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use skep_builder::remote::{GitAccess, checkout_branch, list_branches};
use skep_dashboard::ApiLink;
use skep_docker::DockerApi;
use skep_image::{ImageError, ImageStore};
use skep_manager::store::Topics;
use skep_proto::model::image::{TOKEN_BUILD_PREFIX, digest_in, is_of_stack};
use skep_proto::model::moment::millis;
use skep_proto::model::text::shorten;
use skep_proto::pb::automation_client::AutomationClient;
use skep_proto::pb::follower_report::Step;
use skep_proto::pb::followers_client::FollowersClient;
use skep_proto::pb::{self, FollowerOrder, FollowerTask};
use skep_proto::reason::Reason;
use skep_proto::sys::essential;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::socket::StepSocket;
use super::workspace::{COMMAND_TIME_MAX, CommandEnd, Workspace};
use crate::grpc::router::Router;

/// The pause between two looks.
const LOOK_PERIOD: Duration = Duration::from_secs(15);

/// The pause after a failed report, and between two checks of the role and of the other managers.
const RETRY_PERIOD: Duration = Duration::from_secs(3);

/// A result is given up after so many failed reports. The next look then finds it in the history.
const REPORTS_MAX: u32 = 20;

/// A listing, and a fetch, fail after these times.
const LISTING_TIME_MAX: Duration = Duration::from_secs(60);
const FETCH_TIME_MAX: Duration = Duration::from_secs(600);

/// A look fails if more branches match, because the leader stores each one.
const BRANCHES_MAX: usize = 1_000;

/// The agent releases an image shortly after its task has ended. After so many seconds, the image stays.
const RELEASE_WAIT_S: u32 = 5;

/// Longer authors and subjects are cut.
const TEXT_BYTES_MAX: usize = 200;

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
    let mut loops = BTreeMap::new();
    while is_manager.wait_for(|is_manager| *is_manager).await.is_ok() {
        let store = membership.read_manager(|manager| manager.store().clone()).await;
        let node = membership.agent_view().await.map(|agent| agent.identity.node.to_string());
        let mut subscription = store.as_ref().map(|store| store.subscribe_to(Topics { cluster: true, ..Topics::NONE }));
        let mut old = std::mem::take(&mut loops);
        if let Some((store, node)) = store.zip(node) {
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
    loop {
        let follower = Arc::clone(&current.borrow());
        let pause = match Box::pin(FollowerRound { router: &router, api: &api, follower: &follower }.run()).await {
            Ok(FollowerTask::None) => LOOK_PERIOD,
            Ok(_) => continue,
            Err(status) => {
                tracing::debug!(follower = follower.name, error = status.message(), "the leader has taken no report");
                RETRY_PERIOD
            }
        };
        drop(timeout(pause, current.wait_for(|newer| newer.asked != follower.asked)).await);
    }
}

/// Removes an image as far as it is the build of this stack's token. An image that stays is left to a prune.
fn remove_build(images: &ImageStore, pin: &str, stack: &str) {
    let Ok(image) = images.get(pin) else { return };
    let (own, others): (Vec<_>, Vec<_>) = image.references.iter().partition(|name| {
        let build = name.strip_prefix(TOKEN_BUILD_PREFIX).and_then(|build| build.split(':').next());
        build.is_some_and(|repository| is_of_stack(repository, stack))
    });
    for name in &own {
        drop(images.remove(name, true));
    }
    if own.is_empty() || !others.is_empty() {
        return;
    }
    for _ in 0..RELEASE_WAIT_S {
        let Err(ImageError::InUse { .. }) = images.remove(&image.id, true) else { return };
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// One look, with the order that it causes.
struct FollowerRound<'a> {
    router: &'a Router,
    api: &'a DockerApi,
    follower: &'a Arc<pb::Follower>,
}

impl FollowerRound<'_> {
    /// Returns the task that the look has caused.
    async fn run(&self) -> Result<FollowerTask, Status> {
        let (heads, error) = match self.heads().await {
            Ok(heads) => (heads, String::new()),
            Err(error) => (BTreeMap::new(), self.git_failure("look at", &error)),
        };
        let order = self.report(Step::Listed(pb::BranchListing { asked: self.follower.asked, heads, error })).await?;
        match order.task() {
            FollowerTask::None | FollowerTask::Deploy => {}
            FollowerTask::Await => self.end(&order, self.await_verdict(&order).await?).await?,
            FollowerTask::Fetch => self.deploy(&order).await?,
            FollowerTask::Remove => self.remove(&order).await?,
        }
        Ok(order.task())
    }

    fn link(&self) -> ApiLink {
        let router = self.router.clone();
        ApiLink::Inside(Arc::new(move |request| router.call(request)))
    }

    async fn report(&self, step: Step) -> Result<FollowerOrder, Status> {
        let (name, generation) = (self.follower.name.clone(), self.follower.generation);
        let report = pb::FollowerReport { name, generation, step: Some(step) };
        Ok(FollowersClient::new(self.link()).report_follower(report).await?.into_inner())
    }

    async fn end(&self, order: &FollowerOrder, CommandEnd { exit_code, log }: CommandEnd) -> Result<(), Status> {
        tracing::info!(
            stack = order.stack,
            task = order.task().as_str_name(),
            exit_code,
            "a follower has ended a step"
        );
        let result = pb::FollowerResult { branch: order.branch.clone(), task: order.task, exit_code, log };
        for _ in 1..REPORTS_MAX {
            if self.report(Step::Ended(result.clone())).await.is_ok() {
                return Ok(());
            }
            sleep(RETRY_PERIOD).await;
        }
        self.report(Step::Ended(result)).await.map(drop)
    }

    fn access(&self) -> GitAccess {
        let pb::FollowerSecrets { git_token, git_header, .. } = self.follower.secrets.clone().unwrap_or_default();
        let [token, header] = [git_token, git_header].map(|text| Some(text).filter(|text| !text.is_empty()));
        GitAccess { token, header, ssh_socket: None }
    }

    fn git_failure(&self, action: &str, error: &io::Error) -> String {
        let (address, text) = (self.follower.spec().address(), error.to_string());
        let manager = &self.router.local.membership.config().hostname;
        let why = match text.contains("could not read Username") {
            true => "the server wants a valid token; follow it with --secret id=GIT_AUTH_TOKEN",
            false => text.as_str(),
        };
        format!("failed to {action} {address} from manager {manager}: {why}")
    }

    /// Returns the commits of the matching branches.
    async fn heads(&self) -> io::Result<BTreeMap<String, String>> {
        let (spec, access) = (self.follower.spec(), self.access());
        let mut heads = timeout(LISTING_TIME_MAX, list_branches(&spec.url, &access)).await??;
        // A page for maintenance can look like this, and must not remove the previews.
        if heads.is_empty() {
            return Err(io::Error::other("the repository has no branch"));
        }
        heads.retain(|branch, _| spec.matched(branch).is_some());
        match heads.len() {
            0 if !self.follower.makes_previews() => Err(io::Error::other("the repository does not have this branch")),
            ..=BRANCHES_MAX => Ok(heads),
            _ => Err(io::Error::other(format!("more than {BRANCHES_MAX} branches match; remove some"))),
        }
    }

    /// Fetches the head of a branch, and deploys it if the leader agrees.
    async fn deploy(&self, fetch: &FollowerOrder) -> Result<(), Status> {
        let (spec, access, mut workspace) = (self.follower.spec(), self.access(), Workspace::new(self.router));
        let fetching = checkout_branch((&spec.url, &fetch.branch, &spec.folder), workspace.files(), &access);
        let head = match timeout(FETCH_TIME_MAX, fetching).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(head) => head,
            Err(error) => return self.end(fetch, CommandEnd::failed(self.git_failure("fetch", &error))).await,
        };
        let commit = pb::FetchedCommit {
            branch: fetch.branch.clone(),
            commit: head.commit,
            author: shorten(&head.author, TEXT_BYTES_MAX).into_owned(),
            subject: shorten(&head.subject, TEXT_BYTES_MAX).into_owned(),
            committed_at: head.time_s.saturating_mul(1_000),
        };
        let order = self.report(Step::Fetched(commit)).await?;
        if order.task() != FollowerTask::Deploy {
            return Ok(());
        }
        let arguments = workspace.prepare_deploy(self.follower, &order.stack);
        let end = workspace.run(self.socket(&order).await?, arguments).await;
        self.end(&order, end).await
    }

    /// Removes a preview with its volumes, and the builds that its services run.
    async fn remove(&self, order: &FollowerOrder) -> Result<(), Status> {
        let local = &self.router.local;
        let pins = local.membership.read_manager(|manager| {
            let state = manager.store().read();
            let containers = state.services_of_stack(&order.stack).map(|it| &it.spec.task.container);
            Vec::from_iter(containers.map(|it| digest_in(&it.image).unwrap_or(&it.image_digest).to_owned()))
        });
        let pins = pins.await.unwrap_or_default();
        let arguments = ["stack", "rm", "--volumes", "--timeout=5m", order.stack.as_str()].map(str::to_owned);
        let end = Workspace::new(self.router).run(self.socket(order).await?, arguments.to_vec()).await;
        if end.exit_code == 0 {
            let (images, stack) = (local.runtime.images().clone(), order.stack.clone());
            drop(spawn_blocking(move || pins.iter().for_each(|pin| remove_build(&images, pin, &stack))).await);
        }
        self.end(order, end).await
    }

    /// Waits until this manager knows the token of an order.
    async fn socket(&self, order: &FollowerOrder) -> Result<StepSocket, Status> {
        let token = order.token.parse().map_err(|_| Status::internal("the order has no token"))?;
        let known = async {
            loop {
                if let Ok(stored) = self.router.gate.authenticate(&token) {
                    return stored;
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        let stored = timeout(LOOK_PERIOD, known).await.map_err(|_| Status::unavailable("the token has not arrived"))?;
        let (router, api, follower) = (self.router.clone(), self.api.clone(), Arc::clone(self.follower));
        Ok(StepSocket { router, api, follower, token, stored, is_removal: order.task() == FollowerTask::Remove })
    }

    /// Waits for a deploy whose command is gone.
    async fn await_verdict(&self, order: &FollowerOrder) -> Result<CommandEnd, Status> {
        let (name, revision, timeout_ms) = (order.stack.clone(), order.revision, millis(COMMAND_TIME_MAX));
        let request = pb::WaitForStackRequest { name, revision, timeout_ms, until_removed: false };
        let mut client = AutomationClient::new(self.link()).max_decoding_message_size(usize::MAX);
        let Err(status) = client.wait_for_stack(request).await else { return Ok(CommandEnd::default()) };
        let exit_code = match Reason::of(&status) {
            Some(Reason::RolledBack) => 3,
            Some(Reason::Failed | Reason::Replaced) => 1,
            _ if status.code() == Code::DeadlineExceeded => 4,
            _ => return Err(status),
        };
        Ok(CommandEnd { exit_code, log: status.message().to_owned() })
    }
}
