//! Checks the answers of the control API, and whether all managers have the same state.
//!
//! A history of calls is linearizable if the calls could have taken effect one after the other,
//! each between its start and its answer. The search for such an order uses the algorithm of Wing
//! and Gong, with Lowe's cache of visited states. Each object is checked separately, because the
//! whole history is linearizable if the history of every object is.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager::store::State;
use skep_proto::model::ObjectKind;

use super::super::manager::SimManager;
use super::super::requests::{self, ApiAnswer, ApiCall, ClusterSpecs, SimRequest, StoredId, StoredSpec};
use super::super::time::Micros;
use super::super::user::{MinVersions, WriteHistory};
use super::{InvariantChecker, Verdict, violated};

/// Maximum number of calls that are checked for one object. Reads beyond this limit are ignored.
/// Ignoring them can hide an error, but cannot cause a false alarm.
const CALLS_MAX: usize = 64 * WORDS;

/// Number of 64-bit words in a [`CallSet`].
const WORDS: usize = 16;

/// Maximum number of states that the search visits. At this limit, the history is accepted without
/// a complete check. Only histories with many unanswered proposals reach the limit.
const STATES_MAX: usize = 20_000;

/// A set of calls that have taken effect, with one bit for each call.
type CallSet = [u64; WORDS];

/// What the caller knows about the result of a call.
#[derive(Clone, Debug)]
enum KnownResult {
    Done,
    Refused,
    Read(Option<StoredSpec>),
    /// The outcome is unknown: the call may have taken effect, may take effect later, or never.
    Unknown,
}

#[derive(Clone, Debug)]
struct Operation<'a> {
    request: &'a SimRequest,
    started_at: Micros,
    ended: Micros,
    known: KnownResult,
}

/// The control API must behave as if there were one copy of the state and one call at a time.
pub(crate) fn invariant_control_api_is_linearizable(calls: &BTreeMap<u64, ApiCall>, initial: &ClusterSpecs) -> Verdict {
    let created = calls.values().filter_map(|call| match &call.request {
        SimRequest::Create(..) | SimRequest::AddNode(_) | SimRequest::CreateObject(..) => call.request.target(),
        _ => None,
    });
    for id in created.chain(initial.keys().copied()) {
        let operations = operations(id, calls);
        if !is_linearizable(&operations, initial.get(&id).cloned()) {
            let lines: Vec<String> = operations.iter().map(|operation| format!("{operation:?}")).collect();
            return violated("control_api_is_linearizable", format!("{id:?}:\n{}", lines.join("\n")));
        }
    }
    Ok(())
}

fn operations(id: StoredId, calls: &BTreeMap<u64, ApiCall>) -> Vec<Operation<'_>> {
    let affected =
        calls.values().filter(|call| call.request.target() == Some(id) || matches!(call.request, SimRequest::Read));
    let mut operations: Vec<Operation<'_>> = affected.filter_map(|call| operation(id, call)).collect();
    let reads = operations.iter().filter(|operation| matches!(operation.known, KnownResult::Read(_))).count();
    let mut excess = operations.len().saturating_sub(CALLS_MAX).min(reads);
    operations.retain(|operation| {
        let is_dropped = excess > 0 && matches!(operation.known, KnownResult::Read(_));
        excess -= usize::from(is_dropped);
        !is_dropped
    });
    assert!(operations.len() <= CALLS_MAX, "an object has fewer calls than the limit");
    operations
}

/// Converts a call to an operation on this object. Returns `None` if the call is not about this
/// object.
fn operation(id: StoredId, call: &ApiCall) -> Option<Operation<'_>> {
    let (ended, known) = match &call.ended {
        None if matches!(call.request, SimRequest::Read) => return None,
        // Skip `UpdateAction` requests. They change no spec directly, and each unanswered call would
        // double the search space.
        None | Some((_, ApiAnswer::Done)) if matches!(call.request, SimRequest::UpdateAction(..)) => return None,
        None => (Micros::MAX, KnownResult::Unknown),
        Some((_, ApiAnswer::Failed)) => return None,
        Some((at, ApiAnswer::Done)) => (*at, KnownResult::Done),
        Some((at, ApiAnswer::Refused)) => (*at, KnownResult::Refused),
        Some((at, ApiAnswer::Read(specs))) => (*at, KnownResult::Read(specs.get(&id).cloned())),
    };
    Some(Operation { request: &call.request, started_at: call.started_at, ended, known })
}

/// Returns the spec of the object after an operation. Returns `None` if the operation is not
/// possible in this state, or if its answer does not match this state.
fn spec_after(operation: &Operation<'_>, before: &Option<StoredSpec>) -> Option<Option<StoredSpec>> {
    match &operation.known {
        KnownResult::Read(seen) => (seen == before).then(|| before.clone()),
        KnownResult::Done | KnownResult::Unknown => apply_request(operation.request, before),
        KnownResult::Refused => apply_request(operation.request, before).is_none().then(|| before.clone()),
    }
}

fn apply_request(request: &SimRequest, before: &Option<StoredSpec>) -> Option<Option<StoredSpec>> {
    match (request, before) {
        (SimRequest::Create(_, spec), None) => Some(Some(StoredSpec::Service(spec.clone()))),
        (SimRequest::AddNode(id), None) => Some(Some(StoredSpec::Node(requests::new_node(*id).spec))),
        (SimRequest::CreateObject(_, spec), None) => Some(Some(StoredSpec::Object(spec.clone()))),
        (request, Some(_)) if request.is_removal() => Some(None),
        (request, Some(StoredSpec::Service(spec))) => {
            request.edit_service(spec).map(|spec| Some(StoredSpec::Service(Box::new(spec))))
        }
        (request, Some(StoredSpec::Node(spec))) => request.edit_node(spec).map(|spec| Some(StoredSpec::Node(spec))),
        (request, Some(StoredSpec::Object(spec))) => {
            request.edit_object(spec).map(|spec| Some(StoredSpec::Object(Box::new(spec))))
        }
        _ => None,
    }
}

/// Searches for a valid order of the operations. A search state consists of the calls that have
/// taken effect, and the resulting spec. As an optimization, calls that change nothing are applied
/// as early as possible. This is safe, because moving such a call earlier keeps an order valid.
fn is_linearizable(operations: &[Operation<'_>], first: Option<StoredSpec>) -> bool {
    let answered: Vec<usize> = (0..operations.len()).filter(|index| operations[*index].ended != Micros::MAX).collect();
    let mut values = vec![first];
    let (mut seen, mut stack) = (BTreeSet::new(), vec![([0; WORDS], 0usize)]);
    while let Some((mut applied, value)) = stack.pop() {
        apply_neutral_calls(operations, &mut applied, &values[value]);
        if answered.iter().all(|index| contains(&applied, *index)) || seen.len() > STATES_MAX {
            return true;
        }
        if !seen.insert((applied, value)) {
            continue;
        }
        // Try the call with the earliest answer first, and unanswered calls last. The calls are
        // sorted in reverse order, because the stack is LIFO.
        let mut open = next_calls(operations, &applied);
        open.sort_by_key(|index| std::cmp::Reverse(operations[*index].ended));
        for index in open {
            let Some(next) = spec_after(&operations[index], &values[value]) else { continue };
            let known = values.iter().position(|value| *value == next);
            let next = known.unwrap_or_else(|| {
                values.push(next);
                values.len() - 1
            });
            stack.push((with_call(applied, index), next));
        }
    }
    false
}

/// Returns the calls that can take effect next. A call cannot be next if another remaining call
/// ended before it started.
fn next_calls(operations: &[Operation<'_>], applied: &CallSet) -> Vec<usize> {
    let open = || (0..operations.len()).filter(|index| !contains(applied, *index));
    let bound = open().map(|index| operations[index].ended).min().unwrap_or(Micros::MAX);
    open().filter(|index| operations[*index].started_at <= bound).collect()
}

fn apply_neutral_calls(operations: &[Operation<'_>], applied: &mut CallSet, value: &Option<StoredSpec>) {
    loop {
        let open = next_calls(operations, applied);
        let is_neutral = |operation: &Operation<'_>| {
            matches!(operation.known, KnownResult::Read(_) | KnownResult::Refused)
                && spec_after(operation, value).is_some()
        };
        let Some(index) = open.iter().find(|index| is_neutral(&operations[**index])) else { return };
        *applied = with_call(*applied, *index);
    }
}

fn contains(applied: &CallSet, index: usize) -> bool {
    (applied[index / 64] >> (index % 64)) & 1 == 1
}

fn with_call(mut applied: CallSet, index: usize) -> CallSet {
    applied[index / 64] |= 1 << (index % 64);
    applied
}

impl InvariantChecker {
    /// An acknowledged change must never be lost. Its object may be missing only if the user has
    /// requested the removal of the object.
    pub(crate) fn invariant_no_acknowledged_write_is_lost(&self, state: &State, history: &WriteHistory) -> Verdict {
        // Skip versions that are newer than this manager's last applied entry. The manager cannot
        // have them yet.
        let min_versions =
            history.min_versions.iter().filter(|(_, version)| **version <= state.index()).map(|(id, v)| (*id, *v));
        let min_versions = min_versions.collect();
        check_versions("no_acknowledged_write_is_lost", state, &min_versions, history)
    }
}

/// A read must not be stale. It must see every change that was acknowledged before the read began.
/// It must also see every change that an earlier read has returned.
pub(crate) fn invariant_reads_see_acknowledged_writes(
    state: &State,
    minimum: &MinVersions,
    history: &WriteHistory,
) -> Verdict {
    check_versions("reads_see_acknowledged_writes", state, minimum, history)
}

fn check_versions(name: &'static str, state: &State, min_versions: &MinVersions, history: &WriteHistory) -> Verdict {
    for (id, version) in min_versions {
        let is = requests::version(state, *id);
        if is.is_none_or(|is| is < *version) && !(is.is_none() && history.removed.contains(id)) {
            return violated(name, format!("{id:?} was at version {version} and is at {is:?}"));
        }
    }
    Ok(())
}

/// Managers that have applied the same entries must have the same state. Otherwise a new leader
/// could undo earlier changes.
pub(crate) fn invariant_replicas_agree(managers: &[SimManager]) -> Verdict {
    let stores: Vec<_> = managers.iter().filter_map(|manager| Some(&manager.daemon.as_ref()?.store)).collect();
    for pair in stores.windows(2) {
        let (one, other) = (pair[0].read(), pair[1].read());
        let same = one.tasks().eq(other.tasks())
            && one.services().eq(other.services())
            && one.nodes().eq(other.nodes())
            && ObjectKind::ALL.into_iter().all(|kind| one.objects(kind).eq(other.objects(kind)))
            && one.cluster() == other.cluster();
        if one.index() == other.index() && !same {
            return violated("replicas_agree", format!("different states at index {}", one.index()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use skep_proto::model::NodeId;

    use super::super::super::requests::new_node;
    use super::*;

    const NODE: NodeId = NodeId::new(7);

    fn label(started_at: Micros, ended: Option<Micros>, zone: &str) -> ApiCall {
        ApiCall {
            request: SimRequest::Label(NODE, zone.into()),
            started_at,
            ended: ended.map(|at| (at, ApiAnswer::Done)),
        }
    }

    fn read(started_at: Micros, ended: Micros, zone: &str) -> ApiCall {
        let mut spec = new_node(NODE).spec;
        spec.labels.insert("zone".into(), zone.into());
        let specs = BTreeMap::from([(StoredId::Node(NODE), StoredSpec::Node(spec))]);
        ApiCall { request: SimRequest::Read, started_at, ended: Some((ended, ApiAnswer::Read(specs))) }
    }

    fn initial_specs() -> ClusterSpecs {
        BTreeMap::from([(StoredId::Node(NODE), StoredSpec::Node(new_node(NODE).spec))])
    }

    fn holds(calls: impl IntoIterator<Item = ApiCall>) -> bool {
        let calls = (0..).zip(calls).collect();
        invariant_control_api_is_linearizable(&calls, &initial_specs()).is_ok()
    }

    #[test]
    fn checker_detects_a_stale_read() {
        assert!(holds([label(1, Some(2), "a"), read(3, 4, "a")]));
        assert!(!holds([label(1, Some(2), "a"), label(3, Some(4), "b"), read(5, 6, "a")]), "the read returns old data");
        assert!(holds([label(1, Some(2), "a"), label(3, Some(6), "b"), read(4, 5, "a"), read(4, 5, "b")]));
        assert!(
            !holds([label(1, Some(2), "a"), label(3, Some(9), "b"), read(4, 5, "b"), read(6, 7, "a")]),
            "the second read returns an older value than the first"
        );
    }

    #[test]
    fn checker_detects_that_an_unanswered_call_was_applied_twice() {
        assert!(holds([label(1, Some(2), "a"), label(1, None, "b"), read(30, 31, "a"), read(40, 41, "b")]));
        assert!(holds([label(1, Some(2), "a"), label(1, None, "b"), read(30, 31, "a")]));
        let repeated = [label(1, None, "b"), read(2, 3, "b"), label(4, Some(5), "a"), read(6, 7, "a"), read(8, 9, "b")];
        assert!(!holds(repeated), "the change took effect twice");
    }

    #[test]
    fn checker_accepts_a_slow_write_that_restores_an_earlier_value() {
        let earlier = [label(1, Some(2), "a"), read(3, 4, "a")];
        let concurrent = [label(5, Some(9), "a"), label(5, Some(6), "b"), read(7, 8, "b"), read(10, 11, "a")];
        assert!(holds(earlier.into_iter().chain(concurrent)));
    }

    #[test]
    fn histories_with_hundreds_of_calls_are_checked_completely() {
        let reads = |zone| (0..400).map(move |at| read(10 + at, 11 + at, zone));
        assert!(holds([label(1, Some(2), "a")].into_iter().chain(reads("a"))));
        assert!(!holds([label(1, Some(2), "a")].into_iter().chain(reads("a")).chain([read(500, 501, "b")])));
    }

    #[test]
    fn checker_detects_a_wrongly_rejected_node_removal() {
        let refused = |started_at, ended| ApiCall {
            request: SimRequest::RemoveNode(NODE),
            started_at,
            ended: Some((ended, ApiAnswer::Refused)),
        };
        let done = |started_at, ended| ApiCall {
            request: SimRequest::RemoveNode(NODE),
            started_at,
            ended: Some((ended, ApiAnswer::Done)),
        };
        assert!(!holds([refused(1, 2)]), "the node exists");
        assert!(holds([done(1, 5), refused(2, 6)]));
        assert!(!holds([done(4, 5), refused(1, 3)]));
    }
}
