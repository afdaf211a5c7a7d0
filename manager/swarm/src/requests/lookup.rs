//! Finds objects by user input (the argument `word`). The input is tried first as a full id, then
//! as a name, and then as an id prefix of at least four characters.

use skep_proto::model::id::{ID_PREFIX_MIN, prefix_range, to_text};
use skep_proto::model::{ApiToken, Node, NodeId, Object, ObjectId, ObjectKind, Service, ServiceId, Task};

use skep_manager_state::store::State;

/// Maximum number of ids listed in the error for an ambiguous name. More ids would not help the
/// user.
const NAMED_MAX: usize = 5;

/// The reason why no object was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The name or id that the user gave is empty.
    #[error("find a {kind}: its id or name is empty")]
    Empty {
        /// Kind of object.
        kind: &'static str,
    },
    /// No object has this id, name or id prefix.
    #[error("find {kind} {word:?}: there is none with this id, name or id prefix{}", length_advice(kind, word))]
    None {
        /// Kind of object.
        kind: &'static str,
        /// The name or id that the user gave.
        word: String,
    },
    /// Several objects match the name or id that the user gave.
    #[error("find {kind} {word:?}: it is ambiguous ({candidates}); use a full id")]
    Ambiguous {
        /// Kind of object.
        kind: &'static str,
        /// The name or id that the user gave.
        word: String,
        /// Some of the matching objects.
        candidates: String,
    },
}

/// Names the minimum length if a word looks like the beginning of an id. Stacks have only names.
fn length_advice(kind: &str, word: &str) -> String {
    let is_short_id = word.len() < ID_PREFIX_MIN && prefix_range(word).is_some_and(|(low, _)| low < u128::MAX);
    if is_short_id && kind != "stack" { format!(" of at least {ID_PREFIX_MIN} characters") } else { String::new() }
}

/// Returns the service with this id, name or id prefix.
///
/// # Errors
/// If no service matches, or if several match.
pub fn service<'a>(state: &'a State, word: &str) -> Result<&'a Service, LookupError> {
    service_among(state, word, |_| true)
}

/// Like [`service`], but as if only the services that meet a condition existed.
///
/// # Errors
/// If no service matches, or several do.
pub fn service_among<'a>(
    state: &'a State,
    word: &str,
    counts: impl Fn(&Service) -> bool,
) -> Result<&'a Service, LookupError> {
    let live = |service: &&Service| !service.removing && counts(service);
    let exact = word.parse::<ServiceId>().ok().and_then(|id| state.service(id)).map(AsRef::as_ref).filter(live);
    if let Some(found) = exact.or_else(|| state.service_by_name(word).map(AsRef::as_ref).filter(|it| counts(it))) {
        return Ok(found);
    }
    let all = state.services().map(AsRef::as_ref).filter(live);
    only_match("service", word, with_id_prefix(state, "service", word, all.map(|service| (service.id.bits(), service))))
}

/// Returns the node with this id, hostname or id prefix. If several nodes have this hostname, nodes
/// that have left the cluster are ignored.
///
/// # Errors
/// If no node matches, or if several match.
pub fn node<'a>(state: &'a State, word: &str) -> Result<&'a Node, LookupError> {
    if let Some(found) = word.parse::<NodeId>().ok().and_then(|id| state.node(id)) {
        return Ok(found);
    }
    let all = || state.nodes().map(|node| (node.id.bits(), node.as_ref()));
    let mut named: Vec<_> =
        all().filter(|(_, n): &(u128, &Node)| n.description.hostname.eq_ignore_ascii_case(word)).collect();
    if named.iter().any(|(_, node)| !node.has_left()) {
        named.retain(|(_, node)| !node.has_left());
    }
    if let [_, _, ..] = named[..] {
        let with_state = |(id, node): &(u128, &Node)| {
            format!("{} is {}", to_text(*id), format!("{:?}", node.status.state).to_lowercase())
        };
        let candidates = Vec::from_iter(named.iter().take(NAMED_MAX).map(with_state)).join(", ");
        return Err(LookupError::Ambiguous { kind: "node", word: word.to_owned(), candidates });
    }
    only_match("node", word, if named.is_empty() { with_id_prefix(state, "node", word, all()) } else { named })
}

/// Like [`node`], but a hostname first means a node that has left. Its machine may have joined again.
///
/// # Errors
/// If no node matches, or if several match.
pub fn node_to_remove<'a>(state: &'a State, word: &str) -> Result<&'a Node, LookupError> {
    let left = state.nodes().find(|node| node.has_left() && node.description.hostname.eq_ignore_ascii_case(word));
    left.map_or_else(|| node(state, word), |node| Ok(node))
}

/// Finds an object of the given kind, such as a config or a secret, by id, name or id prefix.
///
/// # Errors
/// If no object matches, or if several match.
pub fn object<'a>(state: &'a State, kind: ObjectKind, word: &str) -> Result<&'a Object, LookupError> {
    object_among(state, kind, word, |_| true)
}

/// Like [`object`], but as if only the objects that meet a condition existed.
///
/// # Errors
/// If no object matches, or several do.
pub fn object_among<'a>(
    state: &'a State,
    kind: ObjectKind,
    word: &str,
    counts: impl Fn(&Object) -> bool,
) -> Result<&'a Object, LookupError> {
    let exact = word.parse::<ObjectId>().ok().and_then(|id| state.object(kind, id));
    if let Some(found) = exact.into_iter().chain(state.object_by_name(kind, word)).find(|object| counts(object)) {
        return Ok(found);
    }
    let all = state.objects(kind).filter(|object| counts(object)).map(|object| (object.id.bits(), &**object));
    only_match(kind.word(), word, with_id_prefix(state, kind.word(), word, all))
}

/// Finds an API token.
///
/// # Errors
/// If no token matches, or several do.
pub fn api_token<'a>(state: &'a State, word: &str) -> Result<&'a ApiToken, LookupError> {
    let exact = word.parse().ok().and_then(|id| state.api_token(id));
    if let Some(found) = exact.or_else(|| state.api_tokens().find(|token| token.name.eq_ignore_ascii_case(word))) {
        return Ok(found);
    }
    let all = state.api_tokens().map(|token| (token.id.bits(), &**token));
    only_match("token", word, with_id_prefix(state, "token", word, all))
}

/// Returns the task with this id, name or id prefix.
///
/// # Errors
/// If no task matches, or if several match.
pub fn task<'a>(state: &'a State, word: &str) -> Result<&'a Task, LookupError> {
    task_among(state, word, |_| true)
}

/// Like [`task`], but as if only the tasks that meet a condition existed.
///
/// # Errors
/// If no task matches, or several do.
pub fn task_among<'a>(state: &'a State, word: &str, counts: impl Fn(&Task) -> bool) -> Result<&'a Task, LookupError> {
    if let Some(found) = state.task_by_name(word).filter(|task| counts(task)) {
        return Ok(found);
    }
    let all = state.tasks().filter(|task| counts(task)).map(|task| (task.id.bits(), task));
    only_match("task", word, with_id_prefix(state, "task", word, all))
}

/// Returns the objects whose id has this prefix. The iterator must be sorted by id.
fn with_id_prefix<'a, T>(
    state: &State,
    kind: &str,
    word: &str,
    all: impl Iterator<Item = (u128, &'a T)>,
) -> Vec<(u128, &'a T)> {
    let Some((low, high)) = prefix_range(word).filter(|_| word.len() >= ID_PREFIX_MIN) else { return Vec::new() };
    let found: Vec<_> = all.skip_while(|(id, _)| *id < low).take_while(|(id, _)| *id <= high).collect();
    if found.is_empty() || state.is_id_prefix(kind, word) { found } else { Vec::new() }
}

/// Returns the only object in the list, or an error if the list has none or several.
fn only_match<'a, T>(kind: &'static str, word: &str, found: Vec<(u128, &'a T)>) -> Result<&'a T, LookupError> {
    let word = word.to_owned();
    match found.as_slice() {
        _ if word.is_empty() => Err(LookupError::Empty { kind }),
        [] => Err(LookupError::None { kind, word }),
        [(_, found)] => Ok(found),
        many => {
            let named: Vec<String> = many.iter().take(NAMED_MAX).map(|(id, _)| to_text(*id)).collect();
            let more = if many.len() > NAMED_MAX { ", ..." } else { "" };
            Err(LookupError::Ambiguous { kind, word, candidates: format!("{}{more}", named.join(", ")) })
        }
    }
}

/// Returns the error for an object that was removed during the call.
pub fn not_found(kind: &'static str, id: &impl std::fmt::Display) -> LookupError {
    LookupError::None { kind, word: id.to_string() }
}

#[cfg(test)]
mod tests;
