//! The `stack env` commands.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal, Read};

use anyhow::Context;
use clap::{Args, Subcommand};
use serde_json::json;
use skep_proto::model::Moment;
use skep_proto::pb;
use skep_proto::pb::followers_client::FollowersClient;

use super::lists::find;
use super::wait::{FollowGoal, await_deploys};
use crate::connect::Daemon;
use crate::error::usage;
use crate::exit::Exit;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::ago;
use crate::key_file::key_text;
use crate::list::ListFlags;
use crate::output::now;
use crate::secret;
use crate::wait::WaitFlags;

/// The managers refuse a value long before this size.
const INPUT_BYTES_MAX: u64 = 1 << 20;

const COLUMNS: [Column; 5] = [
    Column { header: "NAME", field: "Name" },
    Column { header: "FILE", field: "File" },
    Column { header: "CHANGED", field: "Changed" },
    Column { header: "AUTHOR", field: "Author" },
    Column { header: "RELEASED", field: "Released" },
];

/// The commands for the variables of a follower.
#[derive(Debug, Subcommand)]
pub(crate) enum EnvCommand {
    /// Store variables, and release them with the commit that runs
    Set {
        #[command(flatten)]
        target: EnvTarget,
        /// The value is literal; without one, it is read from the terminal or standard input
        #[arg(value_name = "KEY[=VALUE]", required = true)]
        variables: Vec<String>,
    },
    /// Remove variables, and release the rest with the commit that runs
    Unset {
        #[command(flatten)]
        target: EnvTarget,
        /// Name of a variable
        #[arg(value_name = "KEY", required = true)]
        names: Vec<String>,
    },
    /// Release the stored variables again, as after a rollback
    Apply(EnvTarget),
    /// List the stored variables, without their values
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        list: ListFlags,
        /// Name of the stack, as in `stack follow`
        #[arg(value_name = "STACK")]
        stack: String,
    },
}

/// Common flags of the commands that release variables.
#[derive(Args, Debug)]
pub(crate) struct EnvTarget {
    #[command(flatten)]
    wait: WaitFlags,
    /// Name of the stack, as in `stack follow`
    #[arg(value_name = "STACK")]
    stack: String,
}

pub(in super::super) async fn env(daemon: &Daemon, command: EnvCommand) -> anyhow::Result<Exit> {
    let (EnvTarget { wait, stack }, set, unset) = match command {
        EnvCommand::Ls { list, stack } => return show(&find(daemon, &stack).await?, &stack, &list),
        EnvCommand::Set { target, variables } => (target, values(variables).await?, Vec::new()),
        EnvCommand::Unset { target, names } => (target, BTreeMap::new(), Vec::from_iter(BTreeSet::from_iter(names))),
        EnvCommand::Apply(target) => (target, BTreeMap::new(), Vec::new()),
    };
    let request = pb::UpdateVariablesRequest { name: stack.clone(), set, unset };
    let asked = FollowersClient::new(daemon.channel()).update_variables(request).await?.into_inner();
    await_deploys(daemon, (&stack, FollowGoal::Variables), &wait, &asked).await
}

/// Returns the variables of the arguments, and reads a missing value.
async fn values(arguments: Vec<String>) -> anyhow::Result<BTreeMap<String, String>> {
    // A second word without a value is probably the value of the first, so no message repeats it.
    if arguments.iter().filter(|it| !it.contains('=')).count() > 1 {
        return Err(usage(
            "failed to read the variables: only one can come from the input; write KEY=VALUE for the others",
        ));
    }
    let mut all = BTreeMap::new();
    for argument in arguments {
        match argument.split_once('=') {
            Some((name, value)) => all.insert(name.to_owned(), value.to_owned()),
            None => all.insert(argument.clone(), read_value(&argument).await?),
        };
    }
    Ok(all)
}

/// Reads a value without its last line break.
async fn read_value(name: &str) -> anyhow::Result<String> {
    let text = if io::stdin().is_terminal() {
        secret::ask(&format!("Value of {name}: "), "value").await?
    } else {
        let mut bytes = Vec::new();
        io::stdin().take(INPUT_BYTES_MAX).read_to_end(&mut bytes).context("read the value")?;
        key_text(bytes).context("read the value")?
    };
    match text.strip_suffix("\r\n").or(text.strip_suffix('\n')).unwrap_or(&text) {
        "" => Err(usage(format!("failed to read the value: the input is empty; for an empty value, write {name}="))),
        value => Ok(value.to_owned()),
    }
}

fn show(follower: &pb::Follower, name: &str, flags: &ListFlags) -> anyhow::Result<Exit> {
    let filters = flags.filters(&["name"])?;
    let stacks = || follower.live_stacks().filter(|it| follower.name.eq_ignore_ascii_case(name) || it.stack == name);
    let row = |(variable, files): (&str, Vec<&str>)| {
        let change = follower.variable_changes.get(variable);
        let is_released = stacks().all(|entry| entry.unreleased_variables.iter().all(|it| it != variable));
        Row::new(json!({
            "Name": variable,
            "File": files.join(", "),
            "Changed": change.map(|it| ago(now().since(Moment(it.at)))).unwrap_or_default(),
            "Author": change.map_or("", |it| &it.author),
            "Released": if is_released { "yes" } else { "no" },
        }))
    };
    let rows =
        follower.variables().into_iter().filter(|(variable, _)| filters.is_prefix("name", variable)).map(row).collect();
    flags.show(&Listing { columns: &COLUMNS, rows, id_field: "Name" })?;
    Ok(Exit::Done)
}
