//! The `service rollback` command, and the flags of `service update` that roll back, pause, resume
//! or abort an update.

use clap::Args;
use skep_proto::pb;

use super::required;
use crate::connect::Daemon;
use crate::exit::Exit;
use crate::output::print;
use crate::wait::{WaitFlags, converge};

/// Flags of `service rollback`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RollbackFlags {
    /// Version from `skep service history` (default: the one before the last release)
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Name or id of the service
    #[arg(value_name = "SERVICE")]
    service: String,
}

/// The flags of `service update` that do not change the spec.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq)]
#[group(multiple = false)]
pub(crate) struct UpdateActionFlags {
    /// Roll back to the version before the last release
    #[arg(long)]
    rollback: bool,
    /// Pause the running update
    #[arg(long)]
    pause: bool,
    /// Resume a paused update
    #[arg(long)]
    resume: bool,
    /// End a running or paused update, and return to the last spec that worked
    #[arg(long)]
    abort: bool,
}

/// Rolls the service back, prints its name and waits until it has converged.
///
/// # Errors
/// If the service has no such version, or does not converge in time.
pub(super) async fn run(daemon: &Daemon, flags: &RollbackFlags) -> anyhow::Result<Exit> {
    // The refusal of the rollback comes first, because the audit log records it.
    let before = super::get(daemon, &flags.service).await;
    let request = pb::RollbackServiceRequest {
        r#ref: flags.service.clone(),
        to_spec_version: flags.to.unwrap_or(0),
        ..Default::default()
    };
    let service = super::update::accepted(daemon.control().rollback_service(request).await?.into_inner())?;
    print(&format!("{}\n", flags.service))?;
    if !flags.wait.quiet {
        let lines = skep_api::diff::rollback_lines(
            &before?.spec.unwrap_or_default(),
            &service.spec.clone().unwrap_or_default(),
        );
        lines.iter().try_for_each(|line| print(&format!("    {line}\n")))?;
    }
    converge(daemon, &service, &flags.wait).await
}

impl UpdateActionFlags {
    /// Returns whether the user has given one of the flags.
    pub(super) fn is_given(self) -> bool {
        self != Self::default()
    }

    /// Pauses, resumes, aborts or rolls back the update, and prints the service name. Then waits
    /// until the service has converged, unless the action was a pause.
    ///
    /// # Errors
    /// If the action is not possible in the current state of the update, or if the service does not
    /// converge in time.
    pub(super) async fn run(self, daemon: &Daemon, word: &str, wait: &WaitFlags) -> anyhow::Result<Exit> {
        let action = match self {
            Self { pause: true, .. } => pb::UpdateAction::Pause,
            Self { resume: true, .. } => pb::UpdateAction::Resume,
            Self { abort: true, .. } => pb::UpdateAction::Abort,
            _ => return run(daemon, &RollbackFlags { to: None, wait: *wait, service: word.to_owned() }).await,
        };
        let request = pb::ControlUpdateRequest { r#ref: word.to_owned(), action: action.into() };
        let service = required(daemon.control().control_update(request).await?.into_inner())?;
        print(&format!("{word}\n"))?;
        if self.pause { Ok(Exit::Done) } else { converge(daemon, &service, wait).await }
    }
}
