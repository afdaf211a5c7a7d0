//! Validates and applies changes to API tokens, to their logins and to the audit log.

use std::sync::Arc;

use bytes::Bytes;
use skep_proto::model::{ApiToken, ApiTokenId, Moment};
use skep_proto::pb;

use super::super::State;
use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use crate::limits::{API_TOKENS_MAX, RULE_LOGINS_MAX, USER_LOGINS_MAX};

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

    /// Returns each rule for logins with its token, also if that has expired.
    pub fn login_rules(&self) -> impl Iterator<Item = (&Arc<ApiToken>, &Arc<pb::StoredLoginRule>)> {
        self.login_rules.iter().filter_map(|(id, rule)| Some((self.api_token(*id)?, rule)))
    }

    /// Returns the logins of a rule, oldest first. Some may have expired.
    pub fn logins_of(&self, rule: &str) -> Vec<Arc<ApiToken>> {
        let mut logins: Vec<_> = self.api_tokens().filter(|it| it.rule_name() == Some(rule)).cloned().collect();
        logins.sort_by_key(|it| it.created_at);
        logins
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
        if self.state.api_tokens().filter(|it| it.rule_name().is_none()).count() >= API_TOKENS_MAX {
            return Err(Refusal::ApiTokensFull);
        }
        self.write_api_token(token.id, Some(token));
        Ok(())
    }

    /// Removes a token. A rule takes its logins along, and a login the others of its user.
    pub(in super::super) fn remove_api_token(&mut self, id: ApiTokenId) {
        let Some(name) = self.state.api_token(id).map(|it| it.name.clone()) else { return };
        let is_ended = |it: &&Arc<ApiToken>| it.name == name || it.rule_name() == Some(&name);
        for id in Vec::from_iter(self.state.api_tokens().filter(is_ended).map(|it| it.id)) {
            self.write_api_token(id, None);
        }
        self.write_login_rule(id, None);
    }

    pub(in super::super) fn set_login_rule(&mut self, rule: pb::StoredLoginRule) -> Result<(), Refusal> {
        let id = rule.token_id.parse().ok().filter(|id| self.state.api_token(*id).is_some());
        self.write_login_rule(id.ok_or(Refusal::NoLoginRule)?, Some(rule));
        Ok(())
    }

    pub(in super::super) fn add_login(&mut self, rule: ApiTokenId, token: ApiToken) -> Result<(), Refusal> {
        let (rule, _) = self.state.login_rules().find(|(it, _)| it.id == rule).ok_or(Refusal::NoLoginRule)?;
        let (mut of_rule, mut of_user) = (1, 1);
        for other in self.state.logins_of(&rule.name).iter().rev() {
            let is_own = other.name == token.name;
            if other.expires_at <= Some(self.at) || of_rule >= RULE_LOGINS_MAX || (is_own && of_user >= USER_LOGINS_MAX)
            {
                self.write_api_token(other.id, None);
            } else {
                of_rule += 1;
                of_user += usize::from(is_own);
            }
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
