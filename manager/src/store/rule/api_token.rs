//! Validates and applies changes to API tokens and to the audit log.

use std::sync::Arc;

use bytes::Bytes;
use skep_proto::model::{ApiToken, ApiTokenId, Moment};
use skep_proto::pb;

use super::super::State;
use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use crate::limits::API_TOKENS_MAX;

impl State {
    /// Returns an API token, also if it has expired.
    #[must_use]
    pub fn api_token(&self, id: ApiTokenId) -> Option<&Arc<ApiToken>> {
        self.api_tokens.get(&id)
    }

    /// Returns all API tokens.
    pub fn api_tokens(&self) -> impl Iterator<Item = &Arc<ApiToken>> {
        self.api_tokens.values()
    }

    /// Returns the encoded records of the audit log. The records of each kind are in order.
    #[must_use]
    pub fn audit_records(&self) -> Vec<Bytes> {
        self.audit.encoded()
    }
}

impl ApplyContext<'_> {
    pub(in super::super) fn create_api_token(&mut self, token: ApiToken) -> Result<(), Refusal> {
        if self.state.api_tokens().any(|other| other.id == token.id || other.name.eq_ignore_ascii_case(&token.name)) {
            return Err(Refusal::ApiTokenExists(token.name));
        }
        if self.state.api_tokens.len() >= API_TOKENS_MAX {
            return Err(Refusal::ApiTokensFull);
        }
        self.write_api_token(token.id, Some(token));
        Ok(())
    }

    /// Adds records and uses of tokens. This cannot be undone, so it must end its transaction.
    pub(in super::super) fn audit(&mut self, batch: &pb::AuditBatch) {
        batch.records.iter().for_each(|record| self.state.audit.add(record));
        for (id, at) in &batch.last_uses {
            if let Some(token) = id.parse().ok().and_then(|id| self.state.api_tokens.get_mut(&id)) {
                Arc::make_mut(token).last_used_at = token.last_used_at.max(Some(Moment(*at)));
            }
        }
    }
}
