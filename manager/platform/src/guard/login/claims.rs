//! Compares the claims of an identity token with a rule. *Source*: OpenID Connect Core 1.0, section 3.1.3.7.

use std::time::Duration;

use serde_json::Value;
use skep_proto::model::Moment;

use super::{LoginError, refuse};

/// The clocks of the issuer and the leader may differ by this time.
const LEEWAY: Duration = Duration::from_secs(60);

/// The first of these claims names the user in the audit log.
const NAMES: [&str; 6] = ["email", "workflow_ref", "ci_config_ref_uri", "preferred_username", "name", "sub"];
/// The record of a login has these claims.
const RECORDED: [&str; 7] = ["sub", "actor", "user_login", "run_id", "pipeline_id", "job_id", "sha"];
/// A longer name of a user is cut.
const NAME_CHARS_MAX: usize = 160;

/// What an identity token must contain beside the claims of its rule.
#[derive(Clone, Copy)]
pub(in crate::guard) struct Expected<'a> {
    pub audience: &'a str,
    /// A further audience that counts, unless it is empty.
    pub other_audience: &'a str,
    pub nonce: Option<&'a str>,
}

/// The claims that an issuer has signed.
#[derive(Debug)]
pub(in crate::guard) struct Identity(Value);

/// Returns a value as text, each entry of a list, or each key of an object.
fn texts(value: &Value) -> Vec<String> {
    match value {
        Value::Array(all) => all.iter().flat_map(texts).collect(),
        Value::String(text) => vec![text.clone()],
        Value::Number(_) | Value::Bool(_) => vec![value.to_string()],
        Value::Object(all) => all.keys().cloned().collect(),
        Value::Null => Vec::new(),
    }
}

impl Identity {
    /// Drops an email that is not verified.
    pub(super) fn new(mut claims: Value) -> Self {
        if texts(&claims["email_verified"]) != ["true"]
            && let Some(all) = claims.as_object_mut()
        {
            all.remove("email");
        }
        Self(claims)
    }

    /// Adds the issuer's answer about the same user, because many issuers have groups and emails only there.
    pub(in crate::guard) fn add_user_info(&mut self, answer: Value) {
        let Self(answer) = Self::new(answer);
        if answer["sub"] == self.0["sub"]
            && let (Some(own), Value::Object(further)) = (self.0.as_object_mut(), answer)
        {
            for (name, value) in further {
                own.entry(name).or_insert(value);
            }
        }
    }

    /// Returns the values of a claim. Dots lead into objects, unless a claim has the whole name.
    fn values(&self, name: &str) -> Vec<String> {
        texts(self.0.get(name).unwrap_or_else(|| name.split('.').fold(&self.0, |value, key| &value[key])))
    }

    fn time(&self, name: &str) -> Option<Moment> {
        Some(Moment(0) + Duration::try_from_secs_f64(self.0[name].as_f64()?.clamp(0.0, 1e12)).ok()?)
    }

    /// Checks that the token is for this login, and valid now.
    pub(in crate::guard) fn check_use(&self, expected: Expected<'_>, now: Moment) -> Result<(), LoginError> {
        let audiences = self.values("aud");
        if !audiences.iter().any(|it| !it.is_empty() && [expected.audience, expected.other_audience].contains(&&**it)) {
            let (found, wanted) = (audiences.join(", "), expected.audience);
            return refuse(format!("the identity token has the audience {found:?}; request one for {wanted}"));
        }
        let Some(end) = self.time("exp").filter(|_| self.0["sub"].is_string()) else {
            return refuse("the identity token lacks the claim exp or sub");
        };
        if end + LEEWAY <= now {
            let seconds = now.since(end).as_secs();
            return refuse(format!("the identity token expired {seconds} s ago; get a new one, or correct the clocks"));
        }
        if let Some(start) = self.time("nbf").max(self.time("iat")).filter(|start| *start > now + LEEWAY) {
            let seconds = start.since(now).as_secs();
            return refuse(format!("the identity token becomes valid in {seconds} s; correct the clocks"));
        }
        if expected.nonce.is_some_and(|nonce| self.0["nonce"] != nonce) {
            return refuse("the identity token belongs to another login; begin again");
        }
        Ok(())
    }

    /// Checks that each name in `claims` has one of its values.
    pub(in crate::guard) fn check_claims(&self, claims: &[String]) -> Result<(), LoginError> {
        let pairs = || claims.iter().filter_map(|claim| claim.split_once('='));
        // Such a run has the default branch as its `ref`, although a fork has started it.
        if self.0["event_name"] == "pull_request_target" && pairs().all(|(name, _)| name != "event_name") {
            return refuse(
                "any fork can start the event pull_request_target, so the rule must name it with --claim event_name",
            );
        }
        for (name, _) in pairs() {
            let found = self.values(name);
            let is_same =
                |it: &String, wanted: &str| it == wanted || (name == "email" && it.eq_ignore_ascii_case(wanted));
            if pairs().any(|(other, wanted)| other == name && found.iter().any(|it| is_same(it, wanted))) {
                continue;
            }
            let user = self.user();
            let sub = self.values("sub").concat();
            return refuse(match (name, found.join(", ")) {
                ("email", values) if values.is_empty() => {
                    format!(
                        "{user} has no verified email; let the issuer send email_verified, or use a rule with a group or with sub={sub}"
                    )
                }
                (_, values) if values.is_empty() => format!("{user} has no claim {name}; let the issuer send it"),
                (_, values) => format!("{user} has {name} {values:?}, which the rule does not allow"),
            });
        }
        Ok(())
    }

    /// Returns a name for the person or the workflow, as one word.
    pub(in crate::guard) fn user(&self) -> String {
        let name = NAMES.iter().find_map(|name| self.0[name].as_str().filter(|it| !it.is_empty())).unwrap_or("unknown");
        let plain = |c: char| if c.is_alphanumeric() || "@.-_+/:|".contains(c) { c } else { '_' };
        name.chars().take(NAME_CHARS_MAX).map(plain).collect()
    }

    /// Returns the claims that identify this login at the issuer.
    pub(in crate::guard) fn summary(&self) -> String {
        let found = RECORDED.iter().filter_map(|name| Some(format!("{name}={}", self.values(name).first()?)));
        found.collect::<Vec<_>>().join(" ")
    }
}
