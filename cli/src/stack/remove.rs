//! The `stack rm` command.

use std::collections::BTreeSet;

use clap::Args;
use skep_proto::model::ObjectKind;
use skep_proto::pb;
use tokio::time::Instant;
use tonic::Code;

use super::list::belongs_to;
use super::{volumes, wait};
use crate::connect::Daemon;
use crate::error;
use crate::exit::Exit;
use crate::list::collect;
use crate::output::{print, print_to_stderr};
use crate::wait::WaitFlags;

/// Flags of `stack rm`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StackRemoveFlags {
    #[command(flatten)]
    wait: WaitFlags,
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
            errors.extend(volumes::remove(daemon, name, &external).await.err());
        } else if !flags.wait.quiet {
            volumes::name_staying(daemon, name).await?;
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
    let mut errors = Vec::new();
    for kind in [ObjectKind::Network, ObjectKind::Secret, ObjectKind::Config] {
        let request = pb::ListObjectsRequest { kind: pb::ObjectKind::from(kind).into(), ..Default::default() };
        let objects = collect(daemon.control().list_objects(request).await?.into_inner()).await?;
        let specs = objects.into_iter().filter_map(|reply| reply.object?.spec);
        errors.extend(specs.filter(|spec| belongs_to(&spec.labels, name)).map(|spec| {
            anyhow::anyhow!(
                "remove {kind} {} of stack {name}: it is in use outside the stack; remove its users, and run this command again",
                spec.name
            )
        }));
    }
    error::all(errors).map(|()| Exit::Done)
}
