//! Checks a new rule, completes it from its issuer's discovery document, and lists the rules.

use std::collections::BTreeSet;
use std::time::Duration;

use http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use prost::Message;
use serde_json::Value;
use skep_proto::model::api_token::LoginRuleText;
use skep_proto::model::moment::millis;
use skep_proto::model::{ApiToken, Moment, RootDigest};
use skep_proto::pb;

use super::LoginError;
use skep_manager_state::store::State;

const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

const PIPELINE_LIFE: Duration = Duration::from_secs(3_600);
const BROWSER_LIFE: Duration = Duration::from_secs(8 * 3_600);
/// A rule with longer logins is refused, because the issuer cannot end a login.
const LIFE_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Maximum size of a rule in bytes. A larger one is refused.
const RULE_BYTES_MAX: usize = 64 << 10;

/// These claims name a user, a group or a project that the issuer has given to one owner. A stranger may get any value
/// of another claim, such as a branch or a name of their choice.
const OWNER_CLAIMS: &str = "sub email oid tid hd groups groups_direct roles realm_access.roles repository repository_id \
    repository_owner repository_owner_id enterprise enterprise_id workflow_ref project_id project_path namespace_id \
    namespace_path organization_id organization_slug pipeline_id";

/// Only the admins of an issuer assign these.
const ROLE_ENDS: [&str; 4] = [".roles", ":roles", "/roles", ":groups"];

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Encodes a value for a query or a form.
pub(in crate::guard) fn encode(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, RESERVED)
}

fn is_https(url: &str) -> bool {
    url.parse::<Uri>().is_ok_and(|it| {
        it.scheme_str() == Some("https") && it.authority().is_some_and(|host| !host.as_str().contains('@'))
    })
}

fn names(rule: &pb::LoginRule) -> impl Iterator<Item = &str> {
    rule.claims.iter().filter_map(|claim| Some(claim.split_once('=')?.0))
}

fn names_owner(name: &str) -> bool {
    OWNER_CLAIMS.split(' ').any(|known| known == name) || ROLE_ENDS.iter().any(|end| name.ends_with(end))
}

/// Returns whether a caller may pass an identity token. GitLab gives the groups of a user to each pipeline that
/// this user starts, also in the project of a stranger.
pub(in crate::guard) fn admits_pipelines(rule: &pb::LoginRule) -> bool {
    names(rule).all(|name| name != "groups_direct")
        || names(rule).any(|name| names_owner(name) && name != "groups_direct")
}

/// Checks the parts of a new rule that need no request. The user says that the claims in `trusted` name an owner.
pub(in crate::guard) fn checked(rule: pb::LoginRule, trusted: &[String]) -> Result<pb::LoginRule, LoginError> {
    let refuse = |why: String| Err(LoginError::Rule(why));
    if rule.encoded_len() > RULE_BYTES_MAX {
        return refuse(format!("it exceeds {RULE_BYTES_MAX} bytes; use a group, or several rules"));
    }
    if !is_https(&rule.issuer) {
        return refuse("the issuer must be a URL that begins with https://".to_owned());
    }
    for claim in &rule.claims {
        if claim.split_once('=').is_none_or(|(name, value)| name.is_empty() || value.is_empty()) {
            return refuse(format!("the claim {claim:?} lacks a name or a value; write --claim NAME=VALUE"));
        }
        if claim.contains('*') {
            return refuse(format!(
                "the claim {claim:?} is a pattern, but values must be exact; repeat --claim for each"
            ));
        }
    }
    if !names(&rule).any(|name| names_owner(name) || trusted.iter().any(|it| it == name)) {
        return refuse(
            "any user of the issuer could log in; add a claim that only yours have, such as --claim repository_id=ID, \
             project_id=ID, groups=GROUP or email=ADDRESS, or vouch for another one with --trust-claim NAME"
                .to_owned(),
        );
    }
    if rule.login_ms > millis(LIFE_MAX) {
        return refuse("a login may last at most 24 hours; choose a shorter time".to_owned());
    }
    let issuer = rule.issuer.trim_end_matches(DISCOVERY_PATH).to_owned();
    Ok(pb::LoginRule { issuer, text: String::new(), logins: Vec::new(), ..rule })
}

/// Returns the URL at which an issuer describes itself. *Source*: OpenID Connect Discovery 1.0, section 4.
pub(in crate::guard) fn discovery_url(issuer: &str) -> String {
    format!("{}{DISCOVERY_PATH}", issuer.trim_end_matches('/'))
}

/// Returns a rule with the URLs from the discovery document of its issuer.
pub(in crate::guard) fn discovered(
    mut rule: pb::LoginRule,
    document: &Value,
) -> Result<pb::StoredLoginRule, LoginError> {
    let url = |key: &str| document[key].as_str().filter(|url| is_https(url)).map(str::to_owned);
    let lists = |key: &str, word: &str| document[key].as_array().map(|all| all.iter().any(|it| it == word));
    let issuer = document["issuer"].as_str().unwrap_or_default();
    if discovery_url(issuer) != discovery_url(&rule.issuer) {
        let why =
            format!("the server at {} calls itself {issuer:?}; use the URL that it puts into its tokens", rule.issuer);
        return Err(LoginError::Rule(why));
    }
    issuer.clone_into(&mut rule.issuer);
    let keys_url =
        url("jwks_uri").ok_or_else(|| LoginError::Rule("the issuer has no https:// URL for its keys".to_owned()))?;
    let mut stored = pb::StoredLoginRule { keys_url, ..Default::default() };
    match url("authorization_endpoint").zip(url("token_endpoint")).filter(|_| !rule.client_id.is_empty()) {
        None => rule.client_id.clear(),
        Some((page, token_url)) => {
            let usual = ["email", "profile"].into_iter().filter(|it| lists("scopes_supported", it) != Some(false));
            let scopes = Vec::from_iter(
                usual.chain(rule.scopes.iter().map(String::as_str)).chain(["openid"]).collect::<BTreeSet<_>>(),
            )
            .join(" ");
            stored.page_url = format!(
                "{page}{}response_type=code&code_challenge_method=S256&client_id={}&scope={}",
                if page.contains('?') { '&' } else { '?' },
                encode(&rule.client_id),
                encode(&scopes),
            );
            stored.token_url = token_url;
            stored.user_url = url("userinfo_endpoint").unwrap_or_default();
        }
    }
    Ok(pb::StoredLoginRule { rule: Some(rule), ..stored })
}

/// Returns how long a login with this proof lasts.
pub(in crate::guard) fn life(rule: &pb::LoginRule, proof: &pb::log_in_request::Proof) -> Duration {
    match (rule.login_ms, proof) {
        (0, pb::log_in_request::Proof::IdentityToken(_)) => PIPELINE_LIFE,
        (0, pb::log_in_request::Proof::Code(_)) => BROWSER_LIFE,
        (chosen, _) => Duration::from_millis(chosen),
    }
}

fn is_valid(token: &ApiToken, now: Moment) -> bool {
    token.expires_at.is_none_or(|end| now < end)
}

/// Returns all rules by name, for an admin.
pub(in crate::guard) fn rules(state: &State, digest: RootDigest, now: Moment) -> Vec<pb::LoginRule> {
    let mut rules: Vec<_> = state.login_rules().filter_map(|(_, stored)| stored.rule.clone()).collect();
    for rule in &mut rules {
        let valid = state.logins_of(&rule.name).into_iter().filter(|login| is_valid(login, now));
        rule.logins = Vec::from_iter(valid.map(|login| login.name.clone()).collect::<BTreeSet<_>>());
        rule.text = LoginRuleText { digest, name: rule.name.clone() }.to_string();
    }
    rules.sort_by(|a, b| a.name.cmp(&b.name));
    rules
}

/// Returns the logins in a browser by name, for any caller.
pub(in crate::guard) fn pages(state: &State, now: Moment) -> Vec<pb::LoginPage> {
    let mut pages = Vec::new();
    for (token, stored) in state.login_rules().filter(|(token, it)| is_valid(token, now) && !it.page_url.is_empty()) {
        let issuer = stored.rule.as_ref().map(|rule| rule.issuer.clone()).unwrap_or_default();
        pages.push(pb::LoginPage { name: token.name.clone(), issuer, url: stored.page_url.clone() });
    }
    pages.sort_by(|a, b| a.name.cmp(&b.name));
    pages
}
