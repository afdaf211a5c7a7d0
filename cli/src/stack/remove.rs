//! The `stack rm` command.

use clap::Args;
use skep_proto::model::ObjectKind;
use skep_proto::pb;
use tokio::time::Instant;
use tonic::Code;

use super::list::belongs_to;
use super::wait;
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
    /// Names of stacks
    #[arg(required = true, value_name = "STACK")]
    stacks: Vec<String>,
}

/// Removes stacks, and waits until their tasks, networks, secrets and configs are gone.
pub(super) async fn run(daemon: &Daemon, flags: &StackRemoveFlags) -> anyhow::Result<Exit> {
    let (mut removed, mut errors) = (Vec::new(), Vec::new());
    for name in &flags.stacks {
        match daemon.control().remove_stack(pb::RefRequest { r#ref: name.clone() }).await {
            Ok(_) => removed.push(name),
            // As in Docker, a missing stack is not an error. So scripts can remove a stack before
            // each deploy.
            Err(status) if status.code() == Code::NotFound => {
                print_to_stderr(&format!("Nothing found in stack: {name}"))?
            }
            Err(status) => errors.push(status.into()),
        }
    }
    let deadline = flags.wait.deadline();
    for name in removed {
        match finish(daemon, name, (&flags.wait, deadline)).await {
            Ok(Exit::Done) => print(&format!("{name}\n"))?,
            Ok(interrupted) => return Ok(interrupted),
            Err(error) => errors.push(error),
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
