//! The `context` command. It never prints a token.

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use skep_proto::model::api_token::LoginRuleText;

use super::choice::{HostChoice, parse_token, variable};
use super::failover::{CommandScope, ManagerChoice};
use super::managers::KnownSwarm;
use super::store::{ContextFile, DEFAULT, StoredContext};
use crate::error::usage;
use crate::exit::Exit;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::host::DaemonHost;
use crate::list::{InspectFlags, ListFlags, NullFields};
use crate::output::{print, print_to_stderr};

const COLUMNS: [Column; 3] = [
    Column { header: "NAME", field: "Name" },
    Column { header: "DESCRIPTION", field: "Description" },
    Column { header: "HOST", field: "Host" },
];

/// The subcommands of `context`.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Store the address of a daemon; for tcp:// also a token, from SKEP_TOKEN or STDIN
    Create(ContextFlags),
    /// Display detailed information on one or more contexts
    Inspect {
        #[command(flatten)]
        flags: InspectFlags,
        /// Names of contexts (default: the current one)
        #[arg(value_name = "CONTEXT")]
        names: Vec<String>,
    },
    /// List contexts
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove one or more contexts
    #[command(visible_alias = "remove")]
    Rm {
        /// Also remove the current context
        #[arg(short, long)]
        force: bool,
        /// Names of contexts
        #[arg(required = true, value_name = "CONTEXT")]
        names: Vec<String>,
    },
    /// Print the name of the current context
    Show,
    /// Change the address, the token or the description of a context
    Update {
        /// New address; the context then learns its swarm and its managers anew
        #[arg(long = "host", alias = "docker", value_name = "ADDRESS")]
        address: Vec<String>,
        /// Description of the context
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        /// Read a new token from STDIN
        #[arg(long)]
        token_stdin: bool,
        /// Name of a context
        #[arg(value_name = "CONTEXT")]
        name: String,
    },
    /// Set the current context
    Use {
        /// Name of a context, or default
        #[arg(value_name = "CONTEXT")]
        name: String,
    },
}

/// Flags of `context create`.
#[derive(Args, Debug)]
pub(crate) struct ContextFlags {
    /// Address of the daemon, as for -H; repeat it for several managers
    #[arg(long = "host", alias = "docker", value_name = "ADDRESS")]
    address: Vec<String>,
    /// Description of the context
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Read the token from STDIN, even if SKEP_TOKEN is set
    #[arg(long)]
    token_stdin: bool,
    /// Name of the new context
    #[arg(value_name = "NAME", value_parser = context_name)]
    name: String,
}

/// Checks the name of a new context.
pub(crate) fn context_name(text: &str) -> Result<String, &'static str> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "_.+-".contains(c));
    let is_valid = is_plain && text.starts_with(|c: char| c.is_ascii_alphanumeric());
    is_valid.then(|| text.to_owned()).ok_or("write a letter or a digit, and then letters, digits, '_', '.', '+' or '-'")
}

/// Runs a subcommand of `context`.
///
/// # Errors
/// If a context is missing or invalid, or if the file cannot be used.
pub(crate) async fn run(choice: &HostChoice, command: ContextCommand) -> anyhow::Result<Exit> {
    let file = ContextFile::read()?;
    let current = choice.context_name(&file);
    let describe = |name: &str| -> anyhow::Result<Value> {
        let StoredContext { host, description, token, swarm } = file.get(name)?;
        let host = choice.address().filter(|_| name == DEFAULT).unwrap_or(host);
        let id = token.and_then(|text| parse_token(&text).ok()).map(|token| token.id.to_string()).unwrap_or_default();
        Ok(json!({
            "Name": name, "Description": description, "Host": host, "TokenID": id, "Current": name == current,
            "Managers": swarm.hosts().collect::<Vec<_>>(),
        }))
    };
    match command {
        ContextCommand::Create(flags) => create(choice, flags).await?,
        ContextCommand::Inspect { flags, names } => {
            let names = if names.is_empty() { vec![current.clone()] } else { names };
            flags.show(names.iter().map(|name| describe(name)).collect(), NullFields::Keep)?;
        }
        ContextCommand::Ls(flags) => {
            let (filters, mut rows) = (flags.filters(&["name"])?, Vec::new());
            let names = [DEFAULT].into_iter().chain(file.contexts.keys().map(String::as_str));
            for name in names.filter(|name| filters.is_match("name", name)) {
                let mut row = describe(name)?;
                if flags.is_table() && name == current {
                    row["Name"] = format!("{name} *").into();
                }
                rows.push(Row::new(row));
            }
            flags.show(&Listing { columns: &COLUMNS, rows, id_field: "Name" })?;
        }
        ContextCommand::Rm { force, names } => {
            ContextFile::change(|file| names.iter().try_for_each(|name| remove(file, name, force)))?;
            print(&(names.join("\n") + "\n"))?;
        }
        ContextCommand::Show => print(&format!("{current}\n"))?,
        ContextCommand::Update { address, description, token_stdin, name } => {
            let token =
                if token_stdin { Some(checked_token(&crate::secret::ask("Token: ", "token").await?)?) } else { None };
            update(&name, &address, description, token)?;
        }
        ContextCommand::Use { name } => {
            ContextFile::change(|file| file.get(&name).map(|_| file.current = Some(name.clone())))?;
            print(&format!("{name}\n"))?;
            warn_about_variables()?;
        }
    }
    Ok(Exit::Done)
}

fn warn_about_variables() -> anyhow::Result<()> {
    for set in ["SKEP_HOST", "SKEP_CONTEXT", "SKEP_TOKEN"].into_iter().filter(|it| variable(it).is_some()) {
        print_to_stderr(&format!("WARNING: the variable {set} overrides the context; unset it"))?;
    }
    Ok(())
}

/// Returns whether no context has this name with another address.
pub(crate) fn is_free_for(name: &str, host: &str) -> anyhow::Result<bool> {
    Ok(ContextFile::read()?.get(name).ok().is_none_or(|stored| stored.host == host))
}

/// Creates a context for a new swarm unless it exists, and makes it the current one.
pub(crate) fn store_and_use(name: &str, host: &str) -> anyhow::Result<()> {
    ContextFile::change(|file| {
        let new = StoredContext { host: host.to_owned(), ..StoredContext::default() };
        let stored = file.contexts.entry(name.to_owned()).or_insert(new);
        stored.swarm = KnownSwarm::default();
        ManagerChoice::activate(Some(name.to_owned()), stored, CommandScope::Swarm);
        file.current = Some(name.to_owned());
        Ok(())
    })?;
    warn_about_variables()
}

/// Returns the address of a context and its first managers, from the values of `--host`.
fn parse_addresses(values: &[String]) -> anyhow::Result<(String, KnownSwarm)> {
    // Docker's form is `--docker host=ADDRESS`.
    let given: Vec<&str> = values.iter().map(|text| text.trim_start_matches("host=")).collect();
    let ssh = |text: &&str| DaemonHost::parse(text).ok().filter(|host| matches!(host, DaemonHost::Ssh(_)));
    if let Some(hosts) = given.iter().map(ssh).collect::<Option<Vec<_>>>().filter(|hosts| hosts.len() > 1) {
        return Ok((given[0].to_owned(), KnownSwarm::named(&hosts)));
    }
    let host = given.join(",");
    DaemonHost::parse(&host).map(|_| (host, KnownSwarm::default()))
}

/// Returns the text of a token or of a rule for logins, in its usual form.
fn checked_token(text: &str) -> anyhow::Result<String> {
    LoginRuleText::parse(text).map_or_else(|| Ok(parse_token(text)?.to_string()), |rule| Ok(rule.to_string()))
}

fn update(name: &str, address: &[String], description: Option<String>, token: Option<String>) -> anyhow::Result<()> {
    ContextFile::change(|file| {
        file.get(name)?;
        let stored = file.contexts.get_mut(name).context("update the context default: it is built in")?;
        stored.token = token.or(stored.token.take());
        if !address.is_empty() {
            (stored.host, stored.swarm) = parse_addresses(address)?;
            ensure!(
                stored.token.is_some() || !matches!(DaemonHost::parse(&stored.host)?, DaemonHost::Tcp(_)),
                "update the context {name}: tcp:// needs a token; create another context"
            );
        }
        if let Some(text) = description {
            stored.description = text.replace(char::is_control, " ");
        }
        Ok(())
    })?;
    print(&format!("{name}\n"))
}

async fn create(choice: &HostChoice, flags: ContextFlags) -> anyhow::Result<()> {
    let ContextFlags { address, description, token_stdin, name } = flags;
    let missing = || usage("failed to create the context: it needs an address; add --host tcp://HOST:PORT");
    let given = if address.is_empty() { vec![choice.address().ok_or_else(missing)?] } else { address };
    let (host, swarm) = parse_addresses(&given)?;
    let is_tcp = matches!(DaemonHost::parse(&host)?, DaemonHost::Tcp(_));
    let text = match variable("SKEP_TOKEN").filter(|_| is_tcp && !token_stdin) {
        None if is_tcp || token_stdin => Some(crate::secret::ask("Token: ", "token").await?),
        given => given,
    };
    let token = text.as_deref().map(checked_token).transpose()?;
    let description = description.unwrap_or_default().replace(char::is_control, " ");
    ContextFile::change(|file| {
        ensure!(file.get(&name).is_err(), "create the context {name}: it exists; remove it, or choose another name");
        file.contexts.insert(name.clone(), StoredContext { host, description, token, swarm });
        Ok(())
    })?;
    print(&format!("{name}\n"))
}

fn remove(file: &mut ContextFile, name: &str, force: bool) -> anyhow::Result<()> {
    file.get(name)?;
    ensure!(file.contexts.remove(name).is_some(), "remove the context {DEFAULT}: it is built in");
    let was_current = file.current.take_if(|current| current == name).is_some();
    ensure!(force || !was_current, "remove the context {name}: it is the current one; add --force");
    Ok(())
}
