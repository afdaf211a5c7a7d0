//! Decides which images are removed, using the same rules as Docker.

use std::collections::{BTreeMap, BTreeSet};

use skep_image_reference::ImageReference;
use skep_wire::bodies::DeletedItem;

use super::catalogue::{Catalogue, CatalogueEntry};
use super::digest::Digest;
use super::error::ImageError;
use crate::hello;

/// One line in the result of a removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemovedImage {
    /// A name was removed, for example `web:latest` or `web@sha256:…`.
    Untagged(String),
    /// An image or a layer was removed. For a layer, the value is its chain id, as in Docker: a
    /// digest that covers the layer and all layers below it.
    Deleted(String),
}

impl From<RemovedImage> for DeletedItem {
    fn from(removed: RemovedImage) -> Self {
        match removed {
            RemovedImage::Untagged(name) => Self::Untagged(name),
            RemovedImage::Deleted(digest) => Self::Deleted(digest),
        }
    }
}

/// Writes the same text as `docker rmi`.
impl std::fmt::Display for RemovedImage {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Untagged(name) => write!(out, "Untagged: {name}"),
            Self::Deleted(digest) => write!(out, "Deleted: {digest}"),
        }
    }
}

/// The containers that use each image. Each container id maps to true if the container is running.
#[derive(Clone, Debug, Default)]
pub(crate) struct ImageUsers {
    pub(crate) by_image: BTreeMap<Digest, BTreeMap<String, bool>>,
}

impl ImageUsers {
    /// Returns a container that uses the image, and whether it is running. Prefers a running
    /// container.
    pub(crate) fn first(&self, id: &Digest) -> Option<(&str, bool)> {
        let users = self.by_image.get(id)?.iter().map(|(user, is_running)| (user.as_str(), *is_running));
        users.max_by_key(|(_, is_running)| *is_running)
    }

    /// Returns whether a container uses the image.
    pub(crate) fn contains(&self, id: &Digest) -> bool {
        self.by_image.contains_key(id)
    }
}

impl Catalogue {
    /// Removes the image name `text`. If the image had no other name, also removes the image. If
    /// `text` is an id, removes the image with all its names.
    ///
    /// # Errors
    /// If the image does not exist, or if it is still needed. With `force`, an image can be removed
    /// by its id even if the image has several names or is used by stopped containers.
    pub(crate) fn remove(
        &mut self,
        text: &str,
        users: &ImageUsers,
        force: bool,
    ) -> Result<Vec<RemovedImage>, ImageError> {
        let id = self.resolve(text)?;
        let mut removed = Vec::new();
        let Some(name) = self.reference_of(text, &id) else {
            self.check_removal(&id, users, force)?;
            let references = self.references(&id).len();
            if !force && references > 1 && !self.has_one_name(&id) {
                return Err(ImageError::MustForce { image: id.short().to_owned(), references });
            }
            self.delete(&id, users, &mut removed);
            return Ok(removed);
        };
        if let Some(user) = users.first(&id).filter(|_| !force && self.has_one_name(&id)) {
            return Err(in_use(text.to_owned(), &id, user));
        }
        self.remove_reference(&id, &name, &mut removed);
        // The caller asked only to remove the name. So it is not an error if the image must stay.
        if self.references(&id).is_empty() && self.check_removal(&id, users, force).is_ok() {
            self.delete(&id, users, &mut removed);
        }
        Ok(removed)
    }

    /// Removes an unused image with all its names. If the image has child images, only its names
    /// are removed.
    pub(crate) fn remove_unused_image(&mut self, id: &Digest, users: &ImageUsers, removed: &mut Vec<RemovedImage>) {
        if users.contains(id) || !self.images.contains_key(id) {
            return;
        }
        if self.has_children(id) {
            self.remove_references(id, removed);
        } else {
            self.delete(id, users, removed);
        }
    }

    /// Returns the images to prune: all images if `all` is set, otherwise only untagged images. The
    /// result never includes an untagged image that has child images. Such a parent image is
    /// removed automatically with its last child.
    pub(crate) fn prunable(&self, all: bool) -> Vec<Digest> {
        let is_prunable = |id: &&Digest| (all && !self.names_of(id).is_empty()) || self.is_dangling(id);
        self.images.keys().filter(is_prunable).cloned().collect()
    }

    /// Returns the images that may be removed automatically. Such an image has no containers and no
    /// child images. Each of its names was pulled or pushed, or is the name of the built-in image.
    pub(crate) fn replaceable(&self, users: &ImageUsers) -> Vec<Digest> {
        let can_return = |(id, entry): &(&Digest, &CatalogueEntry)| {
            let is_builtin = self.builtin.as_ref().is_some_and(|builtin| builtin.image == **id);
            let is_in_registry = |name| entry.record.registry_tags.as_ref().is_some_and(|tags| tags.contains(name));
            entry.record.references.iter().all(|name| is_in_registry(name) || (is_builtin && name == hello::NAME))
        };
        let unused = self.images.iter().filter(|(id, _)| !users.contains(id) && !self.has_children(id));
        unused.filter(can_return).map(|(id, _)| id.clone()).collect()
    }

    fn is_dangling(&self, id: &Digest) -> bool {
        self.names_of(id).is_empty() && !self.has_children(id)
    }

    /// Forgets images that a user has removed, once no container needs them any more.
    pub(crate) fn drop_removed(&mut self, users: &ImageUsers) {
        self.removed.retain(|id, _| users.contains(id));
    }

    /// Returns the image name in `text` in short form, or `None` if `text` is an id.
    fn reference_of(&self, text: &str, id: &Digest) -> Option<String> {
        if let Some(name) = self.resolved_name(text) {
            return Some(name);
        }
        let reference = ImageReference::parse(text).ok()?;
        let name = format!("{}@{}", reference.repository(), reference.digest()?);
        self.images.get(id)?.record.repo_digests.contains(&name).then_some(name)
    }

    /// Returns all names of an image, including the names that contain a digest.
    fn references(&self, id: &Digest) -> BTreeSet<String> {
        let record = self.images.get(id).map(|entry| &entry.record);
        record.into_iter().flat_map(|record| record.references.iter().chain(&record.repo_digests)).cloned().collect()
    }

    /// Returns whether all names of an image belong to one repository, and the image has at most
    /// one tag.
    fn has_one_name(&self, id: &Digest) -> bool {
        let references = self.references(id);
        let repositories: BTreeSet<&str> = references.iter().map(|name| repository(name)).collect();
        repositories.len() == 1 && self.names_of(id).len() <= 1
    }

    fn has_children(&self, id: &Digest) -> bool {
        self.images.values().any(|entry| entry.record.parent.as_ref() == Some(id))
    }

    fn check_removal(&self, id: &Digest, users: &ImageUsers, force: bool) -> Result<(), ImageError> {
        if self.has_children(id) {
            return Err(ImageError::HasChildren { image: id.short().to_owned() });
        }
        match users.first(id).filter(|(_, is_running)| *is_running || !force) {
            None => Ok(()),
            Some(user) => Err(in_use(id.short().to_owned(), id, user)),
        }
    }

    /// Removes one name of an image. If this was the image's last tag in a repository, also removes
    /// the image's digest names (`repository@sha256:…`) in this repository.
    fn remove_reference(&mut self, id: &Digest, name: &str, removed: &mut Vec<RemovedImage>) {
        removed.push(RemovedImage::Untagged(name.to_owned()));
        let is_tag = !name.contains('@');
        self.untag(name);
        let has_tag = self.names_of(id).iter().any(|other| repository(other) == repository(name));
        let Some(entry) = self.images.get_mut(id) else { return };
        entry.record.repo_digests.remove(name);
        if is_tag && !has_tag {
            entry.record.repo_digests.retain(|digest| {
                let stays = repository(digest) != repository(name);
                removed.extend((!stays).then(|| RemovedImage::Untagged(digest.clone())));
                stays
            });
        }
    }

    fn remove_references(&mut self, id: &Digest, removed: &mut Vec<RemovedImage>) {
        while let Some(name) = self.references(id).pop_first() {
            self.remove_reference(id, &name, removed);
        }
    }

    /// Removes an image with all its names. Then recursively removes its parent image, if the
    /// parent has no name, no other child and no container.
    fn delete(&mut self, id: &Digest, users: &ImageUsers, removed: &mut Vec<RemovedImage>) {
        let mut next = Some(id.clone());
        while let Some(id) = next {
            let parent = self.images.get(&id).and_then(|entry| entry.record.parent.clone());
            self.remove_references(&id, removed);
            self.remove_image(&id, users.contains(&id));
            removed.push(RemovedImage::Deleted(id.to_string()));
            next = parent.filter(|parent| {
                self.images.contains_key(parent)
                    && self.references(parent).is_empty()
                    && !self.has_children(parent)
                    && !users.contains(parent)
            });
        }
    }

    /// Adds the deleted layers to the removal report (`removed`). Each layer is listed after the
    /// first deleted image that contained it. `self` must be the catalogue before the removal.
    pub(crate) fn with_layers(&self, removed: Vec<RemovedImage>, layers: &[Digest]) -> Vec<RemovedImage> {
        let mut left: BTreeSet<&Digest> = layers.iter().collect();
        let mut result = Vec::new();
        for item in removed {
            let id = if let RemovedImage::Deleted(id) = &item { Digest::parse(id).ok() } else { None };
            result.push(item);
            let Some(entry) = id.and_then(|id| self.images.get(&id)) else { continue };
            let chain = chain_ids(&entry.oci_config.rootfs.diff_ids);
            let gone = entry.oci_config.rootfs.diff_ids.iter().zip(chain).rev().filter(|(layer, _)| left.remove(layer));
            result.extend(gone.map(|(_, chain_id)| RemovedImage::Deleted(chain_id.to_string())));
        }
        result
    }
}

pub(crate) fn in_use(image: String, id: &Digest, (user, is_running): (&str, bool)) -> ImageError {
    ImageError::InUse { image, id: id.short().to_owned(), user: user.to_owned(), is_running }
}

/// Returns the repository part of a short image name. For example, returns `web` for both `web:1`
/// and `web@sha256:…`.
pub(crate) fn repository(name: &str) -> &str {
    let name = name.split_once('@').map_or(name, |(name, _)| name);
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}

/// Returns the chain id of each layer: a digest that covers the layer and all layers below it.
/// *Source:* the OCI image specification, "Layer `ChainID`".
fn chain_ids(diff_ids: &[Digest]) -> Vec<Digest> {
    let next = |below: &mut Option<Digest>, layer: &Digest| {
        let chain_id =
            below.as_ref().map_or_else(|| layer.clone(), |below| Digest::of(format!("{below} {layer}").as_bytes()));
        *below = Some(chain_id.clone());
        Some(chain_id)
    };
    diff_ids.iter().scan(None, next).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use super::*;
    use crate::catalogue::ImageRecord;
    use crate::config::{ImageConfig, OciConfig};

    fn digest(name: &str) -> Digest {
        Digest::of(name.as_bytes())
    }

    /// Builds a catalogue. Each tuple describes one image: a seed for the image id, the parent
    /// image, and the image's names.
    fn catalogue(images: &[(&str, Option<&str>, &[&str])]) -> Catalogue {
        let mut catalogue = Catalogue::default();
        for (id, parent, references) in images {
            let (digests, tags): (BTreeSet<String>, _) =
                references.iter().map(|&name| name.to_owned()).partition(|name| name.contains('@'));
            let record = ImageRecord {
                references: tags,
                repo_digests: digests,
                parent: parent.map(digest),
                ..ImageRecord::default()
            };
            let config = OciConfig::new(ImageConfig::default(), vec![digest("l")], String::new());
            catalogue.insert(&digest(id), Arc::new(config), record);
        }
        catalogue
    }

    fn users(users: &[(&str, &str, bool)]) -> ImageUsers {
        let mut all = ImageUsers::default();
        for (id, user, is_running) in users {
            all.by_image.entry(digest(id)).or_default().insert((*user).to_owned(), *is_running);
        }
        all
    }

    /// Returns the removed names and ids in short form, or the error.
    fn remove(catalogue: &mut Catalogue, text: &str, users: &ImageUsers, force: bool) -> Result<String, ImageError> {
        let removed = catalogue.remove(text, users, force)?;
        let short = |item: &RemovedImage| match item {
            RemovedImage::Untagged(name) => format!("-{}", name.split("sha256:").next().unwrap()),
            RemovedImage::Deleted(id) => {
                ["a", "b", "c"].into_iter().find(|name| digest(name).to_string() == *id).unwrap().to_owned()
            }
        };
        Ok(removed.iter().map(short).collect::<Vec<_>>().join(" "))
    }

    /// *Source:* the behaviour of dockerd 28.5.
    #[test]
    fn removing_the_last_name_removes_the_image() {
        let (a, none) = (digest("a"), ImageUsers::default());
        let by_digest = [format!("x/web@{a}"), format!("other@{a}")];
        let references = ["x/web:1", "x/web:2", &by_digest[0], &by_digest[1]];
        let mut images = catalogue(&[("a", None, &references)]);
        assert_matches!(images.clone().remove(a.hex(), &none, false), Err(ImageError::MustForce { references: 4, .. }));
        let all = remove(&mut images.clone(), a.short(), &none, true).unwrap();
        assert_eq!(all, "-other@ -x/web:1 -x/web:2 -x/web@ a");
        assert_eq!(remove(&mut images, "x/web:1", &none, false).unwrap(), "-x/web:1");
        assert_eq!(remove(&mut images, "x/web:2", &none, false).unwrap(), "-x/web:2 -x/web@");
        assert_eq!(remove(&mut images, &by_digest[1], &none, false).unwrap(), "-other@ a");
        let mut single = catalogue(&[("a", None, &["x/web:1", &by_digest[0]])]);
        assert_eq!(remove(&mut single, a.hex(), &none, false).unwrap(), "-x/web:1 -x/web@ a");
    }

    #[test]
    fn image_of_a_stopped_container_can_be_removed_by_force() {
        let images = catalogue(&[("a", None, &["web:1"])]);
        let id = digest("a").hex().to_owned();
        let (running, stopped) = (users(&[("a", "c0", false), ("a", "c1", true)]), users(&[("a", "c0", false)]));
        for text in ["web:1", &id] {
            for (users, expected, state) in [(&running, "c1", true), (&stopped, "c0", false)] {
                let error = images.clone().remove(text, users, false).unwrap_err();
                assert_matches!(&error, ImageError::InUse { user, is_running, .. } if user == expected && *is_running == state);
            }
        }
        assert_matches!(images.clone().remove(&id, &running, true), Err(ImageError::InUse { .. }));
        assert_eq!(remove(&mut images.clone(), "web:1", &running, true).unwrap(), "-web:1");
        let mut images = images;
        assert_eq!(remove(&mut images, &id, &stopped, true).unwrap(), "-web:1 a");
        assert!(images.resolve(&id).is_err());
        let full = digest("a").to_string();
        assert_eq!(images.resolve_for_container(&full).unwrap(), digest("a"), "the container can start again");
        images.drop_removed(&stopped);
        assert!(images.entry(&digest("a")).is_some());
        images.drop_removed(&ImageUsers::default());
        assert!(images.entry(&digest("a")).is_none());
    }

    #[test]
    fn unnamed_parent_image_is_removed_with_its_last_child() {
        let mut images = catalogue(&[("a", None, &["base:1"]), ("b", Some("a"), &[]), ("c", Some("b"), &["web:1"])]);
        let none = ImageUsers::default();
        assert_matches!(images.remove(digest("a").hex(), &none, true), Err(ImageError::HasChildren { .. }));
        assert!(!images.is_dangling(&digest("b")));
        assert_eq!(remove(&mut images.clone(), "web:1", &none, false).unwrap(), "-web:1 c b", "the base has a name");
        assert_eq!(remove(&mut images, "base:1", &none, false).unwrap(), "-base:1");
        let users = users(&[("b", "c0", false)]);
        assert_eq!(remove(&mut images.clone(), "web:1", &users, false).unwrap(), "-web:1 c");
        assert_eq!(remove(&mut images, "web:1", &none, false).unwrap(), "-web:1 c b a");
    }

    #[test]
    fn automatic_cleanup_keeps_images_that_cannot_be_pulled_again() {
        let by_digest = format!("web@{}", digest("a"));
        let images = catalogue(&[
            ("a", None, &["web:1", &by_digest]),
            ("b", None, &["own:1", "web:2", &by_digest]),
            ("c", None, &["own:2"]),
            ("d", None, &[]),
            ("e", Some("d"), &["own:3"]),
            ("f", None, &[]),
        ]);
        let expected = |names: &[&str]| names.iter().map(|name| digest(name)).collect::<BTreeSet<_>>();
        let replaceable = |users| images.replaceable(&users).into_iter().collect::<BTreeSet<_>>();
        assert_eq!(replaceable(ImageUsers::default()), expected(&["a", "f"]));
        assert_eq!(replaceable(users(&[("a", "c0", false)])), expected(&["f"]));
        assert_eq!(images.prunable(false), [digest("f")]);
        assert_eq!(images.prunable(true).into_iter().collect::<BTreeSet<_>>(), expected(&["a", "b", "c", "e", "f"]));
    }

    #[test]
    fn tags_in_an_older_index_count_as_local_if_their_origin_is_unknown() {
        let by_digest = format!("web@{}", digest("a"));
        let mut images = catalogue(&[("a", None, &["web:1", "web:known-good", &by_digest])]);
        let config = Arc::clone(&images.images[&digest("a")].oci_config);
        let (references, repo_digests) = (["web:mine".to_owned()].into(), [by_digest].into());
        images.insert(
            &digest("b"),
            config,
            ImageRecord { references, repo_digests, tagged_s: 1, ..Default::default() },
        );
        assert_eq!(images.replaceable(&ImageUsers::default()), []);
    }

    #[test]
    fn chain_id_of_a_layer_depends_on_the_lower_layers() {
        let [one, two] = ["1", "2"].map(digest);
        let expected = Digest::of(format!("{one} {two}").as_bytes());
        assert_eq!(chain_ids(&[one.clone(), two]), [one, expected]);
        for (name, expected) in [("h:5000/a:1", "h:5000/a"), ("a@sha256:00", "a"), ("h:5/a@sha256:00", "h:5/a")] {
            assert_eq!(repository(name), expected);
        }
    }
}
