//! Requests certificates from a manager. The first request uses a join token. Later requests use
//! the current certificate.

use std::time::Duration;

use rcgen::CertificateParams;
use skep_common::tls::generate_key;
use skep_proto::model::token::{JoinToken, RootDigest, TokenError};
use skep_proto::model::{Autolock, Availability, JoinAttempt, NodeDescription, NodeRole};
use skep_proto::pb;
use skep_proto::pb::ca_client::CaClient;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::certificate::{Identity, first_certificate};
use super::error::IdentityError;
use super::tls;
use crate::client::{ConnectError, connect_with};
use crate::vault::disk::random;

/// Maximum time to retry a join request while the managers elect a leader. This is enough for
/// several elections on a busy machine.
const JOIN_TIME_MAX: Duration = Duration::from_secs(10);

/// Delay before a join request is repeated.
const JOIN_AGAIN: Duration = Duration::from_millis(200);

/// The parameters of a join request.
#[derive(Clone, Debug)]
pub struct JoinOptions {
    /// HOST:PORT of a manager.
    pub address: String,
    /// Digest of the root certificate of the expected cluster.
    pub digest: RootDigest,
    /// The join token, or `None` if it was lost in a power failure. Without a token, the node
    /// cannot start a new join. The node can still use the attempt id to fetch the result of a join
    /// request that it has already sent.
    pub token: Option<JoinToken>,
    /// Description of the machine.
    pub description: NodeDescription,
    /// Whether tasks may run on the node.
    pub availability: Availability,
    /// Id of this join attempt. The managers recognise repeated requests by this id.
    pub attempt: JoinAttempt,
}

impl JoinOptions {
    /// Creates a new join attempt from the token that the user has given. The description is empty.
    ///
    /// # Errors
    /// If the text is not a join token.
    pub fn new(address: &str, token: &str) -> Result<Self, TokenError> {
        let token: JoinToken = token.parse()?;
        Ok(Self {
            address: address.to_owned(),
            digest: token.digest,
            token: Some(token),
            description: NodeDescription::default(),
            availability: Availability::Active,
            attempt: JoinAttempt::new(*random()),
        })
    }

    fn token(&self) -> String {
        self.token.map(|token| token.to_string()).unwrap_or_default()
    }
}

/// A new identity, together with the current autolock setting of the cluster.
#[derive(Clone, Debug)]
pub struct IssuedIdentity {
    /// The new identity.
    pub identity: Identity,
    /// The unlock keys that protect the private keys of a manager. Empty if autolock is off.
    pub lock: Autolock,
}

/// Joins the cluster and returns the new identity. If the leader changes during a request, the
/// outcome of the request may be unknown, and the function retries with the next leader. The
/// request is idempotent: the managers recognise the attempt id and return the same node again.
///
/// # Errors
/// If no manager answers, if a manager of another cluster answers, or if the manager refuses.
pub async fn join(order: &JoinOptions) -> Result<IssuedIdentity, IdentityError> {
    let deadline = Instant::now() + JOIN_TIME_MAX;
    let mut asked = None;
    loop {
        let error = match ask_to_join(order).await {
            Err(error) if error.is_outcome_unknown() => error,
            // Retry only if the manager answered an earlier request, because then it may just be
            // restarting. Keep the earlier error, which is more helpful than a connection error.
            Err(error) if !error.is_final() => asked.ok_or(error)?,
            joined => return joined,
        };
        if Instant::now() >= deadline {
            return Err(error);
        }
        asked = Some(error);
        sleep(JOIN_AGAIN).await;
    }
}

/// Sends one join request. First, the function compares the root certificate of the manager with
/// the digest in the token. Then it sends the token over a connection that is verified with this
/// root certificate. So no other server can receive the token.
async fn ask_to_join(order: &JoinOptions) -> Result<IssuedIdentity, IdentityError> {
    let (mut client, root) = verified(order).await?;
    let (key, csr) = request()?;
    let message = pb::JoinRequest {
        token: order.token(),
        csr,
        description: Some((&order.description).into()),
        availability: pb::Availability::from(order.availability).into(),
        attempt: order.attempt.to_bytes(),
    };
    let reply = client.join(message).await.map_err(|status| not_admitted(&order.address, &status))?.into_inner();
    // Trust all root certificates that this manager sends. That is safe, because the manager was
    // verified against the root digest in the join token.
    let trust = if reply.trust.is_empty() { root } else { reply.trust };
    issued(Identity::new(reply.certificate, key, trust)?, reply.lock)
}

/// Cancels a join that could not be completed. The managers then remove the node that was created
/// for this join.
///
/// # Errors
/// If no manager answers, or if the manager cannot remove the node.
pub async fn withdraw(order: &JoinOptions) -> Result<(), IdentityError> {
    let (mut client, _) = verified(order).await?;
    let message = pb::WithdrawRequest { attempt: order.attempt.to_bytes(), token: order.token() };
    client.withdraw(message).await.map(drop).map_err(|status| refused(&order.address, &status))
}

/// Connects to a manager of the expected cluster. Also returns the root certificate with which the
/// manager was verified.
async fn verified(order: &JoinOptions) -> Result<(CaClient<Channel>, String), IdentityError> {
    let root = fetch_root(&order.address).await?;
    check_root(&order.address, &root, order.digest)?;
    let channel = reach(&order.address, connect_with(&order.address, tls::joiner_config(&root)?).await)?;
    Ok((CaClient::new(channel), root))
}

/// Creates a new key and requests a certificate for it. The connection uses the current
/// certificate. The managers decide the role in the new certificate.
///
/// # Errors
/// If the manager does not answer or refuses. The current identity stays valid until it expires.
pub async fn renew(channel: Channel, address: &str, current: &Identity) -> Result<IssuedIdentity, IdentityError> {
    let (key, csr) = request()?;
    let reply = CaClient::new(channel).renew(pb::RenewRequest { csr }).await;
    let reply = reply.map_err(|status| refused(address, &status))?.into_inner();
    let trust = if reply.trust.is_empty() { current.root.clone() } else { reply.trust };
    if trust != current.root {
        tls::check_trust(&trust)?;
    }
    let identity = Identity::new(reply.certificate, key, trust)?;
    if identity.node != current.node || identity.cluster != current.cluster {
        return Err(IdentityError::Certificate { problem: "the manager sent the certificate of another node" });
    }
    issued(identity, reply.lock)
}

/// Combines a new identity with the unlock keys. A worker gets no unlock keys, because only
/// managers encrypt their keys.
fn issued(identity: Identity, lock: Option<pb::Autolock>) -> Result<IssuedIdentity, IdentityError> {
    let lock = lock.filter(|_| identity.role == NodeRole::Manager).unwrap_or_default();
    let lock = lock
        .try_into()
        .map_err(|_| IdentityError::Certificate { problem: "the manager sent invalid unlock keys with it" })?;
    Ok(IssuedIdentity { identity, lock })
}

/// Returns whether a join token is for the same cluster as `identity`. `digest` is the root
/// certificate's digest from the token.
#[must_use]
pub fn is_token_for(digest: RootDigest, identity: &Identity) -> bool {
    first_certificate(&identity.root).is_ok_and(|root| RootDigest::of_der(&root) == digest)
}

async fn fetch_root(address: &str) -> Result<String, IdentityError> {
    let channel = reach(address, connect_with(address, tls::unverified_config()?).await)?;
    let reply = CaClient::new(channel).get_root(pb::GetRootRequest {}).await;
    if reply.as_ref().is_err_and(|status| status.code() == Code::Unimplemented) {
        let reason = "this is no manager of Skep, but perhaps one of Docker; use the address from `swarm join-token`";
        return Err(IdentityError::NotAdmitted {
            address: address.to_owned(),
            reason: reason.to_owned(),
            is_final: true,
        });
    }
    Ok(reply.map_err(|status| refused(address, &status))?.into_inner().certificate)
}

fn check_root(address: &str, root: &str, digest: RootDigest) -> Result<(), IdentityError> {
    if RootDigest::of_der(&first_certificate(root)?) == digest {
        Ok(())
    } else {
        Err(IdentityError::WrongCluster { address: address.to_owned() })
    }
}

/// Creates a new key and a signing request for it, both in PEM. The manager sets the subject.
fn request() -> Result<(String, String), IdentityError> {
    let key = generate_key().map_err(IdentityError::Key)?;
    let params = CertificateParams::new(Vec::<String>::new()).map_err(IdentityError::Key)?;
    let csr = params.serialize_request(&key).and_then(|csr| csr.pem()).map_err(IdentityError::Key)?;
    Ok((key.serialize_pem(), csr))
}

fn reach(address: &str, result: Result<Channel, ConnectError>) -> Result<Channel, IdentityError> {
    result.map_err(|source| IdentityError::Unreachable { address: address.to_owned(), source })
}

fn refused(address: &str, status: &Status) -> IdentityError {
    IdentityError::Refused { address: address.to_owned(), reason: status.message().to_owned() }
}

/// Converts the manager's rejection into an error that includes the manager's explanation. Strips
/// the prefix "failed to join: ", because the returned error has a similar prefix.
fn not_admitted(address: &str, status: &Status) -> IdentityError {
    let said = status.message();
    let reason = said.strip_prefix("failed to join: ").unwrap_or(said).to_owned();
    IdentityError::NotAdmitted { address: address.to_owned(), reason, is_final: is_decided(status.code()) }
}

/// Returns whether the status code is a final decision of the manager, which a retry would not
/// change. Any other code means that the manager has not decided, or that the outcome is unknown.
fn is_decided(code: Code) -> bool {
    matches!(code, Code::PermissionDenied | Code::InvalidArgument | Code::NotFound | Code::AlreadyExists)
}
