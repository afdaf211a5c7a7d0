//! Applies the rules to each call, and writes the backlog of the audit log.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use skep_proto::model::id::SHORT_IDS_HEADER;
use skep_proto::model::rights::{PEER_HEADER, PLAN_FOR_HEADER};
use skep_proto::model::{ApiRole, NodeId};
use skep_proto::pb::{self, AuditKind, AuditRecord};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Code, Status};

use super::body::{BodySide, GuardedBody};
use super::issuers::Issuers;
use super::named_object;
use crate::guard::backlog::{AuditBacklog, bounded};
use crate::guard::describe::{describe, hostname, records};
use crate::guard::identity::{ANONYMOUS, Actor};
use crate::guard::rules::{self, Right};
use crate::guard::scope::{Filter, Scope};
use crate::guard::site_secrets;
use crate::guard::{GuardError, changes, names, short_ids};
use skep_manager_state::caller::{ApiUser, Caller, ForwardedBy, PeerAddress, has_limited_rights};
use skep_manager_state::limits::TOKEN_STREAMS_MAX;
use skep_manager_state::store::{Change, ProposeError, Reviewer, State, Store, StoreView, Transaction};
use skep_manager_state::sys;

/// Minimum time between two writes of the backlog.
const WRITE_PERIOD: Duration = Duration::from_secs(1);

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// Stands in front of the services of a manager.
#[derive(Clone, Debug)]
pub struct Guard {
    pub(super) store: StoreView,
    own: NodeId,
    /// Lock it after the state.
    pub(super) backlog: Arc<Mutex<AuditBacklog>>,
    /// The log readers and tunnels of tokens.
    streams: Arc<Mutex<Vec<Weak<UserCall>>>>,
    pub(super) issuers: Arc<Issuers>,
}

/// One call of a user.
pub struct UserCall {
    pub(super) guard: Guard,
    pub(super) actor: Actor,
    right: Option<Right>,
    action: String,
    node: String,
    pub(super) peer: String,
}

/// Omits the caller.
impl std::fmt::Debug for UserCall {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("UserCall").finish_non_exhaustive()
    }
}

impl Guard {
    /// Creates the guard of the manager with the id `own`.
    pub fn new(store: StoreView, own: NodeId) -> Self {
        let issuers = Arc::new(Issuers::new(store.clone()));
        Self { store, own, backlog: Arc::default(), streams: Arc::default(), issuers }
    }

    /// Refuses a call, or passes it to `serve` with the rights of its user.
    pub fn call(
        &self,
        mut request: Request<Body>,
        serve: impl FnOnce(Request<Body>) -> ResponseFuture,
    ) -> ResponseFuture {
        let (rule, is_limited) = (rules::rule(request.uri().path()), has_limited_rights(request.headers()));
        if rule.is_none() && !is_limited && !rules::is_audited_for_nodes(request.uri().path()) {
            return serve(request);
        }
        let (call, admitted) = self.admit(&request, rule.map(|rule| rule.right));
        if let Err(error) = admitted {
            return Box::pin(async move {
                let object = if let Actor::Token(_) = call.actor { named_object(request).await } else { None };
                Ok(call.refuse_for(object.unwrap_or_default(), error).into_http())
            });
        }
        let call = match self.counted(call) {
            Ok(call) => call,
            Err(status) => return Box::pin(std::future::ready(Ok(status.into_http()))),
        };
        let is_admin = call.actor.rights().role == ApiRole::Admin;
        let extensions = request.extensions_mut();
        extensions.insert(Arc::clone(&call));
        extensions.insert::<Arc<dyn Reviewer>>(call.clone());
        if call.right == Some(Right::Exec) {
            extensions.insert(ApiUser { name: call.actor.name(), is_admin, peer: call.peer.clone() });
        }
        if let Actor::Task(..) = call.actor {
            // The services would refuse the certificate of a worker.
            extensions.insert(Caller::Local);
        }
        if let Some(filter) = request.headers().get(SHORT_IDS_HEADER).and(short_ids::filter(request.uri().path())) {
            request = request.map(|body| GuardedBody::wrap(body, BodySide::Request, &call, Some(filter)));
        }
        if !is_limited {
            return serve(request);
        }
        if let Some(filter) = names::filter(request.uri().path())
            && call.scope(&self.store.read()).finds_only_its_own()
        {
            request = request.map(|body| GuardedBody::wrap(body, BodySide::Request, &call, Some(filter)));
        }
        let (on_request, on_reply) = rule.filter(|_| !is_admin).map_or((None, None), |rule| (rule.request, rule.reply));
        let answer = serve(request.map(|body| GuardedBody::wrap(body, BodySide::Request, &call, on_request)));
        Box::pin(async move {
            let mut response = answer.await?;
            call.censor(response.headers_mut());
            Ok(response.map(|body| GuardedBody::wrap(body, BodySide::Reply, &call, on_reply)))
        })
    }

    fn admit(&self, request: &Request<Body>, right: Option<Right>) -> (UserCall, Result<(), GuardError>) {
        let (state, now, caller) = (self.store.read(), sys::now(), Caller::of(request.extensions()));
        let peer = match PeerAddress::of(request.extensions()) {
            Some(peer) => peer.0.ip().to_canonical().to_string(),
            None => request.headers().get(PEER_HEADER).and_then(|it| it.to_str().ok()).unwrap_or_default().to_owned(),
        };
        let actor = Actor::of(&state, caller, request.headers(), now);
        let call = UserCall {
            guard: self.clone(),
            actor: actor.clone().unwrap_or_else(|_| Actor::Machine(ANONYMOUS.to_owned())),
            right,
            action: action_of(request).to_owned(),
            node: hostname(&state, ForwardedBy::of(request.extensions()).map_or(self.own, |via| via.0)),
            peer,
        };
        if let Actor::Token(token) = &call.actor {
            self.backlog.lock().note_use(token, now);
        }
        let admitted = actor.and_then(|actor| rules::admit(&call.scope(&state), &actor, &call.action, right));
        if admitted.is_ok() && right == Some(Right::Export) {
            call.note(AuditKind::Export, AuditRecord::default());
        }
        (call, admitted)
    }

    /// Keeps one token from taking all log readers or tunnels of the swarm.
    fn counted(&self, call: UserCall) -> Result<Arc<UserCall>, Status> {
        let call = Arc::new(call);
        if let (Actor::Token(_), Some(Right::Logs | Right::Exec)) = (&call.actor, call.right) {
            let (mut streams, key) = (self.streams.lock(), (call.right, call.actor.name()));
            streams.retain(|other| other.strong_count() > 0);
            let own = streams.iter().filter_map(Weak::upgrade).filter(|it| (it.right, it.actor.name()) == key);
            if own.count() >= TOKEN_STREAMS_MAX {
                return Err(call.refuse(GuardError::Streams(call.action.clone())));
            }
            streams.push(Arc::downgrade(&call));
        }
        Ok(call)
    }

    /// Writes the backlog whenever it is due, until `stop` is cancelled.
    pub async fn run(self, store: Store, stop: CancellationToken) {
        let writing = async {
            loop {
                tokio::time::sleep(WRITE_PERIOD).await;
                let batch = {
                    let state = store.read();
                    self.backlog.lock().begin_write(&state, sys::now())
                };
                let Some(batch) = batch else { continue };
                let changes = vec![Change::Audit(Box::new(batch))];
                let result = store.propose(Transaction { changes, at: sys::now() }).await;
                self.backlog.lock().end_write(result.is_ok(), sys::now());
            }
        };
        stop.run_until_cancelled(writing).await;
    }
}

/// Returns the name of a call for refusals and for the audit log.
fn action_of(request: &Request<Body>) -> &str {
    let method = request.uri().path().rsplit('/').next().unwrap_or_default();
    match (method, request.headers().get(PLAN_FOR_HEADER).and_then(|it| it.to_str().ok())) {
        ("GetStackPlan", Some(deploy @ ("DeployStack" | "DeployCompose"))) => deploy,
        _ => method,
    }
}

impl UserCall {
    /// Returns the stacks to which the caller is limited. Empty: the caller has all stacks.
    pub(crate) fn stacks(&self) -> &[String] {
        &self.actor.rights().stacks
    }

    /// Removes from the error of a call what its user must not see.
    fn censor(&self, headers: &mut HeaderMap) {
        // These errors repeat the caller's own words.
        let repeats = |status: &Status| matches!(status.code(), Code::PermissionDenied | Code::NotFound);
        let Some(status) = Status::from_header_map(headers).filter(|status| !repeats(status)) else { return };
        let mut text = status.message().to_owned();
        self.scope(&self.guard.store.read()).censor([&mut text]);
        // The encoding makes each text a valid header.
        let _ = Status::new(status.code(), text).add_header(headers);
    }

    pub(super) fn scope<'a>(&'a self, state: &'a State) -> Scope<'a> {
        Scope { state, rights: self.actor.rights() }
    }

    pub(super) fn filter(&self, filter: Filter, message: Bytes) -> Result<Option<Bytes>, GuardError> {
        filter(&self.scope(&self.guard.store.read()), message)
    }

    pub(super) fn confirm(&self) -> Result<(), GuardError> {
        self.actor.confirm(&self.guard.store.read(), sys::now())
    }

    /// Records a refusal, and returns its status.
    pub(super) fn refuse(&self, error: GuardError) -> Status {
        self.refuse_for(String::new(), error)
    }

    fn refuse_for(&self, object: String, error: GuardError) -> Status {
        if let GuardError::NotFound { is_foreign: false, .. } = error {
            return error.into();
        }
        let mut record = AuditRecord { object, detail: format!("failed to {error}"), ..Default::default() };
        if let GuardError::Stack { object, .. } | GuardError::Foreign { object, .. } = &error {
            record.object.clone_from(object);
        }
        if let GuardError::Stack { stack: Some(stack), .. } = &error {
            record.stack.clone_from(stack);
        }
        self.note(AuditKind::Refusal, record);
        error.into()
    }

    pub(super) fn note(&self, kind: AuditKind, record: AuditRecord) {
        self.guard.backlog.lock().add(self.completed(kind, record), sys::now());
    }

    pub(super) fn completed(&self, kind: AuditKind, mut record: AuditRecord) -> AuditRecord {
        if let ("", [stack]) = (record.stack.as_str(), &self.actor.rights().stacks[..]) {
            record.stack.clone_from(stack);
        }
        let (action, node, peer) = (self.action.clone(), self.node.clone(), self.peer.clone());
        AuditRecord { at: sys::now().0, kind: kind.into(), actor: self.actor.name(), action, node, peer, ..record }
    }
}

impl Reviewer for UserCall {
    fn check(&self, state: &State, changes: &[Change]) -> Result<(), ProposeError> {
        let restores = self.right == Some(Right::Restore);
        let confirmed = self.actor.confirm(state, sys::now());
        confirmed.and_then(|()| changes::check(&self.scope(state), changes, restores)).map_err(|error| {
            self.note(
                AuditKind::Refusal,
                AuditRecord { detail: format!("failed to {error}"), ..describe(state, changes) },
            );
            ProposeError::Forbidden(error.to_string())
        })?;
        let problem = site_secrets::problem(state, changes, sys::now()).filter(|_| !restores);
        problem.map_or(Ok(()), |problem| Err(skep_manager_state::store::Refusal::Route(problem.message).into()))
    }

    fn author(&self) -> String {
        self.actor.name()
    }

    fn rights(&self) -> &skep_proto::model::ApiRights {
        self.actor.rights()
    }

    fn problems(&self, state: &State, changes: &[Change]) -> Vec<pb::StackProblem> {
        let problems = changes::problems(&self.scope(state), changes);
        let Some(first) = problems.first() else {
            // This problem tells something of a secret, so it needs all rights.
            return site_secrets::problem(state, changes, sys::now()).into_iter().collect();
        };
        let detail = format!("failed to {}", first.message);
        self.note(AuditKind::Refusal, AuditRecord { detail, ..describe(state, changes) });
        problems
    }

    fn record(&self, state: &State, transaction: &Transaction) -> Option<Change> {
        let completed = |record| bounded(self.completed(AuditKind::Change, record));
        let records = records(state, &transaction.changes).into_iter().map(completed).collect();
        let mut batch = pb::AuditBatch { records, ..Default::default() };
        if let Actor::Token(token) = &self.actor
            && token.last_used_at.is_none_or(|stored| transaction.at.since(stored) > WRITE_PERIOD)
        {
            batch.last_uses.insert(token.id.to_string(), transaction.at.0);
        }
        Some(Change::Audit(Box::new(batch)))
    }
}
