//! Prepares the volumes that stand for the relative paths of a stack.

use std::path::PathBuf;

use skep_common::project_volume::{PATH_LABEL, SENT_LABEL, lists_path, seed_target};
use skep_image::Image;
use skep_runtime::container::{MountAccess, MountSource};
use skep_runtime::files::prepare_directory;

use super::{ContainerConfig, VolumeMount};
use crate::volume::{OnChange, VolumeError, Volumes};

/// Returns whether a volume stands for a relative path.
pub(super) fn is_project_volume(mount: &VolumeMount) -> bool {
    mount.labels.contains_key(PATH_LABEL) && mount.driver_options.is_empty()
}

impl ContainerConfig {
    /// Returns the layers and the directory with the project's files for a volume.
    #[must_use]
    pub fn seed_of(&self, mount: &VolumeMount) -> Option<(&[PathBuf], &str)> {
        let target = seed_target(&mount.name);
        match &self.spec.mounts.iter().find(|seed| seed.target == target)?.source {
            MountSource::Layers { layers, subpath } if is_project_volume(mount) => Some((layers, subpath)),
            _ => None,
        }
    }

    /// Returns whether a label lists the relative path for which a volume stands.
    #[must_use]
    pub fn lists(&self, label: &str, mount: &VolumeMount) -> bool {
        mount.labels.get(PATH_LABEL).is_some_and(|path| lists_path(&self.spec.labels, label, path))
    }
}

/// Fills each empty volume from its seed, renews those whose paths the container lists in a label, and
/// creates the folders that the container mounts. `dirs` has the directory of each volume in `config`.
pub(super) fn prepare(
    volumes: &Volumes,
    config: &ContainerConfig,
    dirs: &[PathBuf],
    image: &Image,
) -> Result<(), VolumeError> {
    for (mount, dir) in config.volumes.iter().zip(dirs).filter(|(mount, _)| is_project_volume(mount)) {
        if let Some((layers, subpath)) = config.seed_of(mount) {
            volumes.fill(&mount.name, layers, subpath)?;
            if config.lists(SENT_LABEL, mount) {
                volumes.renew(&mount.name, layers, subpath, OnChange::Merge)?;
            }
        }
        if mount.subpath.is_empty() || mount.subpath.ends_with('/') {
            let user = config.spec.user.as_deref().or(image.config.user.as_deref()).unwrap_or_default();
            let writer =
                (mount.access == MountAccess::Writable).then_some((&image.layers[..], mount.target.as_str(), user));
            prepare_directory(dir, &mount.subpath, writer)
                .map_err(|source| VolumeError::Fill { name: mount.name.clone(), source })?;
        }
    }
    Ok(())
}
