//! Rotates the standard join tokens, and creates additional tokens with a time limit or a usage
//! limit.

use std::time::Duration;

use skep_proto::model::grant::make_room;
use skep_proto::model::{Cluster, Grant, JoinToken, Moment, NodeRole, TokenSecret};
use skep_proto::pb;

use super::error::ApiError;
use skep_manager_state::limits::{TOKEN_LIFE_MAX, TOKEN_USES_MAX};

/// The requested properties of a new join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenOptions {
    role: NodeRole,
    life: Option<Duration>,
    uses: Option<u32>,
}

impl TokenOptions {
    /// Checks the request for a new join token, and returns the properties of the token.
    ///
    /// # Errors
    /// If the role is missing or a limit is out of range.
    pub fn new(request: &pb::TokenRequest) -> Result<Self, ApiError> {
        let role = request.role().try_into()?;
        let life = Some(Duration::from_millis(request.valid_for_ms)).filter(|life| !life.is_zero());
        let uses = Some(request.uses).filter(|uses| *uses > 0);
        if life.is_some_and(|life| life > TOKEN_LIFE_MAX) {
            return Err(ApiError::TokenLife);
        }
        if uses.is_some_and(|uses| uses > TOKEN_USES_MAX) {
            return Err(ApiError::TokenUses { max: TOKEN_USES_MAX });
        }
        Ok(Self { role, life, uses })
    }

    /// Replaces the standard join token of the role. Nodes can then join only with the new token:
    /// all earlier tokens of this role become invalid. Nodes that have already joined stay in the
    /// cluster.
    ///
    /// # Errors
    /// If the standard token cannot be parsed.
    pub fn rotate(self, cluster: &mut Cluster, secret: TokenSecret, now: Moment) -> Result<(), ApiError> {
        let old = standard_token(cluster, self.role).clone();
        let token = JoinToken { secret, ..old.parse()? }.to_string();
        let mut ended = 0;
        for grant in cluster.grants.iter_mut().filter(|grant| grant.role == self.role) {
            grant.is_rotated = true;
            ended += usize::from(grant.token == old);
        }
        // Keep the old token and mark it as replaced, so that a machine that still uses it gets a
        // clear error. Skip this if too many tokens are stored.
        if ended == 0 && make_room(&mut cluster.grants, now) {
            cluster.grants.push(Grant { is_rotated: true, ..grant(old, self.role) });
        }
        if self.is_limited() {
            self.add_limited(cluster, token.clone(), now)?;
        }
        *standard_token(cluster, self.role) = token;
        Ok(())
    }

    /// Creates an additional join token with a time limit or a usage limit.
    ///
    /// # Errors
    /// If the request contains no limit, or if the cluster already has too many limited tokens.
    pub fn create(self, cluster: &mut Cluster, secret: TokenSecret, now: Moment) -> Result<(), ApiError> {
        if !self.is_limited() {
            return Err(ApiError::TokenUnlimited);
        }
        let token = JoinToken { secret, ..standard_token(cluster, self.role).parse()? }.to_string();
        self.add_limited(cluster, token, now)
    }

    fn is_limited(self) -> bool {
        self.life.is_some() || self.uses.is_some()
    }

    fn add_limited(self, cluster: &mut Cluster, token: String, now: Moment) -> Result<(), ApiError> {
        if !make_room(&mut cluster.grants, now) {
            return Err(ApiError::TooManyTokens { count: cluster.grants.len() });
        }
        let expires_at = self.life.map(|life| now + life);
        cluster.grants.push(Grant { expires_at, uses: self.uses, ..grant(token, self.role) });
        Ok(())
    }
}

/// Looks up a join token by its secret. Returns `None` if the token was replaced.
#[must_use]
pub(crate) fn with_secret(cluster: &Cluster, secret: TokenSecret) -> Option<String> {
    let granted = cluster.grants.iter().filter(|grant| !grant.is_rotated).map(|grant| &grant.token);
    let mut all = granted.chain([&cluster.worker_token, &cluster.manager_token]);
    let is_it = |text: &&String| text.parse::<JoinToken>().is_ok_and(|token| token.secret == secret);
    all.find(is_it).cloned()
}

fn standard_token(cluster: &mut Cluster, role: NodeRole) -> &mut String {
    match role {
        NodeRole::Worker => &mut cluster.worker_token,
        NodeRole::Manager => &mut cluster.manager_token,
    }
}

fn grant(token: String, role: NodeRole) -> Grant {
    Grant { token, role, expires_at: None, uses: None, used: 0, is_rotated: false }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_proto::model::grant::GRANTS_MAX;
    use skep_proto::model::{ClusterEpoch, ClusterId, ClusterSpec, GrantError, Meta, RootDigest};

    use super::*;

    const NOW: Moment = Moment(1_000_000);

    fn token(secret: u128) -> String {
        JoinToken { digest: RootDigest::of_der(b"root"), secret: TokenSecret::new(secret) }.to_string()
    }

    fn cluster() -> Cluster {
        Cluster {
            id: ClusterId::new(1),
            meta: Meta::default(),
            spec: ClusterSpec::default(),
            root_certificate: String::new(),
            root_key: String::new(),
            worker_token: token(1),
            manager_token: token(2),
            grants: Vec::new(),
            rotation: None,
            lock: skep_proto::model::Autolock::default(),
            epoch: ClusterEpoch::default(),
            former_managers: Vec::new(),
            edge: Default::default(),
            past_roots: Vec::new(),
            feature_level: skep_manager_state::feature::NEWEST,
        }
    }

    fn options(valid_for_ms: u64, uses: u32) -> Result<TokenOptions, ApiError> {
        TokenOptions::new(&pb::TokenRequest { role: pb::NodeRole::Worker.into(), valid_for_ms, uses })
    }

    fn state(cluster: &Cluster, secret: u128) -> Result<(), GrantError> {
        cluster.grants.iter().find(|grant| grant.token == token(secret)).map_or(Ok(()), |grant| grant.check(NOW))
    }

    #[test]
    fn rotation_invalidates_all_old_join_tokens_of_the_role() {
        let mut cluster = cluster();
        let manager = TokenOptions { role: NodeRole::Manager, life: None, uses: Some(1) };
        manager.create(&mut cluster, TokenSecret::new(11), NOW).unwrap();
        options(0, 3).unwrap().create(&mut cluster, TokenSecret::new(12), NOW).unwrap();
        options(0, 0).unwrap().rotate(&mut cluster, TokenSecret::new(13), NOW).unwrap();
        assert_eq!(cluster.worker_token, token(13));
        assert_eq!(with_secret(&cluster, TokenSecret::new(13)), Some(token(13)));
        assert_eq!(with_secret(&cluster, TokenSecret::new(12)), None);
        let rotated = Err(GrantError::Rotated(NodeRole::Worker));
        assert_eq!((state(&cluster, 1), state(&cluster, 12)), (rotated, rotated));
        assert_eq!((state(&cluster, 13), state(&cluster, 11), state(&cluster, 2)), (Ok(()), Ok(()), Ok(())));
    }

    #[test]
    fn join_token_can_have_an_expiry_and_a_usage_limit() {
        let mut cluster = cluster();
        options(1_000, 2).unwrap().rotate(&mut cluster, TokenSecret::new(13), NOW).unwrap();
        let grant = cluster.grants.iter().find(|grant| grant.token == cluster.worker_token).unwrap();
        assert_eq!((grant.expires_at, grant.uses), (Some(Moment(1_001_000)), Some(2)));
        options(0, 0).unwrap().rotate(&mut cluster, TokenSecret::new(14), NOW).unwrap();
        assert_eq!(cluster.grants.len(), 2, "both old tokens are remembered, and the new one has no limit");
    }

    #[test]
    fn out_of_range_join_token_limits_are_refused() {
        assert_matches!(options(u64::MAX, 0), Err(ApiError::TokenLife));
        assert_matches!(options(0, TOKEN_USES_MAX + 1), Err(ApiError::TokenUses { .. }));
        assert!(TokenOptions::new(&pb::TokenRequest::default()).is_err(), "the role is missing");
        let mut cluster = cluster();
        let unlimited = options(0, 0).unwrap().create(&mut cluster, TokenSecret::new(3), NOW);
        assert_matches!(unlimited, Err(ApiError::TokenUnlimited));
        for secret in 0..GRANTS_MAX {
            let secret = TokenSecret::new(100 + u128::try_from(secret).unwrap());
            options(0, 1).unwrap().create(&mut cluster, secret, NOW).unwrap();
        }
        let full = options(0, 1).unwrap().create(&mut cluster, TokenSecret::new(3), NOW);
        assert_matches!(full, Err(ApiError::TooManyTokens { .. }));
        options(0, 1).unwrap().rotate(&mut cluster, TokenSecret::new(3), NOW).unwrap();
    }
}
