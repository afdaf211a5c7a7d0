//! The `node update` command.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::bail;
use clap::{Args, ValueEnum};
use skep_proto::pb;
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use super::AvailabilityArg;
use super::inspect::get;
use super::moving::{MoveDetail, TaskMoves};
use super::recover::confirm_activation;
use super::role::{wait_for_role, warn_about_two_managers};
use crate::connect::{Daemon, TRIES_MAX};
use crate::error::{timed_out, usage};
use crate::exit::Exit;
use crate::flags::labels::labels;
use crate::format::progress::{ProgressOutput, Screen};
use crate::format::units::go_duration;
use crate::json::meta_id;
use crate::output::{draw_progress, print, print_to_stderr, progress_output};
use crate::volume::moving::move_all_from;
use crate::wait::{WaitFlags, watch};

/// A file or a pipe gets the steps of the tasks only after this time.
const STEPS_AFTER: Duration = Duration::from_secs(15);

/// Flags of `node update`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct NodeUpdateFlags {
    /// Availability of the node
    #[arg(long, value_enum)]
    availability: Option<AvailabilityArg>,
    /// Do not prompt for confirmation if the activation starts a recovery
    #[arg(short, long)]
    force: bool,
    /// Add or update a node label
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a node label if exists
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Before a drain, move the volumes that tie services to the node
    #[arg(long)]
    move_volumes: bool,
    /// Role of the node
    #[arg(long, value_enum)]
    role: Option<RoleArg>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Name or id of the node
    #[arg(value_name = "NODE")]
    node: String,
}

/// Role of a node, as the value of a flag.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(crate) enum RoleArg {
    Worker,
    Manager,
}

impl RoleArg {
    pub(crate) fn to_proto(self) -> pb::NodeRole {
        match self {
            Self::Worker => pb::NodeRole::Worker,
            Self::Manager => pb::NodeRole::Manager,
        }
    }
}

/// Updates the node. Then waits for the role change, and for all tasks that must move or start
/// because of the new availability.
///
/// # Errors
/// If the change is rejected, or if the node has not reached its new state in time.
pub(super) async fn run(daemon: &Daemon, flags: &NodeUpdateFlags) -> anyhow::Result<Exit> {
    let is_activation = flags.availability.map(AvailabilityArg::to_proto) == Some(pb::Availability::Active);
    if is_activation && !flags.move_volumes {
        confirm_activation(daemon, &flags.node, flags.force).await?;
    }
    let deadline = flags.wait.deadline();
    if flags.move_volumes {
        if flags.availability.map(AvailabilityArg::to_proto) != Some(pb::Availability::Drain) {
            return Err(usage("failed to update the node: --move-volumes needs --availability drain"));
        }
        // The volumes move first, so that their users can start again on this node after a failure.
        move_all_from(daemon, &flags.node, (&flags.wait, deadline)).await?;
    }
    if flags.availability.map(AvailabilityArg::to_proto) == Some(pb::Availability::Drain) {
        let mut entry = get(daemon, &flags.node).await?;
        if flags.move_volumes {
            entry.bound_data.clear();
        }
        warn_about_data(&flags.node, &entry)?;
    }
    let id = change(daemon, flags).await?;
    print(&format!("{}\n", flags.node))?;
    if flags.wait.detach {
        return Ok(Exit::Done);
    }
    if let Some(role) = flags.role {
        wait_for_role(daemon, &id, &flags.node, role.to_proto(), (&flags.wait, deadline)).await?;
        warn_about_two_managers(daemon).await?;
    }
    if flags.availability.is_none() {
        return Ok(Exit::Done);
    }
    wait_for_tasks(daemon, &id, flags, deadline).await
}

/// Keeps new tasks from the node `id`.
///
/// # Errors
/// If the change is rejected.
pub(crate) async fn pause(daemon: &Daemon, id: &str) -> anyhow::Result<()> {
    let spec = get(daemon, id).await?.node.unwrap_or_default().spec.unwrap_or_default();
    if spec.availability() == pb::Availability::Active {
        let availability = Some(AvailabilityArg::Pause);
        change(daemon, &NodeUpdateFlags { availability, node: id.to_owned(), ..Default::default() }).await?;
    }
    Ok(())
}

/// Drains and demotes the node `id`, and waits for both. Messages call it `name`.
///
/// # Errors
/// If the change is rejected or interrupted, or takes longer than `limit`.
pub(crate) async fn retire(daemon: &Daemon, name: &str, id: &str, limit: Duration) -> anyhow::Result<()> {
    let wait = WaitFlags { detach: false, quiet: false, timeout: Some(limit) };
    let (availability, role) = (Some(AvailabilityArg::Drain), Some(RoleArg::Worker));
    let by_id = NodeUpdateFlags { availability, role, wait, node: id.to_owned(), ..Default::default() };
    let deadline = by_id.wait.deadline();
    change(daemon, &by_id).await?;
    let flags = NodeUpdateFlags { node: name.to_owned(), ..by_id };
    wait_for_role(daemon, id, name, pb::NodeRole::Worker, (&flags.wait, deadline)).await?;
    if wait_for_tasks(daemon, id, &flags, deadline).await? != Exit::Done {
        bail!("wait for the drain: the command was interrupted");
    }
    Ok(())
}

async fn wait_for_tasks(daemon: &Daemon, id: &str, flags: &NodeUpdateFlags, deadline: Instant) -> anyhow::Result<Exit> {
    let output = progress_output();
    let (moves, screen) = (RefCell::new(TaskMoves::default()), RefCell::new(Screen::new(output)));
    let steps_at = Instant::now() + if output == ProgressOutput::Plain { STEPS_AFTER } else { Duration::ZERO };
    let draw = || {
        let detail = if Instant::now() >= steps_at { MoveDetail::Steps } else { MoveDetail::Results };
        if flags.wait.quiet { Ok(()) } else { draw_progress(&mut screen.borrow_mut(), &moves.borrow().lines(detail)) }
    };
    let open = async || daemon.control().watch_node(pb::RefRequest { r#ref: id.to_owned() }).await;
    let take = |progress: pb::NodeProgress| {
        moves.borrow_mut().update(progress);
        draw().map(|()| moves.borrow().is_done())
    };
    let done = tokio::select! {
        done = watch("node", open, take) => done,
        Err(error) = async { sleep_until(steps_at).await; draw() } => Err(error),
        () = sleep_until(deadline) => {
            let waited = go_duration(flags.wait.timeout.unwrap_or_default());
            Err(timed_out(moves.borrow().timeout_message(&flags.node, &waited)))
        }
        _ = tokio::signal::ctrl_c() => {
            print(&format!("Operation continuing in background.\nUse `skep node ps {id}` to check progress.\n"))?;
            return Ok(Exit::Failed);
        }
    };
    done?;
    let moves = moves.into_inner();
    if let Some(message) = moves.failure(&flags.node) {
        bail!(message);
    }
    if !flags.wait.quiet || flags.availability.is_some() {
        moves.warnings(&flags.node).into_iter().try_for_each(|warning| print_to_stderr(&warning))?;
    }
    Ok(Exit::Done)
}

/// Waits until the tasks have followed the availability of the node `id`, and prints nothing. Messages call it `name`.
///
/// # Errors
/// If that fails, is interrupted, or takes longer than `limit`.
pub(crate) async fn until_tasks_follow(daemon: &Daemon, name: &str, id: &str, limit: Duration) -> anyhow::Result<()> {
    let wait = WaitFlags { detach: false, quiet: true, timeout: Some(limit) };
    let flags = NodeUpdateFlags { wait, node: name.to_owned(), ..Default::default() };
    if wait_for_tasks(daemon, id, &flags, wait.deadline()).await? != Exit::Done {
        bail!("wait for the tasks: the command was interrupted");
    }
    Ok(())
}

/// Names the data that keeps services from running without this node.
///
/// # Errors
/// If the warning cannot be printed.
pub(super) fn warn_about_data(node: &str, entry: &pb::NodeEntry) -> anyhow::Result<()> {
    if !entry.bound_data.is_empty() {
        let data = entry.bound_data.join(", ").replace(char::is_control, " ");
        print_to_stderr(&format!("WARNING: only node {node} has {data}; without the node, these services wait"))?;
    }
    Ok(())
}

/// Changes the spec of the node and returns the node's id.
async fn change(daemon: &Daemon, flags: &NodeUpdateFlags) -> anyhow::Result<String> {
    change_spec(daemon, &flags.node, |node| flags.edit(node.spec.unwrap_or_default())).await
}

/// Gives a node the spec that `edit` derives from its newest state, and returns its id.
///
/// # Errors
/// If the change is rejected.
pub(crate) async fn change_spec(
    daemon: &Daemon,
    word: &str,
    edit: impl Fn(pb::Node) -> anyhow::Result<pb::NodeSpec>,
) -> anyhow::Result<String> {
    let mut tries = 1;
    loop {
        let node = get(daemon, word).await?.node.unwrap_or_default();
        let (id, version) = (meta_id(node.meta.as_ref()), node.meta.as_ref().map_or(0, |meta| meta.version));
        let spec = edit(node)?;
        let request = pb::UpdateNodeRequest { r#ref: id.clone(), version, spec: Some(spec) };
        match daemon.control().update_node(request).await {
            Ok(_) => return Ok(id),
            Err(status) if status.code() == Code::Aborted && tries < TRIES_MAX => tries += 1,
            Err(status) => return Err(status.into()),
        }
    }
}

impl NodeUpdateFlags {
    /// Applies the flags to the spec. As in Docker, it is an error to remove a node label that does
    /// not exist. (For service labels, this is allowed.)
    fn edit(&self, mut spec: pb::NodeSpec) -> anyhow::Result<pb::NodeSpec> {
        for key in &self.label_rm {
            if spec.labels.remove(key).is_none() {
                let node = &self.node;
                bail!("remove the label {key:?} of node {node}: the node has no such label");
            }
        }
        spec.labels.extend(labels(&self.label_add)?);
        if let Some(availability) = self.availability {
            spec.availability = availability.to_proto().into();
        }
        if let Some(role) = self.role {
            spec.role = role.to_proto().into();
        }
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: NodeUpdateFlags,
    }

    fn edited(line: &str) -> anyhow::Result<pb::NodeSpec> {
        let words = ["update"].into_iter().chain(line.split_whitespace()).chain(["one"]);
        let labels = [("a".to_owned(), "1".to_owned())].into();
        let spec = pb::NodeSpec { name: String::new(), labels, availability: 1, role: 1 };
        TestCommand::try_parse_from(words).unwrap().flags.edit(spec)
    }

    #[test]
    fn node_update_leaves_unspecified_settings_unchanged() {
        let spec = edited("--availability drain --label-rm a --label-add b=2").unwrap();
        assert_eq!(
            spec,
            pb::NodeSpec {
                name: String::new(),
                labels: [("b".to_owned(), "2".to_owned())].into(),
                availability: 3,
                role: 1
            }
        );
        assert_eq!(edited("--role manager").unwrap().role, 2);
    }

    #[test]
    fn removing_a_missing_node_label_fails() {
        assert!(edited("--label-rm z").is_err());
    }
}
