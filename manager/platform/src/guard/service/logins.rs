//! Creates rules, and exchanges proofs of identity for logins.

use std::sync::Arc;

use skep_proto::model::api_token::{LoginRuleText, login_challenge};
use skep_proto::model::{ApiToken, ApiTokenId, BearerToken, RootDigest};
use skep_proto::pb::log_in_request::Proof;
use skep_proto::pb::{self, AuditKind, AuditRecord};
use tonic::Status;

use super::calls::{Guard, UserCall};
use super::rights::{change_tokens, root_digest};
use crate::guard::backlog::bounded;
use crate::guard::identity::{ANONYMOUS, valid_token};
use crate::guard::login::{self, Expected, Identity, LoginError};
use skep_manager_state::store::{CallStore, Change, Exemption};
use skep_manager_state::sys;

/// Maximum size of a code with its verifier and its URL in bytes. A larger one is not sent to the issuer.
const CODE_BYTES_MAX: usize = 16 << 10;

impl Guard {
    pub(super) async fn add_rule(
        &self,
        store: &CallStore,
        request: pb::CreateLoginRuleRequest,
    ) -> Result<pb::LoginRule, Status> {
        let pb::CreateLoginRuleRequest { rule, mut rights, valid_for_ms, client_secret, trusted_claims } = request;
        rights.iter_mut().for_each(pb::ApiRights::confine_by_default);
        let rule = login::checked(rule.unwrap_or_default(), &trusted_claims)?;
        let name = rule.name.clone();
        // The secret of this token is dropped.
        let (bearer, token) = self.new_token(pb::CreateApiTokenRequest { name: name.clone(), rights, valid_for_ms })?;
        let document = self.issuers.discover(&rule).await?;
        let stored = pb::StoredLoginRule {
            token_id: token.id.to_string(),
            client_secret,
            ..login::discovered(rule, &document)?
        };
        if stored.page_url.is_empty() && !stored.client_secret.is_empty() {
            return Err(LoginError::Rule(
                "the issuer has no https:// page for logins; leave out the client".to_owned(),
            )
            .into());
        }
        let text = LoginRuleText { digest: bearer.digest, name }.to_string();
        let reply = pb::LoginRule { text, ..stored.rule.clone().unwrap_or_default() };
        change_tokens(store, vec![Change::CreateApiToken(Box::new(token)), Change::SetLoginRule(Box::new(stored))])
            .await?;
        Ok(reply)
    }

    pub(super) async fn add_login(
        &self,
        call: &UserCall,
        request: pb::LogInRequest,
    ) -> Result<pb::CreateApiTokenReply, Status> {
        let digest = root_digest(&self.store.read())?;
        // A client may have sent a token in place of a name. The secret begins after this length.
        let about = AuditRecord { object: format!("token {:.64}", request.name), ..Default::default() };
        let (rule, bearer, token, detail) = self.new_login(call, digest, request).await.inspect_err(|error| {
            let record = AuditRecord { detail: format!("failed to {error}"), ..about.clone() };
            let record = AuditRecord { actor: ANONYMOUS.to_owned(), ..call.completed(AuditKind::Refusal, record) };
            self.backlog.lock().add(record, sys::now());
        })?;
        let stack = if let [only] = &token.rights.stacks[..] { only.clone() } else { String::new() };
        let record = call.completed(AuditKind::Login, AuditRecord { detail, stack, ..about });
        let audit = pb::AuditBatch {
            records: vec![bounded(AuditRecord { actor: token.actor(), ..record })],
            last_uses: [(rule.to_string(), token.created_at.0)].into(),
        };
        let reply = pb::CreateApiTokenReply { token: Some((&token).into()), text: bearer.to_string() };
        let changes = vec![Change::AddLogin { rule, token: Box::new(token) }, Change::Audit(Box::new(audit))];
        change_tokens(&self.store.unreviewed(Exemption::Login), changes).await?;
        Ok(reply)
    }

    /// Returns the id of the rule, both forms of the login, and the text of its record.
    async fn new_login(
        &self,
        call: &UserCall,
        digest: RootDigest,
        request: pb::LogInRequest,
    ) -> Result<(ApiTokenId, BearerToken, ApiToken, String), LoginError> {
        let (token, stored) = self.valid_rule(&request.name)?;
        let rule = stored.rule.clone().unwrap_or_default();
        let proof = request.proof.unwrap_or(Proof::IdentityToken(String::new()));
        let identity = match &proof {
            Proof::IdentityToken(_) if !login::admits_pipelines(&rule) => {
                return Err(LoginError::Refused("the rule names no project, so it admits no pipeline".to_owned()));
            }
            Proof::IdentityToken(text) => {
                let identity = self.issuers.verify(&rule, &stored.keys_url, text).await?;
                let audience = &LoginRuleText { digest, name: token.name.clone() }.to_string();
                identity.check_use(Expected { audience, other_audience: &rule.audience, nonce: None }, sys::now())?;
                identity
            }
            Proof::Code(code) => self.identity_of_code(&rule, &stored, code, &call.peer).await?,
        };
        identity.check_claims(&rule.claims)?;
        let bearer = BearerToken { digest, id: ApiTokenId::new(sys::random_id()), secret: sys::random_bits() };
        let created_at = sys::now();
        let end = created_at + login::life(&rule, &proof);
        let login = ApiToken {
            id: bearer.id,
            name: format!("{}:{}", token.name, identity.user()),
            hash: bearer.hash(),
            rights: token.rights.clone(),
            created_at,
            expires_at: Some(token.expires_at.map_or(end, |last| last.min(end))),
            last_used_at: None,
        };
        Ok((token.id, bearer, login, format!("login with {}", identity.summary())))
    }

    fn valid_rule(&self, name: &str) -> Result<(Arc<ApiToken>, Arc<pb::StoredLoginRule>), LoginError> {
        let state = self.store.read();
        let found = state.login_rules().find(|(token, _)| token.name == name);
        let valid = found.filter(|(token, _)| valid_token(&state, token.id, sys::now()).is_ok());
        valid.map(|(token, stored)| (Arc::clone(token), Arc::clone(stored))).ok_or_else(|| {
            LoginError::Refused(format!(
                "the rule {name:.64} does not exist, or has expired; an admin can see them in `skep token ls`"
            ))
        })
    }

    async fn identity_of_code(
        &self,
        rule: &pb::LoginRule,
        stored: &pb::StoredLoginRule,
        code: &pb::LoginCode,
        peer: &str,
    ) -> Result<Identity, LoginError> {
        if stored.page_url.is_empty() || prost::Message::encoded_len(code) > CODE_BYTES_MAX {
            return Err(LoginError::Refused("the rule has no login in a browser, or the code is too long".to_owned()));
        }
        let [text, access] = self.issuers.redeem(rule, stored, code, peer).await?;
        let mut identity = self.issuers.verify(rule, &stored.keys_url, &text).await?;
        let nonce = login_challenge(&code.verifier);
        identity
            .check_use(Expected { audience: &rule.client_id, other_audience: "", nonce: Some(&nonce) }, sys::now())?;
        if !stored.user_url.is_empty() {
            match self.issuers.user_info(rule, &stored.user_url, &access).await {
                Ok(answer) => identity.add_user_info(answer),
                Err(_) if identity.check_claims(&rule.claims).is_ok() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(identity)
    }
}
