//! Renews the certificate of the node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use skep_common::delay::DoublingDelay;
use skep_proto::model::{Autolock, Moment, NodeRole};
use skep_proto::pb;
use tonic::transport::Channel;

use super::clock::seed;
use crate::client::Connect;
use crate::identity::{Identity, IdentityError, client, disk, tls};
use crate::vault::Vault;

/// Delay after the first failed attempt to renew the certificate. The delay doubles after each
/// further failure. There is enough time for several attempts, because the renewal begins while at
/// least a fifth of the certificate's lifetime remains.
const RETRY_MIN: Duration = Duration::from_secs(5);

/// Maximum delay between two renewal attempts. The renewal begins at least 12 minutes before the
/// certificate expires (a fifth of the minimum lifetime of one hour). This delay is shorter, so
/// there is time for at least one retry.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// Minimum and maximum retry delay for renewing a certificate that has already expired. The delays
/// are short, because the node cannot open a session until the renewal succeeds. If the node has no
/// session a few seconds after a full cluster restart, the managers move its tasks to other nodes.
const EXPIRED_RETRY_MIN: Duration = Duration::from_millis(100);
const EXPIRED_RETRY_MAX: Duration = Duration::from_secs(2);

/// State of the certificate renewal.
pub(crate) struct Renewal {
    vault: Vault,
    identity: Arc<Identity>,
    /// Role of the node according to the managers.
    role: Option<NodeRole>,
    /// Information about this node's certificates. The agent sends it to the managers.
    credentials: pb::Credentials,
    /// Time when the certificate expires.
    until: Option<Moment>,
    /// New root certificates that this node has received but does not use yet.
    trust: Option<String>,
    due: Option<Moment>,
    failures: u32,
    under_way: Option<BoxFuture<'static, Result<Identity, IdentityError>>>,
}

impl Renewal {
    /// Creates the renewal state. An identity without a readable certificate is never renewed,
    /// because such an identity is used only for connections without TLS.
    pub(crate) fn new(vault: Vault, identity: Arc<Identity>) -> Self {
        let (due, until) = (due(&identity), until(&identity));
        let credentials = tls::credentials(&identity);
        Self { vault, identity, role: None, credentials, until, trust: None, due, failures: 0, under_way: None }
    }

    pub(crate) fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    pub(crate) fn role(&self) -> Option<NodeRole> {
        self.role
    }

    /// Returns the information about this node's certificates that is sent to the managers. It
    /// includes the version of the last applied autolock change.
    pub(crate) fn credentials(&self) -> pb::Credentials {
        pb::Credentials { lock: self.vault.applied_version(), ..self.credentials.clone() }
    }

    /// Applies the managers' policy for the certificate. If the role has changed, a new certificate
    /// is requested immediately. The managers decide which role the new certificate contains. An
    /// unknown role is ignored.
    pub(crate) fn apply_policy(&mut self, now: Moment, policy: pb::CertificatePolicy) {
        let role = NodeRole::try_from(policy.role()).ok();
        self.role = role.or(self.role);
        if policy.renew || role.is_some_and(|role| role != self.identity.role) {
            self.renew_now(now);
        }
        if !policy.trust.is_empty() && policy.trust != self.identity.root {
            self.trust = Some(policy.trust);
        }
    }

    /// Begins to write new root certificates to disk. When the write is done, [`Renewal::next`]
    /// returns an identity with these certificates, and the node begins to use them.
    pub(crate) fn begin_root_update(&mut self) {
        if self.under_way.is_some() {
            return;
        }
        let Some(root) = self.trust.take() else { return };
        if let Err(error) = tls::check_trust(&root) {
            tracing::error!(error = %skep_proto::chain::chain(&error), "the new root certificates cannot be used; the old ones stay in use");
            return;
        }
        let identity = Identity { root, ..Identity::clone(&self.identity) };
        let vault = self.vault.clone();
        self.under_way = Some(async move { store_identity(vault, identity, Autolock::default()).await }.boxed());
    }

    /// Returns the time when [`Renewal::begin`] must be called.
    pub(crate) fn wake_at(&self) -> Option<Moment> {
        self.due.filter(|_| self.under_way.is_none())
    }

    /// Makes the renewal due immediately, for example because the node's role has changed.
    pub(crate) fn renew_now(&mut self, now: Moment) {
        self.due = Some(now);
    }

    /// Returns whether the certificate has expired. Managers reject sessions with an expired
    /// certificate.
    pub(crate) fn is_expired(&self, now: Moment) -> bool {
        self.until.is_some_and(|until| until <= now)
    }

    /// Begins to request a new certificate. Tries the managers one by one, over connections that
    /// accept expired certificates.
    pub(crate) fn begin_with_any(&mut self, now: Moment, managers: Vec<String>, connector: Arc<dyn Connect>) {
        if self.under_way.is_some() || self.due.is_none_or(|due| due > now) {
            return;
        }
        tracing::warn!("this node's certificate has expired; requesting a new one from the managers");
        let (current, vault) = (Arc::clone(&self.identity), self.vault.clone());
        self.under_way = Some(fetch_from_any(managers, connector, current, vault).boxed());
    }

    /// Requests the next certificate if it is due.
    pub(crate) fn begin(&mut self, now: Moment, channel: Channel, manager: &str) {
        if self.under_way.is_some() || self.due.is_none_or(|due| due > now) {
            return;
        }
        let (current, vault, manager) = (Arc::clone(&self.identity), self.vault.clone(), manager.to_owned());
        self.under_way = Some(fetch(channel, manager, current, vault).boxed());
    }

    pub(crate) async fn next(&mut self) -> Result<Identity, IdentityError> {
        match &mut self.under_way {
            Some(attempt) => attempt.await,
            None => std::future::pending().await,
        }
    }

    /// Handles the result of [`Renewal::next`]. Also takes a certificate that the manager on this
    /// machine has issued, and then drops the request that is under way.
    pub(crate) fn end(&mut self, now: Moment, result: Result<Identity, IdentityError>, connector: &dyn Connect) {
        self.under_way = None;
        let result = result.and_then(|identity| connector.renew(&identity).map(|()| identity));
        match result {
            Ok(identity) => {
                let renewed = identity.certificate != self.identity.certificate;
                let what = if renewed { "certificate renewed" } else { "the trusted root certificates have changed" };
                tracing::info!(node.id = %identity.node, role = ?identity.role, "{what}");
                (self.credentials, self.until) = (tls::credentials(&identity), until(&identity));
                self.identity = Arc::new(identity);
                if !renewed {
                    return;
                }
                // Wait at least `RETRY_MAX` before the next renewal. If this machine's clock is far
                // ahead, every certificate looks expired, and the node would otherwise renew in a
                // tight loop.
                (self.due, self.failures) = (due(&self.identity).map(|due| due.max(now + RETRY_MAX)), 0);
                // If the role has changed again during the request, another certificate is needed.
                if self.role.is_some_and(|role| role != self.identity.role) {
                    self.due = Some(now + RETRY_MIN);
                }
            }
            Err(error) => {
                tracing::warn!(error = %skep_proto::chain::chain(&error), "failed to renew the certificate; will try again");
                self.due = Some(now + retry_after(self.failures, self.is_expired(now)));
                self.failures += 1;
            }
        }
    }
}

fn retry_after(failures: u32, is_expired: bool) -> Duration {
    let (min, max) = if is_expired { (EXPIRED_RETRY_MIN, EXPIRED_RETRY_MAX) } else { (RETRY_MIN, RETRY_MAX) };
    DoublingDelay { first: min, max }.nth(failures)
}

fn due(identity: &Identity) -> Option<Moment> {
    identity.validity().ok().map(|validity| validity.renew_at(seed()))
}

/// Requests a new certificate and stores it on disk. The node must not use the certificate before
/// it is stored, because a crash would lose the certificate's key.
async fn fetch(
    channel: Channel,
    manager: String,
    current: Arc<Identity>,
    vault: Vault,
) -> Result<Identity, IdentityError> {
    let client::IssuedIdentity { identity, lock } = client::renew(channel, &manager, &current).await?;
    store_identity(vault, identity, lock).await
}

/// Stores the identity on disk. The unlock key is applied first, so that a manager's new key is
/// never stored in clear text while autolock is on.
async fn store_identity(vault: Vault, identity: Identity, lock: Autolock) -> Result<Identity, IdentityError> {
    let copy = identity.clone();
    let storing = move || {
        vault.apply_lock(&lock)?;
        disk::store(&vault, &copy)
    };
    let stored = tokio::task::spawn_blocking(storing).await;
    stored.expect("writing files does not panic").map(|()| identity)
}

fn until(identity: &Identity) -> Option<Moment> {
    identity.validity().ok().map(|validity| validity.until)
}

/// Requests a new certificate from any manager. A manager that is not the leader forwards the
/// request.
async fn fetch_from_any(
    managers: Vec<String>,
    connector: Arc<dyn Connect>,
    current: Arc<Identity>,
    vault: Vault,
) -> Result<Identity, IdentityError> {
    let mut last = IdentityError::NoManagers;
    for address in managers {
        let fetched = match connector.connect_to_renew(&address).await {
            Ok(channel) => fetch(channel, address, Arc::clone(&current), vault.clone()).await,
            Err(source) => Err(IdentityError::Unreachable { address, source }),
        };
        match fetched {
            Ok(identity) => return Ok(identity),
            Err(error) => last = error,
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_of_an_expired_certificate_is_retried_within_three_seconds() {
        let waits = |is_expired| (0..40).map(|failures| retry_after(failures, is_expired)).collect::<Vec<_>>();
        let (spare, lapsed) = (waits(false), waits(true));
        assert_eq!((spare[0], spare[39]), (RETRY_MIN, RETRY_MAX));
        assert_eq!((lapsed[0], lapsed[39]), (EXPIRED_RETRY_MIN, EXPIRED_RETRY_MAX));
        assert!(EXPIRED_RETRY_MAX < Duration::from_secs(3) && spare.is_sorted() && lapsed.is_sorted());
    }
}
