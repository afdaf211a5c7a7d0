//! `config update` and `secret update`: both store a new version of the content.

use std::path::PathBuf;

use clap::Args;
use skep_proto::model::ObjectKind;
use skep_proto::pb;

use super::create::read_content;
use crate::connect::Daemon;
use crate::exit::Exit;
use crate::output::{print, print_to_stderr};
use crate::service;
use crate::wait::{WaitFlags, converge_until};

/// Flags of `config update` and `secret update`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ObjectUpdateFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Name or id of the object
    #[arg(value_name = "OBJECT")]
    name: String,
    /// File with the new content, or - for standard input
    #[arg(value_name = "FILE|-")]
    file: Option<PathBuf>,
}

/// Stores a new version and prints it as `NAME@VERSION`. Then waits for the rolling updates that
/// the new version causes.
///
/// # Errors
/// If the content cannot be read, if the managers refuse it, or if a service does not converge.
pub(super) async fn run(daemon: &Daemon, kind: ObjectKind, flags: ObjectUpdateFlags) -> anyhow::Result<Exit> {
    let data = read_content(kind, flags.file).await?;
    let request =
        pb::AddObjectVersionRequest { kind: pb::ObjectKind::from(kind).into(), r#ref: flags.name.clone(), data };
    let reply = daemon.control().add_object_version(request).await?.into_inner();
    print(&format!("{}@{}\n", flags.name, reply.version))?;
    // The version is stored, so a failed list must not fail the command.
    let followers = crate::stack::followers(daemon).await.unwrap_or_default();
    let owns = |entry: &pb::FollowedStack| flags.name.starts_with(&format!("{}_", entry.stack));
    if let Some(follower) = followers.iter().find(|follower| follower.live_stacks().any(owns)) {
        let command = skep_proto::model::follow::follow_command(&follower.name);
        print_to_stderr(&format!(
            "WARNING: unless it is external, the next commit restores the content that the Compose file gives it; \
             change it in the repository, or with `{command} --env-file FILE`"
        ))?;
    }
    for (names, effect) in [
        (&reply.unchanged, "running tasks keep their version; `skep service restart` replaces them"),
        (&reply.signalled, "running tasks get the new version and a signal"),
        (&reply.rolled, "an update replaces the tasks"),
    ] {
        let mut shown = names.iter().filter(|_| !flags.wait.quiet);
        shown.try_for_each(|name| print_to_stderr(&format!("service {name}: {effect}")))?;
    }
    let deadline = flags.wait.deadline();
    for name in reply.rolled.iter().filter(|_| !flags.wait.detach) {
        let exit = converge_until(daemon, &service::get(daemon, name).await?, &flags.wait, deadline).await?;
        if exit != Exit::Done {
            return Ok(exit);
        }
    }
    Ok(Exit::Done)
}
