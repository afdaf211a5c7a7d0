//! Checks tokens against the state of this manager, without the leader.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::{ApiToken, ApiTokenId, BearerToken};
use tonic::Status;

use crate::guard::GuardError;
use crate::guard::identity::authenticate;
use skep_manager_state::store::StoreView;
use skep_manager_state::sys;

/// How often an open call checks its token. One timer covers removal, expiry and jumps of the clock.
const RECHECK_PERIOD: Duration = Duration::from_millis(200);

/// The API tokens that this manager knows. The leader checks each call again.
#[derive(Clone, Debug)]
pub struct ApiTokens(StoreView);

impl ApiTokens {
    /// Returns the tokens in the store of a manager.
    #[must_use]
    pub fn new(store: StoreView) -> Self {
        Self(store)
    }

    /// Returns the stored form of a valid token.
    ///
    /// # Errors
    /// If the token is wrong, removed or expired.
    pub fn authenticate(&self, token: &BearerToken) -> Result<Arc<ApiToken>, Status> {
        Ok(authenticate(&self.0.read(), token, sys::now())?)
    }

    /// Returns a token, also if it has expired.
    #[must_use]
    pub fn find(&self, id: ApiTokenId) -> Option<Arc<ApiToken>> {
        self.0.read().api_token(id).cloned()
    }

    /// Returns whether the swarm has a rule for logins.
    #[must_use]
    pub fn has_login_rules(&self) -> bool {
        self.0.read().login_rules().next().is_some()
    }
}

pub(super) async fn until_refused(check: impl Fn() -> Result<(), GuardError>) -> Status {
    loop {
        tokio::time::sleep(RECHECK_PERIOD).await;
        if let Err(error) = check() {
            return error.into();
        }
    }
}
