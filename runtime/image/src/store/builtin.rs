//! Keeps the image `skep/hello` up to date.

use std::sync::Arc;

use skep_image_reference::ImageReference;

use super::ImageStore;
use super::commit::{NewImage, StagedLayer};
use crate::catalogue::{Builtin, Catalogue, ExecutableStamp};
use crate::error::ImageError;
use crate::hello;

impl ImageStore {
    /// Builds the built-in image `skep/hello` if it is missing or outdated. The image is outdated
    /// after a reboot, or after the Skep executable has changed. Does nothing if the image
    /// reference `text` refers to another image. This includes a user's own image that is named
    /// `skep/hello`.
    pub(super) fn refresh_builtin(&self, text: &str) -> Result<(), ImageError> {
        if !refers_to_builtin(&self.catalogue(), text) {
            return Ok(());
        }
        let _lock = self.inner.builtin.lock();
        let stamp = hello::stamp(&self.inner.builtin_executable)?;
        let catalogue = self.catalogue();
        if is_current(&catalogue, &stamp) { Ok(()) } else { self.make_builtin(&catalogue) }
    }

    fn make_builtin(&self, catalogue: &Arc<Catalogue>) -> Result<(), ImageError> {
        let temp = self.inner.dir.temp_dir()?;
        let made = hello::build(&self.inner.builtin_executable, &temp)?;
        let new_image = NewImage::new(&made.document, Some(hello::NAME.to_owned()));
        let diff_id = new_image.oci_config.rootfs.diff_ids[0].clone();
        // If the layer is from an earlier boot, replace it, because a power loss may have damaged
        // it. Otherwise keep the layer, because containers may use it.
        let replaces = catalogue.builtin.as_ref().is_some_and(|old| old.stamp.boot != made.stamp.boot);
        let staged = StagedLayer { diff_id, size: made.size, temp, replaces };
        let current = Builtin { image: new_image.id.clone(), stamp: made.stamp };
        let old = catalogue.builtin.as_ref().map(|old| old.image.clone()).filter(|old| *old != current.image);
        let unused = old.filter(|old| !self.inner.state.lock().users().contains(old));
        self.add_images(&vec![staged].into(), vec![new_image], |catalogue| {
            catalogue.builtin = Some(current);
            // Remove the image that was built from the previous Skep executable, unless it has
            // other names or a container uses it.
            unused
                .filter(|old| catalogue.names_of(old).is_empty())
                .iter()
                .for_each(|old| catalogue.remove_image(old, false));
        })?;
        Ok(())
    }
}

/// Returns whether `text` refers to the image `skep/hello`. The image need not exist yet.
pub(super) fn refers_to_builtin(catalogue: &Catalogue, text: &str) -> bool {
    let named = ImageReference::parse(text).is_ok_and(|name| name.digest().is_none() && name.familiar() == hello::NAME);
    match (catalogue.resolve(text), &catalogue.builtin) {
        (Ok(id), Some(builtin)) => id == builtin.image,
        (Ok(_), None) => false,
        (Err(_), _) => named,
    }
}

fn is_current(catalogue: &Catalogue, stamp: &ExecutableStamp) -> bool {
    let there =
        |made: &Builtin| made.stamp == *stamp && catalogue.resolve(hello::NAME).is_ok_and(|id| id == made.image);
    catalogue.builtin.as_ref().is_some_and(there)
}
