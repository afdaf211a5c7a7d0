//! Completes the short id prefixes that a person types, in calls that only read.
//!
//! A client must ask for this. Otherwise, a program that reads an object by name and then changes it by
//! id could change another object. The other filters run afterwards, and so see the full id.

use skep_proto::convert::object_kind;
use skep_proto::model::id::{ID_PREFIX_MIN, prefix_range, to_text};
use skep_proto::pb;

use super::scope::{Decision, Filter, Passage, Scope, edited};

/// Returns the filter for the requests of an RPC, if it has one.
pub(super) fn filter(path: &str) -> Option<Filter> {
    macro_rules! filter {
        ($message:ident, $edit:expr) => {
            Some(|scope, bytes| edited::<pb::$message>(scope, bytes, $edit))
        };
    }
    match path.strip_prefix("/skep.v1.Control/")? {
        "GetService" | "GetServiceHistory" => filter!(RefRequest, |scope, it| services(scope, [&mut it.r#ref])),
        "ListServices" => filter!(ListServicesRequest, |scope, it| services(scope, &mut it.refs)),
        "GetNode" => filter!(RefRequest, |scope, it| nodes(scope, [&mut it.r#ref])),
        "ListNodes" => filter!(ListNodesRequest, |scope, it| nodes(scope, &mut it.refs)),
        "GetTask" => filter!(RefRequest, |scope, it| tasks(scope, [&mut it.r#ref])),
        "ListTasks" => {
            filter!(ListTasksRequest, |scope, it| services(scope, &mut it.services).and(nodes(scope, &mut it.nodes)))
        }
        "ServiceLogs" => {
            filter!(ServiceLogsRequest, |scope, it| services(scope, &mut it.refs).and(tasks(scope, &mut it.refs)))
        }
        "GetObject" => filter!(ObjectRequest, object),
        _ => None,
    }
}

/// Maximum number of words in a list that are completed, because each search reads all ids.
const WORDS_MAX: usize = 64;

/// Replaces each short word that is no name with the only id that begins with it.
fn complete<'w, I: Iterator<Item = u128>>(
    words: impl IntoIterator<Item = &'w mut String>,
    is_name: impl Fn(&str) -> bool,
    ids: impl Fn() -> I,
) -> Passage {
    for word in words.into_iter().take(WORDS_MAX).filter(|word| word.len() < ID_PREFIX_MIN && !is_name(word)) {
        let Some((low, high)) = prefix_range(word) else { continue };
        let mut found = ids().filter(|id| (low..=high).contains(id));
        if let (Some(id), None) = (found.next(), found.next()) {
            *word = to_text(id);
        }
    }
    Passage::Edited
}

/// Returns whether a word is the name of a service that the caller can find.
fn is_service(scope: &Scope<'_>, word: &str) -> bool {
    scope.state.service_by_name(word).is_some_and(|it| !scope.finds_only_its_own() || scope.owns_service(&it.spec))
}

fn services<'w>(scope: &Scope<'_>, words: impl IntoIterator<Item = &'w mut String>) -> Decision {
    let visible = || scope.state.services().filter(|it| !it.removing && scope.owns_service(&it.spec));
    Ok(complete(words, |word| is_service(scope, word), || visible().map(|it| it.id.bits())))
}

fn tasks<'w>(scope: &Scope<'_>, words: impl IntoIterator<Item = &'w mut String>) -> Decision {
    let visible = || scope.state.services().filter(|it| scope.owns_service(&it.spec));
    let ids = || visible().flat_map(|it| scope.state.tasks_of(it.id)).map(|task| task.id.bits());
    Ok(complete(words, |word| is_service(scope, word), ids))
}

fn nodes<'w>(scope: &Scope<'_>, words: impl IntoIterator<Item = &'w mut String>) -> Decision {
    let is_name = |word: &str| scope.state.nodes().any(|node| node.description.hostname.eq_ignore_ascii_case(word));
    Ok(complete(words, is_name, || scope.state.nodes().map(|node| node.id.bits())))
}

fn object(scope: &Scope<'_>, request: &mut pb::ObjectRequest) -> Decision {
    let Ok(kind) = object_kind(request.kind) else { return Ok(Passage::Unchanged) };
    let ids = || scope.state.objects(kind).filter(|it| scope.require_object(&it.spec).is_ok()).map(|it| it.id.bits());
    let is_name = |word: &str| {
        scope
            .state
            .object_by_name(kind, word)
            .is_some_and(|it| !scope.finds_only_its_own() || scope.sees_object(&it.spec))
    };
    Ok(complete([&mut request.r#ref], is_name, ids))
}
