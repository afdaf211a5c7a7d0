//! Logins without a shared secret, by OpenID Connect.
//!
//! - **A rule** is a token whose secret nobody has, with an issuer and claims beside it. So its rights,
//!   its expiry and its removal need no code of their own.
//! - **A login** is an ordinary token with the rights of its rule and a short life. All protocols accept
//!   it, and no later call needs the issuer.
//! - **The caller names the rule.** Otherwise, a user who fits two rules would get rights by their order.
//! - **The issuer's URLs are stored with the rule.** So no part of a stranger's request chooses what a
//!   manager fetches.
//!
//! `rule` checks a new rule, `signature` an identity token, and `claims` its content.

mod claims;
mod rule;
mod signature;
#[cfg(test)]
mod tests;

pub(super) use claims::{Expected, Identity};
pub(super) use rule::{admits_pipelines, checked, discovered, discovery_url, encode, life, pages, rules};
pub(super) use signature::{IssuerKeys, SignedToken};

/// The reason why a rule or a login fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LoginError {
    #[error("create the rule: {0}")]
    Rule(String),
    /// The caller reads this text too, so it never has a value of the rule's claims.
    #[error("log in: {0}")]
    Refused(String),
    #[error("log in: no key of the rule's issuer has signed the identity token")]
    UnknownKey,
    #[error("ask the issuer at {url}: {why}")]
    Issuer { url: String, why: String },
    #[error("log in: too many logins have failed; try again in a minute")]
    Busy,
}

fn refuse<T>(why: impl Into<String>) -> Result<T, LoginError> {
    Err(LoginError::Refused(why.into()))
}
