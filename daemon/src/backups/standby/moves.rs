//! Lets a move to the node of a standby send only the last changes, and then take the standby's files.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use skep_agent::executor::MoveShortcut;
use skep_backup::RepoError;
use skep_common::disk::sync_parent;
use skep_proto::model::NodeId;
use skep_proto::pb;

use super::feed::RunningFeed;
use crate::backups::{BackupWorker, RepoResult, refused};

/// After this time, the move sends all files instead.
const ROUND_TIME_MAX: Duration = Duration::from_secs(40);

/// Returns the parts of a standby for the volumes of a move, if it has all of them on the target.
fn offer(order: &pb::StandbyOrder, names: &[String], target: NodeId) -> Option<pb::StandbyOrder> {
    let volumes = names.iter().map(|name| order.volumes.iter().find(|it| it.source == *name).cloned());
    let volumes = volumes.collect::<Option<_>>().filter(|_| order.node == target.to_bytes())?;
    Some(pb::StandbyOrder { volumes, ..order.clone() })
}

impl BackupWorker {
    fn feed_to(&self, names: &[String], target: NodeId) -> Option<(Arc<RunningFeed>, pb::StandbyOrder)> {
        let feeds = self.feeds.lock();
        let mut current = feeds.values().filter(|feed| feed.is_current());
        current.find_map(|feed| Some((Arc::clone(feed), offer(&feed.order, names, target)?)))
    }

    /// Checks that a standby on this node is whole. With `roots`, moves its files there.
    fn take_trees(&self, offer: &pb::StandbyOrder, source: NodeId, roots: Option<&[PathBuf]>) -> RepoResult<()> {
        let standby = self.standbys.get(&offer.id)?;
        let mut folder = standby.folder.lock();
        if !self.standbys.is_fed_by(&offer.id, source) {
            return Err(refused("it has ended"));
        }
        let data_ids = folder.close()?.map(|moment| moment.data_ids).unwrap_or_default();
        if offer.volumes.iter().any(|it| data_ids.get(&it.backup) != Some(&it.data_id)) {
            return Err(refused("it has no whole copy"));
        }
        let Some(roots) = roots else { return Ok(()) };
        folder.give_up()?;
        offer.volumes.iter().map(|it| folder.tree(&it.backup)).zip(roots).try_for_each(|(tree, root)| {
            let moved = fs::rename(&tree, root).and_then(|()| sync_parent(root));
            moved.map_err(|error| RepoError::file("move", &tree, error))
        })
    }
}

impl MoveShortcut for BackupWorker {
    fn has_standby(&self, names: &[String], target: NodeId) -> bool {
        self.feed_to(names, target).is_some()
    }

    fn complete_standby(&self, names: &[String], target: NodeId) -> Option<pb::StandbyOrder> {
        let (feed, offer) = self.feed_to(names, target)?;
        feed.run_round(ROUND_TIME_MAX).then_some(offer)
    }

    fn can_take_standby(&self, offer: &pb::StandbyOrder, source: NodeId) -> bool {
        let checked = self.take_trees(offer, source, None);
        checked
            .inspect_err(|error| tracing::warn!(%error, "a move cannot use its standby, and copies all files"))
            .is_ok()
    }

    fn take_standby(&self, offer: &pb::StandbyOrder, source: NodeId, roots: &[PathBuf]) -> io::Result<()> {
        Ok(self.take_trees(offer, source, Some(roots))?)
    }
}
