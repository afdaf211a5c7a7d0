//! Copies the snapshots of a repository to its next holder, and then frees their space.
//!
//! Both repositories have the same key, and each object is named after its content. So the union of
//! their objects is a valid repository.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use skep_backup::{ContentId, Storage, retrying};
use skep_proto::pb;
use tokio::time::{sleep, timeout};

use super::{CONNECT_TIME_MAX, Holder};
use crate::backups::{RepoResult, blocking, refused};

/// Time between two rounds, and the same after a failure.
const ROUND_DELAY: Duration = Duration::from_secs(10);
const FAILURE_DELAY: Duration = Duration::from_secs(60);

/// A lock of this age belongs to no running writer.
const LOCK_AGE_MAX: Duration = Duration::from_secs(60 * 60);

/// The folders of a repository that are copied. Each refers only to those before it.
const SECTIONS: [&str; 3] = ["data", "index", "snapshots"];

/// A repository gets this name before it is deleted, so a crash leaves no half one.
const TRASH: &str = "trash";

fn names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    fs::read_dir(dir).into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().into_string().ok())
}

fn repositories(dir: &Path) -> Vec<String> {
    let mut all = Vec::new();
    for prefix in names(dir) {
        let target = pb::BackupTarget { prefix, ..Default::default() };
        all.extend(names(&dir.join(target.repository_path(""))).map(|name| target.repository_path(&name)));
        all.extend(Some(target.state_path()).filter(|path| dir.join(path).exists()));
    }
    all
}

fn is_locked(repository: &Path) -> bool {
    let locks = repository.join("locks");
    let age = |name: String| locks.join(name).metadata().ok()?.modified().ok()?.elapsed().ok();
    names(&locks).any(|name| age(name).is_none_or(|age| age < LOCK_AGE_MAX))
}

/// Returns the complete objects of a repository, each after the position of its section.
async fn objects(storage: &dyn Storage, path: &str) -> RepoResult<BTreeSet<(usize, String)>> {
    let mut all = BTreeSet::<(usize, String)>::new();
    for (position, section) in SECTIONS.into_iter().enumerate() {
        all.extend(storage.list(&format!("{path}/{section}")).await?.into_iter().map(|it| (position, it.name)));
    }
    all.retain(|(_, name)| content_id(name).is_some());
    Ok(all)
}

fn content_id(name: &str) -> Option<ContentId> {
    name.rsplit('/').next()?.parse().ok()
}

impl Holder {
    pub(crate) async fn hand_over_regularly(self: &Arc<Self>) {
        loop {
            let dir = self.dir.clone();
            let paths = blocking(move || {
                let _ = fs::remove_dir_all(dir.join(TRASH));
                Ok(repositories(&dir))
            });
            let mut delay = ROUND_DELAY;
            for path in paths.await.unwrap_or_default() {
                if let Err(error) = self.hand_over(&path).await {
                    tracing::warn!(path, %error, "older snapshots have not reached their new holder; will try again");
                    delay = FAILURE_DELAY;
                }
            }
            sleep(delay).await;
        }
    }

    /// Returns `None` if this node must keep the repository, or if the leader does not say.
    async fn duty(&self, path: &str) -> Option<pb::HolderDuty> {
        let request = pb::HolderRequest { path: path.to_owned(), ..Default::default() };
        let mut leader = self.leader().ok()?;
        let duty = timeout(CONNECT_TIME_MAX, leader.get_holder_duty(request)).await.ok()?.ok()?.into_inner();
        (duty != pb::HolderDuty::default()).then_some(duty)
    }

    async fn hand_over(self: &Arc<Self>, path: &str) -> RepoResult<()> {
        let Some(duty) = self.duty(path).await else { return Ok(()) };
        let own = objects(&self.folder(), path).await?;
        let is_spare = match own.last() {
            Some((section, _)) if *section == SECTIONS.len() - 1 => {
                !duty.is_stray && self.copy(path, &own, &duty.successor).await?
            }
            _ => true,
        };
        if !is_spare {
            return Ok(());
        }
        let _no_calls = self.removal.write().await;
        if self.duty(path).await != Some(duty) || objects(&self.folder(), path).await? != own {
            return Ok(());
        }
        let repository = self.dir.join(path);
        let trash = self.dir.join(TRASH);
        let discard = move || -> io::Result<bool> {
            if is_locked(&repository) {
                return Ok(false);
            }
            fs::create_dir_all(&trash)?;
            fs::rename(&repository, trash.join(uuid::Uuid::new_v4().to_string())).map(|()| true)
        };
        let failed = |error: io::Error| refused(format!("failed to remove the old copy: {error}"));
        if blocking(move || discard().map_err(failed)).await?
            && let Ok(mut leader) = self.leader()
        {
            // If the report is lost, the removal of this node needs --force.
            let request = pb::HolderRequest { path: path.to_owned(), ..Default::default() };
            drop(timeout(CONNECT_TIME_MAX, leader.end_handover(request)).await);
        }
        Ok(())
    }

    /// Sends the objects that the successor lacks. Returns whether it then lists all of them.
    async fn copy(self: &Arc<Self>, path: &str, own: &BTreeSet<(usize, String)>, successor: &[u8]) -> RepoResult<bool> {
        let successor = retrying(self.storage(successor, path)?);
        let present = objects(&*successor, path).await?;
        let mut sound = own.clone();
        for object in own.difference(&present) {
            let data = self.folder().get(&object.1, None).await?;
            if content_id(&object.1) == Some(ContentId::of(&data)) {
                successor.put(&object.1, data).await?;
            } else {
                // The next check names the snapshots that need it.
                tracing::warn!(name = object.1, "a file of a backup is damaged");
                sound.remove(object);
            }
        }
        Ok(sound.is_subset(&objects(&*successor, path).await?))
    }
}
