//! Defines the subcommands of `config` and `secret`, and the requests that they send. Implements
//! `rm`.

use clap::builder::StyledStr;
use clap::{Args, Command, Subcommand};
use skep_proto::model::ObjectKind;
use skep_proto::pb;
use tonic::Status;

use super::{create, inspect, list, update};
use crate::connect::Daemon;
use crate::error::{all, in_turn, split_results};
use crate::exit::Exit;
use crate::list::{ListFlags, collect};
use crate::output::print;

/// The subcommands that `config` and `secret` share. [`help_for`] replaces the word "object" in
/// their help texts with "config" or "secret".
#[derive(Debug, Subcommand)]
pub(crate) enum ObjectCommand {
    /// Create a new object from a file or STDIN
    Create(create::ObjectCreateFlags),
    /// Display detailed information on one or more objects
    Inspect(inspect::ObjectInspectFlags),
    /// List objects
    #[command(visible_alias = "list")]
    Ls(ListFlags),
    /// Remove one or more objects
    #[command(visible_alias = "remove")]
    Rm(ObjectRemoveFlags),
    /// Store a new version of the object from a file or STDIN
    Update(update::ObjectUpdateFlags),
}

/// Flags of `config rm` and `secret rm`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ObjectRemoveFlags {
    /// Names or ids of objects
    #[arg(required = true, value_name = "OBJECT")]
    objects: Vec<String>,
}

/// Returns a function that adapts the help of a subcommand to configs or secrets. The function
/// replaces the word `object` and the placeholder `OBJECT` in all help texts.
pub(crate) fn help_for(kind: ObjectKind) -> impl Fn(Command) -> Command {
    let text = move |text: &StyledStr| text.to_string().replace("object", kind.word());
    // Shell completion recognizes the arguments that name an existing config or secret by this
    // placeholder.
    let value_name = if kind == ObjectKind::Config { "CONFIG" } else { "SECRET" };
    move |command| {
        let about = command.get_about().map(text).unwrap_or_default();
        command.about(about).mut_args(|arg| {
            let help = arg.get_help().map(text).unwrap_or_default();
            let is_object = arg.get_value_names().is_some_and(|names| names[0] == "OBJECT");
            let arg = arg.help(help);
            if is_object { arg.value_name(value_name) } else { arg }
        })
    }
}

/// Runs a subcommand for objects of this kind.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn run(daemon: &Daemon, kind: ObjectKind, command: ObjectCommand) -> anyhow::Result<Exit> {
    match command {
        ObjectCommand::Create(flags) => create::run(daemon, kind, flags).await?,
        ObjectCommand::Inspect(flags) => inspect::run(&daemon.for_reading(), kind, &flags).await?,
        ObjectCommand::Ls(flags) => list::run(daemon, kind, &flags).await?,
        ObjectCommand::Update(flags) => return update::run(daemon, kind, flags).await,
        ObjectCommand::Rm(flags) => remove(daemon, kind, &flags).await?,
    }
    Ok(Exit::Done)
}

/// Removes objects.
///
/// # Errors
/// If an object does not exist. The errors of all objects are joined.
async fn remove(daemon: &Daemon, kind: ObjectKind, flags: &ObjectRemoveFlags) -> anyhow::Result<()> {
    let results = in_turn(flags.objects.iter().map(|word| remove_one(daemon, kind, word))).await;
    all(split_results(results).1)
}

async fn remove_one(daemon: &Daemon, kind: ObjectKind, word: &str) -> anyhow::Result<()> {
    daemon.control().remove_object(request(kind, word)).await?;
    print(&format!("{word}\n"))
}

fn request(kind: ObjectKind, word: &str) -> pb::ObjectRequest {
    pb::ObjectRequest { kind: pb::ObjectKind::from(kind).into(), r#ref: word.to_owned() }
}

/// Fetches an object by its name or id.
///
/// # Errors
/// If the object does not exist.
pub(crate) async fn get(daemon: &Daemon, kind: ObjectKind, word: &str) -> Result<pb::Object, Status> {
    let reply = daemon.control().get_object(request(kind, word)).await?.into_inner();
    Ok(reply.object.unwrap_or_default())
}

/// Fetches all objects of a kind, without their data.
///
/// # Errors
/// If the daemon returns an error.
pub(crate) async fn get_all(daemon: &Daemon, kind: ObjectKind) -> Result<Vec<pb::Object>, Status> {
    let request = pb::ListObjectsRequest { kind: pb::ObjectKind::from(kind).into(), ..Default::default() };
    let replies = collect(daemon.control().list_objects(request).await?.into_inner()).await?;
    Ok(replies.into_iter().filter_map(|reply| reply.object).collect())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Arguments;

    #[test]
    fn config_and_secret_help_texts_avoid_the_word_object() {
        for (kind, value) in [(ObjectKind::Config, "<CONFIG>..."), (ObjectKind::Secret, "<SECRET>...")] {
            let mut tree = Arguments::command();
            let family = tree.find_subcommand_mut(kind.word()).unwrap();
            for command in family.get_subcommands_mut() {
                let help = command.render_help().to_string();
                assert!(help.contains(kind.word()) && !help.to_lowercase().contains("object"), "{help}");
                let takes_objects = ["inspect", "rm"].contains(&command.get_name());
                assert_eq!(help.contains(value), takes_objects, "{help}");
            }
        }
    }
}
