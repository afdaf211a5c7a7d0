//! Applies the requests of users to a follower, and names its previews.

use prost::Message;
use skep_proto::model::{Allowance, Moment, NodeId, ServiceName};
use skep_proto::pb::{self, FollowState};

use super::FollowError;
use super::facts::is_replaced;
use super::steps::queue;
use crate::store::State;

/// Further followers, and larger settings, are refused.
const FOLLOWERS_MAX: usize = 200;
const SETTINGS_BYTES_MAX: usize = 256 << 10;

const PREVIEWS_DEFAULT: u32 = 10;
const PREVIEWS_MAX: u32 = 100;

/// Maximum length of the part of a name that stands for a branch. The rest must leave room for services.
const PART_LEN_MAX: usize = 24;

/// Returns the stack for a branch, or `None` if the branch does not match. The name is a valid label of a
/// host. It ends with a hash unless it spells the branch, so that similar branches get different stacks.
pub(super) fn stack_for(follower: &pb::Follower, branch: &str) -> Option<String> {
    let part = follower.spec().matched(branch)?;
    let lower = part.to_ascii_lowercase();
    let words: Vec<&str> = lower.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty()).collect();
    let plain = words.join("-");
    if plain == part && plain.len() <= PART_LEN_MAX {
        return Some(follower.name.replace('*', &plain));
    }
    let hash = format!("{:08x}", crc32fast::hash(branch.as_bytes()));
    let start = plain[..plain.len().min(PART_LEN_MAX - hash.len() - 1)].trim_end_matches('-');
    Some(follower.name.replace('*', format!("{start}-{hash}").trim_start_matches('-')))
}

/// Checks the settings. No message repeats the address, which may contain a login.
fn check(name: &str, spec: &pb::FollowSpec) -> Result<(), String> {
    let stars = [name, spec.branch.as_str()].map(|text| text.matches('*').count());
    let (scheme, rest) = spec.url.split_once("://").unwrap_or_default();
    let is_odd = |text: &str, signs: &str| text.contains(|it: char| it.is_control() || signs.contains(it));
    let problem = if stars != [0, 0] && stars != [1, 1] {
        "previews need one * in the stack and one in the branch, as in 'shop-*' 'URL#feature/*'"
    } else if ServiceName::new(name.replace('*', &"x".repeat(PART_LEN_MAX))).is_err() {
        "the name of a stack has up to 63 letters, digits, '-' and '_', and a * counts as 24 of them"
    } else if !["https", "http", "git"].contains(&scheme) || rest.is_empty() || is_odd(rest, " #?") {
        "write the address as https://HOST/PATH#BRANCH; SSH is not possible, but --secret id=GIT_AUTH_TOKEN is"
    } else if rest.split('/').next().is_some_and(|server| server.contains('@')) {
        "the address has a login, which lists would show; give it as --secret id=GIT_AUTH_TOKEN"
    } else if spec.branch.is_empty() || is_odd(&spec.branch, " :^~?[\\") {
        "the address names no valid branch; end it with #main, for example"
    } else if spec.compose_files.iter().chain([&spec.folder]).any(|path| path.starts_with('/') || path == "-") {
        "the folder and the Compose files are in the repository; write relative paths"
    } else if spec.max_previews > PREVIEWS_MAX {
        return Err(format!("a follower has at most {PREVIEWS_MAX} previews"));
    } else {
        let parse =
            |text: &String| text.parse::<Allowance>().map_err(|advice| format!("{text:?} is unknown; {advice}"));
        return spec.allowed.iter().try_for_each(|text| parse(text).map(drop));
    };
    Err(problem.to_owned())
}

/// Returns the follower that a request asks for. `node` is the manager that the user has called.
pub(super) fn follow(
    state: &State,
    request: &pb::FollowStackRequest,
    node: NodeId,
    now: Moment,
) -> Result<pb::Follower, FollowError> {
    let (name, mut spec) = (&request.name, request.spec.clone().unwrap_or_default());
    check(name, &spec).map_err(FollowError::Invalid)?;
    if request.encoded_len() > SETTINGS_BYTES_MAX {
        return Err(FollowError::Invalid(format!("its env files have more than {} KiB", SETTINGS_BYTES_MAX >> 10)));
    }
    if let Some((other, _)) = state.preview(name) {
        return Err(FollowError::Refused(format!("{name} is a preview of {}; choose another name", other.name)));
    }
    let mut follower = match state.follower(name) {
        Some(stored) => pb::Follower::clone(stored),
        None if state.followers().count() < FOLLOWERS_MAX => pb::Follower { name: name.clone(), ..Default::default() },
        None => return Err(FollowError::Refused(format!("the swarm has {FOLLOWERS_MAX} followers; remove one"))),
    };
    if (&follower.spec().url, &follower.spec().branch) != (&spec.url, &spec.branch) {
        // The next look would miss their branches, and remove them with their data.
        if let Some(preview) = follower.stacks.iter().find(|entry| !entry.preview_id.is_empty()) {
            return Err(FollowError::Refused(format!(
                "the preview {} is from {}; first run `skep stack rm --volumes` for each preview, or keep them with \
                 `skep stack unfollow '{name}'`",
                preview.stack,
                follower.spec().address()
            )));
        }
        (follower.stacks, follower.has_listed) = (Vec::new(), false);
    }
    if spec.max_previews == 0 {
        spec.max_previews = PREVIEWS_DEFAULT;
    }
    let secrets = request.secrets.clone().unwrap_or_default();
    let old = follower.secrets.take().unwrap_or_default();
    let deploys_again = pb::FollowSpec { max_previews: spec.max_previews, ..follower.spec().clone() } != spec
        || old.env_files != secrets.env_files
        || old.registry_logins != secrets.registry_logins;
    if deploys_again {
        (follower.generation, follower.token_id) = (now.0.max(follower.generation + 1), String::new());
        let is_wanted = |state| !matches!(state, FollowState::Dormant | FollowState::Removing);
        follower.stacks.iter_mut().filter(|entry| is_wanted(entry.state())).for_each(|entry| queue(state, entry));
    }
    if state.is_vacant(&follower) || !follower.error.is_empty() {
        follower.node = node.to_string();
    }
    (follower.spec, follower.secrets, follower.is_paused) = (Some(spec), Some(secrets), false);
    Ok(ask(state, follower, name))
}

/// Returns the follower of a stack or a preview, with a request for a look.
pub(super) fn look_now(state: &State, name: &str) -> Result<pb::Follower, FollowError> {
    let has_preview = |follower: &pb::Follower| follower.live_stacks().any(|entry| entry.stack == name);
    match state.follower(name).or_else(|| state.followers().find(|it| has_preview(it))) {
        None => Err(FollowError::Missing(name.to_owned())),
        Some(follower) if follower.is_paused => Err(FollowError::Refused(format!(
            "{name} is paused in a trial restore; to continue here, give its address and its settings again"
        ))),
        Some(follower) => Ok(ask(state, pb::Follower::clone(follower), name)),
    }
}

/// Asks for a look, and for another try of what has failed under this name.
fn ask(state: &State, mut follower: pb::Follower, name: &str) -> pb::Follower {
    let means_all = follower.name.eq_ignore_ascii_case(name);
    for entry in follower.stacks.iter_mut().filter(|entry| means_all || entry.stack == name) {
        match entry.state() {
            FollowState::Failed | FollowState::RolledBack if !is_replaced(state, entry) => queue(state, entry),
            _ => entry.retry_at = 0,
        }
    }
    follower.asked += 1;
    follower
}
