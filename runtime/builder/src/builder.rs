//! The public calls of the builder.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::image::Images;
use skep_engine::network::Networks;
use skep_image::Image;
use skep_runtime::Runtime;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cache::BuildCache;
use crate::cancel::{blocking, joined};
use crate::error::Result;
use crate::execute::{Build, BuildHost, remove_old_secrets};
use crate::{BuildClient, BuildEvent, BuildRequest, BuiltImage, CacheRecord, CheckReport};

/// A crash loses the cache entries of at most this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// After this time, the end of the daemon leaves the remains of builds to its next start.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(10);

/// Builds the images of one machine. Clones share the cache.
#[derive(Clone, Debug)]
pub struct Builder {
    host: BuildHost,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Builder {
    /// Opens the cache, and removes the remains of the builds of the previous daemon.
    ///
    /// # Errors
    /// If the process is ending. A damaged cache is no error: it starts empty.
    pub async fn open(data_dir: &Path, runtime: Arc<Runtime>, images: Images, networks: Networks) -> Result<Self> {
        let root = data_dir.join("builder");
        let opening = blocking(move || {
            remove_old_secrets(runtime.run_dir());
            Ok(BuildHost { cache: BuildCache::open(&root, images.store().clone()), runtime, images, networks })
        });
        let builder = Self { host: opening.await?, tasks: TaskTracker::new(), stop: CancellationToken::new() };
        let cache = Arc::clone(&builder.host.cache);
        builder.tasks.spawn(builder.stop.clone().run_until_cancelled_owned(async move {
            loop {
                cache.changed.notified().await;
                tokio::time::sleep(SAVE_INTERVAL).await;
                save(Arc::clone(&cache)).await;
            }
        }));
        Ok(builder)
    }

    /// Builds an image without storing it. The steps wait while `events` is full. Dropping the future
    /// also cancels the build, whose containers are then removed in the background.
    ///
    /// # Errors
    /// Returns the first failure. The cache keeps the steps that were complete.
    pub async fn build(
        &self,
        request: BuildRequest,
        client: Arc<dyn BuildClient>,
        events: mpsc::Sender<BuildEvent>,
        cancel: CancellationToken,
    ) -> Result<BuiltImage> {
        let own = self.stop.child_token();
        let build = Build::new(self.host.clone(), request, client, events, own.clone());
        let (guard, cache) = (own.drop_guard(), Arc::clone(&self.host.cache));
        let mut task = self.tasks.spawn(async move {
            let result = build.execute().await;
            if cache.needs_sync() {
                save(cache).await;
            }
            result
        });
        if let Some(result) = cancel.run_until_cancelled(&mut task).await {
            return joined(result);
        }
        drop(guard);
        joined(task.await)
    }

    /// Plans a build without running a step, and returns the warnings. Covers all stages unless the
    /// request has a target.
    ///
    /// # Errors
    /// If the Dockerfile is wrong, or if a base image cannot be found.
    pub async fn review(
        &self,
        request: BuildRequest,
        client: Arc<dyn BuildClient>,
        events: mpsc::Sender<BuildEvent>,
    ) -> Result<CheckReport> {
        let build = Build::new(self.host.clone(), request, client, events, self.stop.child_token());
        Ok(Box::pin(build.plan(true)).await?.report())
    }

    /// Adds a built image to the images of this machine, with all names or with none.
    ///
    /// # Errors
    /// If a name is invalid, or if the disk is full.
    pub async fn store(&self, built: &BuiltImage, names: &[String]) -> Result<Image> {
        let (images, draft, names) = (self.host.images.clone(), built.draft(), names.to_vec());
        blocking(move || Ok(images.add_draft(&draft, &names)?)).await
    }

    /// Records that a stored image belongs to a stack. It then goes when no revision needs it.
    ///
    /// # Errors
    /// If the disk is full.
    pub async fn mark_for_stack(&self, built: &BuiltImage, names: Vec<String>) -> Result<()> {
        let (images, id) = (self.host.images.clone(), built.id().to_string());
        blocking(move || Ok(images.store().mark_stack_build(&id, &names)?)).await
    }

    /// Describes the entries of the cache, least recently used first. Blocks on the disk.
    #[must_use]
    pub fn disk_usage(&self) -> Vec<CacheRecord> {
        self.host.cache.records().into_iter().map(|(_, record)| record).collect()
    }

    /// Removes selected entries that no build uses, least recently used first, until the cache has at
    /// most `keep_bytes`. Returns the removed entries. Blocks on the disk.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn prune(&self, keep_bytes: u64, select: &dyn Fn(&CacheRecord) -> bool) -> Result<Vec<CacheRecord>> {
        self.host.cache.prune(keep_bytes, select)
    }

    /// Cancels all builds, and waits until their containers are removed.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(CLOSE_TIME_MAX, self.tasks.wait()).await.is_err() {
            tracing::warn!("a build does not end; the next start removes its remains");
        }
    }
}

async fn save(cache: Arc<BuildCache>) {
    if let Err(error) = blocking(move || cache.save()).await {
        tracing::warn!(%error, "the build cache cannot be saved; a restart loses its newest entries");
    }
}
