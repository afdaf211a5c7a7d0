//! Computes the mounts of a container from its configuration, its image, and other containers.

use std::path::PathBuf;

use skep_common::path::clean_path;
use skep_runtime::container::{MountAccess, MountSource, Propagation};

use super::record::Record;
use super::{ContainerConfig, ContainerError, MountKind, MountPoint, VolumeMount};

/// Returns the number of path components. The engine mounts shallower paths first, because mounts
/// can be nested.
pub(super) fn depth(path: &str) -> usize {
    clean_path(path).matches('/').count()
}

fn targets(config: &ContainerConfig) -> impl Iterator<Item = &str> {
    let volumes = config.volumes.iter().map(|volume| volume.target.as_str());
    volumes.chain(config.spec.mounts.iter().map(|mount| mount.target.as_str()))
}

fn has_target(config: &ContainerConfig, target: &str) -> bool {
    targets(config).any(|other| clean_path(other) == clean_path(target))
}

/// Returns an error if a mount has an invalid path in the container, or if two mounts have the same
/// path.
pub(super) fn check(config: &ContainerConfig) -> Result<(), ContainerError> {
    let mut seen = Vec::new();
    for target in targets(config) {
        let path = clean_path(target);
        let reason = match path.as_str() {
            _ if !target.starts_with('/') => "it must be absolute",
            "/" => "a mount cannot replace the root directory",
            _ if seen.contains(&path) => "another mount has the same path",
            _ => {
                seen.push(path);
                continue;
            }
        };
        return Err(ContainerError::Invalid { reason: format!("mount at {target:?} in the container: {reason}") });
    }
    Ok(())
}

/// Adds an anonymous volume for each volume of the image, unless the container has its own mount at
/// this path.
pub(super) fn add_image_volumes(config: &mut ContainerConfig, image_volumes: &[String]) {
    for target in image_volumes {
        if clean_path(target) != "/" && !has_target(config, target) {
            config.volumes.push(VolumeMount { target: clean_path(target), ..VolumeMount::default() });
        }
    }
}

/// Parses an entry of `volumes_from`. Returns the name or id of the other container, and whether
/// its mounts become read-only.
pub(super) fn parse_volumes_from(entry: &str) -> (&str, bool) {
    match entry.rsplit_once(':') {
        Some((container, mode)) => (container, mode.split(',').any(|word| word == "ro")),
        None => (entry, false),
    }
}

/// Adds the volumes and bind mounts of another container to `config`. Skips paths at which `config`
/// already has a mount.
pub(super) fn add_volumes_from(config: &mut ContainerConfig, other: &ContainerConfig, read_only: bool) {
    let access = |access| if read_only { MountAccess::ReadOnly } else { access };
    for volume in &other.volumes {
        if !has_target(config, &volume.target) {
            config.volumes.push(VolumeMount { access: access(volume.access), no_copy: true, ..volume.clone() });
        }
    }
    for mount in &other.spec.mounts {
        if matches!(mount.source, MountSource::Path { .. }) && !has_target(config, &mount.target) {
            let mut mount = mount.clone();
            mount.access = access(mount.access);
            config.spec.mounts.push(mount);
        }
    }
}

/// Returns all mounts that the user or the image has requested.
pub(super) fn mount_points(record: &Record) -> Vec<MountPoint> {
    let volumes = record.config.volumes.iter().zip(&record.volume_dirs).map(|(volume, dir)| MountPoint {
        kind: MountKind::Volume,
        name: volume.name.clone(),
        source: dir.clone(),
        target: volume.target.clone(),
        driver: if volume.driver.is_empty() { "local".to_owned() } else { volume.driver.clone() },
        is_writable: volume.access == MountAccess::Writable,
        propagation: String::new(),
    });
    let others = record.config.spec.mounts.iter().map(|mount| {
        let (kind, source, propagation) = match &mount.source {
            MountSource::Path { path, .. } => (MountKind::Bind, path.clone(), propagation_name(mount.propagation)),
            MountSource::Tmpfs { .. } => (MountKind::Tmpfs, PathBuf::new(), ""),
            MountSource::Layers { .. } => (MountKind::Image, PathBuf::new(), ""),
        };
        MountPoint {
            kind,
            name: String::new(),
            source,
            target: mount.target.clone(),
            driver: String::new(),
            is_writable: mount.access == MountAccess::Writable && kind != MountKind::Image,
            propagation: propagation.to_owned(),
        }
    });
    volumes.chain(others).collect()
}

fn propagation_name(propagation: Propagation) -> &'static str {
    match propagation {
        Propagation::Private => "private",
        Propagation::Rprivate => "rprivate",
        Propagation::Slave => "slave",
        Propagation::Rslave => "rslave",
        Propagation::Shared => "shared",
        Propagation::Rshared => "rshared",
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_runtime::container::Mount;

    use super::*;

    fn volume(name: &str, target: &str) -> VolumeMount {
        VolumeMount { name: name.to_owned(), target: target.to_owned(), ..VolumeMount::default() }
    }

    fn bind(target: &str) -> Mount {
        Mount {
            target: target.to_owned(),
            source: MountSource::Path { path: "/host".into(), subpath: String::new(), recursive: true },
            access: MountAccess::default(),
            propagation: Propagation::default(),
        }
    }

    fn config(volumes: Vec<VolumeMount>, mounts: Vec<Mount>) -> ContainerConfig {
        let mut config = ContainerConfig { volumes, ..ContainerConfig::default() };
        config.spec.mounts = mounts;
        config
    }

    #[test]
    fn equivalent_paths_are_normalized_to_the_same_path() {
        let table = [("/", "/"), ("/a/", "/a"), ("//a/./b", "/a/b"), ("/a/../b", "/b"), ("/../..", "/"), ("a", "/a")];
        for (path, expected) in table {
            assert_eq!(clean_path(path), expected);
        }
    }

    #[test]
    fn invalid_mount_targets_are_refused() {
        assert!(check(&config(vec![volume("v", "/a")], vec![bind("/b"), bind("/a/b")])).is_ok());
        for (volumes, mounts, reason) in [
            (vec![volume("v", "a")], vec![], "must be absolute"),
            (vec![], vec![bind("/x/..")], "root directory"),
            (vec![volume("v", "/a/")], vec![bind("/a")], "the same path"),
        ] {
            let error = check(&config(volumes, mounts)).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn explicit_mount_replaces_the_image_volume_at_the_same_path() {
        let mut config = config(vec![volume("data", "/data/")], vec![bind("/etc/app")]);
        add_image_volumes(&mut config, &["/data", "/etc/app/", "/cache/"].map(str::to_owned));
        assert_eq!(config.volumes[1..], [volume("", "/cache")]);
    }

    #[test]
    fn container_can_inherit_the_mounts_of_another_container() {
        let other = config(vec![volume("data", "/data"), volume("logs", "/logs")], vec![bind("/etc/app")]);
        let mut own = config(vec![volume("mine", "/logs")], vec![]);
        let (name, read_only) = parse_volumes_from("db:ro");
        assert_eq!((name, parse_volumes_from("db")), ("db", ("db", false)));
        add_volumes_from(&mut own, &other, read_only);
        assert_eq!(own.volumes.iter().map(|volume| volume.name.as_str()).collect::<Vec<_>>(), ["mine", "data"]);
        assert_eq!((own.volumes[1].access, own.volumes[1].no_copy), (MountAccess::ReadOnly, true));
        assert_eq!(own.spec.mounts[0].access, MountAccess::ReadOnly);
        assert!(check(&own).is_ok());
    }

    #[test]
    fn volumes_and_bind_mounts_are_listed_as_mount_points() {
        let config = config(vec![volume("data", "/data")], vec![bind("/etc/app")]);
        let record = Record { config: config.into(), volume_dirs: vec!["/volumes/data".into()], ..Record::default() };
        let points = mount_points(&record);
        assert_eq!(
            (points[0].kind, points[0].name.as_str(), points[0].driver.as_str()),
            (MountKind::Volume, "data", "local")
        );
        assert_eq!((points[1].kind, points[1].propagation.as_str()), (MountKind::Bind, "rprivate"));
    }

    proptest! {
        #[test]
        fn normalized_path_has_no_empty_components_and_no_dot_components(path in "[a./]{0,20}") {
            let cleaned = clean_path(&path);
            prop_assert!(cleaned.starts_with('/'));
            prop_assert!(cleaned == "/" || cleaned[1..].split('/').all(|part| !["", ".", ".."].contains(&part)));
            prop_assert_eq!(clean_path(&cleaned), cleaned.clone());
        }
    }
}
