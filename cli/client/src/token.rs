//! The `token` commands, which manage the tokens of the API.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use skep_proto::model::confine::{ConfineMark, UNCONFINED};
use skep_proto::model::moment::millis;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Allowance, ApiRights, ApiRole, Moment};
use skep_proto::pb;

use crate::connect::Daemon;
use crate::context::TokenLoginFlags;
use crate::error::{all, in_turn, split_results};
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{ago, human_duration, parse_duration};
use crate::list::{ListFlags, collect};
use crate::login_rule::RuleFlags;
use crate::output::{now, print, print_to_stderr};

/// The subcommands of `token`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and show it once, or with --issuer a rule for logins without a secret
    Create(Box<NewTokenFlags>),
    /// Log in at the provider of the rule that SKEP_TOKEN or the context has
    Login(TokenLoginFlags),
    /// List tokens
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove tokens, and end their open calls
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or ids; RULE:USER ends the logins of one user
        #[arg(required = true, value_name = "TOKEN")]
        tokens: Vec<String>,
    },
}

/// Flags of `token create`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NewTokenFlags {
    /// Name of the token in lists and in the audit log
    name: String,
    /// Role: viewer, operator, deployer or admin
    #[arg(long)]
    role: ApiRole,
    /// Limit the token to this stack; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    stack: Vec<String>,
    /// Allow exec, attach and cp in tasks
    #[arg(long)]
    allow_exec: bool,
    /// Let services use something outside of their stack, such as network=NAME, secret=NAME,
    /// domain=HOST, volume=NAME, bind=/PATH, reach=CIDR[:PORT] or capabilities; can be repeated
    #[arg(long, value_name = "EXCEPTION", value_delimiter = ',')]
    allow: Vec<Allowance>,
    /// Confine all services and builds of the token: they are nobody on the nodes, and reach no port there
    /// (default: true for a deployer, unless all its stacks run without that)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    confine: Option<bool>,
    /// Let the token expire after this time, such as 90d [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_life)]
    expires: Option<Duration>,
    /// Only display the token
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    rule: RuleFlags,
}

/// The column of the rules is last, and only a list with a rule has it.
static COLUMNS: [Column; 8] = [
    Column { header: "ID", field: "ID" },
    Column { header: "NAME", field: "Name" },
    Column { header: "ROLE", field: "Role" },
    Column { header: "STACKS", field: "Stacks" },
    Column { header: "ALLOWED", field: "Allowed" },
    Column { header: "EXPIRES", field: "Expires" },
    Column { header: "LAST USED", field: "LastUsed" },
    Column { header: "LOGIN", field: "Login" },
];

pub(crate) fn parse_life(text: &str) -> anyhow::Result<Duration> {
    let life = parse_duration(text)?;
    anyhow::ensure!(millis(life) > 0, "the token would never be valid; write a time such as 90d");
    Ok(life)
}

/// Runs a `token` command.
pub(crate) async fn run(daemon: &Daemon, command: TokenCommand) -> anyhow::Result<()> {
    match command {
        TokenCommand::Create(flags) => create(daemon, *flags).await?,
        TokenCommand::Login(_) => unreachable!("a login needs no connection with a token"),
        TokenCommand::Ls(flags) => list(daemon, &flags).await?,
        TokenCommand::Rm { tokens } => {
            let results = in_turn(tokens.into_iter().map(|word| remove(daemon, word))).await;
            all(split_results(results).1)?;
        }
    }
    Ok(())
}

async fn create(daemon: &Daemon, flags: NewTokenFlags) -> anyhow::Result<()> {
    let NewTokenFlags { name, role, stack: stacks, allow_exec: exec, mut allow, confine, expires, quiet, rule } = flags;
    let confine = match confine {
        None if role == ApiRole::Deployer => Some(confines_by_default(daemon, &stacks).await?),
        chosen => chosen,
    };
    if confine == Some(true) {
        allow.push(Allowance::Confined);
    }
    let mut rights = pb::ApiRights::from(&ApiRights { role, stacks, exec, allowed: allow.into_iter().collect() });
    if confine == Some(false) {
        rights.allowed.push(UNCONFINED.to_owned());
    }
    let request = pb::CreateApiTokenRequest { name, rights: Some(rights), valid_for_ms: expires.map_or(0, millis) };
    if rule.has_issuer() {
        return rule.create(daemon, request, quiet).await;
    }
    print(&(daemon.rights().create_api_token(request).await?.into_inner().text + "\n"))?;
    if !quiet {
        print_to_stderr(
            "\nStore this token now; it cannot be shown again. To use it with a manager that has --api-addr:\n\n    \
             SKEP_TOKEN=... skep -H tcp://HOST:PORT service ls",
        )?;
    }
    Ok(())
}

/// Returns whether a new deployer is confined, and says what that means for the stacks that run without confinement.
async fn confines_by_default(daemon: &Daemon, stacks: &[String]) -> anyhow::Result<bool> {
    let mut running = BTreeSet::new();
    for spec in crate::stack::list::all_specs(daemon).await? {
        let mut containers = spec.task.iter().flat_map(|task| &task.container);
        if let Some(stack) = stack_of(&spec.labels).filter(|it| stacks.is_empty() || stacks.iter().any(|own| own == it))
            && containers.all(|container| ConfineMark::of(&container.labels).is_none())
        {
            running.insert(stack.to_owned());
        }
    }
    if running.is_empty() {
        return Ok(true);
    }
    let (is_confined, names) =
        (running != BTreeSet::from_iter(stacks.iter().cloned()), Vec::from_iter(running).join(", "));
    print_to_stderr(&match is_confined {
        true => format!(
            "NOTICE: the first deploy with this token confines {names}, and replaces all tasks; --confine=false avoids that"
        ),
        false => format!(
            "NOTICE: this token is not confined, like the running services of {names}; --confine confines them with its first deploy"
        ),
    })?;
    Ok(is_confined)
}

async fn remove(daemon: &Daemon, word: String) -> anyhow::Result<()> {
    daemon.rights().remove_api_token(pb::RemoveApiTokenRequest { r#ref: word.clone() }).await?;
    print(&format!("{word}\n"))
}

async fn list(daemon: &Daemon, flags: &ListFlags) -> anyhow::Result<()> {
    let mut filters = flags.filters(&["id", "name", "role"])?;
    filters.expect_words("role", &["viewer", "operator", "deployer", "admin"])?;
    let tokens = collect(daemon.rights().list_api_tokens(pb::ListApiTokensRequest {}).await?.into_inner()).await?;
    let rules = daemon.rights().list_login_rules(pb::ListLoginRulesRequest {}).await?.into_inner().rules;
    let mut rows = Vec::new();
    for token in tokens {
        let rights = ApiRights::try_from(token.rights.clone().unwrap_or_default())?;
        if filters.is_prefix("id", &token.id)
            && filters.is_prefix("name", &token.name)
            && filters.is_exact("role", &rights.role.to_string())
        {
            rows.push(row(&token, &rights, rules.iter().find(|rule| rule.name == token.name), now()));
        }
    }
    let columns = &COLUMNS[..COLUMNS.len() - usize::from(rules.is_empty())];
    flags.show(&Listing { columns, rows, id_field: "ID" })
}

fn row(token: &pb::ApiToken, rights: &ApiRights, rule: Option<&pb::LoginRule>, now: Moment) -> Row {
    let allowed =
        rights.exec.then(|| "exec".to_owned()).into_iter().chain(rights.allowed.iter().map(ToString::to_string));
    let of_rule = |text: fn(&pb::LoginRule) -> String| rule.map(text).unwrap_or_default();
    Row::new(json!({
        "Login": of_rule(|rule| format!("{} {}", rule.issuer, rule.claims.join(" "))),
        "Text": of_rule(|rule| rule.text.clone()),
        "Logins": of_rule(|rule| rule.logins.join(",")),
        "ID": token.id,
        "Name": token.name,
        "Role": rights.role.to_string(),
        "Stacks": if rights.stacks.is_empty() { "*".to_owned() } else { rights.stacks.join(",") },
        "Allowed": if rights.role == ApiRole::Admin { "*".to_owned() } else { allowed.collect::<Vec<_>>().join(",") },
        "CreatedAt": ago(now.since(Moment(token.created_at))),
        "Expires": match Moment(token.expires_at) {
            Moment(0) => "never".to_owned(),
            end if end <= now => "expired".to_owned(),
            end => format!("in {}", human_duration(end.since(now)).to_lowercase()),
        },
        "LastUsed": if token.last_used_at == 0 { "never".to_owned() } else { ago(now.since(Moment(token.last_used_at))) },
    }))
}
