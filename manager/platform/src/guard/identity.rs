//! Finds the user of a call, and the rights of this user.

use std::sync::Arc;

use http::HeaderMap;
use http::header::AUTHORIZATION;
use skep_proto::model::rights::{TASK_HEADER, USER_HEADER};
use skep_proto::model::token::is_same_secret;
use skep_proto::model::{API_SOCKET_LABEL, ApiRights, ApiRole, ApiToken, ApiTokenId, BearerToken, Moment, TaskId};

use super::GuardError;
use skep_manager_state::caller::Caller;
use skep_manager_state::store::State;

/// The user of a call.
#[derive(Clone, Debug)]
pub(super) enum Actor {
    /// A caller without a token, with its name. Each service checks its certificate or socket.
    Machine(String),
    Token(Arc<ApiToken>),
    /// A task that uses its API socket, with the name of its service.
    Task(TaskId, String),
}

impl Actor {
    pub(super) fn of(state: &State, caller: Caller, headers: &HeaderMap, now: Moment) -> Result<Self, GuardError> {
        if let Some(task) = headers.get(TASK_HEADER) {
            let node = caller.require_node(state).map_err(|_| GuardError::NoSocket)?.node;
            let task = task.to_str().ok().and_then(|id| state.task(id.parse().ok()?));
            let task = task.filter(|task| task.node == Some(node)).ok_or(GuardError::NoSocket)?;
            return Ok(Self::Task(task.id, service_with_socket(state, task.id)?));
        }
        if let Some(value) = headers.get(AUTHORIZATION) {
            return authenticate(state, &BearerToken::from_header(value.as_bytes())?, now).map(Self::Token);
        }
        Ok(Self::Machine(match caller {
            Caller::Local => {
                headers.get(USER_HEADER).map_or("root".into(), |it| String::from_utf8_lossy(it.as_bytes()).into())
            }
            Caller::Node(it) | Caller::Expired(it) => format!("node:{}", super::describe::hostname(state, it.node)),
            Caller::Anonymous => ANONYMOUS.to_owned(),
        }))
    }

    /// Returns the name for the audit log.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Machine(name) => name.clone(),
            Self::Token(token) => token.actor(),
            Self::Task(_, service) => format!("service:{service}"),
        }
    }

    pub(super) fn rights(&self) -> &ApiRights {
        static ADMIN: ApiRights = ApiRights::of(ApiRole::Admin);
        static VIEWER: ApiRights = ApiRights::of(ApiRole::Viewer);
        match self {
            Self::Machine(_) => &ADMIN,
            Self::Token(token) => &token.rights,
            Self::Task(..) => &VIEWER,
        }
    }

    /// Fails if the user has lost its rights since the call began.
    pub(super) fn confirm(&self, state: &State, now: Moment) -> Result<(), GuardError> {
        match self {
            Self::Machine(_) => Ok(()),
            Self::Token(token) => valid_token(state, token.id, now).map(drop),
            Self::Task(task, _) => service_with_socket(state, *task).map(drop),
        }
    }
}

/// The name of a caller that has not proved who it is.
pub(super) const ANONYMOUS: &str = "anonymous";

pub(super) fn authenticate(state: &State, token: &BearerToken, now: Moment) -> Result<Arc<ApiToken>, GuardError> {
    let hash = token.hash();
    state.api_token(token.id).filter(|stored| is_same_secret(stored.hash, hash)).ok_or(GuardError::UnknownToken)?;
    valid_token(state, token.id, now).cloned()
}

pub(super) fn valid_token(state: &State, id: ApiTokenId, now: Moment) -> Result<&Arc<ApiToken>, GuardError> {
    let token = state.api_token(id).ok_or(GuardError::UnknownToken)?;
    if token.expires_at.is_some_and(|end| end <= now) {
        let error = if token.rule_name().is_some() { GuardError::LoginExpired } else { GuardError::Expired };
        Err(error(token.name.clone()))
    } else {
        Ok(token)
    }
}

fn service_with_socket(state: &State, id: TaskId) -> Result<String, GuardError> {
    let found = state.task(id).filter(|task| !task.status.state.is_terminal()).and_then(|task| {
        let service = state.service(task.service)?;
        let labels = &service.revision_of(task)?.task.container.labels;
        labels.contains_key(API_SOCKET_LABEL).then(|| service.spec.name.to_string())
    });
    found.ok_or(GuardError::NoSocket)
}
