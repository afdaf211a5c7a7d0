//! The `swarm join-token` command. It shows or replaces the default token of a role, or creates a
//! token that is limited in time or in number of uses.

use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use skep_proto::model::Moment;
use skep_proto::model::moment::millis;
use skep_proto::pb;

use super::{NO_CLUSTER, how_to_join, role_word};
use crate::connect::Daemon;
use crate::format::units::{human_duration, parse_duration};
use crate::node::RoleArg;
use crate::output::{now, print};

/// Flags of `swarm join-token`.
#[derive(Args, Clone, Debug)]
pub(crate) struct JoinTokenFlags {
    /// Only display the token
    #[arg(short, long)]
    quiet: bool,
    /// Replace the default token; all earlier tokens of this role become invalid
    #[arg(long)]
    rotate: bool,
    /// Create a token that is valid for this long; without --rotate, the default token does not
    /// change
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    expires: Option<Duration>,
    /// Create a token for this number of joins; without --rotate, the default token does not
    /// change
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
    /// Role of the nodes that join with the token
    #[arg(value_enum)]
    role: RoleArg,
}

/// A join token, with a manager address and a description of its expiry and remaining uses.
#[derive(Debug, PartialEq)]
struct JoinTokenInfo {
    token: String,
    address: String,
    limits: String,
}

/// Shows the default token of a role, or creates a token.
///
/// # Errors
/// If the daemon returns an error, or if the default token is no longer valid.
pub(super) async fn run(daemon: &Daemon, flags: &JoinTokenFlags) -> anyhow::Result<()> {
    let limited = flags.expires.is_some() || flags.uses.is_some();
    let shown = match (flags.rotate, limited) {
        (false, false) => default_token(daemon, flags.role).await?,
        (true, _) => created_token(flags, daemon.control().rotate_token(flags.request()).await?.into_inner()),
        (false, true) => created_token(flags, daemon.control().create_token(flags.request()).await?.into_inner()),
    };
    print(&flags.page(&shown))
}

async fn default_token(daemon: &Daemon, role: RoleArg) -> anyhow::Result<JoinTokenInfo> {
    let reply = daemon.control().get_cluster(pb::Empty {}).await?.into_inner();
    let cluster = reply.cluster.context(NO_CLUSTER)?;
    let token = if role == RoleArg::Manager { &cluster.manager_token } else { &cluster.worker_token };
    anyhow::ensure!(!token.is_empty(), "show the join token: this needs the role admin; use another token");
    let grant = cluster.grants.iter().find(|grant| grant.token == *token);
    let limits = grant.map_or(Ok(String::new()), |grant| limits(grant, now())).map_err(|why| {
        let word = role_word(role.to_proto());
        anyhow!("show the {word} token: {why}; replace it with `skep swarm join-token --rotate {word}`")
    })?;
    let address = reply.manager_addresses.first().cloned().unwrap_or_default();
    Ok(JoinTokenInfo { token: token.clone(), address, limits })
}

fn created_token(flags: &JoinTokenFlags, reply: pb::TokenReply) -> JoinTokenInfo {
    let lives = flags.expires.map(|life| format!("for {}", in_words(life)));
    let uses = flags.uses.map(|uses| if uses == 1 { "once".to_owned() } else { format!("{uses} times") });
    let parts: Vec<String> = lives.into_iter().chain(uses).collect();
    let limits = if parts.is_empty() { String::new() } else { format!("The token is valid {}.\n\n", parts.join(", ")) };
    let address = reply.manager_addresses.first().cloned().unwrap_or_default();
    JoinTokenInfo { token: reply.token, address, limits }
}

/// Describes how long and how often a token can still be used, or why it is no longer valid.
fn limits(grant: &pb::TokenGrant, now: Moment) -> Result<String, String> {
    let left = Moment(grant.expires_at).since(now);
    if grant.expires_at != 0 && left.is_zero() {
        return Err(format!("it expired {} ago", in_words(now.since(Moment(grant.expires_at)))));
    }
    let uses = grant.uses.saturating_sub(grant.used);
    if grant.uses != 0 && uses == 0 {
        return Err(format!("it was already used {} times, which is its limit", grant.uses));
    }
    let time = (grant.expires_at != 0).then(|| format!("for {} more", in_words(left)));
    let uses = (grant.uses != 0).then(|| format!("for {uses} more of {} joins", grant.uses));
    let parts: Vec<String> = time.into_iter().chain(uses).collect();
    Ok(if parts.is_empty() { String::new() } else { format!("The token is valid {}.\n\n", parts.join(", ")) })
}

/// Formats a duration in lowercase words, for use inside a sentence.
fn in_words(span: Duration) -> String {
    human_duration(span).to_lowercase()
}

impl JoinTokenFlags {
    fn request(&self) -> pb::TokenRequest {
        pb::TokenRequest {
            role: self.role.to_proto().into(),
            valid_for_ms: self.expires.map_or(0, millis),
            uses: self.uses.unwrap_or(0),
        }
    }

    fn page(&self, shown: &JoinTokenInfo) -> String {
        let JoinTokenInfo { token, address, limits } = shown;
        if self.quiet {
            return format!("{token}\n");
        }
        let role = self.role.to_proto();
        let rotated = match self.rotate {
            true => format!("Successfully rotated {} join token.\n\n", role_word(role)),
            false => String::new(),
        };
        format!("{rotated}{}{limits}", how_to_join(role, token, address))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: JoinTokenFlags,
    }

    fn flags(line: &str) -> JoinTokenFlags {
        TestCommand::try_parse_from(["join-token"].into_iter().chain(line.split_whitespace())).unwrap().flags
    }

    #[test]
    fn limits_of_a_join_token_are_sent_to_the_managers() {
        let flags = flags("--rotate --expires 2h --uses 3 worker");
        let wanted = pb::TokenRequest { role: pb::NodeRole::Worker.into(), valid_for_ms: 7_200_000, uses: 3 };
        assert_eq!(flags.request(), wanted);
        let reply = pb::TokenReply { token: "T".into(), manager_addresses: vec!["10.0.0.1:2377".into()] };
        let page = flags.page(&created_token(&flags, reply));
        let wanted = "Successfully rotated worker join token.\n\nTo add a worker to this swarm, run the following command:\n\n    \
                      skep swarm join --token T 10.0.0.1:2377\n\nThe token is valid for 2 hours, 3 times.\n\n";
        assert_eq!(page, wanted);
    }

    #[test]
    fn join_token_output_shows_the_remaining_time_and_uses() {
        let now = Moment(1_000_000);
        let grant = |expires_at, uses, used| pb::TokenGrant { expires_at, uses, used, ..Default::default() };
        let hour = now + Duration::from_secs(3_600);
        assert_eq!(limits(&grant(hour.0, 0, 9), now).unwrap(), "The token is valid for about an hour more.\n\n");
        assert_eq!(limits(&grant(0, 3, 1), now).unwrap(), "The token is valid for 2 more of 3 joins.\n\n");
        assert_eq!(limits(&grant(0, 0, 0), now).unwrap(), "");
        assert!(limits(&grant(1_000, 0, 0), now).unwrap_err().starts_with("it expired"));
        assert_eq!(limits(&grant(0, 3, 3), now).unwrap_err(), "it was already used 3 times, which is its limit");
    }
}
