//! Stacks: groups of services, networks, secrets and configs that are deployed together.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;

use sha2::{Digest, Sha256};

use super::id::ServiceId;
use crate::pb;

/// The label that contains the stack name of a service or object. *Source:* Docker.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";

/// The service label that contains the image name as written in the Compose file. *Source:* Docker.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";

/// The label that marks a job as the `pre_start` step of a service. The job runs once. The label
/// value is the service name.
pub const PRE_START_LABEL: &str = "skep.stack.pre-start-of";

/// The service label with the time without requests after which a stack sleeps. Each service with a
/// route must have it.
pub const SLEEP_LABEL: &str = "skep.sleep";

/// The service label with the time after which the leader recovers the data of a stack from a lost node.
pub const RECOVER_LABEL: &str = "skep.recover-after";

/// The values that [`RECOVER_LABEL`] takes, for messages.
pub const RECOVER_FORM: &str = "a time from 30s to 24h, such as 5m";

/// The service label for `pull_policy: always`. With it, a known database follows its tag, too.
pub const PULL_POLICY_LABEL: &str = "skep.pull-policy";

/// Maximum number of revisions in the history of a stack. Older ones are dropped.
pub const REVISIONS_MAX: usize = 10;

/// Maximum size of the history of a stack in bytes. Older revisions are dropped, but the newest
/// completed revision stays, because a rollback needs it.
pub const HISTORY_BYTES_MAX: usize = 2 << 20;

/// The kind of a step that only warns of data.
pub const DATA_STEP: &str = "data";

/// Returns the id under which a stack remembers that its users have seen a notice.
#[must_use]
pub fn notice_id(text: &str) -> u64 {
    Sha256::digest(text).iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// Returns the stack name from the label [`NAMESPACE_LABEL`].
#[must_use]
pub fn stack_of(labels: &BTreeMap<String, String>) -> Option<&str> {
    labels.get(NAMESPACE_LABEL).map(String::as_str)
}

/// Parses a value of [`RECOVER_LABEL`].
#[must_use]
pub fn parse_recover_after(text: &str) -> Option<Duration> {
    let allowed = Duration::from_secs(30)..=super::disconnect::STOP_AFTER_MAX;
    skep_common::duration::parse(text).filter(|time| allowed.contains(time))
}

/// Parses a value of [`SLEEP_LABEL`]. The result is zero for "never", and `None` for an invalid value.
#[must_use]
pub fn parse_sleep(text: &str) -> Option<Duration> {
    let time = if text.is_empty() { Duration::ZERO } else { skep_common::duration::parse(text)? };
    (time.is_zero() || time >= Duration::from_secs(1)).then_some(time)
}

/// Returns whether the image name in the Compose file (`written`) refers to the image of the
/// existing service (`stored`). The names can differ, because the `docker` command adds the default
/// tag and a digest. `labels` are the labels of the existing service.
#[must_use]
pub fn is_same_image_name(labels: &BTreeMap<String, String>, stored: &str, written: &str) -> bool {
    // The digest in `stored` was resolved for the image name of the last deploy. So strip the
    // digest only if the Compose file still has that name. If the name has changed, the digest may
    // come from an earlier version of the file.
    let was_written = labels.get(IMAGE_LABEL).is_some_and(|label| label == written);
    let name = stored.split_once('@').filter(|_| was_written).map_or(stored, |(name, _)| name);
    stored == written || name == written || name.strip_suffix(":latest") == Some(written)
}

/// The history of a stack, and the state of its newest deploy. The specs in the history stay
/// encoded, because only a rollback reads them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StackContent {
    /// The revisions, oldest first.
    pub revisions: Vec<pb::StackRevision>,
    /// The remaining work for the newest revision.
    pub rollout: pb::StackRollout,
}

// `Eq` is valid, because the messages contain no floating-point numbers.
impl Eq for StackContent {}

/// Returns the specs of a revision, or none if they cannot be read.
#[must_use]
pub fn recorded_specs(revision: &pb::StackRevision) -> Vec<pb::ServiceSpec> {
    pb::StackSnapshot::decode(revision.snapshot.clone()).unwrap_or_default().services
}

impl StackContent {
    /// Returns the approximate size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.revisions.iter().map(Message::encoded_len).sum::<usize>() + self.rollout.encoded_len()
    }

    /// Returns the state of the newest revision.
    #[must_use]
    pub fn state(&self) -> Option<pb::StackState> {
        self.revisions.last().map(pb::StackRevision::state)
    }

    /// Returns whether the newest revision may still complete.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.state(), Some(pb::StackState::Deploying | pb::StackState::Failed))
    }

    /// Returns whether the newest revision is a rollback.
    #[must_use]
    pub fn is_rollback(&self) -> bool {
        self.revisions.last().is_some_and(|newest| newest.origin() == pb::StackOrigin::Rollback)
    }

    /// Returns whether the newest revision undoes a deploy that has failed.
    #[must_use]
    pub fn is_automatic_rollback(&self) -> bool {
        self.is_rollback()
            && self.revisions.iter().nth_back(1).is_some_and(|it| it.state() == pb::StackState::RolledBack)
    }

    /// Returns the newest completed revision before the current one.
    #[must_use]
    pub fn rollback_target(&self) -> Option<&pb::StackRevision> {
        self.revisions.iter().rev().skip(1).find(|revision| revision.state() == pb::StackState::Completed)
    }

    /// Returns the revision to which a rollback returns. It is [`Self::rollback_target`], unless a
    /// later deploy has interrupted a rollback to another completed revision.
    #[must_use]
    pub fn last_wanted(&self) -> Option<&pb::StackRevision> {
        self.revisions.iter().rev().skip(1).find_map(|it| {
            let is_interrupted = it.state() == pb::StackState::Replaced && it.restores != 0;
            let number = if is_interrupted { it.restores } else { it.number };
            // If the history has dropped the target, the rollback itself still has its specs.
            let Some(target) = self.revisions.iter().find(|other| other.number == number) else { return Some(it) };
            (target.state() == pb::StackState::Completed).then_some(target)
        })
    }

    /// Returns the dependencies of a service, if the service is still waiting for them.
    #[must_use]
    pub fn dependencies_of(&self, service: ServiceId) -> Option<&[pb::Dependency]> {
        let id = service.to_bytes();
        self.rollout.waiting.iter().find(|waiting| waiting.id == id).map(|waiting| &waiting.dependencies[..])
    }

    /// Returns the dependencies that the update or the removal of a service is still waiting for.
    #[must_use]
    pub fn jobs_before_update_of(&self, service: ServiceId) -> Option<&[pb::Dependency]> {
        let id = service.to_bytes();
        self.rollout.deferred.iter().find(|waiting| waiting.id == id).map(|waiting| &waiting.dependencies[..])
    }

    /// Drops the oldest revisions until the history is within its limits.
    pub fn trim(&mut self) {
        let needed = [self.revisions.last(), self.rollback_target()].map(|revision| revision.map(|kept| kept.number));
        while self.revisions.len() > REVISIONS_MAX || self.bytes() > HISTORY_BYTES_MAX {
            let oldest = self.revisions.iter().position(|revision| !needed.contains(&Some(revision.number)));
            let Some(oldest) = oldest else { return };
            self.revisions.remove(oldest);
        }
    }

    /// Returns the content to send to clients. It omits the specs, the volume nodes and the
    /// dependencies that are stored in each revision.
    #[must_use]
    pub fn without_snapshots(&self) -> pb::StackContent {
        let mut content = pb::StackContent::from(self);
        for revision in &mut content.revisions {
            revision.snapshot.clear();
            revision.removed_volumes.clear();
            revision.dependencies.clear();
        }
        content
    }
}

impl From<pb::StackContent> for StackContent {
    fn from(content: pb::StackContent) -> Self {
        Self { revisions: content.revisions, rollout: content.rollout.unwrap_or_default() }
    }
}

impl From<&StackContent> for pb::StackContent {
    fn from(content: &StackContent) -> Self {
        Self { revisions: content.revisions.clone(), rollout: Some(content.rollout.clone()) }
    }
}

impl pb::StackRevision {
    /// Returns the state of the revision.
    #[must_use]
    pub fn state(&self) -> pb::StackState {
        self.outcome.as_ref().map(pb::StackOutcome::state).unwrap_or_default()
    }

    /// Returns the state that a history shows. A completed revision has failed if a wait for it has failed.
    #[must_use]
    pub fn shown_state(&self) -> pb::StackState {
        match self.state() {
            pb::StackState::Completed if !self.message().is_empty() => pb::StackState::Failed,
            state => state,
        }
    }

    /// Returns the reason why the revision has failed, or an empty string.
    #[must_use]
    pub fn message(&self) -> &str {
        self.outcome.as_ref().map_or("", |outcome| &outcome.message)
    }
}

impl pb::StackProgress {
    /// Returns the state of the stack from which a deploy begins.
    #[must_use]
    pub fn base(&self) -> pb::StackBase {
        let mut base = pb::StackBase::default();
        for service in &self.services {
            if let Some(progress) = service.progress.as_ref().filter(|progress| !progress.removing) {
                base.spec_versions.insert(service.name.clone(), progress.spec_version);
            }
        }
        // A history without services is left from `docker stack rm`.
        let newest = self.stack.as_ref().and_then(|stack| stack.revisions.last());
        if let Some(newest) =
            newest.filter(|it| !base.spec_versions.is_empty() && it.state() != pb::StackState::RolledBack)
        {
            base.revision = newest.number;
            base.created_at = newest.created_at;
            // The managers still change the services of an unfinished revision.
            if newest.state() != pb::StackState::Completed {
                base.spec_versions.clear();
            }
        }
        base
    }
}

impl pb::StackService {
    /// Returns the name of the service.
    #[must_use]
    pub fn name(&self) -> &str {
        self.spec.as_ref().map_or("", |spec| &spec.name)
    }
}

/// Finds a dependency cycle, and returns the indexes of the services in the cycle. The first index
/// is repeated at the end.
#[must_use]
pub fn find_cycle(services: &[pb::StackService]) -> Option<Vec<usize>> {
    let positions: BTreeMap<&str, usize> = services.iter().map(pb::StackService::name).zip(0..).collect();
    let mut is_acyclic = vec![false; services.len()];
    for start in 0..services.len() {
        let mut path = vec![start];
        while let Some(&last) = path.last() {
            let mut next = services[last].dependencies.iter().filter_map(|other| positions.get(other.service.as_str()));
            let Some(&next) = next.find(|next| !is_acyclic[**next]) else {
                is_acyclic[last] = true;
                path.pop();
                continue;
            };
            let earlier = path.iter().position(|position| *position == next);
            path.push(next);
            if let Some(earlier) = earlier {
                return Some(path.split_off(earlier));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn services(dependencies: &[&[usize]]) -> Vec<pb::StackService> {
        let dependency = |other: &usize| pb::Dependency { service: other.to_string(), ..Default::default() };
        let service = |(own, others): (usize, &&[usize])| pb::StackService {
            spec: Some(pb::ServiceSpec { name: own.to_string(), ..Default::default() }),
            dependencies: others.iter().map(dependency).collect(),
        };
        dependencies.iter().enumerate().map(service).collect()
    }

    #[test]
    fn dependency_cycles_between_services_are_found() {
        assert_eq!(find_cycle(&services(&[&[1, 2], &[3], &[3], &[]])), None);
        assert_eq!(find_cycle(&services(&[&[0]])), Some(vec![0, 0]));
        assert_eq!(find_cycle(&services(&[&[1], &[3, 2], &[1], &[]])), Some(vec![1, 2, 1]));
    }

    #[test]
    fn time_of_sleep_is_never_or_at_least_a_second() {
        let seconds = ["15m", "1s", "", "0", "999ms", "15", "-1m"].map(|text| Some(parse_sleep(text)?.as_secs()));
        assert_eq!(seconds, [Some(900), Some(1), Some(0), Some(0), None, None, None]);
    }

    #[test]
    fn trimming_the_stack_history_keeps_the_rollback_target() {
        let revision = |number| {
            let state = if number <= 2 { pb::StackState::Completed } else { pb::StackState::Replaced };
            let outcome = Some(pb::StackOutcome { state: state.into(), message: String::new() });
            pb::StackRevision { number, outcome, ..Default::default() }
        };
        let mut stack = StackContent { revisions: (1..=14).map(revision).collect(), ..Default::default() };
        let numbers = |stack: &StackContent| stack.revisions.iter().map(|kept| kept.number).collect::<Vec<_>>();
        stack.trim();
        assert_eq!(numbers(&stack), [2, 6, 7, 8, 9, 10, 11, 12, 13, 14]);
        stack.revisions[9].snapshot = vec![0; HISTORY_BYTES_MAX].into();
        stack.trim();
        assert_eq!(numbers(&stack), [2, 14]);
    }
}
