//! Keeps the standbys that the leader has given to this node, and deletes all others.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;
use skep_backup::{RepoError, RepoErrorKind, StandbyFolder, StandbyMoment};
use skep_common::disk::remove_tree;
use skep_proto::model::NodeId;
use skep_proto::model::moment::millis;
use skep_proto::pb;
use skep_proto::pb::standby_report::End;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::REPORT_PERIOD;
use crate::backups::holder::measure_disk;
use crate::backups::{RepoResult, Targets, blocking, refused};

/// The folder for the temporary files of this node's own feeds. No id has this name.
const WORK: &str = "work";

/// A whole standby goes on until its disk has only this part of the reserve of backups left.
const RESERVE_DIVISOR: u64 = 4;

/// A standby that has got a round within this time has a primary that lives.
const CURRENT_AGE_MAX: Duration = Duration::from_secs(30);

/// The standbys on this node.
#[derive(Debug)]
pub(crate) struct HeldStandbys {
    dir: PathBuf,
    orders: watch::Receiver<pb::BackupJobs>,
    open: Mutex<BTreeMap<String, Arc<HeldStandby>>>,
}

#[derive(Debug)]
pub(super) struct HeldStandby {
    pub(super) folder: Mutex<StandbyFolder>,
    news: Notify,
}

/// Returns whether a node may write to a standby, by the orders of the standby's node.
fn may_write(orders: &pb::BackupJobs, id: &str, client: &[u8]) -> bool {
    let is_taken = orders.jobs.iter().flat_map(|job| &job.volumes).any(|volume| volume.standby == id);
    !is_taken && orders.standbys.iter().any(|it| it.id == id && it.primary == client && it.node != client)
}

pub(super) fn describe(moment: Option<StandbyMoment>) -> pb::StandbyCopy {
    let Some(StandbyMoment { time, counter, data_ids, bytes }) = moment else { return pb::StandbyCopy::default() };
    pb::StandbyCopy {
        saved_at: time.duration_since(UNIX_EPOCH).map_or(0, millis),
        counter,
        data_ids,
        size_bytes: bytes,
    }
}

impl HeldStandbys {
    pub(crate) fn new(dir: PathBuf, orders: watch::Receiver<pb::BackupJobs>) -> Self {
        Self { dir, orders, open: Mutex::default() }
    }

    pub(super) fn work_dir(&self) -> PathBuf {
        self.dir.join(WORK)
    }

    pub(super) fn get(&self, id: &str) -> RepoResult<Arc<HeldStandby>> {
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(refused(format!("{id:?} is no id of a standby")));
        }
        let new = || HeldStandby { folder: Mutex::new(StandbyFolder::new(self.dir.join(id))), news: Notify::new() };
        Ok(Arc::clone(self.open.lock().entry(id.to_owned()).or_insert_with(|| new().into())))
    }

    pub(super) fn is_fed_by(&self, id: &str, node: NodeId) -> bool {
        may_write(&self.orders.borrow(), id, &node.to_bytes())
    }

    /// Does a call of a primary.
    pub(in crate::backups) async fn answer(
        self: &Arc<Self>,
        order: &pb::HolderOrder,
        request: Bytes,
    ) -> RepoResult<Bytes> {
        let (own, standby, order) = (Arc::clone(self), self.get(&order.path)?, order.clone());
        blocking(move || {
            let mut folder = standby.folder.lock();
            // The call may have waited for a recovery.
            if !may_write(&own.orders.borrow(), &order.path, &order.client) {
                return Err(refused("it has no such standby, or a recovery is taking it"));
            }
            let answer = folder.answer(&request, &|bytes, is_whole| own.check_room(bytes, is_whole));
            standby.news.notify_one();
            answer.map(Bytes::from)
        })
        .await
    }

    fn check_room(&self, bytes: u64, is_whole: bool) -> RepoResult<()> {
        let disk = measure_disk(&self.dir)?;
        let reserve = disk.backup_reserve_bytes() / if is_whole { RESERVE_DIVISOR } else { 1 };
        if disk.available_bytes.saturating_sub(bytes) >= reserve {
            return Ok(());
        }
        let text =
            format!("its disk is too full, because a standby leaves {} MB to the applications", reserve / 1_000_000);
        Err(RepoError::new(RepoErrorKind::HolderFull, text))
    }

    /// Deletes the standbys of a node that has left its swarm. Returns the folders of those that stay, because their
    /// primary was silent, and may be lost.
    pub(crate) fn remove_current(dir: &Path) -> Vec<PathBuf> {
        let folders = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let is_last_copy = |path: &PathBuf| {
            let moment = StandbyFolder::new(path.clone()).moment().ok().flatten();
            moment.is_some_and(|it| it.time.elapsed().is_ok_and(|age| age > CURRENT_AGE_MAX))
        };
        folders.filter(|path| is_last_copy(path) || remove_tree(path).is_err()).collect()
    }

    /// Follows the orders, until the caller drops the future.
    pub(crate) async fn run(self: Arc<Self>, node: NodeId, targets: Targets) {
        let (mut orders, mut reporting) = (self.orders.clone(), BTreeMap::new());
        while orders.changed().await.is_ok() {
            let ids = orders
                .borrow_and_update()
                .standbys
                .iter()
                .filter(|it| it.node == node.to_bytes())
                .map(|it| it.id.clone())
                .collect::<Vec<_>>();
            reporting.retain(|id, _| ids.contains(id));
            for (id, standby) in ids.into_iter().filter_map(|id| self.get(&id).ok().map(|it| (id, it))) {
                let report = || AbortOnDropHandle::new(tokio::spawn(standby.report(id.clone(), targets.clone())));
                reporting.entry(id.clone()).or_insert_with(report);
            }
            let own = Arc::clone(&self);
            if let Err(error) = blocking(move || own.sweep()).await {
                tracing::warn!(%error, "a former standby cannot be removed");
            }
        }
    }

    fn sweep(&self) -> RepoResult<()> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        for (path, name) in entries.map(|entry| (entry.path(), entry.file_name().to_string_lossy().into_owned())) {
            if name == WORK || self.orders.borrow().standbys.iter().any(|it| it.id == name) {
                continue;
            }
            let standby = self.open.lock().remove(&name);
            let _no_call = standby.as_ref().map(|it| it.folder.lock());
            // The rest of an interrupted removal must not look whole.
            let removed = path.with_extension("removed");
            let result = fs::rename(&path, &removed).and_then(|()| remove_tree(&removed));
            result.map_err(|error| RepoError::file("remove", &path, error))?;
        }
        Ok(())
    }
}

impl HeldStandby {
    async fn report(self: Arc<Self>, id: String, targets: Targets) {
        let mut last: Option<(pb::StandbyCopy, Instant)> = None;
        loop {
            let own = Arc::clone(&self);
            let copy = describe(blocking(move || own.folder.lock().moment()).await.ok().flatten());
            if last.as_ref().is_none_or(|(sent, at)| *sent != copy || at.elapsed() >= REPORT_PERIOD) {
                last = Some((copy.clone(), Instant::now()));
                drop(targets.report_standby(&id, End::Copy(copy)).await);
            }
            drop(timeout(REPORT_PERIOD, self.news.notified()).await);
        }
    }
}

impl Targets {
    /// Reports on a standby, and returns the Raft index of the leader.
    pub(super) async fn report_standby(&self, id: &str, end: End) -> RepoResult<u64> {
        let report = &pb::StandbyReport { id: id.to_owned(), end: Some(end) };
        Ok(self.ask(|mut client| async move { client.report_standby(report.clone()).await }).await?.counter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_primary_writes_and_only_until_a_recovery() {
        let order = pb::StandbyOrder { id: "a".into(), primary: vec![1], node: vec![2], ..Default::default() };
        for (id, client, taken, expected) in
            [("a", 1, "", true), ("a", 1, "b", true), ("a", 1, "a", false), ("a", 3, "", false), ("b", 1, "", false)]
        {
            let volumes = vec![pb::BackupJobVolume { standby: taken.into(), ..Default::default() }];
            let jobs = vec![pb::BackupJob { volumes, ..Default::default() }];
            let orders = pb::BackupJobs { jobs, standbys: vec![order.clone()] };
            assert_eq!(may_write(&orders, id, &[client]), expected, "{id} {client} {taken}");
        }
    }
}
