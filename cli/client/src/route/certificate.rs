//! The commands `route retry`, `route root` and `route settings`.

use anyhow::{bail, ensure};
use serde_json::json;
use skep_proto::pb;

use super::list::{certificate_problem, route_ref, time_until};
use crate::connect::Daemon;
use crate::list::{InspectFlags, NullFields};
use crate::output::print;

/// Tries to get the certificate of a host now. Fails unless the host then has a good one.
pub(super) async fn retry(daemon: &Daemon, word: &str) -> anyhow::Result<()> {
    let host = route_ref(word).split('/').next().unwrap_or_default().to_owned();
    let status = daemon.certificates().retry_certificate(pb::RetryCertificateRequest { host }).await?.into_inner();
    if let Some(problem) = certificate_problem(&status) {
        bail!("get a certificate: {problem}");
    }
    let rest = time_until(status.not_after);
    print(&format!("The certificate for {} is from {}, and expires in {rest}\n", status.host, status.issuer))
}

async fn read(daemon: &Daemon) -> anyhow::Result<pb::CertificateSettings> {
    Ok(daemon.certificates().get_certificate_settings(pb::GetCertificateSettingsRequest {}).await?.into_inner())
}

/// Prints the root of the internal CA.
pub(super) async fn root(daemon: &Daemon) -> anyhow::Result<()> {
    let root = read(daemon).await?.internal_root;
    ensure!(
        !root.is_empty(),
        "print the root of the internal CA: it is created with the first route; deploy one first"
    );
    print(&root)
}

/// Prints the settings of ACME.
pub(super) async fn settings(daemon: &Daemon, flags: &InspectFlags) -> anyhow::Result<()> {
    let acme = read(daemon).await?.acme.unwrap_or_default();
    let settings = json!({
        "Directory": acme.directory,
        "Email": acme.email,
        "Profile": acme.profile,
        "ExternalAccount": acme.external_account,
        "Root": acme.root,
    });
    flags.show(vec![Ok(settings)], NullFields::Drop)
}
