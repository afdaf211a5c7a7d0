//! Makes an awaited job run again if the project's files change at a path that it mounts from the node.
//!
//! The spec names only the path. So a label of the job's container gets the fingerprint of its files.
//! Files that travel need no label, because their mount has the fingerprint.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ring::digest::{Context, SHA256};
use skep_compose::{LocalFiles, Stack};
use skep_proto::pb::{self, MountKind};

use super::archive::local_files;
use super::running::{RunningServices, container, containers_mut};

/// The label for the mount at a path in the container, which follows this prefix.
const LABEL_PREFIX: &str = "skep.stack.files-at.";

/// The value for a path that was empty, and that a server writes. Its files are not the project's.
const DATA: &str = "data";

/// After this many bytes, only the sizes and times of the further files count.
const READ_BYTES_MAX: u64 = 64 << 20;

/// Further entries do not count.
const ENTRIES_MAX: usize = 200_000;

/// Labels the awaited jobs. Call it after the relative paths were placed.
pub(super) fn label_jobs(stack: &mut Stack, running: &RunningServices) {
    let inputs = stack.inputs_of_jobs();
    let servers = stack.spec.services.iter().filter(|service| inputs.iter().all(|(job, _)| *job != service.name()));
    let mounts = servers.flat_map(|it| &it.spec).filter_map(container).flat_map(|it| &it.mounts);
    let is_written = |mount: &&pb::Mount| mount.kind() == MountKind::Bind && !mount.read_only;
    let written: Vec<&Path> = mounts.filter(is_written).map(|mount| Path::new(&mount.source)).collect();
    let mut labels = BTreeMap::<String, BTreeMap<String, String>>::new();
    for (job, mount) in inputs.into_iter().filter(|_| running.is_on_node) {
        if stack.project_mounts.iter().any(|it| it.service == job && it.target == mount.target) {
            continue;
        }
        let (key, source) = (format!("{LABEL_PREFIX}{}", mount.target), Path::new(&mount.source));
        let was_data = deployed_labels(running, job).any(|(name, value)| *name == key && value == DATA);
        let is_empty = !matches!(local_files(&mount.source), LocalFiles::Folder | LocalFiles::File);
        let is_data = written.contains(&source) && (was_data || is_empty);
        let value = if is_data { DATA.to_owned() } else { fingerprint(source) };
        labels.entry(job.to_owned()).or_default().insert(key, value);
    }
    for (name, container) in containers_mut(&mut stack.spec) {
        // A deploy from another folder or machine changes no file at these paths.
        let is_bound = |key: &str| {
            let target = key.strip_prefix(LABEL_PREFIX);
            container.mounts.iter().any(|it| it.kind() == MountKind::Bind && Some(it.target.as_str()) == target)
        };
        let kept: Vec<_> = deployed_labels(running, name).filter(|(key, _)| is_bound(key)).collect();
        container.labels.extend(kept.into_iter().map(|(key, value)| (key.clone(), value.clone())));
        container.labels.extend(labels.remove(name).unwrap_or_default());
    }
}

fn deployed_labels<'r>(
    running: &'r RunningServices,
    service: &str,
) -> impl Iterator<Item = (&'r String, &'r String)> + use<'r> {
    running.service(service).and_then(container).into_iter().flat_map(|container| &container.labels)
}

/// Returns a hash of the names and contents at a path, without `.git`. A file that cannot be read
/// counts with its size and time.
fn fingerprint(top: &Path) -> String {
    let (mut hash, mut open, mut budget) = (Context::new(&SHA256), vec![top.to_owned()], READ_BYTES_MAX);
    for _ in 0..ENTRIES_MAX {
        let Some(path) = open.pop() else { break };
        // A mount follows a link only at its source.
        let Ok(found) = (if path == top { fs::metadata(&path) } else { fs::symlink_metadata(&path) }) else { continue };
        let content = if found.is_dir() {
            let mut children: Vec<_> =
                fs::read_dir(&path).into_iter().flatten().flatten().map(|it| it.path()).collect();
            children.retain(|child| !child.ends_with(".git"));
            children.sort();
            open.extend(children);
            Vec::new()
        } else if found.is_file() {
            let is_read = found.len() <= budget;
            budget -= if is_read { found.len() } else { 0 };
            let read = is_read.then(|| fs::read(&path).ok()).flatten();
            read.unwrap_or_else(|| format!("{} {} {}", found.len(), found.mtime(), found.mtime_nsec()).into_bytes())
        } else {
            fs::read_link(&path).unwrap_or_default().into_os_string().into_encoded_bytes()
        };
        for part in [path.as_os_str().as_bytes(), &content] {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
    }
    hash.finish().as_ref()[..12].iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_follows_only_the_names_and_contents_of_the_project() {
        for (script, differs) in [
            ("echo 2 >sql/2.sql", true),
            ("echo 2 >sql/1.sql", true),
            ("mv sql/1.sql sql/01.sql", true),
            ("rm sql/1.sql", true),
            ("touch -d 2001-01-01 sql/1.sql", false),
            ("echo commit >.git/HEAD", false),
        ] {
            let top = tempfile::tempdir().unwrap();
            let after = |script: &str| {
                let shell = std::process::Command::new("sh").args(["-ec", script]).current_dir(&top).status();
                assert!(shell.unwrap().success());
                fingerprint(top.path())
            };
            assert_eq!(after("mkdir sql .git; echo 1 >sql/1.sql") != after(script), differs, "{script}");
        }
    }
}
