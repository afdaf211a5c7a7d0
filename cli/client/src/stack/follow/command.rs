//! The `stack follow` and `stack unfollow` commands.

use std::io::{self, IsTerminal};

use clap::Args;
use skep_proto::pb::followers_client::FollowersClient;
use skep_proto::pb::{self, FollowerAction, StackState};

use super::super::list::progress;
use super::super::wait::until;
use super::lists::{self, find};
use super::settings::SettingFlags;
use super::wait::{FollowGoal, await_deploys};
use crate::connect::Daemon;
use crate::exit::Exit;
use crate::output::{now, print, print_to_stderr};
use crate::prune::agrees;
use crate::wait::WaitFlags;

/// Flags of `stack follow`.
#[derive(Args, Clone, Debug)]
pub(crate) struct FollowFlags {
    #[command(flatten)]
    settings: SettingFlags,
    /// Drop the stored variables and Compose files that the command leaves out; with --cancel, end a job without asking
    #[arg(long)]
    force: bool,
    /// Deploy the newest commit, also if a user has rolled it back or replaced it; this ends a pause
    #[arg(long)]
    redeploy: bool,
    #[command(flatten)]
    control: ControlFlags,
    /// Only print the settings, without secret values
    #[arg(long, conflicts_with_all = ["settings", "address", "redeploy", "logs"])]
    show: bool,
    /// Only print the output of the running or last deploy
    #[arg(long, conflicts_with_all = ["settings", "address", "redeploy"])]
    logs: bool,
    #[command(flatten)]
    wait: WaitFlags,
    /// Name of the stack; with a *, each matching branch gets a preview
    #[arg(value_name = "STACK")]
    stack: String,
    /// The repository and its branch or tags; it replaces all settings. Without it, only the given ones change
    #[arg(value_name = "URL[#BRANCH[:FOLDER]]")]
    address: Option<String>,
}

/// The flags that steer a follower.
#[derive(Args, Clone, Debug)]
#[group(multiple = false, conflicts_with_all = ["settings", "address", "redeploy", "show", "logs"])]
struct ControlFlags {
    /// Deploy no commit until --resume; a rollback by hand does the same
    #[arg(long)]
    pause: bool,
    /// End a pause, and deploy the commit that waits
    #[arg(long)]
    resume: bool,
    /// End the running release and roll it back, or else end the build
    #[arg(long)]
    cancel: bool,
}

/// Flags of `stack unfollow`.
#[derive(Args, Clone, Debug)]
pub(crate) struct UnfollowFlags {
    /// Name of the stack, as in `stack follow`
    #[arg(value_name = "STACK")]
    stack: String,
}

pub(in super::super) async fn follow(daemon: &Daemon, flags: &FollowFlags) -> anyhow::Result<Exit> {
    let (mut client, name) = (FollowersClient::new(daemon.channel()), &flags.stack);
    if flags.show {
        print(&lists::settings(&find(daemon, name).await?))?;
        return Ok(Exit::Done);
    }
    if flags.logs {
        let log = client.get_follower_log(pb::FollowerLogRequest { stack: name.clone(), ..Default::default() }).await?;
        print(&String::from_utf8_lossy(&log.get_ref().text))?;
        return Ok(Exit::Done);
    }
    if flags.control.pause {
        control(daemon, name, FollowerAction::Pause, false).await?;
        return print(&format!("{name}: paused\n")).map(|()| Exit::Done);
    } else if flags.control.resume {
        let asked = control(daemon, name, FollowerAction::Resume, false).await?;
        return await_deploys(daemon, (name, FollowGoal::NextCommit), &flags.wait, &asked).await;
    } else if flags.control.cancel {
        return cancel(daemon, flags).await;
    }
    let has_settings = flags.address.is_some() || flags.settings != SettingFlags::default();
    let updated = if has_settings { Some(update(daemon, flags).await?) } else { None };
    let (asked, goal) = match updated {
        Some(asked) if !flags.redeploy => (asked, FollowGoal::Settings),
        _ => {
            let asked = client.look_now(pb::FollowerRef { name: name.clone(), redeploys: flags.redeploy }).await?;
            (pb::AskedLook { variables: updated.and_then(|it| it.variables), ..asked.into_inner() }, FollowGoal::Head)
        }
    };
    await_deploys(daemon, (name, goal), &flags.wait, &asked).await
}

async fn control(daemon: &Daemon, name: &str, action: FollowerAction, ends_job: bool) -> anyhow::Result<pb::AskedLook> {
    let request = pb::ControlFollowerRequest { name: name.to_owned(), action: action.into(), ends_job };
    Ok(FollowersClient::new(daemon.channel()).control_follower(request).await?.into_inner())
}

/// Cancels a build or a release, and waits for the rollback.
async fn cancel(daemon: &Daemon, flags: &FollowFlags) -> anyhow::Result<Exit> {
    let (name, follower) = (&flags.stack, find(daemon, &flags.stack).await?);
    let (mut jobs, mut releases) = (Vec::new(), Vec::new());
    for entry in follower.live_stacks().filter(|it| follower.name.eq_ignore_ascii_case(name) || it.stack == *name) {
        jobs.extend(entry.wait.iter().filter(|it| !it.job.is_empty()).map(|it| it.describe(&entry.stack, now()).0));
        releases.extend(running_release(&progress(daemon, &entry.stack).await?).map(|number| (&entry.stack, number)));
    }
    let asks = !flags.force && !jobs.is_empty() && io::stdin().is_terminal();
    if asks && !agrees(&format!("WARNING: {}, and may stop half done.\nEnd it? [y/N] ", jobs.join(", "))).await? {
        return Ok(Exit::Failed);
    }
    control(daemon, name, FollowerAction::Cancel, flags.force || asks).await?;
    for (stack, number) in if flags.wait.detach { Vec::new() } else { releases } {
        // The rollback is the next revision.
        let is_over = |it: &mut pb::StackProgress| Ok(running_release(it).is_none_or(|newest| newest > number + 1));
        if until(daemon, stack, (&flags.wait, flags.wait.deadline()), is_over).await? != Exit::Done {
            return Ok(Exit::Failed);
        }
    }
    print(&format!("{name}: cancelled\n")).map(|()| Exit::Done)
}

/// Returns the number of the revision that a stack is deploying.
fn running_release(progress: &pb::StackProgress) -> Option<u64> {
    progress.stack.as_ref()?.revisions.last().filter(|it| it.state() == StackState::Deploying).map(|it| it.number)
}

/// Stores the settings of the command.
async fn update(daemon: &Daemon, flags: &FollowFlags) -> anyhow::Result<pb::AskedLook> {
    let mut client = FollowersClient::new(daemon.channel());
    let request = pb::UpdateFollowerRequest {
        name: flags.stack.clone(),
        spec: Some(flags.settings.spec(flags.address.as_deref().unwrap_or_default())),
        secrets: Some(flags.settings.secrets()?),
        force: flags.force,
        dry_run: false,
        may_be_unreachable: flags.wait.detach,
        accepts_host_key: flags.settings.accept_host_key,
    };
    let has_url = request.spec.as_ref().is_some_and(|spec| !spec.url.is_empty());
    anyhow::ensure!(has_url || flags.address.is_none(), "follow a branch: the address has no repository before the #");
    let asked = client.update_follower(request).await?;
    if let Some(wildcard) = flags.settings.wildcard.as_deref().filter(|it| !it.is_empty()) {
        let record = pb::ChallengeZone::of(wildcard).delegation();
        print_to_stderr(&format!(
            "NOTICE: the certificate for {wildcard} needs port 53 open, an address record for exactly {wildcard}, and \
             then the DNS record `{record}`"
        ))?;
    }
    Ok(asked.into_inner())
}

pub(in super::super) async fn unfollow(daemon: &Daemon, flags: &UnfollowFlags) -> anyhow::Result<()> {
    let request = pb::FollowerRef { name: flags.stack.clone(), redeploys: false };
    let mut client = FollowersClient::new(daemon.channel()).max_decoding_message_size(usize::MAX);
    let follower = client.unfollow_stack(request).await?.into_inner();
    print(&format!("{}\n", follower.name))?;
    let previews =
        Vec::from_iter(follower.stacks.iter().filter(|it| !it.preview_id.is_empty()).map(|it| it.stack.as_str()));
    if !previews.is_empty() {
        let names = previews.join(" ");
        print_to_stderr(&format!(
            "NOTICE: the previews stay as ordinary stacks, without backups, and no follower takes them back; their \
             branches get new previews only after `skep stack rm --volumes {names}`"
        ))?;
    }
    Ok(())
}
