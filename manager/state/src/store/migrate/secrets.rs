//! The check of a route's secret, which was a part of `apply` before the leader took it over.

use skep_proto::model::Object;
use skep_proto::pb;

use super::OldRule;
use crate::store::{Refusal, State};

/// Length of a bcrypt hash in its usual text form.
const BCRYPT_LEN: usize = 60;

/// Checks the content of a secret that a route may use.
pub(in crate::store) fn check_secret(state: &State, route: &pb::HttpRoute, secret: &Object) -> Result<(), Refusal> {
    if !state.follows(OldRule::ApplyChecksSecrets) {
        return Ok(());
    }
    let name = &secret.spec.name;
    let text = String::from_utf8_lossy(secret.data_of(None).unwrap_or_default());
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
    let is_user =
        |line: &str| line.split_once(':').is_some_and(|(_, it)| it.starts_with("$2") && it.len() == BCRYPT_LEN);
    if route.basic_auth.eq_ignore_ascii_case(name) && !(lines.peek().is_some() && lines.all(is_user)) {
        return Err(Refusal::Route(format!(
            "use secret {name} for basic auth: each line must be USER:BCRYPT_HASH; create one with `htpasswd -nB USER`"
        )));
    }
    Ok(())
}
