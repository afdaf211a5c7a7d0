//! The RPCs for followers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_proto::model::follow::TOKEN_PREFIX;
use skep_proto::model::{Allowance, ApiRights, ApiRole, ApiToken, ApiTokenId, BearerToken, JoinToken, Moment, NodeId};
use skep_proto::pb::follower_report::Step;
use skep_proto::pb::followers_server::Followers;
use skep_proto::pb::{self, FollowerAction, FollowerTask};
use tonic::{Request, Response, Status};

use super::facts::{changes_ending, changes_for, shown};
use super::logs::FollowerLogs;
use super::{FollowError, login, news, pause, release, settings, steps, variables};
use skep_manager_state::caller::ForwardedBy;
use skep_manager_state::store::{CallStore, Change, Exemption, StackMasks, State, Store, StoreView};
use skep_manager_state::sys;
use skep_manager_swarm::requests::confine::stack_mark;

/// A look without news is stored after this time. Until then, only the leader knows of it.
const STORED_LOOK_PERIOD: Duration = Duration::from_secs(120);

/// The token of a step ends with its report, or after this time. A daemon gives up earlier.
const TOKEN_LIFE: Duration = Duration::from_secs(2 * 3600);

type RpcResult<T> = Result<Response<T>, Status>;
type Planned<T> = Result<(Vec<Change>, T), FollowError>;

/// Implements the gRPC service `Followers`.
#[derive(Clone, Debug)]
pub struct FollowService {
    store: StoreView,
    own: NodeId,
    /// The time of the last look of each follower.
    looks: Arc<Mutex<BTreeMap<String, u64>>>,
    logs: Arc<Mutex<FollowerLogs>>,
}

impl FollowService {
    /// Creates the service of the manager with the id `own`.
    pub fn new(store: StoreView, own: NodeId) -> Self {
        Self { store, own, looks: Arc::default(), logs: Arc::default() }
    }

    /// Returns the message of a call, and the manager at which it has arrived.
    fn on_manager<T>(&self, request: Request<T>) -> Result<(T, NodeId), Status> {
        self.store.require_manager(&request)?;
        let node = ForwardedBy::of(request.extensions()).map_or(self.own, |via| via.0);
        Ok((request.into_inner(), node))
    }

    /// Like [`Self::on_manager`], for a user's change. Also returns the store of the call.
    fn admit<T>(&self, request: Request<T>) -> Result<(CallStore, T, NodeId), Status> {
        let store = self.store.for_call(&request)?;
        let (request, node) = self.on_manager(request)?;
        Ok((store, request, node))
    }
}

async fn write<T>(store: &Store, plan: impl Fn(&State) -> Planned<T>) -> RpcResult<T> {
    let mut has_changes = false;
    let reply = store.write(|state| plan(state).inspect(|(changes, _)| has_changes = !changes.is_empty())).await?;
    if has_changes {
        // The barrier tells the follower's manager about the commit. If it fails, the change is still made.
        let _ = store.barrier().await;
    }
    Ok(Response::new(reply))
}

fn asked(state: &State, author: &str, mut follower: pb::Follower) -> (Vec<Change>, pb::AskedLook) {
    let now = sys::now();
    let variables = Some(variables::record(state, &mut follower, author, now));
    let look = pb::AskedLook { follower: follower.name.clone(), number: follower.asked, at: now.0, variables };
    (changes_for(state, follower), look)
}

/// Like [`asked`], for new settings.
fn configured(state: &State, author: &str, follower: pb::Follower) -> (Vec<Change>, pb::AskedLook) {
    let mut logins = login::for_running(state, &follower);
    let (mut changes, look) = asked(state, author, follower);
    changes.append(&mut logins);
    (changes, look)
}

fn plan_control(state: &State, author: &str, request: &pb::ControlFollowerRequest) -> Planned<pb::AskedLook> {
    let (mut follower, mut of_stacks) = (settings::named(state, &request.name)?, Vec::new());
    let now = sys::now();
    let name = if follower.name.eq_ignore_ascii_case(&request.name) { &follower.name } else { &request.name }.clone();
    match request.action() {
        FollowerAction::Unspecified => return Err(FollowError::Invalid("the request has no action".to_owned())),
        FollowerAction::Pause => {
            follower.pauses.entry(name.clone()).or_insert(pb::FollowerPause {
                name,
                author: author.to_owned(),
                at: now.0,
                is_rollback: false,
            });
        }
        FollowerAction::Resume => pause::resume(state, &mut follower, &name, now)?,
        FollowerAction::Cancel => {
            of_stacks = release::cancel(state, &mut follower, request, (author, now), sys::seed())?
        }
    }
    follower.asked += 1;
    let (mut changes, look) = asked(state, author, follower);
    changes.append(&mut of_stacks);
    Ok((changes, look))
}

/// Returns a token with the rights of a deployer of one stack.
fn new_token(state: &State, spec: &pb::FollowSpec, stack: &str) -> Option<(BearerToken, ApiToken)> {
    let join: JoinToken = state.cluster()?.worker_token.parse().ok()?;
    let (id, created_at) = (ApiTokenId::new(sys::random_id()), sys::now());
    let bearer = BearerToken { digest: join.digest, id, secret: sys::random_bits() };
    let is_confined = spec.confine.unwrap_or_else(|| stack_mark(state, stack).is_some());
    let limit = is_confined.then_some(Allowance::Confined);
    let allowed = spec.allowed.iter().filter_map(|text| text.parse().ok()).chain(limit).collect();
    let rights = ApiRights { stacks: vec![stack.to_owned()], allowed, ..ApiRights::of(ApiRole::Deployer) };
    let (name, expires_at) = (format!("{TOKEN_PREFIX}{stack}"), Some(created_at + TOKEN_LIFE));
    Some((bearer, ApiToken { id, name, hash: bearer.hash(), rights, created_at, expires_at, last_used_at: None }))
}

fn plan_report(state: &State, report: &pb::FollowerReport, node: NodeId) -> Planned<pb::FollowerOrder> {
    let outdated = || FollowError::Refused("the follower has changed, or another manager has it".to_owned());
    let stored = state.follower(&report.name).filter(|it| it.generation == report.generation && !it.is_paused);
    let (stored, step) = stored.zip(report.step.as_ref()).ok_or_else(outdated)?;
    let (mut follower, now) = (pb::Follower::clone(stored), sys::now());
    match step {
        _ if follower.node == node.to_string() => {}
        // A manager that cannot look must leave the follower to one that can.
        Step::Listed(listing) if state.is_vacant(stored) && !listing.error.is_empty() => {}
        Step::Listed(_) if state.is_vacant(stored) => follower.node = node.to_string(),
        _ => return Err(outdated()),
    }
    let mut order = steps::take(state, &mut follower, step, now).unwrap_or_default();
    let mut further = std::mem::take(&mut order.further);
    let mut added = Vec::from_iter(news::announce(state, stored, &mut follower, now));
    let mut ended = Vec::new();
    for order in further.iter_mut().chain([&mut order]) {
        ended.push(order.branch.clone());
        if matches!(order.task(), FollowerTask::Deploy | FollowerTask::Remove) {
            let (bearer, token) = new_token(state, follower.spec(), &order.stack).ok_or_else(outdated)?;
            (order.token, follower.token_id) = (bearer.to_string(), token.id.to_string());
            added.push(Change::CreateApiToken(Box::new(token)));
        }
    }
    order.further = further;
    if let Step::Ended(result) = step {
        ended.push(result.branch.clone());
    }
    let mut changes = changes_ending(state, follower, |entry| ended.contains(&entry.branch));
    changes.append(&mut added);
    let is_same = |next: &pb::Follower| pb::Follower { looked_at: stored.looked_at, ..next.clone() } == **stored;
    let has_news = !matches!(changes.as_slice(), [Change::SetFollower(next)] if is_same(next));
    if !has_news && now.since(Moment(stored.looked_at)) < STORED_LOOK_PERIOD {
        changes.clear();
    }
    Ok((changes, order))
}

#[tonic::async_trait]
impl Followers for FollowService {
    async fn follow_stack(&self, request: Request<pb::FollowStackRequest>) -> RpcResult<pb::AskedLook> {
        let (store, request, node) = self.admit(request)?;
        write(&store, |state| {
            Ok(configured(state, &store.author(), settings::follow(state, &request, node, sys::now())?))
        })
        .await
    }

    async fn update_follower(&self, request: Request<pb::UpdateFollowerRequest>) -> RpcResult<pb::AskedLook> {
        let (store, update, node) = self.admit(request)?;
        write(&store, |state| {
            let (changes, look) =
                configured(state, &store.author(), settings::update(state, &update, node, sys::now())?);
            Ok((if update.dry_run { Vec::new() } else { changes }, look))
        })
        .await
    }

    async fn look_now(&self, request: Request<pb::FollowerRef>) -> RpcResult<pb::AskedLook> {
        let (store, wanted, _) = self.admit(request)?;
        write(&store, |state| Ok(asked(state, &store.author(), settings::look_now(state, &wanted, sys::now())?))).await
    }

    async fn control_follower(&self, request: Request<pb::ControlFollowerRequest>) -> RpcResult<pb::AskedLook> {
        let (store, request, _) = self.admit(request)?;
        write(&store, |state| plan_control(state, &store.author(), &request)).await
    }

    async fn update_variables(&self, request: Request<pb::UpdateVariablesRequest>) -> RpcResult<pb::AskedLook> {
        let (store, request, _) = self.admit(request)?;
        write(&store, |state| Ok(asked(state, &store.author(), settings::set_variables(state, &request, sys::now())?)))
            .await
    }

    async fn get_follower_log(&self, request: Request<pb::FollowerLogRequest>) -> RpcResult<pb::FollowerLog> {
        let (request, state) = (self.on_manager(request)?.0, self.store.read());
        let mut entries = state.followers().flat_map(|follower| follower.live_stacks());
        let entry = entries.find(|entry| entry.stack == request.stack);
        let entry = entry.ok_or_else(|| FollowError::Missing(request.stack.clone()))?;
        let entry = pb::FollowedStack { log: StackMasks::new(&state).hide(&entry.stack, &entry.log), ..entry.clone() };
        Ok(Response::new(self.logs.lock().read(&entry, &request)))
    }

    async fn unfollow_stack(&self, request: Request<pb::FollowerRef>) -> RpcResult<pb::Follower> {
        let (store, pb::FollowerRef { name, .. }, _) = self.admit(request)?;
        write(&store, |state| {
            let follower = state.follower(&name).ok_or_else(|| settings::missing(state, &name))?;
            let removed = pb::Follower { is_removed: true, ..pb::Follower::clone(follower) };
            Ok((changes_for(state, removed), shown(state, follower, sys::now())))
        })
        .await
    }

    async fn list_followers(&self, request: Request<pb::ListFollowersRequest>) -> RpcResult<pb::FollowerList> {
        self.on_manager(request)?;
        let (state, mut looks) = (self.store.read(), self.looks.lock());
        looks.retain(|name, _| state.follower(name).is_some());
        let mut followers: Vec<_> = state.followers().map(|follower| shown(&state, follower, sys::now())).collect();
        for follower in followers.iter_mut().filter(|follower| follower.looked_at != 0) {
            follower.looked_at = follower.looked_at.max(looks.get(&follower.name).copied().unwrap_or(0));
        }
        Ok(Response::new(pb::FollowerList { followers }))
    }

    async fn report_follower(&self, request: Request<pb::FollowerReport>) -> RpcResult<pb::FollowerOrder> {
        let (report, node) = self.on_manager(request)?;
        if let Some(Step::Printed(part)) = report.step {
            self.logs.lock().add(part);
            return Ok(Response::new(pb::FollowerOrder::default()));
        }
        let store = self.store.unreviewed(Exemption::FollowerReport);
        let mut order = write(&store, |state| plan_report(state, &report, node)).await?;
        if order.get_ref().task() == FollowerTask::Deploy {
            self.logs.lock().remove(&order.get_ref().stack);
        }
        if matches!(report.step, Some(Step::Listed(_))) {
            let (state, logs) = (self.store.read(), self.logs.lock());
            let entries = state.follower(&report.name).into_iter().flat_map(|follower| &follower.stacks);
            order.get_mut().missing_logs = entries.filter(|it| logs.lacks(it)).map(|it| it.stack.clone()).collect();
            self.looks.lock().insert(report.name, sys::now().0);
        }
        Ok(order)
    }
}
