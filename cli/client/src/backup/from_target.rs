//! `skep restore --from`: shows how the daemon brings a swarm back from a backup target.

use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use skep_common::reach::ReachTarget;
use skep_proto::pb;
use skep_proto::pb::rescue_client::RescueClient;
use skep_proto::pb::restore_swarm_event::Event;

use crate::backup_target::CredentialFlags;
use crate::connect::Daemon;
use crate::flags::since;
use crate::format::progress::{Screen, bar};
use crate::format::units::{decimal_size, parse_duration};
use crate::key_file::read_key;
use crate::output::{draw_progress, now, print, print_to_stderr, progress_output, zone};
use crate::secret;

/// The default of `--timeout`.
const START_TIME_DEFAULT: Duration = Duration::from_secs(10 * 60);

/// The flags of `restore` for a backup target.
#[derive(Args, Clone, Debug)]
pub(super) struct FromTargetFlags {
    /// Restore the state, the images and the volumes from this backup target: a URL or a folder
    #[arg(long, value_name = "TARGET", required_unless_present = "file", conflicts_with = "file")]
    from: Option<String>,
    #[command(flatten)]
    access: CredentialFlags,
    /// Id of the swarm, if the target has several with this key
    #[arg(long, value_name = "ID", conflicts_with = "file")]
    swarm: Option<String>,
    /// Test the backups: create a separate swarm, which reaches nothing outside and starts no scheduled job
    #[arg(long, conflicts_with_all = ["file", "force", "surviving_node"])]
    trial: bool,
    /// Let the tasks of a trial reach this address or network, such as 10.0.0.5:5432 or 10.0.0.0/24
    #[arg(long, value_name = "CIDR[:PORT]", requires = "trial", value_parser = str::parse::<ReachTarget>)]
    reach: Vec<ReachTarget>,
    /// Ignore all that was saved after this time, such as 2h or 2025-01-02T13:00
    #[arg(long, value_name = "TIME", conflicts_with = "file")]
    before: Option<String>,
    /// Show the saved states and snapshots with their times, and restore nothing
    #[arg(long, conflicts_with_all = ["file", "force", "trial", "surviving_node", "timeout"])]
    list: bool,
    /// Do not restore the volumes of this node, because it will join again with newer data
    #[arg(long, value_name = "HOSTNAME", conflicts_with = "file")]
    surviving_node: Vec<String>,
    /// Time for the services to start, once their data is back (default: 10m)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "file")]
    timeout: Option<Duration>,
}

impl FromTargetFlags {
    async fn request(
        &self,
        key_file: Option<&Path>,
        options: pb::RestoreOptions,
    ) -> anyhow::Result<pb::RestoreSwarmRequest> {
        let (location, mut secrets) = self.access.resolve(self.from.as_deref().unwrap_or_default())?;
        let before = self.before.as_deref().map(|text| since::before(text, now(), &zone())).transpose()?;
        secrets.recovery_key = match key_file {
            Some(path) => read_key(path)?,
            None => secret::ask("Recovery key: ", "recovery key").await?.trim().to_owned(),
        };
        Ok(pb::RestoreSwarmRequest {
            location,
            secrets: Some(secrets),
            options: Some(options),
            swarm: self.swarm.clone().unwrap_or_default(),
            is_trial: self.trial,
            reach: self.reach.iter().map(ToString::to_string).collect(),
            before: before.map_or(0, |time| time.0.max(1)),
            surviving_nodes: self.surviving_node.clone(),
            start_timeout_ms: u64::try_from(self.timeout.unwrap_or(START_TIME_DEFAULT).as_millis())?,
        })
    }
}

/// Restores the swarm, and fails unless all of it is back.
pub(super) async fn run(
    daemon: &Daemon,
    flags: &FromTargetFlags,
    key_file: Option<&Path>,
    options: pb::RestoreOptions,
) -> anyhow::Result<()> {
    let request = flags.request(key_file, options).await?;
    if flags.list {
        return super::moments::list(daemon, request).await;
    }
    let mut events = RescueClient::new(daemon.channel()).restore_swarm(request).await?.into_inner();
    let mut screen = Screen::new(progress_output());
    let mut subject = String::new();
    let mut notices = Vec::new();
    let mut gaps = Vec::new();
    let ended = loop {
        match events.message().await.map(|message| message.map(|it| it.event)) {
            Ok(Some(Some(Event::Step(step)))) => {
                // Finished steps are not drawn again, so the display fits each terminal.
                if step.subject != subject {
                    screen = Screen::new(progress_output());
                }
                draw_progress(&mut screen, &lines(&step))?;
                subject = step.subject;
            }
            Ok(Some(Some(Event::Notice(text)))) => notices.push(text),
            Ok(Some(Some(Event::Gap(text)))) => gaps.push(format!("Not back: {text}")),
            Ok(Some(Some(Event::IsDone(_)))) => break Ok(true),
            Ok(Some(None)) => {}
            other => break other.map(|_| false),
        }
    };
    let is_whole = matches!(ended, Ok(true)) && gaps.is_empty();
    if is_whole {
        print("The swarm is restored, and its services run.\n")?;
    }
    notices.iter().chain(&gaps).try_for_each(|text| print_to_stderr(&text.replace(char::is_control, " ")))?;
    if ended.is_err() && !subject.is_empty() {
        print_to_stderr("The same command continues this restore.")?;
    }
    ended?;
    if !is_whole {
        bail!("restore the whole swarm: mend what is not back, and repeat the command");
    }
    Ok(())
}

fn lines(step: &pb::RestoreSwarmStep) -> Vec<String> {
    let head = format!("{}: {}", step.subject, step.text);
    match step.total_bytes {
        0 => vec![head],
        total => vec![format!("{head} {}", decimal_size(total)), bar(step.done_bytes, total)],
    }
}
