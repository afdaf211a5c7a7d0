//! Reads the followers, and describes them.

use anyhow::Context;
use serde_json::{Value, json};
use skep_proto::model::Moment;
use skep_proto::pb::followers_client::FollowersClient;
use skep_proto::pb::{self, FollowState};
use tonic::{Code, Status};

use crate::connect::Daemon;
use crate::format::units::ago;
use crate::output::now;

pub(super) async fn list(daemon: &Daemon) -> Result<Vec<pb::Follower>, Status> {
    let mut client = FollowersClient::new(daemon.channel()).max_decoding_message_size(usize::MAX);
    Ok(client.list_followers(pb::ListFollowersRequest {}).await?.into_inner().followers)
}

/// Returns the follower of a stack or a preview.
pub(super) async fn find(daemon: &Daemon, name: &str) -> anyhow::Result<pb::Follower> {
    let is_named =
        |it: &pb::Follower| it.name.eq_ignore_ascii_case(name) || it.live_stacks().any(|it| it.stack == name);
    list(daemon)
        .await?
        .into_iter()
        .find(is_named)
        .with_context(|| format!("find the follower {name}; see `skep stack ls`"))
}

/// Returns the followers that the user may see.
pub(crate) async fn followers(daemon: &Daemon) -> Result<Vec<pb::Follower>, Status> {
    match list(daemon).await {
        Err(status) if status.code() == Code::PermissionDenied => Ok(Vec::new()),
        listed => listed,
    }
}

/// Returns the settings of a follower, without secret values.
pub(super) fn settings(follower: &pb::Follower) -> String {
    let (spec, holdings) = (follower.spec(), follower.holdings.clone().unwrap_or_default());
    let env_file = |file: &pb::EnvFileSource| match file.name.as_str() {
        "" => "stored without its name".to_owned(),
        name => format!("{name} ({})", file.variables.join(", ")),
    };
    let yes = |is_set: bool| Vec::from_iter(is_set.then(|| "yes".to_owned()));
    let lines = |text: &str| text.lines().map(str::to_owned).collect();
    let table = [
        ("Follower", vec![follower.name.clone()]),
        ("Address", vec![spec.address()]),
        ("Compose file", spec.compose_files.clone()),
        ("Env file", holdings.env_files.iter().map(env_file).collect()),
        ("HTTP", lines(spec.http())),
        ("Profile", spec.profiles.clone()),
        ("Prune", yes(spec.prune)),
        ("Resolve image", lines(&spec.resolve_image)),
        ("Confine", Vec::from_iter(spec.confine.map(|is_set| if is_set { "yes" } else { "no" }.to_owned()))),
        ("Basic auth", lines(spec.basic_auth())),
        ("Forward auth", lines(spec.forward_auth())),
        ("Allow", spec.allowed.clone()),
        ("Wildcard", lines(spec.wildcard())),
        ("Token", yes(holdings.has_token)),
        ("Deploy key", lines(&holdings.deploy_key)),
        ("Server key", lines(&holdings.known_hosts)),
        ("Registry login", holdings.registries.clone()),
        ("Max previews", Vec::from_iter(follower.makes_previews().then(|| spec.max_previews.to_string()))),
        ("Built on", lines(&follower.manager)),
    ];
    let rows = table.iter().flat_map(|(title, values)| values.iter().map(move |value| (format!("{title}:"), value)));
    rows.map(|(title, value)| format!("{title:<16}{value}\n")).collect()
}

/// Returns each name that `stack ls` shows for a follower, with its fields.
pub(in super::super) fn rows(follower: &pb::Follower) -> Vec<(String, Value)> {
    let pattern = pb::FollowedStack {
        stack: follower.name.clone(),
        branch: follower.spec().branch.clone(),
        pause: follower.pauses.get(&follower.name).cloned(),
        ..Default::default()
    };
    let own = (follower.makes_previews() || follower.stacks.is_empty()).then_some(&pattern);
    let (waiting, placed): (Vec<_>, Vec<_>) = follower.live_stacks().partition(|it| it.state() == FollowState::NoRoom);
    let mut rows = Vec::from_iter(own.into_iter().chain(placed).map(|it| (it.stack.clone(), fields(follower, it))));
    if let Some((_, fields)) = rows.first_mut().filter(|_| !waiting.is_empty()) {
        fields["Deploy"] = json!(format!("{} waiting for room", waiting.len()));
    }
    rows
}

/// Returns the fields of a stack in a list. They are empty for the default values.
pub(in super::super) fn fields(follower: &pb::Follower, entry: &pb::FollowedStack) -> Value {
    let look = match follower.looked_at {
        _ if follower.is_paused => "paused".to_owned(),
        0 => String::new(),
        at if follower.error.is_empty() => ago(now().since(Moment(at))),
        at => format!("{}, failed", ago(now().since(Moment(at)))),
    };
    let state = match &entry.wait {
        Some(wait) => format!("{}; {}", entry.state_text(), wait.describe(&entry.stack, now()).0),
        None if !entry.commit.is_empty() || entry.state() == FollowState::Removing => entry.state_text(),
        None => if entry.pause.is_some() { "paused" } else { "" }.to_owned(),
    };
    json!({
        "Repository": follower.spec().url,
        "Branch": entry.branch,
        "Commit": entry.newest_commit(),
        "Author": entry.newest_author(),
        "Runs": entry.running_commit,
        "Deploy": state,
        "LastLook": look,
        "Log": if follower.error.is_empty() { &entry.log } else { &follower.error },
    })
}

/// Returns the sentence below the history of a stack that follows a branch.
pub(in super::super) fn summary(followers: &[pb::Follower], stack: &str) -> Option<String> {
    let (_, fields) = followers.iter().flat_map(rows).find(|(name, _)| name == stack)?;
    let [url, branch, commit, state, look] =
        ["Repository", "Branch", "Commit", "Deploy", "LastLook"].map(|key| fields[key].as_str().unwrap_or_default());
    Some(format!("The stack follows {url}#{branch}. Last look: {look}. Commit {commit}: {state}."))
}
