//! Makes an awaited job run again if the project's files change at a path that it mounts from the node.
//!
//! The spec names only the path. So a label of the job's container gets the fingerprint of its files.
//! Files that travel need no label, because their mount has the fingerprint. A relative path keeps its
//! place on the node, so a deploy from elsewhere is refused if the job would miss the client's files.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256, digest};
use skep_compose::{LocalFiles, Remark, Stack};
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
    let mut refusals = Vec::new();
    for (job, mount) in inputs {
        if stack.project_mounts.iter().any(|it| it.service == job && it.target == mount.target) {
            continue;
        }
        let (key, source) = (format!("{LABEL_PREFIX}{}", mount.target), Path::new(&mount.source));
        let deployed = deployed_labels(running, job).find(|(name, _)| **name == key).map(|(_, value)| value.as_str());
        let project = stack.relative_source(job, &mount.target);
        let is_own = project.is_none_or(|(own, _)| own == mount.source);
        let is_visible = running.is_on_node && (is_own || source.exists());
        if let Some((own, place)) = project.filter(|(own, _)| has_content(own) && !written.contains(&source)) {
            let is_missed = match is_visible {
                true => !is_own && !is_part_of(Path::new(own), source),
                false => deployed.is_some_and(|it| it != DATA && it != fingerprint(Path::new(own))),
            };
            if is_missed {
                refusals.push(Remark { place: place.clone(), message: refusal(job, &mount.source) });
            }
        }
        if is_visible {
            let is_data = written.contains(&source) && (deployed == Some(DATA) || !has_content(&mount.source));
            let value = if is_data { DATA.to_owned() } else { fingerprint(source) };
            labels.entry(job.to_owned()).or_default().insert(key, value);
        }
    }
    stack.remarks.missing.extend(refusals);
    for (name, container) in containers_mut(&mut stack.spec) {
        // A deploy from another machine changes no file at these paths.
        let is_bound = |key: &str| {
            let target = key.strip_prefix(LABEL_PREFIX);
            container.mounts.iter().any(|it| it.kind() == MountKind::Bind && Some(it.target.as_str()) == target)
        };
        let kept: Vec<_> = deployed_labels(running, name).filter(|(key, _)| is_bound(key)).collect();
        container.labels.extend(kept.into_iter().map(|(key, value)| (key.clone(), value.clone())));
        container.labels.extend(labels.remove(name).unwrap_or_default());
    }
}

fn has_content(path: &str) -> bool {
    matches!(local_files(path), LocalFiles::Folder | LocalFiles::File)
}

fn refusal(job: &str, stored: &str) -> String {
    format!(
        "job {job} would not see your files, because it mounts {stored} on the node, which has others; to send yours, \
         add \"read_only: true\" and \"x-skep: {{send: true}}\" in the long syntax of the mount, or else write that absolute path"
    )
}

fn deployed_labels<'r>(
    running: &'r RunningServices,
    service: &str,
) -> impl Iterator<Item = (&'r String, &'r String)> + use<'r> {
    running.service(service).and_then(container).into_iter().flat_map(|container| &container.labels)
}

/// Returns whether `whole` has each file of `part`, with the same content.
fn is_part_of(part: &Path, whole: &Path) -> bool {
    let whole = entries(whole);
    entries(part).iter().all(|(name, hash)| whole.get(name) == Some(hash))
}

/// Returns a hash of the names and contents at a path.
fn fingerprint(top: &Path) -> String {
    let mut all = Context::new(&SHA256);
    for (name, hash) in entries(top) {
        all.update(&[name.as_os_str().as_bytes(), &[0], &hash].concat());
    }
    hex::encode(&all.finish().as_ref()[..12])
}

/// Returns a hash for each name at a path, without `.git`. A file that cannot be read counts with its size and time.
fn entries(top: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    let mut open = vec![top.to_owned()];
    let mut budget = READ_BYTES_MAX;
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
        all.insert(path.strip_prefix(top).unwrap_or(&path).to_owned(), digest(&SHA256, &content).as_ref().to_vec());
    }
    all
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
