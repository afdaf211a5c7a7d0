//! Decides which logins a task uses to pull its image.
//!
//! The login of a service can expire, as those of Amazon ECR do after 12 hours. So the node also
//! tries its own login, which a credential helper can renew at each pull.

use skep_wire::registry::{CredentialStore, Credentials};

use super::error::RegistryError;
use super::registries::PullRequest;

/// Calls `attempt` with the credentials of `request`, then with the login in `logins`, and then
/// without credentials, until the registry accepts one of them. So a wrong login or a broken helper
/// does not hide a public image. If all attempts are refused, returns the first refusal.
pub(super) async fn pull_with_logins<T, F: Future<Output = Result<T, RegistryError>>>(
    request: &PullRequest,
    logins: &CredentialStore,
    attempt: impl Fn(Option<Credentials>) -> F,
) -> Result<T, RegistryError> {
    let mut refusal = None;
    if request.credentials.is_some() {
        match attempt(request.credentials.clone()).await {
            Err(error) if is_refusal(&error) => refusal = Some(error),
            other => return other,
        }
    }
    let own = logins.get_in_background(request.name.registry()).await;
    if let Ok(own @ Some(_)) = &own
        && *own != request.credentials
    {
        match attempt(own.clone()).await {
            Err(error) if is_refusal(&error) => refusal = refusal.or(Some(error)),
            other => return other,
        }
    }
    if let Err(error) = &own {
        tracing::warn!(%error, "the registry login of this node cannot be read");
    }
    let refusal = match attempt(None).await {
        Err(error) if is_refusal(&error) => refusal.unwrap_or(error),
        other => return other,
    };
    Err(match own {
        Err(error) if refusal.needs_login() => {
            RegistryError::NodeLogin { reason: error.to_string(), source: Box::new(refusal) }
        }
        _ => refusal,
    })
}

/// Returns whether another login may help. Some registries hide private images with "not found".
fn is_refusal(error: &RegistryError) -> bool {
    error.needs_login() || error.is_not_found() || matches!(error, RegistryError::UntrustedTokenService { .. })
}
