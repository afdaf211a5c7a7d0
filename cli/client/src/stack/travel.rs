//! Decides which mounts from the project folder travel with the stack, and sends their files.
//!
//! Such a mount becomes a mount of the image `STACK/files:PATH`. Its subpath is the fingerprint of
//! the files, so the spec of a running service shows whether they have changed. The first files
//! of a volume travel in the same way, as its seed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use skep_common::project_volume::SEED_FOLDER;
use skep_compose::{PathFacts, ProjectMount, Remark, Stack};
use skep_proto::pb::{self, MountKind};
use skep_wire::build::StoredFiles;

use super::archive::{MountedFiles, local_files};
use super::notices::Notices;
use super::running::{RunningServices, container, containers_mut};
use crate::build::is_env_file;
use crate::connect::Daemon;
use crate::docker::ApiRequest;
use crate::docker::error::status;
use crate::docker::transfer::archive_body;
use crate::error::message;
use crate::git::{NoAnswer, SourceFiles, is_tracked};
use crate::host_commands::is_client_only;
use crate::output::{print, print_to_stderr};

const TO_KEEP: &str = "to mount the path of the node, write it as an absolute path";
const TO_START_EMPTY: &str = "to start without these files, move them away or use a named volume";
const TO_SEND: &str = "\"x-skep: {send: true}\" in the long syntax of the mount sends the files";

/// The files of one source.
pub(super) struct TravellingFiles {
    /// The path, for messages.
    title: String,
    files: MountedFiles,
    fingerprint: String,
    image: String,
    /// The image with its digest, if a service of the stack already has these files.
    deployed: Option<String>,
    /// The services and the targets of their mounts.
    users: Vec<(String, String)>,
}

/// The reason why files do not travel.
enum Obstacle {
    /// The path of the node is the safer choice.
    NodePath(String),
    /// Without the files, the task would start with an empty folder.
    Unreadable(String),
}

/// Places the relative paths, and reads the files that travel. Prints a notice for each mount that
/// stays a path of the node, and adds unreadable sources to the missing input of the stack.
pub(super) fn select(
    stack: &mut Stack,
    running: &RunningServices,
    notices: &mut Notices,
) -> anyhow::Result<Vec<TravellingFiles>> {
    let RunningServices { all, data, is_on_node, .. } = running;
    // Without an answer of git, a folder may be data.
    let is_ignored =
        &|folder: &str| sources(running, folder.as_ref()).map_or(true, |it| it.is_some_and(|it| it.is_empty()));
    let facts = PathFacts {
        services: all,
        nodes: data,
        is_on_node: *is_on_node,
        can_renew: true,
        local: &local_files,
        is_ignored,
    };
    notices.print_remarks(&stack.place_paths(&facts))?;
    let mut selected = BTreeMap::<(&str, bool), TravellingFiles>::new();
    for mount in &stack.project_mounts {
        let title = match Path::new(&mount.source).strip_prefix(&stack.folder) {
            Ok(rest) => format!("./{}", rest.display()),
            Err(_) => mount.source.clone(),
        };
        let key = (mount.source.as_str(), is_seed(mount));
        let found = check(stack, running, mount).and_then(|()| match selected.remove(&key) {
            Some(known) => Ok(known),
            None => read(stack, running, mount, &title),
        });
        let prefix = image_name(&stack.spec.name, "");
        let has_travelled = mounts(running.service(&mount.service))
            .any(|old| old.target == mount.target && old.source.starts_with(&prefix));
        // The path of another machine means nothing on a node, which would create an empty folder.
        let may_stay = *is_on_node && !mount.is_required && !has_travelled && !is_seed(mount);
        match found {
            Ok(mut files) => {
                for text in secret_notices(stack, running, &files, &real_path(&mount.source)) {
                    notices.print(&text, "NOTICE")?;
                }
                files.users.push((mount.service.clone(), mount.target.clone()));
                selected.insert(key, files);
            }
            Err(Obstacle::NodePath(why)) if may_stay => {
                let message = format!("{title} stays a path on the node: {why}");
                notices.print_remarks(&[Remark { place: mount.place.clone(), message }])?;
            }
            Err(Obstacle::NodePath(why) | Obstacle::Unreadable(why)) => {
                let advice = match mount {
                    _ if is_seed(mount) => TO_START_EMPTY,
                    ProjectMount { is_required: true, .. } => "\"send: false\" mounts the path of the node",
                    _ => TO_KEEP,
                };
                let message = format!("{title} cannot be sent to the nodes: {why}; {advice}");
                stack.remarks.missing.push(Remark { place: mount.place.clone(), message });
            }
        }
    }
    Ok(selected.into_values().collect())
}

/// Names the files with secrets that a folder is sent without, and the other untracked env files, which it has.
fn secret_notices(stack: &Stack, running: &RunningServices, files: &TravellingFiles, source: &Path) -> Vec<String> {
    let (title, private) = (&files.title, private_files(stack, running));
    let left_out = private.iter().filter(|it| it.starts_with(source) && *it != source).map(|file| {
        let name = shown_name(stack, file);
        format!("{name} may hold secrets, so {title} is sent without it; a mount of the file itself sends it")
    });
    let is_own = |file: &&Path| {
        !running.is_for_follower
            && file.strip_prefix(source).is_ok_and(is_env_file)
            && !is_tracked(file).unwrap_or(false)
    };
    let sent = files.files.regular_files().filter(is_own).map(|file| {
        let name = shown_name(stack, file);
        format!("{title} is sent with {name}, which git does not track; if the tasks must not read it, move it away")
    });
    left_out.chain(sent).collect()
}

/// Returns the secret files and the untracked env files of a deploy, which travel only if they are named.
fn private_files(stack: &Stack, running: &RunningServices) -> Vec<PathBuf> {
    private_among(stack, running, stack.remarks.env_files.keys(), |path| !is_tracked(path).unwrap_or(false))
}

/// Returns those of them whose values the deploy uses. A build stops at the others.
pub(super) fn used_private_files(stack: &Stack, running: &RunningServices) -> Vec<PathBuf> {
    private_among(stack, running, stack.remarks.used_env_files(), |path| matches!(is_tracked(path), Ok(false)))
}

/// The files of a follower are all in git.
fn private_among<'a>(
    stack: &'a Stack,
    running: &RunningServices,
    env_files: impl Iterator<Item = &'a String>,
    is_private: fn(&Path) -> bool,
) -> Vec<PathBuf> {
    if running.is_for_follower {
        return Vec::new();
    }
    let untracked = env_files.map(|path| real_path(path)).filter(|path| path.is_file() && is_private(path));
    stack
        .remarks
        .secret_files
        .iter()
        .map(|path| real_path(path))
        .filter(|path| path.is_file())
        .chain(untracked)
        .collect()
}

fn sources(running: &RunningServices, folder: &Path) -> Result<Option<SourceFiles>, NoAnswer> {
    if running.is_for_follower { Ok(None) } else { SourceFiles::of(folder) }
}

/// Returns a path as the user knows it.
pub(super) fn shown_name(stack: &Stack, file: &Path) -> String {
    file.strip_prefix(real_path(&stack.folder)).unwrap_or(file).display().to_string()
}

fn is_seed(mount: &ProjectMount) -> bool {
    mount.target.starts_with(SEED_FOLDER)
}

fn mounts(spec: Option<&pb::ServiceSpec>) -> impl Iterator<Item = &pb::Mount> {
    spec.and_then(container).into_iter().flat_map(|container| &container.mounts)
}

fn real_path(path: &str) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.into())
}

/// Returns the path of the node that a mount uses.
fn node_path(mount: &pb::Mount) -> Option<&String> {
    if mount.kind() == MountKind::Bind {
        Some(&mount.source)
    } else {
        mount.volume.as_ref()?.driver_options.get("device")
    }
}

/// Fails if the nodes may have other files at this path than this machine.
fn check(stack: &Stack, running: &RunningServices, mount: &ProjectMount) -> Result<(), Obstacle> {
    if mount.is_required {
        return Ok(());
    }
    let (source, folder) = (real_path(&mount.source), real_path(&stack.folder));
    // A tool that mounts the whole machine does not count as a writer.
    let overlaps =
        |path: PathBuf| path.starts_with(&source) || (source.starts_with(&path) && path.starts_with(&folder));
    let writes = |other: &pb::Mount| !other.read_only && node_path(other).is_some_and(|path| overlaps(real_path(path)));
    let uses = |old: &pb::Mount| running.is_on_node && node_path(old) == Some(&mount.source);
    let mut all = stack.spec.services.iter().flat_map(|service| &service.spec);
    let stays = |other: &&pb::Mount| {
        !stack.project_mounts.iter().any(|it| it.source == other.source && it.target == other.target)
    };
    let why = if let Some(writer) = all.find(|spec| mounts(Some(*spec)).filter(stays).any(writes)) {
        format!("the service {} writes there", writer.name)
    } else if let Some(writer) = running.all.iter().find(|spec| running.is_on_node && mounts(Some(*spec)).any(writes)) {
        format!("the service {} was deployed with a writable mount there, so its node may have data", writer.name)
    } else if mounts(running.service(&mount.service)).any(uses) {
        format!("the service {} already uses the files there", mount.service)
    } else if !Path::new(&mount.source).starts_with(&stack.folder) {
        "it is not in the project folder".to_owned()
    } else if source.exists() && !source.starts_with(&folder) {
        "a symbolic link leads out of the project folder".to_owned()
    } else {
        return Ok(());
    };
    Err(Obstacle::NodePath(format!("{why}; {TO_SEND}")))
}

fn read(
    stack: &Stack,
    running: &RunningServices,
    mount: &ProjectMount,
    title: &str,
) -> Result<TravellingFiles, Obstacle> {
    let unreadable = |error: std::io::Error| Obstacle::Unreadable(error.to_string());
    let source = fs::canonicalize(&mount.source).map_err(unreadable)?;
    let mut left_out = private_files(stack, running);
    left_out.push(real_path(&stack.folder).join(".git"));
    // The folder stays, because a read-only mount needs the place of the inner one.
    let covered = stack.covered_folders(&mount.source).into_iter().map(|inner| source.join(inner));
    let contents = covered.flat_map(fs::read_dir).flatten().flatten();
    left_out.extend(contents.map(|entry| entry.path()));
    let mut files = MountedFiles::list(&source, &left_out).map_err(unreadable)?;
    if stack.follows(&mount.source)
        && is_seed(mount)
        && let Ok(Some(sources)) = sources(running, &source)
    {
        files.name_ignored(&sources);
    }
    if files.has_special_file() {
        return Err(Obstacle::NodePath("a socket, a pipe or a device works only on its machine".to_owned()));
    }
    let (files, tag) = if is_seed(mount) { (files.into_seed(), tag(title) + ".seed") } else { (files, tag(title)) };
    let (fingerprint, image) = (files.fingerprint().map_err(unreadable)?, image_name(&stack.spec.name, &tag));
    let is_same = |old: &&pb::Mount| old.subpath == fingerprint && old.source.starts_with(&format!("{image}@"));
    let deployed = running.all.iter().flat_map(|spec| mounts(Some(spec))).find(is_same).map(|old| old.source.clone());
    Ok(TravellingFiles { title: title.to_owned(), files, fingerprint, image, deployed, users: Vec::new() })
}

fn image_name(stack: &str, tag: &str) -> String {
    format!("{}/files:{tag}", stack.to_ascii_lowercase())
}

/// Returns a tag that reminds of a path.
fn tag(path: &str) -> String {
    let words: Vec<&str> = path.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty()).collect();
    if words.is_empty() { "project".to_owned() } else { format!("{:.100}", words.join("-")) }
}

impl TravellingFiles {
    /// Returns the line for `stack plan`.
    pub(super) fn plan_line(&self) -> String {
        let verb = if self.deployed.is_some() { "  keep" } else { "> send" };
        let users: Vec<String> = self.users.iter().map(|(service, target)| format!("{service}:{target}")).collect();
        format!("{verb} {} ({}) for {}\n", self.title, self.files.summary(), users.join(", "))
    }

    /// Replaces the bind mounts. The image has no digest until the cluster has the files.
    pub(super) fn mount(&self, stack: &mut pb::StackSpec) {
        for (name, container) in containers_mut(stack) {
            let is_user = |mount: &&mut pb::Mount| self.users.iter().any(|it| it.0 == *name && it.1 == mount.target);
            for mount in container.mounts.iter_mut().filter(is_user) {
                mount.set_kind(MountKind::Image);
                mount.source.clone_from(self.deployed.as_ref().unwrap_or(&self.image));
                mount.subpath.clone_from(&self.fingerprint);
                mount.bind = None;
            }
        }
    }

    /// Sends the files, unless the cluster still has them.
    pub(super) async fn send(&mut self, daemon: &Daemon, is_quiet: bool) -> anyhow::Result<()> {
        if let Some(reference) = self.deployed.clone() {
            let request = pb::ResolveImageRequest { reference, local_only: true, ..Default::default() };
            if daemon.local().resolve_image(request).await.is_ok_and(|reply| reply.get_ref().is_shared) {
                return Ok(());
            }
        }
        if !is_quiet {
            print(&format!("Sending {} ({})\n", self.title, self.files.summary()))?;
        }
        // On a Mac, Docker lets every user of a container read and write a bind mount. A node does not.
        if let Some((path, user, group)) = self.files.kept_owner().filter(|_| is_client_only()) {
            print_to_stderr(&format!(
                "NOTICE: {} keeps its mode and its owner {user}:{group}; if a container cannot use it, change its mode, \
                 or give the service this user",
                path.display()
            ))?;
        }
        let (files, top) = (self.files.clone(), self.fingerprint.clone());
        let (body, sent) = archive_body(move |output| files.write(&top, output));
        let request = ApiRequest::post("/skep/files", "").with("name", &self.image).body("application/x-tar", body);
        let stored = match daemon.docker().json::<StoredFiles>(request).await {
            Err(error) if status(&error).is_some() => Err(error),
            stored => sent.finish().await.and(stored),
        };
        let StoredFiles { id, warning } =
            stored.map_err(|error| anyhow!("send {}: {}", self.title, message(&error)))?;
        self.deployed = Some(format!("{}@{id}", self.image));
        if warning.is_empty() { Ok(()) } else { print_to_stderr(&format!("WARNING: {warning}")) }
    }
}
