//! The stored facts about releases: the baselines of open trials, and the failures that waits have found.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::ServiceId;
use skep_proto::pb;

use super::{Change, State};

/// A change that can break routes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// The update of a service.
    Service {
        /// The service.
        id: ServiceId,
        /// The version that `release_version` of the platform returns.
        spec_version: u64,
    },
    /// The deploy of a stack.
    Stack {
        /// The stack.
        name: String,
        /// The number of the deploy.
        revision: u64,
    },
}

/// The kinds of records. A release can have one of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReleaseFact {
    /// The answers of the old version.
    Baseline,
    /// The failure that has ended the release.
    Failure,
}

pub(crate) type ReleaseKey = (Release, ReleaseFact);

pub(super) type ReleaseTable = BTreeMap<ReleaseKey, Arc<pb::ReleaseRecord>>;

fn key_of(record: &pb::ReleaseRecord) -> ReleaseKey {
    let release = match ServiceId::from_bytes(&record.service_id) {
        Ok(id) => Release::Service { id, spec_version: record.number },
        Err(_) => Release::Stack { name: record.stack.clone(), revision: record.number },
    };
    (release, if record.baseline.is_some() { ReleaseFact::Baseline } else { ReleaseFact::Failure })
}

impl Release {
    /// Returns the release whose baseline lists the routes of a service that have not answered since they broke.
    pub fn of_broken_routes(id: ServiceId) -> Self {
        Self::Service { id, spec_version: 0 }
    }

    /// Returns the service of a release from [`Self::of_broken_routes`].
    pub fn broken_service(&self) -> Option<ServiceId> {
        if let Self::Service { id, spec_version: 0 } = self { Some(*id) } else { None }
    }

    fn record(&self) -> pb::ReleaseRecord {
        match self {
            Self::Service { id, spec_version } => {
                pb::ReleaseRecord { service_id: id.to_bytes(), number: *spec_version, ..Default::default() }
            }
            Self::Stack { name, revision } => {
                pb::ReleaseRecord { stack: name.clone(), number: *revision, ..Default::default() }
            }
        }
    }

    fn removal(&self, fact: ReleaseFact) -> pb::ReleaseRecord {
        let baseline = (fact == ReleaseFact::Baseline).then(pb::ReleaseBaseline::default);
        pb::ReleaseRecord { baseline, is_removed: true, ..self.record() }
    }

    /// Returns the change that stores the baseline.
    pub fn store_baseline(&self, baseline: pb::ReleaseBaseline) -> Change {
        Change::SetReleaseRecord(Box::new(pb::ReleaseRecord { baseline: Some(baseline), ..self.record() }))
    }

    /// Returns the change that stores the failure of a wait.
    pub fn store_failure(&self, failure: String) -> Change {
        Change::SetReleaseRecord(Box::new(pb::ReleaseRecord { failure, ..self.record() }))
    }

    /// Returns the change that removes a record.
    pub fn forget(&self, fact: ReleaseFact) -> Change {
        Change::SetReleaseRecord(Box::new(self.removal(fact)))
    }
}

impl State {
    /// Returns the answers that the routes gave before a release.
    pub fn release_baseline(&self, release: &Release) -> Option<&pb::ReleaseBaseline> {
        self.releases.get(&(release.clone(), ReleaseFact::Baseline))?.baseline.as_ref()
    }

    /// Returns all stored baselines.
    pub fn release_baselines(&self) -> impl Iterator<Item = (&Release, &pb::ReleaseBaseline)> {
        self.releases.iter().filter_map(|((release, _), record)| Some((release, record.baseline.as_ref()?)))
    }

    /// Returns why a wait for a completed update has failed, or an empty text.
    pub fn release_failure(&self, release: Release) -> &str {
        self.releases.get(&(release, ReleaseFact::Failure)).map_or("", |record| &record.failure)
    }

    /// Returns whether a release has broken a route of a stack, and it has not answered since.
    pub fn has_broken_routes(&self, stack: &str) -> bool {
        self.services_of_stack(stack).any(|it| self.release_baseline(&Release::of_broken_routes(it.id)).is_some())
    }

    /// Returns the changes that remove the records of ended trials, and the failures that no history shows.
    pub fn outdated_release_records(&self, is_on_trial: impl Fn(&Release) -> bool) -> Vec<Change> {
        let is_needed = |key: &ReleaseKey| match key {
            (Release::Service { id, spec_version: 0 }, _) => self.service(*id).is_some(),
            (release, ReleaseFact::Baseline) | (release @ Release::Stack { .. }, _) => is_on_trial(release),
            (Release::Service { id, spec_version }, ReleaseFact::Failure) => self
                .service(*id)
                .is_some_and(|it| it.spec_version == *spec_version || it.past_spec(*spec_version).is_some()),
        };
        self.releases.keys().filter(|key| !is_needed(key)).map(|(release, fact)| release.forget(*fact)).collect()
    }

    /// Stores or removes a record. Returns the value that undoes this.
    pub(super) fn set_release_record(&mut self, record: pb::ReleaseRecord) -> pb::ReleaseRecord {
        let key = key_of(&record);
        let before = if record.is_removed {
            self.releases.remove(&key)
        } else {
            self.releases.insert(key.clone(), record.into())
        };
        before.map_or_else(|| key.0.removal(key.1), Arc::unwrap_or_clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::World;

    #[test]
    fn baseline_stays_only_during_its_trial() {
        let mut world = World::new(1);
        world.create_cluster(5);
        let release = Release::Stack { name: "shop".into(), revision: 2 };
        let baseline = pb::ReleaseBaseline { requests: 7, ..Default::default() };
        world.apply(vec![release.store_baseline(baseline.clone())]);
        assert_eq!(world.state.release_baseline(&release), Some(&baseline));
        assert_eq!(world.state.outdated_release_records(|_| true), []);
        world.apply(world.state.outdated_release_records(|_| false));
        assert_eq!(world.state.release_baseline(&release), None);
    }
}
