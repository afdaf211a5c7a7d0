//! A grant stores the limits of a join token: the expiry time and the maximum number of uses. A
//! grant also records that a token was replaced. A token without a grant is valid forever.

use super::moment::Moment;
use super::node::NodeRole;
use std::time::Duration;

/// Maximum number of stored [`Grant`]s (join token limits). When this number is reached, the grants
/// of tokens that are no longer valid are deleted. Such grants are only needed to tell the user why
/// a token was rejected.
pub const GRANTS_MAX: usize = 64;

/// The limits of one join token (expiry time and number of uses), and whether the token was
/// rotated.
#[derive(Clone, PartialEq, Eq)]
pub struct Grant {
    /// The whole token.
    pub token: String,
    /// Role of the nodes that join with the token.
    pub role: NodeRole,
    /// Time at which the token expires, or `None` if it never expires.
    pub expires_at: Option<Moment>,
    /// Number of nodes that may join with the token, or `None` if there is no limit.
    pub uses: Option<u32>,
    /// Number of nodes that have joined with the token.
    pub used: u32,
    /// Whether another token has replaced this one.
    pub is_rotated: bool,
}

impl std::fmt::Debug for Grant {
    /// Omits the token, because logs must not contain it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { role, expires_at, uses, used, is_rotated, .. } = self;
        let mut out = f.debug_struct("Grant");
        out.field("role", role).field("expires_at", expires_at).field("uses", uses).field("used", used);
        out.field("is_rotated", is_rotated).finish_non_exhaustive()
    }
}

/// The reason why a token is no longer valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantError {
    /// The token was replaced.
    #[error("join: the token was replaced; get the new one with `swarm join-token {}`", .0.name())]
    Rotated(NodeRole),
    /// The token has expired.
    #[error("join: the token expired {} ago; get another one with `swarm join-token {}`", coarse_duration(*since), role.name())]
    Expired {
        /// Role of the token.
        role: NodeRole,
        /// Time since the expiry.
        since: Duration,
    },
    /// The allowed number of nodes has already joined with the token.
    #[error("join: the token was valid for {} and is used up; get another one with `swarm join-token {}`", join_count(*uses), role.name())]
    UsedUp {
        /// Role of the token.
        role: NodeRole,
        /// Maximum number of nodes that could join with the token.
        uses: u32,
    },
}

impl Grant {
    /// Checks whether a node can join with the token now.
    ///
    /// # Errors
    /// If the token was replaced, has expired or is used up.
    pub fn check(&self, now: Moment) -> Result<(), GrantError> {
        let role = self.role;
        match (self.is_rotated, self.expires_at, self.uses) {
            (true, ..) => Err(GrantError::Rotated(role)),
            (_, Some(end), _) if end <= now => Err(GrantError::Expired { role, since: now.since(end) }),
            (_, _, Some(uses)) if self.used >= uses => Err(GrantError::UsedUp { role, uses }),
            _ => Ok(()),
        }
    }
}

/// Frees space for a new grant by deleting the oldest grants of invalid tokens. Returns `false` if
/// too many tokens are still valid.
#[must_use]
pub fn make_room(grants: &mut Vec<Grant>, now: Moment) -> bool {
    while grants.len() >= GRANTS_MAX {
        let Some(place) = grants.iter().position(|grant| grant.check(now).is_err()) else { return false };
        grants.remove(place);
    }
    true
}

fn join_count(uses: u32) -> String {
    if uses == 1 { "one join".to_owned() } else { format!("{uses} joins") }
}

/// Formats a duration with only its largest unit, such as "2 days". This is exact enough to say
/// when a token expired.
fn coarse_duration(span: Duration) -> String {
    let seconds = span.as_secs();
    let (count, unit) = match seconds {
        0..60 => (seconds, "second"),
        60..3_600 => (seconds / 60, "minute"),
        3_600..86_400 => (seconds / 3_600, "hour"),
        _ => (seconds / 86_400, "day"),
    };
    format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Moment = Moment(1_000_000_000);

    fn grant(expires_at: Option<Moment>, uses: Option<u32>) -> Grant {
        let role = NodeRole::Worker;
        Grant { token: "SWMTKN-1-a-b".into(), role, expires_at, uses, used: 0, is_rotated: false }
    }

    #[test]
    fn error_explains_why_a_token_is_no_longer_valid() {
        let timed = grant(Some(NOW), None);
        assert_eq!(timed.check(Moment(NOW.0 - 1)), Ok(()));
        let late = timed.check(NOW + Duration::from_secs(7_300)).unwrap_err().to_string();
        assert_eq!(late, "join: the token expired 2 hours ago; get another one with `swarm join-token worker`");
        let twice = grant(None, Some(2));
        assert_eq!(Grant { used: 1, ..twice.clone() }.check(NOW), Ok(()));
        let spent = Grant { used: 2, ..twice.clone() }.check(NOW).unwrap_err().to_string();
        assert!(spent.contains("valid for 2 joins and is used up"), "{spent}");
        let rotated = Grant { is_rotated: true, used: 2, ..twice };
        assert_eq!(rotated.check(NOW), Err(GrantError::Rotated(NodeRole::Worker)));
    }

    #[test]
    fn only_invalid_tokens_are_evicted_when_the_token_list_is_full() {
        let mut grants = vec![grant(None, Some(1)); GRANTS_MAX];
        assert!(!make_room(&mut grants, NOW));
        assert_eq!(grants.len(), GRANTS_MAX);
        grants[5].used = 1;
        grants[9].is_rotated = true;
        assert!(make_room(&mut grants, NOW));
        assert_eq!((grants.len(), grants[8].is_rotated), (GRANTS_MAX - 1, true));
    }

    #[test]
    fn debug_output_hides_the_token() {
        assert!(!format!("{:?}", grant(None, None)).contains("SWMTKN"));
    }
}
