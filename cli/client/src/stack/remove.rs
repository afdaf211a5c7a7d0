//! The `stack rm` command.

use std::collections::BTreeSet;

use clap::Args;
use skep_proto::pb;
use tokio::time::Instant;
use tonic::Code;

use super::{outside_users, volumes, wait};
use crate::connect::Daemon;
use crate::error;
use crate::exit::Exit;
use crate::output::{print, print_to_stderr};
use crate::wait::WaitFlags;

/// Flags of `stack rm`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StackRemoveFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Remove the services even if a network, secret or config is in use outside the stack, and the
    /// volumes even if their snapshot fails
    #[arg(short, long)]
    force: bool,
    /// Also remove the volumes of the stack on all nodes, with their data
    #[arg(short, long)]
    volumes: bool,
    /// Names of stacks
    #[arg(required = true, value_name = "STACK")]
    stacks: Vec<String>,
}

/// Removes stacks, and waits until their tasks, networks, secrets and configs are gone.
pub(super) async fn run(daemon: &Daemon, flags: &StackRemoveFlags) -> anyhow::Result<Exit> {
    if flags.volumes && flags.wait.detach {
        return Err(error::usage("failed to remove the stack: --volumes must wait for its tasks; leave out --detach"));
    }
    check_users(daemon, flags).await?;
    let (mut removed, mut errors) = (Vec::new(), Vec::new());
    for name in &flags.stacks {
        let external = if flags.volumes { volumes::external(daemon, name).await? } else { BTreeSet::new() };
        match daemon.control().remove_stack(pb::RefRequest { r#ref: name.clone() }).await {
            Ok(_) => removed.push((name, external)),
            Err(status) if status.code() == Code::NotFound && flags.volumes => removed.push((name, external)),
            // As in Docker, a missing stack is not an error. So scripts can remove a stack before
            // each deploy.
            Err(status) if status.code() == Code::NotFound => {
                print_to_stderr(&format!("Nothing found in stack: {name}"))?
            }
            Err(status) => errors.push(status.into()),
        }
    }
    let deadline = flags.wait.deadline();
    let mut gone = Vec::new();
    for (name, external) in removed {
        match finish(daemon, name, (&flags.wait, deadline)).await {
            Ok(Exit::Done) => {
                print(&format!("{name}\n"))?;
                gone.push((name, external));
            }
            Ok(interrupted) => return Ok(interrupted),
            Err(error) => {
                if flags.volumes {
                    print_to_stderr(&format!("NOTICE: no volume of stack {name} was removed"))?;
                }
                errors.push(error);
            }
        }
    }
    // One of the stacks may have mounted the volumes of another.
    for (name, external) in gone {
        if flags.volumes {
            errors.extend(volumes::remove(daemon, name, &external, flags.force).await.err());
        } else if !flags.wait.quiet {
            volumes::name_staying(daemon, name).await?;
        }
        if !flags.wait.quiet {
            volumes::name_expiry(daemon, name).await?;
        }
    }
    error::all(errors).map(|()| Exit::Done)
}

async fn finish(daemon: &Daemon, name: &str, limit: (&WaitFlags, Instant)) -> anyhow::Result<Exit> {
    if limit.0.detach {
        return Ok(Exit::Done);
    }
    let is_gone = |progress: &mut pb::StackProgress| match &progress.stack {
        None => Ok(true),
        Some(stack) if stack.rollout.as_ref().is_some_and(|rollout| rollout.removing) => Ok(false),
        Some(_) => anyhow::bail!("remove stack {name}: it was deployed again in the meantime"),
    };
    let exit = wait::until(daemon, name, limit, is_gone).await?;
    if exit != Exit::Done {
        return Ok(exit);
    }
    let errors = outside_users::parts_of(daemon, name).await?.into_iter().map(|part| {
        anyhow::anyhow!(
            "remove {} of stack {name}: it is in use outside the stack; remove its users, and run this command again",
            part.title
        )
    });
    error::all(errors.collect()).map(|()| Exit::Done)
}

/// Refuses a removal that cannot finish. With `--detach`, the command promises no end, so it only warns.
async fn check_users(daemon: &Daemon, flags: &StackRemoveFlags) -> anyhow::Result<()> {
    for name in &flags.stacks {
        let Some(users) = outside_users::describe(daemon, name, &flags.stacks).await? else { continue };
        anyhow::ensure!(
            flags.force || flags.wait.detach,
            "remove stack {name}: {users}; nothing was removed; remove these users first, or add --force to remove the rest"
        );
        print_to_stderr(&format!("WARNING: a part of stack {name} stays: {users}"))?;
    }
    Ok(())
}
