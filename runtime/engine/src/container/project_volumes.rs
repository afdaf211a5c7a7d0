//! Prepares the volumes that stand for the relative paths of a stack.

use std::path::PathBuf;

use skep_common::project_volume::{PATH_LABEL, SENT_LABEL, seed_target};
use skep_image::Image;
use skep_runtime::container::{MountAccess, MountSource};
use skep_runtime::files::prepare_directory;

use super::{ContainerConfig, VolumeMount};
use crate::volume::{VolumeError, Volumes};

/// Returns whether a volume stands for a relative path.
pub(super) fn is_project_volume(mount: &VolumeMount) -> bool {
    mount.labels.contains_key(PATH_LABEL) && mount.driver_options.is_empty()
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
        let target = seed_target(&mount.name);
        let seed = config.spec.mounts.iter().find(|seed| seed.target == target);
        if let Some(MountSource::Layers { layers, subpath }) = seed.map(|seed| &seed.source) {
            volumes.fill(&mount.name, layers, subpath)?;
            let mut renewed = config.spec.labels.get(SENT_LABEL).into_iter().flat_map(|paths| paths.split(':'));
            if renewed.any(|path| mount.labels.get(PATH_LABEL).is_some_and(|own| own == path)) {
                volumes.renew(&mount.name, layers, subpath)?;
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
