//! Checks join tokens. The secret in the token decides the role of the new node.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_proto::model::{Cluster, Grant, JoinToken, Moment, NodeRole, RootDigest, TokenText};

use super::error::CaError;

/// A join token that has been validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptedToken {
    /// The role of the new node.
    pub role: NodeRole,
    /// The text of the token, exactly as it is stored in the state.
    /// [`skep_manager_state::store::Change::UseToken`] needs this text.
    pub token: TokenText,
}

/// Validates a join token. The store's `apply` function checks the token again, because another
/// machine may use it up in the meantime.
///
/// # Errors
/// If the token is malformed, belongs to another swarm, has an unknown secret, has expired, or is
/// used up.
pub fn check_token(cluster: &Cluster, token: &str, now: Moment) -> Result<AcceptedToken, CaError> {
    let token: JoinToken = token.parse()?;
    if digest(&cluster.root_certificate) != Some(token.digest) {
        return Err(CaError::OtherSwarm);
    }
    // Always compare all secrets, so that the response time does not reveal anything about the
    // stored secrets.
    let standing = [(&cluster.worker_token, NodeRole::Worker), (&cluster.manager_token, NodeRole::Manager)];
    let granted = cluster.grants.iter().map(|grant| (&grant.token, grant.role));
    let mut found = None;
    for (ours, role) in standing.into_iter().chain(granted) {
        if same_secret(&token, ours) {
            found = Some(AcceptedToken { role, token: TokenText(ours.clone()) });
        }
    }
    let accepted = found.ok_or(CaError::WrongSecret)?;
    let grant = cluster.grants.iter().find(|grant| grant.token == accepted.token.0);
    grant.map_or(Ok(()), |grant| grant.check(now))?;
    Ok(accepted)
}

/// Refunds one use of a join token. Called when a machine joined with the token but never
/// connected. Returns the updated cluster, or `None` if the token has no usage limit.
#[must_use]
pub(crate) fn return_use(cluster: &Cluster, token: &str, role: NodeRole) -> Option<Cluster> {
    let token: JoinToken = token.parse().ok()?;
    let mut cluster = cluster.clone();
    let is_it = |grant: &&mut Grant| grant.role == role && grant.used > 0 && same_secret(&token, &grant.token);
    let grant = cluster.grants.iter_mut().find(is_it)?;
    grant.used -= 1;
    Some(cluster)
}

/// Returns the digest of a root certificate, in the form that is used in join tokens. Returns
/// `None` if `root_pem` is not a certificate.
#[must_use]
pub fn digest(root_pem: &str) -> Option<RootDigest> {
    let der = CertificateDer::from_pem_slice(root_pem.as_bytes()).ok()?;
    Some(RootDigest::of_der(&der))
}

/// Returns the digest that a node reports if it trusts exactly these root certificates.
#[must_use]
pub fn trust_digest(pem: &str) -> RootDigest {
    let ders: Vec<CertificateDer<'_>> = CertificateDer::pem_slice_iter(pem.as_bytes()).filter_map(Result::ok).collect();
    RootDigest::of_ders(ders.iter().map(AsRef::as_ref))
}

fn same_secret(given: &JoinToken, ours: &str) -> bool {
    ours.parse::<JoinToken>().is_ok_and(|ours| given.secret == ours.secret)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use rcgen::KeyPair;
    use skep_proto::model::{ClusterEpoch, ClusterId, ClusterSpec, GrantError, Meta, TokenError, TokenSecret};

    use super::super::certificate::sign_root;
    use super::*;

    fn token(digest: RootDigest, secret: u128) -> String {
        JoinToken { digest, secret: TokenSecret::new(secret) }.to_string()
    }

    fn cluster() -> (Cluster, RootDigest) {
        let key = KeyPair::generate().unwrap();
        let root = sign_root(&key, Moment(1_700_000_000_000)).unwrap();
        let digest = digest(&root).unwrap();
        let cluster = Cluster {
            id: ClusterId::new(1),
            meta: Meta::default(),
            spec: ClusterSpec::default(),
            root_certificate: root,
            root_key: key.serialize_pem(),
            worker_token: token(digest, 5),
            manager_token: token(digest, 6),
            grants: Vec::new(),
            rotation: None,
            lock: skep_proto::model::Autolock::default(),
            epoch: ClusterEpoch::default(),
            former_managers: Vec::new(),
            edge: Default::default(),
            past_roots: Vec::new(),
            feature_level: skep_manager_state::feature::NEWEST,
        };
        (cluster, digest)
    }

    const NOW: Moment = Moment(1_700_000_000_000);

    fn role_of(cluster: &Cluster, token: &str) -> Result<NodeRole, CaError> {
        check_token(cluster, token, NOW).map(|accepted| accepted.role)
    }

    #[test]
    fn secret_in_the_join_token_determines_the_role_of_the_node() {
        let (cluster, digest) = cluster();
        assert_eq!(role_of(&cluster, &token(digest, 5)).unwrap(), NodeRole::Worker);
        assert_eq!(role_of(&cluster, &token(digest, 6)).unwrap(), NodeRole::Manager);
        assert_matches!(role_of(&cluster, &token(digest, 7)), Err(CaError::WrongSecret));
    }

    #[test]
    fn token_of_another_swarm_is_refused() {
        let (cluster, _) = cluster();
        let foreign = token(RootDigest::of_der(b"another root"), 5);
        assert_matches!(role_of(&cluster, &foreign), Err(CaError::OtherSwarm));
        assert_matches!(role_of(&cluster, "SWMTKN-1-x"), Err(CaError::Token(TokenError::Shape)));
    }

    #[test]
    fn join_token_limits_are_enforced() {
        let (mut cluster, digest) = cluster();
        let grant = |secret, role| Grant {
            token: token(digest, secret),
            role,
            expires_at: Some(NOW + Duration::from_secs(1)),
            uses: Some(1),
            used: 0,
            is_rotated: false,
        };
        cluster.grants = vec![grant(5, NodeRole::Worker), grant(8, NodeRole::Manager)];
        assert_eq!(role_of(&cluster, &token(digest, 5)).unwrap(), NodeRole::Worker);
        assert_eq!(role_of(&cluster, &token(digest, 8)).unwrap(), NodeRole::Manager);
        let late = check_token(&cluster, &token(digest, 8), NOW + Duration::from_secs(1));
        assert_matches!(late, Err(CaError::Grant(GrantError::Expired { .. })));
        cluster.grants[0].used = 1;
        let spent = check_token(&cluster, &token(digest, 5), NOW);
        assert_matches!(spent, Err(CaError::Grant(GrantError::UsedUp { uses: 1, .. })));
        assert_eq!(role_of(&cluster, &token(digest, 6)).unwrap(), NodeRole::Manager, "this token has no limit");
        let again = return_use(&cluster, &token(digest, 5), NodeRole::Worker).unwrap();
        assert_eq!(role_of(&again, &token(digest, 5)).unwrap(), NodeRole::Worker);
        for (cluster, secret, role) in
            [(&again, 5, NodeRole::Worker), (&cluster, 5, NodeRole::Manager), (&cluster, 6, NodeRole::Manager)]
        {
            assert_eq!(return_use(cluster, &token(digest, secret), role), None, "{secret} {role:?}");
        }
    }
}
