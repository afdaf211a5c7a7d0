//! The flags of `token create` that make a rule for logins, and its creation.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use skep_common::text::decode;
use skep_proto::model::moment::millis;
use skep_proto::pb;

use crate::connect::Daemon;
use crate::key_file::read_small;
use crate::output::{print, print_to_stderr};
use crate::token::parse_life;

/// The client id for issuers that let their admin choose one.
const CLIENT_DEFAULT: &str = "skep";

/// Flags of a token without a secret.
#[derive(Args, Clone, Debug)]
pub(crate) struct RuleFlags {
    /// Have no secret, and give the rights to users of this OpenID Connect provider
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// Require this claim, such as groups=ops; can be repeated, and of one name, one value is enough
    #[arg(long, value_name = "NAME=VALUE", requires = "issuer")]
    claim: Vec<String>,
    /// Accept this claim as the one that strangers cannot have, although Skep does not know it
    #[arg(long, value_name = "NAME", requires = "issuer")]
    trust_claim: Vec<String>,
    /// Also ask for this scope in a browser, such as groups; can be repeated
    #[arg(long, value_name = "SCOPE", value_delimiter = ',', requires = "issuer", conflicts_with = "no_browser")]
    scope: Vec<String>,
    /// Client id at the provider, for logins in a browser [default: skep]
    #[arg(long, value_name = "ID", requires = "issuer")]
    client_id: Option<String>,
    /// File with the secret of that client, or - for STDIN
    #[arg(long, value_name = "FILE", requires = "issuer")]
    client_secret_file: Option<PathBuf>,
    /// Offer no login in a browser, although the provider has one
    #[arg(long, requires = "issuer", conflicts_with_all = ["client_id", "client_secret_file"])]
    no_browser: bool,
    /// Also accept identity tokens with this audience
    #[arg(long, value_name = "TEXT", requires = "issuer")]
    audience: Option<String>,
    /// File with the certificate of the provider's private CA
    #[arg(long, value_name = "FILE", requires = "issuer")]
    issuer_ca: Option<PathBuf>,
    /// End each login after this time [default: 8h in a browser, otherwise 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse_life, requires = "issuer")]
    login_expires: Option<Duration>,
}

async fn read(path: Option<&Path>, what: &'static str) -> anyhow::Result<String> {
    let Some(path) = path else { return Ok(String::new()) };
    let action = || format!("read {}", path.display());
    let bytes = if path == Path::new("-") {
        crate::secret::ask(&format!("The {what}: "), what).await?.into_bytes()
    } else {
        read_small(path).with_context(action)?
    };
    Ok(decode(&bytes).exact().with_context(action)?.trim().to_owned())
}

impl RuleFlags {
    /// Returns whether the user asks for a rule.
    pub(crate) fn has_issuer(&self) -> bool {
        self.issuer.is_some()
    }

    /// Creates the rule with the name, the rights and the life of `token`, and prints its text.
    ///
    /// # Errors
    /// If a file cannot be read, or if the managers refuse the rule.
    pub(crate) async fn create(
        self,
        daemon: &Daemon,
        token: pb::CreateApiTokenRequest,
        is_quiet: bool,
    ) -> anyhow::Result<()> {
        let pb::CreateApiTokenRequest { name, rights, valid_for_ms } = token;
        let rule = Some(pb::LoginRule {
            name,
            issuer: self.issuer.unwrap_or_default(),
            claims: self.claim,
            scopes: self.scope,
            audience: self.audience.unwrap_or_default(),
            client_id: if self.no_browser {
                String::new()
            } else {
                self.client_id.unwrap_or(CLIENT_DEFAULT.to_owned())
            },
            login_ms: self.login_expires.map_or(0, millis),
            issuer_ca: read(self.issuer_ca.as_deref(), "certificate").await?,
            ..Default::default()
        });
        let client_secret = read(self.client_secret_file.as_deref(), "client secret").await?;
        let request =
            pb::CreateLoginRuleRequest { rule, rights, valid_for_ms, client_secret, trusted_claims: self.trust_claim };
        let rule = daemon.rights().create_login_rule(request).await?.into_inner();
        print(&format!("{}\n", rule.text))?;
        if !is_quiet {
            print_to_stderr("\nThis text is no secret. Use it as SKEP_TOKEN.")?;
        }
        if !is_quiet && !rule.client_id.is_empty() {
            print_to_stderr(&format!(
                "For people, give the client {} these redirect URLs at the provider:\n\n    \
                 https://HOST:PORT/ui/login   for the dashboard at the --api-addr of each manager\n    \
                 http://localhost:7538/       for `skep token login`",
                rule.client_id
            ))?;
        }
        Ok(())
    }
}
