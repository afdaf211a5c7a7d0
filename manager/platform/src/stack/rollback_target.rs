//! Chooses the revision for a rollback that names none: the one before the last release.
//!
//! Restarts, scaling and changes by hand are no releases. Where the last event leaves a doubt about what a user wants to
//! undo, the rollback is refused with the command for the likely revision.

use skep_manager_swarm::updates::is_same_release;
use skep_proto::model::ServiceSpec;
use skep_proto::model::stack::StackContent;
use skep_proto::model::stack::recorded_specs;
use skep_proto::pb::{self, StackOrigin, StackState};

use super::objects::labels_change;
use crate::releases::changed_data;
use skep_manager_state::store::{Change, State};

/// The label of a stack's object with the number of the revision after which a deploy has failed before it began.
const FAILED_AFTER_LABEL: &str = "skep.deploy-failed-after";

/// Why a rollback needs a revision.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RollbackDoubt {
    #[error("its last deploy has failed before it changed anything")]
    RefusedDeploy,
    #[error("its last deploy has failed")]
    FailedDeploy,
    #[error("its last deploy has failed, and is rolled back already")]
    UndoneDeploy,
    #[error("its last release is rolled back already")]
    Repeated,
    #[error("{0}")]
    OtherData(String),
}

/// The revision before the last release, and why it may not be meant.
pub(super) struct DefaultTarget<'a> {
    pub(super) revision: Option<&'a pb::StackRevision>,
    pub(super) doubt: Option<RollbackDoubt>,
}

fn specs_of(revision: &pb::StackRevision) -> Vec<ServiceSpec> {
    recorded_specs(revision).into_iter().filter_map(|spec| spec.try_into().ok()).collect()
}

fn has_same_release(one: &pb::StackRevision, other: &pb::StackRevision) -> bool {
    let (one, other) = (specs_of(one), specs_of(other));
    one.len() == other.len() && one.iter().zip(&other).all(|(one, other)| is_same_release(one, other))
}

/// Describes the data that a return to this revision would exchange.
pub(super) fn other_data(state: &State, revision: &pb::StackRevision) -> Option<String> {
    specs_of(revision).iter().find_map(|spec| changed_data(&state.service_by_name(spec.name.as_str())?.spec, spec))
}

/// Returns the revision to which a stack with this history returns.
pub(super) fn default_target<'a>(state: &State, name: &str, stack: &'a StackContent) -> DefaultTarget<'a> {
    let Some(newest) = stack.revisions.last() else { return DefaultTarget { revision: None, doubt: None } };
    let (mut before, mut is_rolled_back, mut revision) = (u64::MAX, false, None);
    for it in stack.revisions.iter().rev() {
        if it.number > before {
            continue;
        }
        if has_same_release(it, newest) {
            is_rolled_back |= it.origin() == StackOrigin::Rollback;
            // A rollback has left the revisions after its target.
            before = if it.restores > 0 { it.restores } else { before };
        } else if it.shown_state() == StackState::Completed {
            revision = Some(it);
            break;
        }
    }
    let labels = state.stack(name).map(|(object, _)| &object.spec.labels);
    let doubt = if labels.and_then(|it| it.get(FAILED_AFTER_LABEL)) == Some(&newest.number.to_string()) {
        Some(RollbackDoubt::RefusedDeploy)
    } else if stack.is_automatic_rollback() {
        Some(RollbackDoubt::UndoneDeploy)
    } else if is_rolled_back {
        Some(RollbackDoubt::Repeated)
    } else if newest.shown_state() == StackState::Failed {
        Some(RollbackDoubt::FailedDeploy)
    } else {
        revision.and_then(|it| other_data(state, it)).map(RollbackDoubt::OtherData)
    };
    DefaultTarget { revision, doubt }
}

/// Returns the change that notes whether the last deploy of a stack has failed before it began, if that is news.
#[must_use]
pub fn note_failed_deploy(state: &State, name: &str, has_failed: bool) -> Option<Change> {
    let (object, stack) = state.stack(name)?;
    let mut labels = object.spec.labels.clone();
    match stack.revisions.last().filter(|_| has_failed) {
        Some(newest) => labels.insert(FAILED_AFTER_LABEL.to_owned(), newest.number.to_string()),
        None => labels.remove(FAILED_AFTER_LABEL),
    };
    (labels != object.spec.labels).then(|| labels_change(object, labels))
}
