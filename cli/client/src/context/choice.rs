//! Decides which daemon a command calls, and with which token.

use std::env;
use std::sync::OnceLock;

use skep_proto::model::BearerToken;
use skep_proto::model::api_token::LoginRuleText;

use super::failover::{CommandScope, ManagerChoice};
use super::identity;
use super::store::{ContextFile, DEFAULT, StoredContext};
use crate::error::usage;

/// The token of this process. One command calls only one swarm.
static TOKEN: OnceLock<BearerToken> = OnceLock::new();

/// Returns the token that all calls carry.
pub(crate) fn token() -> Option<&'static BearerToken> {
    TOKEN.get()
}

/// Reads a variable. An empty one counts as unset.
pub(super) fn variable(name: &str) -> Option<String> {
    env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

pub(super) fn parse_token(text: &str) -> anyhow::Result<BearerToken> {
    text.parse().map_err(|error| usage(format!("failed to {error}")))
}

/// The flags that name a daemon.
#[derive(Debug)]
pub(crate) struct HostChoice {
    pub host: Option<String>,
    pub context: Option<String>,
}

impl HostChoice {
    /// Returns the address from `-H` or `SKEP_HOST`. The flag `--context` wins over the variable.
    pub(crate) fn address(&self) -> Option<String> {
        let given = self.host.clone().filter(|host| !host.is_empty());
        given.or_else(|| variable("SKEP_HOST").filter(|_| self.context.is_none()))
    }

    pub(super) fn context_name(&self, file: &ContextFile) -> String {
        let named = self.context.clone().or_else(|| variable("SKEP_CONTEXT")).or_else(|| file.current.clone());
        named.filter(|_| self.address().is_none()).unwrap_or_else(|| DEFAULT.to_owned())
    }

    /// Returns the name of the context, if one is in use, and its content with the token that counts.
    pub(super) fn context(&self) -> anyhow::Result<(Option<String>, StoredContext)> {
        let given = variable("SKEP_TOKEN");
        match (self.address(), &self.context) {
            (Some(_), Some(_)) => {
                Err(usage("failed to choose a daemon: -H and --context both name one; give only one"))
            }
            (Some(host), None) => Ok((None, StoredContext { host, token: given, ..StoredContext::default() })),
            (None, flag) => {
                let file = ContextFile::read()?;
                let name = self.context_name(&file);
                let stored = file.get(&name)?;
                let token = if flag.is_some() { stored.token.or(given) } else { given.or(stored.token) };
                Ok((Some(name), StoredContext { token, ..stored }))
            }
        }
    }

    /// Returns the address of the daemon and the text of the token.
    ///
    /// # Errors
    /// If the flags contradict each other, or if the context cannot be read.
    pub(crate) fn resolve(&self) -> anyhow::Result<(String, Option<String>)> {
        self.context().map(|(_, stored)| (stored.host, stored.token))
    }

    /// Returns the address of the daemon. Makes all calls carry the token, and lets the connections to this
    /// address use the other managers of the context, if the command concerns the swarm.
    ///
    /// # Errors
    /// Same as [`Self::resolve`], if the token is malformed, or if its login fails.
    pub(crate) fn activate(&self, scope: CommandScope) -> anyhow::Result<String> {
        let (name, stored) = self.context()?;
        if let Some(text) = &stored.token {
            let token = match LoginRuleText::parse(text) {
                Some(rule) => identity::token_of(&rule, &stored, scope)?,
                None => parse_token(text)?,
            };
            TOKEN.get_or_init(|| token);
        }
        ManagerChoice::activate(name, &stored, scope);
        Ok(stored.host)
    }
}
