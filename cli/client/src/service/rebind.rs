//! The commands `service use-copy` and `service start-empty`. They give other data to the tasks
//! that wait for their own.

use clap::Args;
use skep_proto::pb;

use super::job::wait::{is_job, wait_for_run};
use super::paused_scale;
use crate::connect::Daemon;
use crate::exit::Exit;
use crate::output::print;
use crate::wait::{WaitFlags, converge_where_data_is};

/// Flags of `service use-copy` and `service start-empty`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RebindFlags {
    /// Node on which the task starts (default: the managers choose, if the choice is clear)
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Number of the replica (default: all that wait)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    slot: Option<u32>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Name or id of the service
    #[arg(value_name = "SERVICE")]
    service: String,
}

/// Binds the waiting slots to other data, prints what has changed, and waits until they run.
///
/// # Errors
/// If no slot waits, if the node has no suitable data, or if the tasks do not run in time.
pub(super) async fn run(daemon: &Daemon, flags: &RebindFlags, choice: pb::DataChoice) -> anyhow::Result<Exit> {
    let deadline = flags.wait.deadline();
    let request = pb::RebindDataRequest {
        r#ref: flags.service.clone(),
        choice: choice.into(),
        node: flags.node.clone().unwrap_or_default(),
        slot: flags.slot.unwrap_or(0),
    };
    for change in daemon.control().rebind_data(request).await?.into_inner().changes {
        print(&format!("{change}\n"))?;
    }
    if flags.wait.detach {
        return Ok(Exit::Done);
    }
    // The choice of a copy for a running task has updated the service.
    let service = super::get(daemon, &flags.service).await?;
    if is_job(&service) {
        let mut runs = service.job_status.iter().flat_map(|job| &job.runs);
        return match runs.find(|run| run.state() == pb::RunState::Running) {
            Some(run) => wait_for_run(daemon, (&service, run.iteration), &flags.wait, deadline).await,
            None => Ok(Exit::Done),
        };
    }
    if paused_scale::is_paused(&service) {
        return paused_scale::wait(daemon, &service, &flags.wait, deadline).await;
    }
    converge_where_data_is(daemon, &service, &flags.wait, deadline).await
}
