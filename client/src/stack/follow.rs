//! The `stack follow` and `stack unfollow` commands, and the followers in lists.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use serde_json::{Value, json};
use skep_proto::model::{Allowance, Moment};
use skep_proto::pb::followers_client::FollowersClient;
use skep_proto::pb::{self, FollowState};
use skep_wire::registry::registry_name;
use tokio::time::{sleep, sleep_until};
use tonic::{Code, Status};

use crate::build::{parse_secret, read_secret};
use crate::connect::Daemon;
use crate::error::{self, CommandError, timed_out, usage};
use crate::exit::Exit;
use crate::format::progress::Screen;
use crate::format::units::ago;
use crate::login::stored_credentials;
use crate::output::{draw_progress, now, print, print_to_stderr, progress_output};
use crate::wait::{WaitFlags, retry_after_delay};

const POLL_PERIOD: Duration = Duration::from_millis(200);

/// Flags of `stack follow`.
#[derive(Args, Clone, Debug)]
pub(crate) struct FollowFlags {
    /// Compose file in the repository; later files override earlier ones (default: compose.yaml)
    #[arg(short = 'c', long = "compose-file", value_name = "FILE", value_delimiter = ',', requires = "address")]
    files: Vec<String>,
    /// File on this machine with the values of variables; it is stored, and overrides .env of the repository
    #[arg(long = "env-file", value_name = "FILE", requires = "address")]
    env_files: Vec<PathBuf>,
    /// Add the services of this profile
    #[arg(long = "profile", value_name = "PROFILE", requires = "address")]
    profiles: Vec<String>,
    /// Remove the services that are no longer in the files
    #[arg(long, requires = "address")]
    prune: bool,
    /// Let services use something outside of their stack, such as domain=HOST, as in `skep token create`
    #[arg(long, value_name = "EXCEPTION", value_delimiter = ',', requires = "address")]
    allow: Vec<Allowance>,
    /// Token for a private repository, with the id GIT_AUTH_TOKEN or GIT_AUTH_HEADER
    #[arg(long, value_name = "id=ID[,src=FILE|,env=NAME]", requires = "address")]
    secret: Option<String>,
    /// Store your login for this registry, for the images of the services
    #[arg(long, value_name = "REGISTRY", requires = "address")]
    registry_auth: Vec<String>,
    /// Maximum number of previews (default: 10)
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..), requires = "address")]
    max_previews: Option<u32>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Name of the stack; with a *, each matching branch gets a preview
    #[arg(value_name = "STACK")]
    stack: String,
    /// The repository and its branch; without it, the follower looks now
    #[arg(value_name = "URL#BRANCH[:FOLDER]")]
    address: Option<String>,
}

/// Flags of `stack unfollow`.
#[derive(Args, Clone, Debug)]
pub(crate) struct UnfollowFlags {
    /// Name of the stack, as in `stack follow`
    #[arg(value_name = "STACK")]
    stack: String,
}

impl FollowFlags {
    fn spec(&self, address: &str) -> pb::FollowSpec {
        let (url, fragment) = address.split_once('#').unwrap_or((address, ""));
        let (branch, folder) = fragment.split_once(':').unwrap_or((fragment, ""));
        pb::FollowSpec {
            url: url.to_owned(),
            branch: branch.trim_start_matches("refs/heads/").to_owned(),
            folder: folder.to_owned(),
            compose_files: self.files.clone(),
            profiles: self.profiles.clone(),
            prune: self.prune,
            allowed: self.allow.iter().map(ToString::to_string).collect(),
            max_previews: self.max_previews.unwrap_or(0),
        }
    }

    fn secrets(&self) -> anyhow::Result<pb::FollowerSecrets> {
        let mut secrets = pb::FollowerSecrets::default();
        for path in &self.env_files {
            secrets.env_files.push(fs::read(path).with_context(|| format!("read {}", path.display()))?);
        }
        if let Some((id, source)) = self.secret.as_deref().map(parse_secret).transpose()? {
            let place = match id.as_str() {
                "GIT_AUTH_TOKEN" => &mut secrets.git_token,
                "GIT_AUTH_HEADER" => &mut secrets.git_header,
                _ => {
                    return Err(usage(
                        "failed to use --secret: write id=GIT_AUTH_TOKEN, and give others in --env-file",
                    ));
                }
            };
            String::from_utf8_lossy(&read_secret(&id, &source)?).trim().clone_into(place);
        }
        for server in &self.registry_auth {
            let registry = registry_name(server)?;
            let pb::RegistryCredentials { username, password, identity_token } = stored_credentials(&registry)?
                .with_context(|| format!("find your login for {registry}; run `skep login {registry}`"))?;
            secrets.registry_logins.insert(registry, pb::RegistryLogin { username, password, identity_token });
        }
        Ok(secrets)
    }

    /// Returns the stacks of a follower that the command names.
    fn named<'a>(&self, follower: &'a pb::Follower) -> Vec<&'a pb::FollowedStack> {
        let means_all = follower.name.eq_ignore_ascii_case(&self.stack);
        follower.stacks.iter().filter(|entry| means_all || entry.stack == self.stack).collect()
    }
}

async fn list(daemon: &Daemon) -> Result<Vec<pb::Follower>, Status> {
    let mut client = FollowersClient::new(daemon.channel()).max_decoding_message_size(usize::MAX);
    Ok(client.list_followers(pb::ListFollowersRequest {}).await?.into_inner().followers)
}

/// Returns the followers that the user may see.
pub(super) async fn followers(daemon: &Daemon) -> Result<Vec<pb::Follower>, Status> {
    match list(daemon).await {
        // An older version does not have the call, and gives no token the right to it.
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => Ok(Vec::new()),
        listed => listed,
    }
}

pub(super) async fn follow(daemon: &Daemon, flags: &FollowFlags) -> anyhow::Result<Exit> {
    let (mut client, name) = (FollowersClient::new(daemon.channel()), flags.stack.clone());
    let asked = match &flags.address {
        Some(address) => {
            let (spec, secrets) = (Some(flags.spec(address)), Some(flags.secrets()?));
            client.follow_stack(pb::FollowStackRequest { name, spec, secrets }).await?.into_inner()
        }
        None => client.look_now(pb::FollowerRef { name }).await?.into_inner(),
    };
    if flags.wait.detach {
        return Ok(Exit::Done);
    }
    let follower = tokio::select! {
        follower = await_answer(daemon, flags, &asked) => follower?,
        () = sleep_until(flags.wait.deadline()) => {
            let name = &flags.stack;
            return Err(timed_out(format!("failed to wait for stack {name}: the time is over; its follower continues")));
        }
        _ = tokio::signal::ctrl_c() => {
            print("Operation continuing in background.\nUse `skep stack ls` to check progress.\n")?;
            return Ok(Exit::Failed);
        }
    };
    if !follower.error.is_empty() {
        let message = format!("{}; the follower keeps looking until `skep stack unfollow`", follower.error);
        return Err(CommandError { exit: Exit::Failed, message }.into());
    }
    let entries = flags.named(&follower);
    for entry in entries.iter().filter(|it| !flags.wait.quiet && it.exit_code == 0 && it.ended_at >= asked.at) {
        print(&format!("{}\n", entry.log))?;
    }
    let is_pattern = flags.stack.contains('*');
    let is_ending = |entry: &pb::FollowedStack| matches!(entry.state(), FollowState::Dormant | FollowState::Removing);
    let (waiting, judged): (Vec<_>, Vec<_>) = entries
        .into_iter()
        .filter(|entry| !is_pattern || entry.has_failed() || !is_ending(entry))
        .partition(|entry| is_pattern && entry.state() == FollowState::NoRoom);
    if !waiting.is_empty() {
        let branches = Vec::from_iter(waiting.iter().map(|entry| entry.branch.as_str())).join(", ");
        print_to_stderr(&format!("WARNING: these branches wait for room, which --max-previews gives: {branches}"))?;
    }
    if judged.is_empty() && !is_pattern {
        bail!("deploy stack {}: its branch is gone", flags.stack);
    }
    error::all(judged.into_iter().filter_map(failure).collect()).map(|()| Exit::Done)
}

/// Shows the stacks of a follower until it has ended a look, and the deploys that the look causes.
async fn await_answer(daemon: &Daemon, flags: &FollowFlags, asked: &pb::AskedLook) -> anyhow::Result<pb::Follower> {
    let (mut screen, mut tries) = (Screen::new(progress_output()), 0);
    loop {
        let found = match list(daemon).await {
            Ok(all) => all.into_iter().find(|follower| follower.name == asked.follower),
            Err(status) => {
                retry_after_delay(&mut tries, status).await?;
                continue;
            }
        };
        let follower = found.with_context(|| format!("wait for stack {}: its follower was removed", flags.stack))?;
        let is_answered = follower.answered >= asked.number;
        // A newer commit may have arrived since the answer.
        let is_busy = |it: &&pb::FollowedStack| matches!(it.state(), FollowState::Waiting | FollowState::Deploying);
        let is_over = is_answered && (!follower.error.is_empty() || !flags.named(&follower).iter().any(is_busy));
        let mut lines = Vec::from_iter(flags.named(&follower).into_iter().filter_map(progress_line));
        if is_over && lines.is_empty() && follower.error.is_empty() {
            lines.push(format!("{}: no branch has a recent commit", flags.stack));
        }
        if !flags.wait.quiet {
            draw_progress(&mut screen, &lines)?;
        }
        if is_over {
            return Ok(follower);
        }
        tries = 0;
        sleep(POLL_PERIOD).await;
    }
}

fn progress_line(entry: &pb::FollowedStack) -> Option<String> {
    let pb::FollowedStack { stack, author, subject, .. } = entry;
    let commit =
        if author.is_empty() { String::new() } else { format!(" {} ({author}: {subject})", entry.short_commit()) };
    (entry.state() != FollowState::Dormant).then(|| format!("{stack}: {}{commit}", entry.state_text()))
}

/// Returns the error for a stack that does not run the head of its branch.
fn failure(entry: &pb::FollowedStack) -> Option<anyhow::Error> {
    let (stack, commit) = (&entry.stack, entry.short_commit());
    let exit = match entry.exit_code {
        3 => Exit::RolledBack,
        4 => Exit::TimedOut,
        _ => Exit::Failed,
    };
    match entry.state() {
        _ if entry.has_failed() => {
            // Each line gets this prefix again.
            let lines: Vec<&str> = entry.log.lines().map(|line| line.trim_start_matches("skep: ")).collect();
            Some(CommandError { exit, message: lines.join("\n") }.into())
        }
        FollowState::Deployed => None,
        FollowState::Replaced if entry.exit_code == 0 => {
            let message = format!(
                "commit {commit} was deployed, but a user has changed stack {stack} after it, and this stays until \
                 the next commit; see `skep stack history {stack}`"
            );
            Some(CommandError { exit, message }.into())
        }
        FollowState::Replaced => Some(anyhow!(
            "deploy commit {commit} of stack {stack}: a user has changed the stack after it, and this stays until the \
             next commit; see `skep stack history {stack}`"
        )),
        _ => Some(anyhow!("deploy commit {commit} of stack {stack}: its state is \"{}\"", entry.state_text())),
    }
}

pub(super) async fn unfollow(daemon: &Daemon, flags: &UnfollowFlags) -> anyhow::Result<Exit> {
    let request = pb::FollowerRef { name: flags.stack.clone() };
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

/// Returns each name that `stack ls` shows for a follower, with its fields.
pub(super) fn rows(follower: &pb::Follower) -> Vec<(String, Value)> {
    let pattern = pb::FollowedStack {
        stack: follower.name.clone(),
        branch: follower.spec().branch.clone(),
        ..Default::default()
    };
    let own = (follower.makes_previews() || follower.stacks.is_empty()).then_some(&pattern);
    own.into_iter().chain(follower.live_stacks()).map(|it| (it.stack.clone(), fields(follower, it))).collect()
}

/// Returns the fields of a stack in a list. They are empty for the default values.
pub(super) fn fields(follower: &pb::Follower, entry: &pb::FollowedStack) -> Value {
    let look = match follower.looked_at {
        _ if follower.is_paused => "paused".to_owned(),
        0 => String::new(),
        at if follower.error.is_empty() => ago(now().since(Moment(at))),
        at => format!("{}, failed", ago(now().since(Moment(at)))),
    };
    let is_known = !entry.commit.is_empty() || entry.state() == FollowState::Removing;
    json!({
        "Repository": follower.spec().url,
        "Branch": entry.branch,
        "Commit": entry.short_commit(),
        "Author": entry.author,
        "Deploy": if is_known { entry.state_text() } else { "" },
        "LastLook": look,
        "Log": if follower.error.is_empty() { &entry.log } else { &follower.error },
    })
}

/// Returns the sentence below the history of a stack that follows a branch.
pub(super) fn summary(followers: &[pb::Follower], stack: &str) -> Option<String> {
    let (_, fields) = followers.iter().flat_map(rows).find(|(name, _)| name == stack)?;
    let [url, branch, commit, state, look] =
        ["Repository", "Branch", "Commit", "Deploy", "LastLook"].map(|key| fields[key].as_str().unwrap_or_default());
    Some(format!("The stack follows {url}#{branch}. Last look: {look}. Commit {commit}: {state}."))
}
