//! The public calls for images.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::time::Duration;

use skep_image::oci::Platform;
use skep_image::registry::{Credentials, PullListener, PullProgress, PushedImage, Registries, RegistryError};
use skep_image::{
    DiskWatermarks, DraftImage, Image, ImageConfig, ImageError, ImageStore, LoadedImages, RemovedImage, StoredImage,
    parse_reference,
};
use skep_wire::bodies::HistoryItem;
use tokio::sync::watch;

use super::history::history;
use crate::event::{EventKind, Events};

/// Interval between free disk space checks.
const COLLECT_INTERVAL: Duration = Duration::from_secs(60);

/// A released build stays this long after its last use, because a deploy may be about to publish it.
const BUILD_GRACE: Duration = Duration::from_secs(120);

/// Maximum number of parent images that are looked up for the history of an image. Each parent is
/// read from the disk.
const PARENTS_MAX: usize = 128;

/// The images of this machine. Clones share the same state. Most calls block on disk I/O.
#[derive(Clone, Debug)]
pub struct Images {
    store: ImageStore,
    registries: Registries,
    events: Events,
}

impl PullListener for Events {
    fn pulled(&self, name: &str, repository: &str, image: &Image) {
        self.publish_image("pull", name, repository, &image.config.labels);
    }
}

impl Images {
    /// Creates the component. From now on, `registries` also publishes an event for each pull.
    #[must_use]
    pub fn new(store: ImageStore, registries: Registries, events: Events) -> Self {
        registries.report_pulls(events.clone());
        Self { store, registries, events }
    }

    /// Returns the store that contains the images.
    #[must_use]
    pub fn store(&self) -> &ImageStore {
        &self.store
    }

    /// Returns the component that pulls and pushes images.
    #[must_use]
    pub fn registries(&self) -> &Registries {
        &self.registries
    }

    /// Returns all images, newest first.
    #[must_use]
    pub fn list(&self) -> Vec<Image> {
        let mut images = self.store.list();
        images.sort_by_cached_key(|image| std::cmp::Reverse(image.created_ns()));
        images
    }

    /// Returns an image with all details.
    ///
    /// # Errors
    /// If the image does not exist.
    pub fn get(&self, reference: &str) -> Result<StoredImage, ImageError> {
        self.store.describe(reference)
    }

    /// Returns the steps that have created an image, newest first.
    ///
    /// # Errors
    /// If the image does not exist.
    pub fn history(&self, reference: &str) -> Result<Vec<HistoryItem>, ImageError> {
        let image = self.store.describe(reference)?;
        let mut parents = Vec::new();
        let mut next = image.image.parent.clone();
        while !next.is_empty() && parents.len() < PARENTS_MAX {
            // The parent may have been removed.
            let Ok(parent) = self.store.describe(&next) else { break };
            next.clone_from(&parent.image.parent);
            parents.push(parent);
        }
        Ok(history(&image, &parents))
    }

    /// Gives an image an additional name.
    ///
    /// # Errors
    /// If the image does not exist, or if the name is invalid.
    pub fn tag(&self, source: &str, name: &str) -> Result<(), ImageError> {
        self.store.tag(source, name)?;
        let image = self.store.get(name)?;
        self.events.publish_image("tag", &image.id, &parse_reference(name)?.familiar(), &image.config.labels);
        Ok(())
    }

    /// Removes an image name (untags the image). If this was the last name, also removes the image.
    /// For an image that is still in use, [`conflict_text`](super::conflict_text) returns Docker's
    /// error message.
    ///
    /// # Errors
    /// If the image does not exist, or if a container uses it.
    pub fn remove(&self, reference: &str, force: bool) -> Result<Vec<RemovedImage>, ImageError> {
        let before = self.store.list();
        let removed = self.store.remove(reference, force)?;
        self.publish_removal(&before, &removed);
        Ok(removed)
    }

    /// Removes unused images. Returns the removed images and the number of freed bytes. Named
    /// images are removed only if `all` is set. The callback `keep` can protect an image by
    /// returning `true`.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn prune(&self, all: bool, keep: &dyn Fn(&Image) -> bool) -> Result<(Vec<RemovedImage>, u64), ImageError> {
        let before = self.store.list();
        let removed = self.store.prune(all, keep)?;
        self.publish_removal(&before, &removed.images);
        let reclaimed = BTreeMap::from([("reclaimed".to_owned(), removed.freed_bytes.to_string())]);
        self.events.publish(EventKind::Image, "prune", "", reclaimed);
        Ok((removed.images, removed.freed_bytes))
    }

    /// Regularly removes the builds that the swarm has released, and other unused images if the disk is almost full.
    /// Never returns; drop the future to end it. The caller must first register all containers with
    /// [`ImageStore::keep_for_container`]. Otherwise, the images of these containers could be
    /// removed.
    pub async fn collect_garbage(&self, watermarks: DiskWatermarks) {
        let mut ticks = tokio::time::interval(COLLECT_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let images = self.clone();
            let collected = tokio::task::spawn_blocking(move || images.collect_once(watermarks)).await;
            if let Ok(Err(error)) = collected {
                tracing::warn!(%error, "unused images cannot be removed");
            }
        }
    }

    fn collect_once(&self, watermarks: DiskWatermarks) -> Result<(), ImageError> {
        let before = self.store.list();
        let builds = self.store.remove_released_builds(BUILD_GRACE)?.images;
        if !builds.is_empty() {
            tracing::info!(removed = ?builds, "builds that no revision needs were removed");
            self.publish_removal(&before, &builds);
        }
        let removed = self.store.collect_garbage(watermarks)?;
        if !removed.images.is_empty() {
            let is_removed = |image: &&Image| removed.images.contains(&RemovedImage::Deleted(image.id.clone()));
            for image in before.iter().filter(is_removed) {
                let names = [image.references.as_slice(), &image.repo_digests].concat().join(", ");
                tracing::info!(image.id = image.id, names, "an unused image was removed");
            }
            tracing::info!(freed_bytes = removed.freed_bytes, "the disk was almost full; unused images were removed");
            self.publish_removal(&before, &removed.images);
        }
        Ok(())
    }

    /// Publishes the events for removed images. The list `before` contains the images that existed
    /// before the removal.
    fn publish_removal(&self, before: &[Image], removed: &[RemovedImage]) {
        for item in removed {
            let image = before.iter().find(|image| match item {
                RemovedImage::Untagged(name) => image.references.contains(name) || image.repo_digests.contains(name),
                RemovedImage::Deleted(id) => image.id == *id,
            });
            // No event is published for a removed layer.
            let Some(Image { id, config, .. }) = image else { continue };
            match item {
                RemovedImage::Untagged(_) => self.events.publish_image("untag", id, id, &config.labels),
                RemovedImage::Deleted(_) => self.events.publish_image("delete", id, id, &BTreeMap::new()),
            }
        }
    }

    /// Writes images to a tar archive. The format is an OCI layout plus `manifest.json`, as in
    /// current versions of `docker save`. An image name without a tag selects all tags of that
    /// repository.
    ///
    /// # Errors
    /// If an image does not exist, or if the writer fails.
    pub fn save(&self, references: &[String], output: &mut dyn Write) -> Result<(), ImageError> {
        for id in self.store.save(references, output)? {
            self.publish_whole("save", &id);
        }
        Ok(())
    }

    /// Adds the images in `archive` to the store. The archive must come from `docker save` or
    /// contain an OCI layout. Only the images for `platform` are added.
    ///
    /// # Errors
    /// If the archive is refused.
    pub fn load(&self, archive: &mut dyn Read, platform: &Platform) -> Result<LoadedImages, ImageError> {
        let loaded = self.store.load_for(archive, platform)?;
        loaded.images.iter().for_each(|image| self.publish_whole("load", &image.id));
        Ok(loaded)
    }

    /// Creates an image from a tar archive of a root filesystem. For `docker import --change`,
    /// first build the configuration with [`changes::apply`](super::changes::apply). `comment`
    /// appears in the image history.
    ///
    /// # Errors
    /// If the archive is refused, or if the name is invalid.
    pub fn import(
        &self,
        archive: &mut dyn Read,
        name: &str,
        config: ImageConfig,
        comment: &str,
    ) -> Result<Image, ImageError> {
        let image = self.store.import_with_comment(archive, name, config, comment)?;
        if !name.is_empty() {
            let name = parse_reference(name)?.familiar();
            self.events.publish_image("tag", &image.id, &name, &image.config.labels);
        }
        self.events.publish_image("import", &image.id, &image.id, &image.config.labels);
        Ok(image)
    }

    /// Adds the result of a build with these names.
    ///
    /// # Errors
    /// If a name is invalid, or if the disk fails.
    pub fn add_draft(&self, draft: &DraftImage, names: &[String]) -> Result<Image, ImageError> {
        let image = self.store.add_draft(draft, names)?;
        for name in names {
            self.events.publish_image("tag", &image.id, &parse_reference(name)?.familiar(), &image.config.labels);
        }
        Ok(image)
    }

    /// Publishes an event for the whole image, rather than for one of its names.
    fn publish_whole(&self, action: &str, id: &str) {
        let labels = self.store.get(id).map(|image| image.config.labels).unwrap_or_default();
        self.events.publish_image(action, id, id, &labels);
    }

    /// Pushes the image `name` to a registry. The address of the registry is part of `name`.
    /// `progress` gets the state of the layers.
    ///
    /// # Errors
    /// If the image does not exist, or if the registry refuses the image.
    pub async fn push(
        &self,
        name: &str,
        credentials: Option<&Credentials>,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<PushedImage, RegistryError> {
        let reference = parse_reference(name)?;
        let pushed = self.registries.push(&reference, credentials, progress).await?;
        let (store, id) = (self.store.clone(), reference.familiar());
        let labels = tokio::task::spawn_blocking(move || store.get(&id).map(|image| image.config.labels)).await;
        let labels = labels.ok().and_then(Result::ok).unwrap_or_default();
        self.events.publish_image("push", &reference.familiar(), &reference.repository(), &labels);
        Ok(pushed)
    }
}

#[cfg(test)]
mod tests {
    use skep_image::registry::RegistrySettings;
    use tempfile::TempDir;

    use super::*;

    fn images() -> (TempDir, Images) {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path(), directory.path()).unwrap();
        let registries = Registries::new(store.clone(), RegistrySettings::default());
        (directory, Images::new(store, registries, Events::default()))
    }

    fn import(images: &Images, content: &[u8], name: &str) -> Image {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        let mut tar = tar::Builder::new(Vec::new());
        tar.append_data(&mut header, "a", content).unwrap();
        let config =
            ImageConfig { labels: BTreeMap::from([("k".to_owned(), "v".to_owned())]), ..ImageConfig::default() };
        images.import(&mut &tar.into_inner().unwrap()[..], name, config, "").unwrap()
    }

    /// Returns the events that were published so far. Each string contains the action, the
    /// attribute `name` without the tag, and the label `k`.
    fn events(images: &Images) -> Vec<String> {
        let mut events = images.events.subscribe(Some(0));
        let text = |event: std::sync::Arc<crate::event::Event>| {
            let attribute = |name: &str| event.attributes.get(name).map_or("-", String::as_str);
            let name = attribute("name").split(':').next().unwrap_or_default().to_owned();
            format!("{} {name} {}", event.action, attribute("k"))
        };
        std::iter::from_fn(|| events.next_kept()).map(text).collect()
    }

    #[tokio::test]
    async fn future_returned_by_push_implements_send() {
        let (_directory, images) = images();
        fn movable<T: Send>(future: T) -> T {
            future
        }
        let progress = watch::Sender::new(PullProgress::default());
        let error = movable(images.push("none", None, &progress)).await.unwrap_err();
        assert_eq!(error.to_string(), "push none:latest");
    }

    /// *Source:* dockerd 28.5.
    #[test]
    fn image_events_are_the_same_as_in_docker() {
        let (_directory, images) = images();
        import(&images, b"1", "web");
        images.tag("web", "other:1").unwrap();
        let mut archive = Vec::new();
        images.save(&["web".to_owned()], &mut archive).unwrap();
        images.remove("web", false).unwrap();
        images.remove("other:1", false).unwrap();
        images.load(&mut &archive[..], &Platform::of_this_machine()).unwrap();
        images.prune(true, &|_| false).unwrap();
        let expected = [
            "tag web v",
            "import sha256 v",
            "tag other v",
            "save sha256 v",
            "untag sha256 v",
            "untag sha256 v",
            "delete sha256 -",
            "load sha256 v",
            "untag sha256 v",
            "delete sha256 -",
            "prune - -",
        ];
        assert_eq!(events(&images), expected);
    }

    #[test]
    fn image_details_come_from_the_stored_configuration() {
        let (_directory, images) = images();
        let base = import(&images, b"12345", "base");
        let new = skep_image::NewLayer {
            parent: base.id.clone(),
            name: "web".to_owned(),
            created_by: "make".to_owned(),
            author: "me".to_owned(),
            ..Default::default()
        };
        let empty = tempfile::tempdir().unwrap();
        let web = images.store().commit_layer(skep_image::LayerFiles::Directory(empty.path()), new).unwrap();
        let details = images.get("web").unwrap();
        assert_eq!((details.config["author"].as_str(), &details.image.parent), (Some("me"), &base.id));
        assert!(details.layers.len() == 1 && details.tagged_s > 0);
        let history = images.history("web").unwrap();
        let rows: Vec<_> = history.iter().map(|step| (&step.id, step.created_by.as_str(), step.size)).collect();
        assert_eq!(rows, [(&web.id, "make", 0), (&base.id, "", 5)]);
        assert_eq!(
            images.list().iter().map(|image| &image.id).collect::<Vec<_>>(),
            [&web.id, &base.id],
            "newest first"
        );
    }
}
