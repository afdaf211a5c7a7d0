//! The flags of `swarm update` that choose the CA for the certificates of routes.

use anyhow::Context;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use skep_proto::pb;

use crate::connect::Daemon;

// A doc comment here would replace the description of the command.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AcmeFlags {
    /// ACME server for the certificates of routes: its URL, letsencrypt, letsencrypt-staging or off
    #[arg(long, value_name = "URL", value_parser = NonEmptyStringValueParser::new())]
    acme_directory: Option<String>,
    /// Contact address of the account at the CA
    #[arg(long, value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// Kind of certificate that the CA offers, such as shortlived
    #[arg(long, value_name = "NAME")]
    acme_profile: Option<String>,
    /// External account binding, if the CA demands one; - reads it from standard input
    #[arg(long, value_name = "KEY_ID:HMAC_KEY", allow_hyphen_values = true)]
    acme_eab: Option<String>,
    /// Root certificate of a private ACME server, as PEM
    #[arg(long, value_name = "FILE")]
    acme_root: Option<String>,
}

impl AcmeFlags {
    /// Returns whether any flag is given.
    pub(super) fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// Stores the given settings.
    pub(super) async fn apply(&self, daemon: &Daemon) -> anyhow::Result<()> {
        let mut request = pb::UpdateAcmeRequest {
            directory: self.acme_directory.clone(),
            email: self.acme_email.clone(),
            profile: self.acme_profile.clone(),
            external_account: self.acme_eab.clone(),
            root: self.acme_root.clone(),
        };
        // The added line ends keep an empty input from removing its setting.
        if self.acme_eab.as_deref() == Some("-") {
            let line = std::io::stdin().lines().next().transpose().context("read the value of --acme-eab")?;
            request.external_account = Some(line.unwrap_or_default() + "\n");
        }
        if let Some(path) = self.acme_root.as_ref().filter(|path| !path.is_empty()) {
            let text = skep_common::text::read(path).with_context(|| format!("read {path}"))?;
            request.root = Some(text + "\n");
        }
        daemon.certificates().update_acme(request).await?;
        Ok(())
    }
}
