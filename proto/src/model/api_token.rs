//! Tokens for users of the API. Their text is `SKEP-1-DIGEST-ID-SECRET`. The digest identifies the
//! swarm's CA, as in a join token. The managers store only a hash of the text.
//!
//! A rule for logins is a token without a secret. Its text is `SKEP-LOGIN-DIGEST-NAME`. Each of its
//! logins is an ordinary token with the name `NAME:USER`.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};

use super::id::{self, ApiTokenId};
use super::moment::Moment;
use super::rights::{ApiRights, RightsError};
use super::token::RootDigest;
use crate::pb;

const PREFIX: &str = "SKEP-1-";
const RULE_PREFIX: &str = "SKEP-LOGIN-";

/// A token as its user has it.
#[derive(Clone, Copy)]
pub struct BearerToken {
    /// The digest that join tokens had when this token was created.
    pub digest: RootDigest,
    /// The id, which is not secret.
    pub id: ApiTokenId,
    /// Random bits.
    pub secret: u128,
}

/// The text is no API token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("read the token: it must look like {PREFIX}<digest>-<id>-<secret>, as `skep token create` prints it")]
pub struct BearerTokenError;

impl BearerToken {
    /// Reads the value of the header `authorization`.
    ///
    /// # Errors
    /// If the value is not `Bearer` and a token.
    pub fn from_header(value: &[u8]) -> Result<Self, BearerTokenError> {
        let parts = str::from_utf8(value).ok().and_then(|text| text.split_once(' '));
        parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).ok_or(BearerTokenError)?.1.parse()
    }

    /// Returns the hash that the managers store. A fast hash is enough, because the secret is random.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        let sha = Sha256::new().chain_update(self.digest.to_bytes()).chain_update(self.id.bits().to_be_bytes());
        sha.chain_update(self.secret.to_be_bytes()).finalize().into()
    }
}

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BearerToken({})", self.id)
    }
}

impl fmt::Display for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-{}-{}", self.digest, self.id, id::to_text(self.secret))
    }
}

impl FromStr for BearerToken {
    type Err = BearerTokenError;

    fn from_str(text: &str) -> Result<Self, BearerTokenError> {
        let parse = || {
            let (digest, rest) = text.trim().strip_prefix(PREFIX)?.split_once('-')?;
            let (id, secret) = rest.split_once('-')?;
            Some(Self { digest: digest.parse().ok()?, id: id.parse().ok()?, secret: id::from_text(secret)? })
        };
        parse().ok_or(BearerTokenError)
    }
}

/// The public text of a rule for logins. It is also the audience of identity tokens, so that a client
/// cannot be made to fetch one that counts at another swarm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginRuleText {
    /// The digest of the swarm's CA.
    pub digest: RootDigest,
    /// The name of the rule.
    pub name: String,
}

impl LoginRuleText {
    /// Returns `None` for any other text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (digest, name) = text.trim().strip_prefix(RULE_PREFIX)?.split_once('-')?;
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
        is_plain.then_some(Self { digest: digest.parse().ok()?, name: name.to_owned() })
    }
}

impl fmt::Display for LoginRuleText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{RULE_PREFIX}{}-{}", self.digest, self.name)
    }
}

/// Returns the challenge of PKCE for a verifier. A login also uses it as its nonce. *Source*: RFC 7636.
#[must_use]
pub fn login_challenge(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(verifier))
}

impl fmt::Debug for pb::StoredLoginRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rule.fmt(f)
    }
}

/// A token as the managers store it.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiToken {
    /// The id.
    pub id: ApiTokenId,
    /// The unique name.
    pub name: String,
    /// The result of [`BearerToken::hash`].
    pub hash: [u8; 32],
    /// The rights, which never change.
    pub rights: ApiRights,
    /// The time of the creation.
    pub created_at: Moment,
    /// The end of the validity.
    pub expires_at: Option<Moment>,
    /// The last stored use. The leader may know a later one.
    pub last_used_at: Option<Moment>,
}

impl ApiToken {
    /// Returns the name of this token's user in the audit log.
    #[must_use]
    pub fn actor(&self) -> String {
        format!("token:{}", self.name)
    }

    /// Returns the name of its rule, if this token is a login.
    #[must_use]
    pub fn rule_name(&self) -> Option<&str> {
        self.name.split_once(':').map(|(rule, _)| rule)
    }
}

impl fmt::Debug for ApiToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        pb::ApiToken::from(self).fmt(f)
    }
}

impl From<&ApiToken> for pb::ApiToken {
    fn from(token: &ApiToken) -> Self {
        Self {
            id: token.id.to_string(),
            name: token.name.clone(),
            rights: Some((&token.rights).into()),
            created_at: token.created_at.0,
            expires_at: token.expires_at.unwrap_or_default().0,
            last_used_at: token.last_used_at.unwrap_or_default().0,
        }
    }
}

impl From<&ApiToken> for pb::StoredApiToken {
    fn from(token: &ApiToken) -> Self {
        Self { token: Some(token.into()), hash: token.hash.to_vec() }
    }
}

impl TryFrom<pb::StoredApiToken> for ApiToken {
    type Error = crate::convert::ConvertError;

    fn try_from(stored: pb::StoredApiToken) -> Result<Self, Self::Error> {
        let token = stored.token.unwrap_or_default();
        let moment = |at| (at != 0).then_some(Moment(at));
        Ok(Self {
            id: token.id.parse()?,
            name: token.name,
            hash: stored.hash.try_into().map_err(|_| RightsError("its hash is damaged".to_owned()))?,
            rights: token.rights.unwrap_or_default().try_into()?,
            created_at: Moment(token.created_at),
            expires_at: moment(token.expires_at),
            last_used_at: moment(token.last_used_at),
        })
    }
}
