//! Reads and changes single variables in the stored env files of a follower.
//!
//! The files stay the only store, and a change replaces a line in its place. So a variable reaches each service that
//! names its file, and each later line that uses it. Only the command of the follower evaluates the values.

use std::collections::BTreeMap;

use skep_common::text::decode;
use skep_proto::model::Moment;
use skep_proto::model::follow::quoted_name;
use skep_proto::model::stored_variables::statements;
use skep_proto::pb;

use super::FollowError;
use super::facts::released_at;
use skep_manager_state::store::State;

/// The name of the project's env file, for which all stored files count.
const DEFAULT_FILE: &str = ".env";

/// Beyond this number of recorded changes, those of dropped variables are forgotten.
const CHANGES_MAX: usize = 1_000;

/// Returns the line that gives a variable exactly this value.
fn line(name: &str, value: &str) -> String {
    if value.chars().all(|it| it.is_ascii_alphanumeric() || "_-+.,:/@=%".contains(it)) {
        return format!("{name}={value}\n");
    }
    let escapes = [("\\", "\\\\"), ("\"", "\\\""), ("$", "\\$"), ("\n", "\\n"), ("\r", "\\r")];
    format!("{name}=\"{}\"\n", escapes.iter().fold(value.to_owned(), |text, (sign, escape)| text.replace(sign, escape)))
}

/// Returns the names that an env file sets.
pub(super) fn names_in(file: &[u8]) -> Vec<String> {
    let mut names = Vec::from_iter(statements(&decode(file).lossy).map(|it| it.name.to_owned()));
    names.retain(|name| !name.is_empty());
    names.sort();
    names.dedup();
    names
}

/// Returns all that decides the value of each variable: its lines, and what they take from the user's shell.
fn definitions(secrets: &pb::FollowerSecrets) -> BTreeMap<String, Vec<String>> {
    let mut all = BTreeMap::<String, Vec<String>>::new();
    for file in &secrets.env_files {
        for statement in statements(&decode(file).lossy).filter(|it| !it.name.is_empty()) {
            let shell = secrets.env_sources.iter().flat_map(|source| &source.shell);
            let used = shell.filter(|(name, _)| statement.text.contains(*name)).map(|(_, value)| value.clone());
            all.entry(statement.name.to_owned()).or_default().extend(used.chain([statement.value.to_owned()]));
        }
    }
    all
}

/// Returns the variables in which two followers differ.
pub(super) fn differences(old: &pb::Follower, new: &pb::Follower) -> pb::VariableNames {
    let [old, new] = [old, new].map(|it| it.secrets.as_ref().map(definitions).unwrap_or_default());
    let differs = |name: &&String| old.get(*name).is_some_and(|before| *before != new[*name]);
    pb::VariableNames {
        added: new.keys().filter(|name| !old.contains_key(*name)).cloned().collect(),
        changed: new.keys().filter(differs).cloned().collect(),
        dropped: old.keys().filter(|name| !new.contains_key(*name)).cloned().collect(),
    }
}

/// Replaces each line of a variable. Returns whether there was one.
fn replace(secrets: &mut pb::FollowerSecrets, name: &str, new: &str) -> bool {
    let mut is_found = false;
    for file in &mut secrets.env_files {
        let text = decode(file).lossy;
        if statements(&text).any(|it| it.name == name) {
            *file = String::from_iter(statements(&text).map(|it| if it.name == name { new } else { it.text })).into();
            is_found = true;
        }
    }
    secrets.env_sources.iter_mut().for_each(|source| _ = source.shell.remove(name));
    is_found
}

/// Adds the line of a new variable to the only file, or else to the default one. It comes first, so that all lines can use it.
fn insert(secrets: &mut pb::FollowerSecrets, line: &str) {
    let default = secrets.env_sources.iter().position(|it| it.name == DEFAULT_FILE);
    if let Some(place) = default.or((secrets.env_files.len() == 1).then_some(0)) {
        secrets.env_files[place] = format!("{line}{}", decode(&secrets.env_files[place]).lossy).into();
    } else {
        secrets.env_sources.resize(secrets.env_files.len(), pb::EnvFileSource::default());
        secrets.env_sources.insert(0, pb::EnvFileSource { name: DEFAULT_FILE.to_owned(), ..Default::default() });
        secrets.env_files.insert(0, line.into());
    }
}

/// Applies a request to the stored files. No error repeats a value, or a name that may be one.
pub(super) fn edit(secrets: &mut pb::FollowerSecrets, request: &pb::UpdateVariablesRequest) -> Result<(), FollowError> {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|it| it.is_alphanumeric() || "_.-[]".contains(it));
    let refuse = |why: String| Err(FollowError::Variables(why));
    if !request.set.keys().chain(&request.unset).all(|name| is_name(name)) {
        return refuse("a name has only letters, digits and the signs _ . -; write one such as STRIPE_KEY".to_owned());
    }
    for name in &request.unset {
        if !replace(secrets, name, "") {
            return refuse(format!("{name} is not stored; see `skep stack env ls {}`", quoted_name(&request.name)));
        }
    }
    for (name, value) in &request.set {
        if value.contains('\0') {
            return refuse(format!("the value of {name} has a zero byte, which no variable can hold; encode it"));
        }
        if !replace(secrets, name, &line(name, value)) {
            insert(secrets, &line(name, value));
        }
    }
    Ok(())
}

/// Records who has changed the variables of a stored follower, and returns their names.
pub(super) fn record(state: &State, follower: &mut pb::Follower, author: &str, now: Moment) -> pb::VariableNames {
    let Some(stored) = state.follower(&follower.name) else { return pb::VariableNames::default() };
    let names = differences(stored, follower);
    if follower.variable_changes.len() > CHANGES_MAX {
        let known = follower.secrets.as_ref().map(definitions).unwrap_or_default();
        follower.variable_changes.retain(|name, _| known.contains_key(name));
    }
    let change = pb::VariableChange { author: author.to_owned(), at: now.0 };
    follower.variable_changes.extend(names.all().map(|name| (name.clone(), change.clone())));
    names
}

/// Returns the variables that have changed after a time.
pub(super) fn changed_after(follower: &pb::Follower, at: u64) -> Vec<String> {
    follower.variable_changes.iter().filter(|(_, change)| change.at > at).map(|(name, _)| name.clone()).collect()
}

/// Returns the variables whose last change is in no completed release of a stack.
pub(super) fn unreleased(state: &State, follower: &pb::Follower, stack: &str) -> Vec<String> {
    changed_after(follower, released_at(state, stack))
}
