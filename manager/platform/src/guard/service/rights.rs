//! The RPCs for API tokens, for logins and for the audit log.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use prost::Message;
use skep_proto::convert::ConvertError;
use skep_proto::model::rights::RightsError;
use skep_proto::model::{ApiToken, ApiTokenId, BearerToken, JoinToken, Moment, RootDigest, ServiceName};
use skep_proto::pb::audit_intake_server::AuditIntake;
use skep_proto::pb::rights_server::Rights;
use skep_proto::pb::{self, AuditKind, AuditRecord};
use tonic::{Request, Response, Status};

use super::calls::{Guard, UserCall};
use crate::guard::backlog::is_selected;
use crate::guard::describe::hostname;
use crate::guard::identity::Actor;
use crate::guard::login;
use skep_manager_state::store::{Change, State, Store, Transaction};
use skep_manager_state::sys;
use skep_manager_swarm::requests::{ApiError, lookup};

type RpcResult<T> = Result<Response<T>, Status>;

fn streamed<T: Send + 'static>(items: Vec<T>) -> RpcResult<BoxStream<'static, Result<T, Status>>> {
    Ok(Response::new(Box::pin(stream::iter(items.into_iter().map(Ok)))))
}

/// Returns the digest by which clients recognize the swarm.
pub(super) fn root_digest(state: &State) -> Result<RootDigest, ApiError> {
    Ok(state.cluster().ok_or(ApiError::NoCluster)?.worker_token.parse::<JoinToken>()?.digest)
}

pub(super) async fn change_tokens(store: &Store, changes: Vec<Change>) -> Result<(), ApiError> {
    store.propose(Transaction { changes, at: sys::now() }).await?;
    // The barrier tells the followers about the commit, because they check tokens themselves.
    // If it fails, the change is still made.
    let _ = store.barrier().await;
    Ok(())
}

impl Guard {
    fn on_manager<T>(&self, request: Request<T>) -> Result<T, ApiError> {
        self.store.require_manager(&request)?;
        Ok(request.into_inner())
    }

    pub(super) fn new_token(&self, request: pb::CreateApiTokenRequest) -> Result<(BearerToken, ApiToken), ApiError> {
        let pb::CreateApiTokenRequest { name, rights, valid_for_ms } = request;
        if ServiceName::new(name.replace(['.', '@'], "-")).is_err() {
            let rule =
                "a name has 1 to 63 letters, digits, '-', '_', '.' or '@', and begins and ends with a letter or digit";
            return Err(ConvertError::from(RightsError(format!("{name:?} is no valid name; {rule}"))).into());
        }
        let rights = rights.unwrap_or_default().try_into().map_err(ConvertError::Rights)?;
        let digest = root_digest(&self.store.read())?;
        let (id, created_at) = (ApiTokenId::new(sys::random_id()), sys::now());
        let bearer = BearerToken { digest, id, secret: sys::random_bits() };
        let expires_at = (valid_for_ms != 0).then(|| Moment(created_at.0.saturating_add(valid_for_ms)));
        Ok((bearer, ApiToken { id, name, hash: bearer.hash(), rights, created_at, expires_at, last_used_at: None }))
    }
}

#[tonic::async_trait]
impl Rights for Guard {
    type ListApiTokensStream = BoxStream<'static, Result<pb::ApiToken, Status>>;
    type ListAuditStream = BoxStream<'static, Result<AuditRecord, Status>>;

    async fn get_caller(&self, request: Request<pb::GetCallerRequest>) -> RpcResult<pb::CallerReply> {
        let actor = UserCall::of(&request).actor.clone();
        self.on_manager(request)?;
        let expires_at = if let Actor::Token(token) = &actor { token.expires_at.unwrap_or_default().0 } else { 0 };
        Ok(Response::new(pb::CallerReply { name: actor.name(), rights: Some(actor.rights().into()), expires_at }))
    }

    async fn create_api_token(
        &self,
        request: Request<pb::CreateApiTokenRequest>,
    ) -> RpcResult<pb::CreateApiTokenReply> {
        let store = self.store.for_call(&request)?;
        let mut request = self.on_manager(request)?;
        request.rights.iter_mut().for_each(pb::ApiRights::confine_by_default);
        let (bearer, token) = self.new_token(request)?;
        let reply = pb::CreateApiTokenReply { token: Some((&token).into()), text: bearer.to_string() };
        change_tokens(&store, vec![Change::CreateApiToken(Box::new(token))]).await?;
        Ok(Response::new(reply))
    }

    async fn list_api_tokens(
        &self,
        request: Request<pb::ListApiTokensRequest>,
    ) -> RpcResult<Self::ListApiTokensStream> {
        self.on_manager(request)?;
        let (state, backlog) = (self.store.read(), self.backlog.lock());
        let entry = |it: &Arc<ApiToken>| pb::ApiToken {
            last_used_at: backlog.last_use(it).unwrap_or_default().0,
            ..(&**it).into()
        };
        let mut tokens: Vec<_> = state.api_tokens().filter(|it| it.rule_name().is_none()).map(entry).collect();
        tokens.sort_by(|a, b| a.name.cmp(&b.name));
        streamed(tokens)
    }

    async fn remove_api_token(&self, request: Request<pb::RemoveApiTokenRequest>) -> RpcResult<pb::ApiToken> {
        let store = self.store.for_call(&request)?;
        let word = self.on_manager(request)?.r#ref;
        let token = lookup::api_token(&self.store.read(), &word).map_err(ApiError::Lookup)?.clone();
        change_tokens(&store, vec![Change::RemoveApiToken(token.id)]).await?;
        Ok(Response::new((&token).into()))
    }

    async fn create_login_rule(&self, request: Request<pb::CreateLoginRuleRequest>) -> RpcResult<pb::LoginRule> {
        let store = self.store.for_call(&request)?;
        self.add_rule(&store, self.on_manager(request)?).await.map(Response::new)
    }

    async fn list_login_rules(
        &self,
        request: Request<pb::ListLoginRulesRequest>,
    ) -> RpcResult<pb::ListLoginRulesReply> {
        self.on_manager(request)?;
        let state = self.store.read();
        Ok(Response::new(pb::ListLoginRulesReply { rules: login::rules(&state, root_digest(&state)?, sys::now()) }))
    }

    async fn list_login_pages(
        &self,
        request: Request<pb::ListLoginPagesRequest>,
    ) -> RpcResult<pb::ListLoginPagesReply> {
        self.on_manager(request)?;
        Ok(Response::new(pb::ListLoginPagesReply { pages: login::pages(&self.store.read(), sys::now()) }))
    }

    async fn log_in(&self, request: Request<pb::LogInRequest>) -> RpcResult<pb::CreateApiTokenReply> {
        let call = UserCall::of(&request);
        self.add_login(&call, self.on_manager(request)?).await.map(Response::new)
    }

    async fn log_out(&self, request: Request<pb::LogOutRequest>) -> RpcResult<pb::LogOutReply> {
        let store = self.store.for_call(&request)?;
        let actor = UserCall::of(&request).actor.clone();
        self.on_manager(request)?;
        if let Actor::Token(token) = actor
            && token.rule_name().is_some()
        {
            change_tokens(&store, vec![Change::RemoveApiToken(token.id)]).await?;
        }
        Ok(Response::new(pb::LogOutReply {}))
    }

    async fn list_audit(&self, request: Request<pb::ListAuditRequest>) -> RpcResult<Self::ListAuditStream> {
        let request = self.on_manager(request)?;
        let mut waiting: Vec<_> = self.backlog.lock().records().map(Message::encode_to_vec).collect();
        let stored = self.store.read().audit_records();
        if !waiting.is_empty() {
            // A write of the backlog may have been applied already.
            let known: BTreeSet<&[u8]> = stored.iter().map(AsRef::as_ref).collect();
            waiting.retain(|record| !known.contains(record.as_slice()));
        }
        let all = stored.into_iter().chain(waiting.into_iter().map(Into::into));
        let mut records: Vec<_> =
            all.filter_map(|it| AuditRecord::decode(it).ok()).filter(|it| is_selected(&request, it)).collect();
        records.sort_by_key(|record| record.at);
        if request.last != 0 {
            records.drain(..records.len().saturating_sub(request.last as usize));
        }
        streamed(records)
    }
}

#[tonic::async_trait]
impl AuditIntake for Guard {
    async fn report_audit(&self, request: Request<pb::AuditReport>) -> RpcResult<pb::AuditReportReply> {
        let id = self.store.calling_node(&request)?;
        let (node, now) = (hostname(&self.store.read(), id), sys::now());
        let is_local = |it: &AuditRecord| matches!(it.kind(), AuditKind::Refusal | AuditKind::Exec | AuditKind::Local);
        for record in request
            .into_inner()
            .records
            .into_iter()
            .filter(is_local)
            .take(skep_manager_state::limits::AUDIT_REPORT_RECORDS_MAX)
        {
            self.backlog.lock().add(AuditRecord { at: record.at.min(now.0), node: node.clone(), ..record }, now);
        }
        Ok(Response::new(pb::AuditReportReply {}))
    }
}
