//! Takes the state and the images from the other targets of a swarm, if the named target has lost them.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_backup::{ContentId, Replicas, RepoError, RepoErrorKind, Repository};
use skep_image::blobs::BlobStore;
use skep_image::registry::PooledWebClient;
use skep_manager::store::State;
use skep_proto::pb;
use skep_proto::pb::restore_swarm_event::Event;

use super::archive::{position, saved_at};
use super::remembering::remembering;
use super::save::CheckFailed;
use super::source::{SavedSwarm, images};
use super::{RestoreEvents, ago};
use crate::backups::{direct_storage, repository_key};

/// The targets get each change within this time. A state that is older by more may lack changes.
const SAVE_SKEW_MS: u64 = 60_000;

/// The search for the names of the other targets ends after this many damaged states.
const STATES_TRIED_MAX: usize = 20;

/// The repositories with the images of a swarm. The first one is in the named target.
pub(super) struct ImageSources(Vec<Repository>);

impl ImageSources {
    pub(super) fn replicas(&self, snapshot: ContentId) -> Replicas {
        let place = |(rank, repository): (usize, &Repository)| (repository.clone(), (rank == 0).then_some(snapshot));
        Replicas::new(self.0.iter().enumerate().map(place).collect())
    }
}

impl SavedSwarm {
    /// Returns the repositories of this target and of `others`. It asks no target.
    pub(super) async fn image_sources(&self, others: Vec<pb::BackupTarget>) -> ImageSources {
        let path = self.target.state_path();
        let mut all = vec![Repository::new(self.storage.clone(), &path, self.repository.key().clone())];
        for target in others {
            let path = target.state_path();
            let storage = direct_storage(&target, Arc::new(PooledWebClient::default()));
            if let (Ok(storage), Ok(key)) = (storage, repository_key(&target, &path).await) {
                all.push(Repository::new(remembering(storage), &path, key));
            }
        }
        ImageSources(all)
    }

    /// Like [`Self::restore_images`], for a state that is not in use yet. Notes their damage in it, so that
    /// the first copy after `skep backup-target resume` checks the target.
    pub(super) async fn restore_all_images(
        &self,
        state: &mut State,
        blobs: &BlobStore,
        events: &RestoreEvents,
    ) -> anyhow::Result<BTreeSet<String>> {
        let sources = self.image_sources(self.other_targets(state)).await;
        let gaps = self.restore_images(&images(state), &sources, blobs, events).await?;
        let own = state.backup_targets().find(|it| it.location == self.target.location).cloned();
        if let Some((mut target, damage)) = own.zip(sources.0[0].damage()) {
            let notice = format!("WARNING: target {} has damaged images or states: {damage}.", target.name);
            events.send(Event::Notice(notice)).await;
            let copy = target.state.get_or_insert_default();
            copy.error = CheckFailed(damage.to_string()).to_string();
            copy.set_failure(pb::BackupFailure::Check);
            state.set_backup_target(target);
        }
        Ok(gaps)
    }

    /// Returns the newest state. If that is damaged, returns the one of another target, with a message.
    pub(super) async fn intact_state(&self, before: u64) -> anyhow::Result<(State, Option<Event>)> {
        let error = match self.stored_state(&self.states[0]).await {
            Ok(state) => return Ok((state, None)),
            Err(error) => error,
        };
        if error.downcast_ref::<RepoError>().is_none_or(|it| it.kind() != RepoErrorKind::Damaged) {
            return Err(error);
        }
        let mut others = Vec::new();
        for target in self.known_targets().await {
            let Some(mut other) = Self::open(&target).await else { continue };
            other.states.retain(|it| before == 0 || saved_at(it) <= before);
            others.extend(other.states.first().cloned().map(|newest| (newest, other)));
        }
        others.sort_by_key(|(newest, _)| position(newest));
        for (newest, other) in others.iter().rev() {
            let Ok(state) = other.stored_state(newest).await else { continue };
            let text = format!(
                "the newest state in {} is damaged, so this is the one of target {}, saved {}",
                self.target.location,
                other.target.name,
                ago(saved_at(newest))
            );
            let [lost, taken] = [&self.states[0], newest].map(|it| (position(it), saved_at(it)));
            let message = match may_lack_changes(taken, lost) {
                true => Event::Gap(format!("the latest changes of the swarm, if there were any: {text}")),
                false => Event::Notice(format!("WARNING: {text}.")),
            };
            return Ok((state, Some(message)));
        }
        Err(error.context("no other known target has an intact state; give the location of one"))
    }

    /// Returns the other targets, as the newest readable state names them.
    async fn known_targets(&self) -> Vec<pb::BackupTarget> {
        for snapshot in self.states.iter().skip(1).take(STATES_TRIED_MAX) {
            if let Ok(state) = self.stored_state(snapshot).await {
                return self.other_targets(&state);
            }
        }
        Vec::new()
    }
}

/// Compares two states by their positions and their times.
fn may_lack_changes<P: Ord>((position, time): (P, u64), (lost_position, lost_time): (P, u64)) -> bool {
    position < lost_position && time.abs_diff(lost_time) > SAVE_SKEW_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clearly_older_state_may_lack_changes() {
        let lost = (10, 100_000);
        for (taken, expected) in [((10, 0), false), ((11, 0), false), ((9, 99_000), false), ((9, 39_000), true)] {
            assert_eq!(may_lack_changes(taken, lost), expected, "{taken:?}");
        }
    }
}
