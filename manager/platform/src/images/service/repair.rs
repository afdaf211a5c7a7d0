//! The leader's loop that replaces lost copies and removes unused images.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use skep_proto::chain::chain;
use skep_proto::model::{Moment, NodeId, ObjectId, ObjectKind};
use skep_proto::pb;
use tokio::sync::watch;
use tokio::time::sleep;

use super::ImageService;
use super::copies::ImageCopies;
use crate::images::{ClusterImageError, records, usage};
use skep_manager_state::group::Leadership;
use skep_manager_state::store::Store;
use skep_manager_state::sys;

const ROUND_DELAY: Duration = Duration::from_secs(1);

/// Delay before the next attempt for an image that still lacks a copy.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Interval at which unused images are removed.
const REMOVAL_PERIOD: Duration = Duration::from_secs(60);

/// Interval at which holders confirm their blobs again.
const REVIEW_PERIOD: Duration = Duration::from_secs(600);

/// Maximum number of images that are copied at the same time. Further images wait.
const REPAIRS_MAX: usize = 4;

impl ImageService {
    /// Runs the loop whenever this manager leads, until the services stop.
    pub async fn run(self, store: Store, mut leadership: watch::Receiver<Leadership>) {
        let terms = async {
            while let Ok(term) = leadership.wait_for(|now| now.is_leader).await.map(|now| now.term) {
                let leading = store.in_term(term);
                tokio::select! {
                    () = self.maintain(&leading) => {}
                    is_closed = async { leadership.wait_for(|now| !now.is_leader || now.term != term).await.is_err() } => {
                        if is_closed {
                            return;
                        }
                    }
                }
            }
        };
        self.stop.run_until_cancelled(terms).await;
    }

    async fn maintain(&self, store: &Store) {
        let (mut reviewed_at, mut failed) = (sys::now(), BTreeMap::<ObjectId, Moment>::new());
        let mut removed_at = reviewed_at;
        loop {
            sleep(ROUND_DELAY).await;
            let now = sys::now();
            if now.since(reviewed_at) >= REVIEW_PERIOD {
                reviewed_at = now;
                self.board.lock().confirmed.clear();
            }
            if now.since(removed_at) >= REMOVAL_PERIOD {
                removed_at = now;
                if let Err(error) = self.remove_outdated(store, now).await {
                    tracing::debug!(error = %chain(&error), "unused images were not removed");
                }
            }
            failed.retain(|_, at| now.since(*at) < RETRY_DELAY);
            let mut due = self.lacking();
            due.retain(|(id, ..)| !failed.contains_key(id));
            let repairs = stream::iter(due)
                .map(|(id, image, holders)| async move { (id, self.repair(store, id, image, holders).await) });
            let results: Vec<_> = repairs.buffer_unordered(REPAIRS_MAX).collect().await;
            failed.extend(results.into_iter().filter(|(_, is_whole)| !is_whole).map(|(id, _)| (id, sys::now())));
        }
    }

    async fn remove_outdated(&self, store: &Store, now: Moment) -> Result<(), ClusterImageError> {
        let mut blobs = BTreeSet::new();
        let written = self.write(store, |state| {
            let removal = usage::garbage(state, now);
            blobs = removal.blobs;
            Ok(removal.changes)
        });
        written.await?;
        if !blobs.is_empty() {
            self.sweep(pb::BlobSweep { blobs: Vec::from_iter(blobs) }).await;
        }
        Ok(())
    }

    /// Returns the images that lack a copy, each with the holders that need not be asked: they have
    /// confirmed it, or their daemon is away for a moment.
    fn lacking(&self) -> Vec<(ObjectId, pb::ImageContent, Vec<NodeId>)> {
        let (linked, state) = (self.links.linked(), self.store.read());
        let (wanted, board) = (records::copies_wanted(&state), self.board.lock());
        let lacking = records::all(&state).filter_map(|(object, image)| {
            let mut holders = records::live_holders(&state, image);
            // A daemon that has restarted may have lost its disk.
            let confirmed_at = |id| board.confirmed.get(&(id, image.digest().to_owned()));
            holders.retain(|id| linked.get(id).is_none_or(|opened_at| confirmed_at(*id) >= Some(opened_at)));
            (holders.len() < wanted).then(|| (object.id, image.clone(), holders))
        });
        lacking.collect()
    }

    /// Returns whether no node has failed, or the image has all its copies anyway.
    async fn repair(&self, store: &Store, id: ObjectId, image: pb::ImageContent, holders: Vec<NodeId>) -> bool {
        let (sources, mut copies) = (Vec::from_iter(image.holder_ids()), ImageCopies { holders, failures: Vec::new() });
        let parts = self.board.lock().protect(&image);
        self.copy(&parts, &sources, &[], &mut copies).await;
        let is_whole = copies.failures.is_empty() || copies.holders.len() >= records::COPIES;
        if !is_whole {
            let (name, digest) = (&image.repository, image.digest());
            tracing::warn!(image = %name, %digest, reasons = ?copies.failures, "an image of the cluster lacks a copy; will try again");
        }
        // Without any copy, the earlier holders are still the best places to ask.
        if copies.holders.is_empty() {
            return is_whole;
        }
        let written = self.write(store, |state| {
            let stored = state.object(ObjectKind::Image, id).and_then(|it| Some((&**it, it.spec.content.image()?)));
            let unchanged = stored.filter(|(_, now)| now.holders == image.holders);
            let set = |image: &mut _| records::set_holders(state, image, copies.holders.clone());
            Ok(unchanged.map(|stored| records::edit(stored, set)).unwrap_or_default())
        });
        written.await.is_ok() && is_whole
    }
}
