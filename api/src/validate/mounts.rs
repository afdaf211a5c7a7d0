//! Checks the mounts, secrets and configs of a container.

use std::collections::BTreeSet;

use skep_proto::model::mount::{BindOptions, PROPAGATIONS, TmpfsOptions, VolumeOptions, clean_path};
use skep_proto::model::template::{Piece, pieces};
use skep_proto::model::{API_SOCKET_LABEL, ContainerSpec, FileReference, Mount, MountKind, OnChange};

use super::container::{image, is_signal, no_zero, refuse};
use super::invalid::Invalid;
use super::{at_most, labels};
use crate::limits::MOUNTS_MAX;

/// Options of tmpfs that take no value. [`TMPFS_VALUES`] has the options that need a value.
/// *Source:* tmpfs(5), Docker.
const TMPFS_FLAGS: &str = "defaults private rprivate ro rw exec noexec suid nosuid dev nodev sync async dirsync atime \
    noatime diratime nodiratime relatime norelatime strictatime nostrictatime";
const TMPFS_VALUES: [&str; 7] = ["size", "mode", "uid", "gid", "nr_inodes", "nr_blocks", "mpol"];

/// Maximum length of a path to which a program can connect. *Source:* unix(7).
const SOCKET_PATH_MAX: usize = 107;

pub(super) fn mounts(spec: &ContainerSpec) -> Result<(), Invalid> {
    at_most("mounts, secrets and configs", spec.mounts.len() + spec.files().count(), MOUNTS_MAX)?;
    spec.mounts.iter().try_for_each(mount)?;
    spec.files().try_for_each(|(_, reference)| file(reference))?;
    let files: Vec<String> = spec.files().map(|(kind, file)| file.path(kind)).collect();
    let mut taken = BTreeSet::new();
    for path in spec.mounts.iter().map(|mount| clean_path(&mount.target)).chain(files.iter().cloned()) {
        let is_in_file = |file: &String| path.strip_prefix(file.as_str()).is_some_and(|rest| rest.starts_with('/'));
        let rule = match path.as_str() {
            "/" => "nothing can replace the root directory",
            _ if taken.contains(&path) => "another mount, secret or config has the same target",
            _ if files.iter().any(is_in_file) => "a part of this path is the file of a secret or config",
            _ => {
                taken.insert(path);
                continue;
            }
        };
        return refuse("a target", &path, rule);
    }
    spec.labels.get(API_SOCKET_LABEL).map_or(Ok(()), |path| api_socket(path, &taken))
}

/// Checks the path of the API socket. `taken` has the targets of all mounts, secrets and configs.
fn api_socket(path: &str, taken: &BTreeSet<String>) -> Result<(), Invalid> {
    let field = "the path of the API socket";
    no_zero(field, path)?;
    // In most images, /var/run is a link to /run.
    let as_dir = |path: &str| format!("{}/", clean_path(path)).replacen("/var/run/", "/run/", 1);
    if !path.starts_with('/') || path.ends_with('/') || clean_path(path) == "/" || path.len() > SOCKET_PATH_MAX {
        refuse(field, path, "give the absolute path of a file with at most 107 bytes, as in /var/run/docker.sock")
    } else if taken.iter().any(|target| as_dir(target).starts_with(&as_dir(path))) {
        refuse(field, path, "a mount, secret or config uses this path; remove it, because the socket needs no mount")
    } else {
        Ok(())
    }
}

fn file(file: &FileReference) -> Result<(), Invalid> {
    no_zero("the target of a secret or config", &file.target)?;
    if file.mode > 0o777 {
        let value = format!("0{:o}", file.mode);
        return Err(Invalid::Number { field: "the mode of a secret or config", value, rule: "0777 at most, in octal" });
    }
    match &file.on_change {
        OnChange::Signal(name) if !is_signal(name) => {
            refuse("the signal for a new version", name, "give a name such as SIGHUP, or a number from 1 to 64")
        }
        OnChange::Signal(_) if file.version.is_some() => {
            refuse("a secret or config", &file.name, "a fixed version never changes; omit the version or the signal")
        }
        _ => Ok(()),
    }
}

fn mount(mount: &Mount) -> Result<(), Invalid> {
    let Mount { kind, source, target, subpath, .. } = mount;
    [source, target, subpath].into_iter().try_for_each(|text| no_zero("a mount", text))?;
    if !sample(target)?.starts_with('/') {
        return refuse("the target of a mount", target, "it must be an absolute path, as in /data");
    }
    if sample(subpath)?.starts_with('/') || subpath.split('/').any(|part| part == "..") {
        return refuse("the subpath of a mount", subpath, "it must be a relative path without '..'");
    }
    match kind {
        MountKind::Volume(options) => volume(mount, options),
        MountKind::Image => image(source),
        _ if !subpath.is_empty() => refuse("the subpath of a mount", subpath, "only volumes and images have one"),
        MountKind::Bind(options) => bind(mount, options),
        MountKind::Tmpfs(_) if !source.is_empty() => refuse("the source of a tmpfs", source, "a tmpfs has no source"),
        MountKind::Tmpfs(options) => tmpfs(options),
    }
}

/// Replaces each placeholder in `text` with a digit.
fn sample(text: &str) -> Result<String, Invalid> {
    let text_of = |piece| if let Piece::Text(text) = piece { text } else { "1".to_owned() };
    Ok(pieces(text)?.into_iter().map(text_of).collect())
}

fn volume(mount: &Mount, options: &VolumeOptions) -> Result<(), Invalid> {
    let name = sample(&mount.source)?;
    let is_name = mount.source.len() > 1
        && name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if name.is_empty() && !mount.subpath.is_empty() {
        return refuse("the subpath of a mount", &mount.subpath, "an anonymous volume is empty; name a volume");
    }
    if !name.is_empty() && !is_name {
        let rule = "use two or more letters, digits, '_', '.' and '-'; for a path of the node, use type=bind";
        return refuse("the name of a volume", &mount.source, rule);
    }
    if !matches!(options.driver.as_str(), "" | "local") {
        return refuse("the driver of a volume", &options.driver, "the only driver is local, which can also mount NFS");
    }
    labels(options.labels.keys())?;
    options.labels.values().chain(options.driver_options.values()).try_for_each(|text| sample(text).map(drop))
}

fn bind(mount: &Mount, options: &BindOptions) -> Result<(), Invalid> {
    if !sample(&mount.source)?.starts_with('/') {
        return refuse("the source of a bind mount", &mount.source, "it must be an absolute path on the node");
    }
    if !options.propagation.is_empty() && !PROPAGATIONS.contains(&options.propagation.as_str()) {
        let rule = "write rprivate, private, rshared, shared, rslave or slave";
        return refuse("the propagation of a mount", &options.propagation, rule);
    }
    let rule = match (options.read_only_non_recursive, options.read_only_force_recursive) {
        (true, true) => "the mounts below it cannot be both writable and read-only",
        (true, _) | (_, true) if !mount.read_only => "options for read-only mounts need the option readonly",
        _ => return Ok(()),
    };
    refuse("a bind mount", &mount.target, rule)
}

fn tmpfs(options: &TmpfsOptions) -> Result<(), Invalid> {
    if options.mode > 0o7777 {
        let value = format!("0{:o}", options.mode);
        return Err(Invalid::Number { field: "the mode of a tmpfs", value, rule: "07777 at most, in octal" });
    }
    let is_known = |option: &str| match option.split_once('=') {
        Some((name, _)) => TMPFS_VALUES.contains(&name),
        None => TMPFS_FLAGS.split_whitespace().any(|flag| flag == option),
    };
    match options.options.iter().flat_map(|text| text.split(',')).find(|option| !is_known(option)) {
        Some(option) => refuse("an option of a tmpfs", option, "give an option such as exec, size=64m or uid=1000"),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount_of(kind: MountKind, source: &str, target: &str) -> Mount {
        Mount { kind, source: source.into(), target: target.into(), ..Mount::default() }
    }

    #[test]
    fn impossible_mounts_are_refused() {
        let (volume, bind) = (MountKind::default, || MountKind::Bind(BindOptions::default()));
        let tmpfs =
            |option: &str| MountKind::Tmpfs(TmpfsOptions { options: vec![option.into()], ..Default::default() });
        for good in [
            mount_of(volume(), "data-{{.Task.Slot}}", "/data"),
            mount_of(volume(), "", "/data"),
            mount_of(bind(), "/srv/{{.Node.Hostname}}", "/data"),
            mount_of(tmpfs("exec,uid=1"), "", "/tmp"),
            mount_of(MountKind::Image, "tools:1", "/tools"),
        ] {
            assert_eq!(mount(&good), Ok(()), "{good:?}");
        }
        for bad in [
            mount_of(volume(), "/srv", "/data"),
            mount_of(volume(), "v", "/data"),
            mount_of(volume(), "data-{{.Task.Colour}}", "/data"),
            mount_of(volume(), "data", "data"),
            Mount { subpath: "../x".into(), ..mount_of(volume(), "data", "/data") },
            mount_of(MountKind::Volume(VolumeOptions { driver: "ceph".into(), ..Default::default() }), "data", "/d"),
            mount_of(bind(), "srv", "/data"),
            mount_of(tmpfs("bind"), "", "/tmp"),
            mount_of(tmpfs("exec"), "x", "/tmp"),
            mount_of(MountKind::Image, "", "/tools"),
        ] {
            assert!(mount(&bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn two_mounts_or_files_with_the_same_target_are_refused() {
        let check = |mount: &str, config: &str| {
            mounts(&ContainerSpec {
                mounts: vec![mount_of(MountKind::default(), "", mount)],
                secrets: vec![FileReference::named("key")],
                configs: vec![FileReference { target: config.into(), ..FileReference::named("site") }],
                ..ContainerSpec::default()
            })
        };
        assert_eq!(check("/run", "/run/secrets/key2"), Ok(()));
        for (mount, config) in [("/a/", "a"), ("/a", "/run/secrets/key"), ("/run/secrets/key/x", "b"), ("/", "b")] {
            assert!(check(mount, config).is_err(), "{mount} {config}");
        }
    }
}
