//! Carries out one order of the leader.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use skep_api::exit::Exit;
use skep_api::link::ApiLink;
use skep_docker::DockerApi;
use skep_image::{ImageError, ImageStore};
use skep_proto::model::image::{TOKEN_BUILD_PREFIX, digest_in, is_of_stack};
use skep_proto::model::moment::millis;
use skep_proto::model::text::shorten;
use skep_proto::pb::automation_client::AutomationClient;
use skep_proto::pb::follower_report::Step;
use skep_proto::pb::followers_client::FollowersClient;
use skep_proto::pb::{self, FollowerOrder, FollowerTask};
use skep_proto::reason::Reason;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::log::{StepLog, log_file};
use super::repository::{ListedHead, Repository, failure, folder_of};
use super::socket::StepSocket;
use super::workspace::{COMMAND_TIME_MAX, Workspace};
use crate::grpc::router::Router;

/// The pause after a failed report.
pub(super) const RETRY_PERIOD: Duration = Duration::from_secs(3);

/// The pause between two reports of new output.
const LOG_PERIOD: Duration = Duration::from_millis(300);

/// A step is given up if its token has not reached this manager after this time.
const TOKEN_WAIT: Duration = Duration::from_secs(15);

/// A result is given up after so many failed reports. The next look then finds it in the history.
const REPORTS_MAX: u32 = 20;

/// The agent releases an image shortly after its task has ended. After so many seconds, the image stays.
const RELEASE_WAIT_S: u32 = 5;

/// Longer authors and subjects are cut.
const TEXT_BYTES_MAX: usize = 200;

/// The exit code of a step, and the end of its output.
#[derive(Default)]
struct CommandEnd {
    exit_code: u32,
    log: String,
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

/// A follower with its settings at the time of a look, and the ways to the swarm.
#[derive(Clone)]
pub(super) struct FollowerRound {
    pub router: Router,
    pub api: DockerApi,
    pub follower: Arc<pb::Follower>,
}

impl FollowerRound {
    /// Carries out an order. `head` is that of its branch.
    pub(super) async fn carry_out(self, order: FollowerOrder, head: Option<ListedHead>) {
        let done = async {
            match (order.task(), head) {
                (FollowerTask::Await, _) => self.end(&order, self.await_verdict(&order).await?).await,
                (FollowerTask::Fetch, Some(head)) => self.deploy(&order, &head).await,
                (FollowerTask::Remove, _) => self.remove(&order).await,
                _ => Err(Status::internal("the order is incomplete")),
            }
        };
        if let Err(status) = Box::pin(done).await {
            tracing::debug!(stack = order.stack, error = status.message(), "a step of a follower is given up");
            sleep(RETRY_PERIOD).await;
        }
    }

    fn link(&self) -> ApiLink {
        let router = self.router.clone();
        ApiLink::Inside(Arc::new(move |request| router.call(request)))
    }

    pub(super) async fn report(&self, step: Step) -> Result<FollowerOrder, Status> {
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

    /// Fetches the head of a branch or the commit of the order, and deploys it if the leader agrees.
    async fn deploy(&self, fetch: &FollowerOrder, listed: &ListedHead) -> Result<(), Status> {
        let mut workspace = Workspace::new(&self.router);
        let earlier = (!fetch.commit.is_empty()).then_some(fetch.commit.as_str());
        let fetching = async {
            Repository::open(&self.router, Arc::clone(&self.follower))?
                .checkout(listed, earlier, workspace.files())
                .await
        };
        let head = match fetching.await {
            Ok(head) => head,
            Err(error) => {
                let log = failure(&self.router, &self.follower, ("fetch", true), &error);
                return self.end(fetch, CommandEnd { exit_code: Exit::Failed.into(), log }).await;
            }
        };
        let tag = match listed.reference.strip_prefix("refs/tags/") {
            Some(tag) if earlier.is_none() => format!("{tag}: "),
            _ => String::new(),
        };
        let commit = pb::FetchedCommit {
            branch: fetch.branch.clone(),
            commit: head.commit.clone(),
            author: shorten(&head.author, TEXT_BYTES_MAX).into_owned(),
            subject: shorten(&(tag + &head.subject), TEXT_BYTES_MAX).into_owned(),
            committed_at: head.time_s.saturating_mul(1_000),
        };
        let order = self.report(Step::Fetched(commit)).await?;
        if order.task() != FollowerTask::Deploy {
            return Ok(());
        }
        let arguments = workspace.prepare_deploy(&self.follower, &order, &head.commit);
        let log = Arc::new(StepLog::new(&self.follower, &order.stack, &head.commit));
        let exit_code = tokio::select! {
            code = workspace.run(self.socket(&order, &log).await?, arguments) => code,
            never = self.report_output(&log) => match never {},
        };
        // Without the whole log, users still get its end.
        _ = log.save(&self.log_file(&order.stack));
        self.router.local.membership.config().history.add_deploy(log.since(0));
        _ = self.report(Step::Printed(log.since(0))).await;
        self.end(&order, CommandEnd { exit_code, log: log.last_lines() }).await
    }

    pub(super) fn log_file(&self, stack: &str) -> std::path::PathBuf {
        log_file(&folder_of(&self.router, &self.follower.name), stack)
    }

    async fn report_output(&self, log: &StepLog) -> Infallible {
        let mut sent = 0;
        loop {
            sleep(LOG_PERIOD).await;
            let part = log.since(sent);
            let end = part.offset + part.text.len() as u64;
            if end > sent && self.report(Step::Printed(part)).await.is_ok() {
                sent = end;
            }
        }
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
        let log = Arc::new(StepLog::new(&self.follower, &order.stack, ""));
        let exit_code = Workspace::new(&self.router).run(self.socket(order, &log).await?, arguments.to_vec()).await;
        if exit_code == 0 {
            _ = std::fs::remove_file(self.log_file(&order.stack));
            let (images, stack) = (local.runtime.images().clone(), order.stack.clone());
            drop(spawn_blocking(move || pins.iter().for_each(|pin| remove_build(&images, pin, &stack))).await);
        }
        self.end(order, CommandEnd { exit_code, log: log.last_lines() }).await
    }

    /// Waits until this manager knows the token of an order.
    async fn socket(&self, order: &FollowerOrder, log: &Arc<StepLog>) -> Result<StepSocket, Status> {
        let token = order.token.parse().map_err(|_| Status::internal("the order has no token"))?;
        let known = async {
            loop {
                if let Ok(stored) = self.router.gate.authenticate(&token) {
                    return stored;
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        let stored = timeout(TOKEN_WAIT, known).await.map_err(|_| Status::unavailable("the token has not arrived"))?;
        let (router, api, follower) = (self.router.clone(), self.api.clone(), Arc::clone(&self.follower));
        let (log, is_removal) = (Arc::clone(log), order.task() == FollowerTask::Remove);
        Ok(StepSocket { router, api, follower, token, stored, log, is_removal })
    }

    /// Waits for a deploy whose command is gone.
    async fn await_verdict(&self, order: &FollowerOrder) -> Result<CommandEnd, Status> {
        let (name, revision, timeout_ms) = (order.stack.clone(), order.revision, millis(COMMAND_TIME_MAX));
        let request = pb::WaitForStackRequest { name, revision, timeout_ms, until_removed: false };
        let mut client = AutomationClient::new(self.link()).max_decoding_message_size(usize::MAX);
        let Err(status) = client.wait_for_stack(request).await else { return Ok(CommandEnd::default()) };
        let exit = match Reason::of(&status) {
            Some(Reason::RolledBack) => Exit::RolledBack,
            Some(Reason::Failed | Reason::Replaced) => Exit::Failed,
            _ if status.code() == Code::DeadlineExceeded => Exit::TimedOut,
            _ => return Err(status),
        };
        Ok(CommandEnd { exit_code: exit.into(), log: self.follower.variable_mask().hide(status.message()) })
    }
}
