//! Applies the requests of users to a follower, and names its previews.

use prost::Message;
use skep_proto::model::follow::{RepositoryAddress, follow_command, quoted_name};
use skep_proto::model::route::is_public_wildcard;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Allowance, Moment, NodeId, ServiceName};
use skep_proto::pb::{self, FollowState};

use super::facts::{is_replaced, newest_revision};
use super::pause::{NewSettings, queue_head, release_settings};
use super::steps::queue;
use super::{FollowError, login, pause, variables};
use skep_manager_state::store::State;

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

/// Returns the address for git that an address from a browser means, if the two differ.
fn corrected(spec: &pb::FollowSpec) -> Option<String> {
    let url = spec.url.split('?').next().filter(|url| url.starts_with("http"))?;
    // These are the pages of GitLab, Gitea, GitHub and Bitbucket. They follow an owner and a repository.
    let page = ["/-/tree/", "/src/branch/", "/tree/", "/src/"].into_iter().find_map(|mark| {
        let (repository, rest) = url.split_once(mark)?;
        let is_page = spec.branch.is_empty() && !rest.contains(".git") && repository.matches('/').count() >= 3;
        is_page.then_some((repository, rest.trim_end_matches('/')))
    });
    match page {
        Some((repository, rest)) => Some(format!("{repository}#{}", rest.replacen('/', ":", 1))),
        None if url == spec.url => None,
        None => Some(format!("{url}{}", spec.address()[spec.url.len()..].trim_end_matches('#'))),
    }
}

/// Checks the address. No message repeats one with a login.
fn check_address(spec: &pb::FollowSpec, secrets: &pb::FollowerSecrets) -> Result<(), String> {
    let address = RepositoryAddress::parse(&spec.url).filter(|it| ["https", "http", "git", "ssh"].contains(&it.scheme));
    let form = "write the address as https://HOST/PATH#BRANCH or git@HOST:PATH#BRANCH";
    let address = address.ok_or(form)?;
    // A user without a token is probably the token.
    let needs_user = spec.uses_ssh() || !secrets.git_token.is_empty();
    if address.user.contains(':') || !(address.user.is_empty() || needs_user) {
        return Err("the address has a login, which lists would show; give it as --secret id=GIT_AUTH_TOKEN, and \
                    leave at most the user in the address"
            .to_owned());
    }
    if let Some(address) = corrected(spec) {
        return Err(format!("this is the address of a page; write '{address}'"));
    }
    if spec.url.contains(|it: char| it.is_control() || " #?".contains(it)) { Err(form.to_owned()) } else { Ok(()) }
}

/// Checks the other settings.
fn check(name: &str, spec: &pb::FollowSpec) -> Result<(), String> {
    let stars = [name, spec.branch.as_str()].map(|text| text.matches('*').count());
    let is_odd = |text: &str, signs: &str| text.contains(|it: char| it.is_control() || signs.contains(it));
    let problem = if !matches!(stars, [0, 0 | 1] | [1, 1]) {
        "previews need one * in the stack and one in the branch, as in 'shop-*' 'URL#feature/*'"
    } else if ServiceName::new(name.replace('*', &"x".repeat(PART_LEN_MAX))).is_err() {
        "the name of a stack has up to 63 letters, digits, '-' and '_', and a * counts as 24 of them"
    } else if !["", "always", "changed", "never"].contains(&spec.resolve_image.as_str()) {
        "images are resolved always, if changed, or never"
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

/// Returns all settings that a follower has after an update.
#[must_use]
pub fn merged(stored: &pb::Follower, update: &pb::UpdateFollowerRequest) -> pb::FollowStackRequest {
    fn replace<T: Default + PartialEq>(old: &mut T, new: T) {
        if new != T::default() {
            *old = new;
        }
    }
    let (name, new, given) =
        (update.name.clone(), update.spec.clone().unwrap_or_default(), update.secrets.clone().unwrap_or_default());
    if !new.url.is_empty() {
        return pb::FollowStackRequest { name, spec: Some(new), secrets: Some(given) };
    }
    let (mut spec, mut secrets) = (stored.spec().clone(), stored.secrets.clone().unwrap_or_default());
    replace(&mut spec.compose_files, new.compose_files);
    replace(&mut spec.profiles, new.profiles);
    replace(&mut spec.prune, new.prune);
    replace(&mut spec.max_previews, new.max_previews);
    replace(&mut spec.resolve_image, new.resolve_image);
    replace(&mut spec.confine, new.confine);
    replace(&mut spec.basic_auth, new.basic_auth);
    replace(&mut spec.forward_auth, new.forward_auth);
    replace(&mut spec.wildcard, new.wildcard);
    replace(&mut spec.http, new.http);
    spec.allowed.extend(new.allowed.into_iter().filter(|it| !stored.spec().allowed.contains(it)));
    secrets.registry_logins.extend(given.registry_logins);
    replace(&mut secrets.known_hosts, given.known_hosts);
    if !(given.git_token.is_empty() && given.git_header.is_empty()) {
        (secrets.git_token, secrets.git_header) = (given.git_token, given.git_header);
    }
    let place = |new: &pb::EnvFileSource| {
        let mut namesakes = secrets.env_sources.iter().enumerate().filter(|(_, old)| old.name == new.name);
        namesakes.next().filter(|_| namesakes.next().is_none()).map(|(place, _)| place)
    };
    match given.env_sources.iter().map(place).collect::<Option<Vec<_>>>() {
        Some(places) if places.len() == given.env_files.len() => {
            for (place, (file, source)) in places.into_iter().zip(given.env_files.into_iter().zip(given.env_sources)) {
                (secrets.env_files[place], secrets.env_sources[place]) = (file, source);
            }
        }
        _ => (secrets.env_files, secrets.env_sources) = (given.env_files, given.env_sources),
    }
    pb::FollowStackRequest { name, spec: Some(spec), secrets: Some(secrets) }
}

/// Returns the follower after an update. Refuses to drop the only copy of its variables.
pub(super) fn update(
    state: &State,
    update: &pb::UpdateFollowerRequest,
    node: NodeId,
    now: Moment,
) -> Result<pb::Follower, FollowError> {
    let has_address = update.spec.as_ref().is_some_and(|spec| !spec.url.is_empty());
    let stored = match state.follower(&update.name) {
        Some(stored) => pb::Follower::clone(stored),
        None if has_address => pb::Follower::default(),
        None => return Err(missing(state, &update.name)),
    };
    let mut request = merged(&stored, update);
    // The daemon asks the server for the default branch after the dry run.
    if let Some(spec) = request.spec.as_mut().filter(|it| update.dry_run && it.branch.is_empty()) {
        check_address(spec, &request.secrets.clone().unwrap_or_default()).map_err(FollowError::Invalid)?;
        "HEAD".clone_into(&mut spec.branch);
    }
    let follower = follow(state, &request, node, now)?;
    let dropped = variables::differences(&stored, &follower).dropped;
    let (what, flag) = if !dropped.is_empty() {
        (
            format!("the variables {}, of which the swarm may have the only copy", dropped.join(", ")),
            "--env-file with each one",
        )
    } else if follower.spec().compose_files.len() < stored.spec().compose_files.len() {
        ("a Compose file".to_owned(), "-c for each file")
    } else {
        return Ok(follower);
    };
    if update.force {
        return Ok(follower);
    }
    let (command, way) = (
        follow_command(&stored.name),
        if has_address { ", leave out the address to change single settings" } else { "" },
    );
    Err(FollowError::Refused(format!(
        "the command would drop {what}; give {flag} that `{command} --show` lists{way}, or add --force"
    )))
}

/// Returns the error for a name that no follower has.
pub(super) fn missing(state: &State, name: &str) -> FollowError {
    match state.followers().find(|it| it.live_stacks().any(|entry| entry.stack == name)) {
        Some(follower) => FollowError::Preview { stack: name.to_owned(), follower: follower.name.clone() },
        None => FollowError::Missing(name.to_owned()),
    }
}

/// Returns the follower that a request asks for. `node` is the manager that the user has called.
pub(super) fn follow(
    state: &State,
    request: &pb::FollowStackRequest,
    node: NodeId,
    now: Moment,
) -> Result<pb::Follower, FollowError> {
    let (name, mut spec) = (&request.name, request.spec.clone().unwrap_or_default());
    let secrets = request.secrets.clone().unwrap_or_default();
    check_address(&spec, &secrets).and_then(|()| check(name, &spec)).map_err(FollowError::Invalid)?;
    if ![0, secrets.env_files.len()].contains(&secrets.env_sources.len()) {
        return Err(FollowError::Invalid("give a source for each env file, or none".to_owned()));
    }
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
    keep_protection(state, &follower, &mut spec)?;
    allow_wildcard(state, &follower, &mut spec)?;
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
        // Another address of the same stack must not bring back a release that was rolled back.
        let kept = follower.stacks.pop().filter(|_| !follower.makes_previews()).map(|entry| {
            let (stack, branch) = (entry.stack, spec.branch.clone());
            let base_revision = newest_revision(state, &stack);
            pb::FollowedStack { stack, branch, base_revision, release: entry.release, ..Default::default() }
        });
        (follower.stacks, follower.has_listed) = (Vec::from_iter(kept), false);
    }
    if spec.max_previews == 0 {
        spec.max_previews = PREVIEWS_DEFAULT;
    }
    let old = follower.secrets.take().unwrap_or_default();
    let (max_previews, wildcard) = (spec.max_previews, spec.wildcard.clone());
    let is_configured = pb::FollowSpec { max_previews, wildcard, ..follower.spec().clone() } != spec
        || old.registry_logins != secrets.registry_logins;
    if is_configured {
        deploy_again(state, &mut follower, name, NewSettings::Others, now);
    } else if old.env_files != secrets.env_files || old.env_sources != secrets.env_sources {
        deploy_again(state, &mut follower, name, NewSettings::Variables, now);
    }
    if state.is_vacant(&follower) || !follower.error.is_empty() {
        follower.node = node.to_string();
    }
    (follower.spec, follower.secrets, follower.is_paused) = (Some(spec), Some(secrets), false);
    Ok(ask(state, follower, name))
}

/// Ends the running steps of a follower, and releases its settings.
fn deploy_again(state: &State, follower: &mut pb::Follower, name: &str, new: NewSettings, now: Moment) {
    follower.generation = now.0.max(follower.generation + 1);
    if new == NewSettings::Others {
        follower.configured_at = now.0;
    }
    release_settings(state, follower, name, new);
}

/// Returns the follower after a change of single variables.
pub(super) fn set_variables(
    state: &State,
    request: &pb::UpdateVariablesRequest,
    now: Moment,
) -> Result<pb::Follower, FollowError> {
    let (name, mut follower) = (&request.name, named(state, &request.name)?);
    if !(follower.name.eq_ignore_ascii_case(name) || (request.set.is_empty() && request.unset.is_empty())) {
        let follower = quoted_name(&follower.name);
        return Err(FollowError::Variables(format!("all previews have the same ones; write {follower} for {name}")));
    }
    let secrets = follower.secrets.get_or_insert_default();
    variables::edit(secrets, request)?;
    if secrets.encoded_len() > SETTINGS_BYTES_MAX {
        let limit = SETTINGS_BYTES_MAX >> 10;
        return Err(FollowError::Variables(format!("they would have more than {limit} KiB; use a secret for a file")));
    }
    deploy_again(state, &mut follower, name, NewSettings::Variables, now);
    Ok(ask(state, follower, name))
}

/// Checks the wildcard of a follower, and lets its stacks use the names below it.
fn allow_wildcard(state: &State, follower: &pb::Follower, spec: &mut pb::FollowSpec) -> Result<(), FollowError> {
    let Some(text) = spec.wildcard.take().filter(|text| !text.is_empty()) else { return Ok(()) };
    match format!("domain={text}").parse() {
        Ok(Allowance::Domain(wildcard)) if is_public_wildcard(&wildcard) => {
            let is_own = |stack: &str| follower.stacks.iter().any(|it| it.stack == stack);
            let mut others = state.routes().filter(|(service, _)| !stack_of(&service.spec.labels).is_some_and(is_own));
            if let Some((service, _)) = others.find(|(_, route)| route.hosts().any(|host| host == wildcard)) {
                return Err(FollowError::Refused(format!(
                    "service {} has a route for {wildcard}; remove it, because the follower orders the certificate itself",
                    service.spec.name
                )));
            }
            let allowance = Allowance::Domain(wildcard.clone()).to_string();
            if !spec.allowed.contains(&allowance) {
                spec.allowed.push(allowance);
            }
            spec.wildcard = Some(wildcard);
            Ok(())
        }
        _ => {
            Err(FollowError::Invalid("--wildcard needs a public name; write it as '*.preview.example.com'".to_owned()))
        }
    }
}

/// Completes the settings that protect the swarm and the stacks. No omitted flag takes them back.
fn keep_protection(state: &State, stored: &pb::Follower, spec: &mut pb::FollowSpec) -> Result<(), FollowError> {
    let is_new = stored.spec.is_none();
    // The previews of `shop_*` would have the names of the images and volumes of `shop`.
    if is_new && stored.name.contains("_*") {
        let name = stored.name.replace("_*", "-*");
        return Err(FollowError::Invalid(format!("names with _ before the * belong to another stack; write '{name}'")));
    }
    // A stack that runs keeps its state, and a problem says how to confine it.
    let runs_unconfined = state.services_of_stack(&stored.name).any(|it| !it.removing && !it.spec.task.is_confined());
    spec.confine = spec.confine.or(stored.spec().confine).or((is_new && !runs_unconfined).then_some(true));
    spec.basic_auth = spec.basic_auth.take().or_else(|| stored.spec().basic_auth.clone());
    spec.forward_auth = spec.forward_auth.take().or_else(|| stored.spec().forward_auth.clone());
    spec.wildcard = spec.wildcard.take().or_else(|| stored.spec().wildcard.clone());
    spec.http = spec.http.take().or_else(|| stored.spec().http.clone());
    login::check(state, spec, &stored.name).map_err(FollowError::Refused)
}

/// Returns the follower of a stack or a preview, unless it belongs to a trial restore.
pub(super) fn named(state: &State, name: &str) -> Result<pb::Follower, FollowError> {
    let found =
        state.follower(name).or_else(|| state.followers().find(|it| it.live_stacks().any(|it| it.stack == *name)));
    let found = found.or_else(|| state.followers().find(|it| it.stacks.iter().any(|it| it.stack == *name)));
    let follower = pb::Follower::clone(found.ok_or_else(|| FollowError::Missing(name.to_owned()))?);
    if follower.is_paused {
        return Err(FollowError::Refused(format!(
            "{name} is paused in a trial restore; to continue here, give its address and its settings again"
        )));
    }
    Ok(follower)
}

/// Returns the follower of a stack or a preview, with a request for a look.
pub(super) fn look_now(state: &State, wanted: &pb::FollowerRef, now: Moment) -> Result<pb::Follower, FollowError> {
    let (name, mut follower) = (&wanted.name, named(state, &wanted.name)?);
    if wanted.redeploys {
        pause::resume(state, &mut follower, name, now)?;
    }
    let means_all = follower.name.eq_ignore_ascii_case(name);
    for entry in follower.stacks.iter_mut().filter(|entry| means_all || entry.stack == *name) {
        match entry.state() {
            FollowState::Dormant if !means_all => {
                entry.changed_at = now.0;
                queue(state, entry);
            }
            FollowState::Dormant | FollowState::Removing => {}
            FollowState::Deploying if entry.head.is_none() => {}
            _ if wanted.redeploys => queue_head(state, entry),
            _ => {}
        }
    }
    Ok(ask(state, follower, name))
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
