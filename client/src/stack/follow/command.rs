//! The `stack follow` and `stack unfollow` commands.

use anyhow::Context;
use clap::Args;
use skep_proto::pb;
use skep_proto::pb::followers_client::FollowersClient;

use super::lists::{self, list};
use super::settings::SettingFlags;
use super::wait::await_deploys;
use crate::connect::Daemon;
use crate::exit::Exit;
use crate::output::{print, print_to_stderr};
use crate::wait::WaitFlags;

/// Flags of `stack follow`.
#[derive(Args, Clone, Debug)]
pub(crate) struct FollowFlags {
    #[command(flatten)]
    settings: SettingFlags,
    /// Drop the stored env files and Compose files that the command leaves out
    #[arg(long)]
    force: bool,
    /// Deploy the newest commit, also if a user has rolled it back or replaced it
    #[arg(long)]
    redeploy: bool,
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
        let is_named =
            |it: &pb::Follower| it.name.eq_ignore_ascii_case(name) || it.live_stacks().any(|it| it.stack == *name);
        let follower = list(daemon).await?.into_iter().find(is_named);
        print(&lists::settings(&follower.with_context(|| format!("find the follower {name}; see `skep stack ls`"))?))?;
        return Ok(Exit::Done);
    }
    if flags.logs {
        let log = client.get_follower_log(pb::FollowerLogRequest { stack: name.clone(), ..Default::default() }).await?;
        print(&String::from_utf8_lossy(&log.get_ref().text))?;
        return Ok(Exit::Done);
    }
    let has_settings = flags.address.is_some() || flags.settings != SettingFlags::default();
    let updated = if has_settings { Some(update(daemon, flags).await?) } else { None };
    let asked = match updated.filter(|_| !flags.redeploy) {
        Some(asked) => asked,
        None => client.look_now(pb::FollowerRef { name: name.clone(), redeploys: flags.redeploy }).await?.into_inner(),
    };
    if flags.wait.detach { Ok(Exit::Done) } else { await_deploys(daemon, name, &flags.wait, &asked).await }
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

pub(in super::super) async fn unfollow(daemon: &Daemon, flags: &UnfollowFlags) -> anyhow::Result<Exit> {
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
    Ok(Exit::Done)
}
