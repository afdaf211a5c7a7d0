//! Chooses the home of each relative path.

use skep_common::project_volume::{FILE_NAME, seed_target};
use skep_proto::pb::{self, DataKind};

use super::deployed::DeployedPaths;
use super::{
    KEPT_LABEL, LocalFiles, PathFacts, PathHome, PathVolume, ProjectPath, Renewal, SENT_LABEL, awaited_jobs, below,
};
use crate::load::absolute;

/// The choice for one path.
pub(super) struct PathChoice<'a> {
    pub(super) path: &'a ProjectPath,
    pub(super) home: PathHome,
    /// The home in the deployed stack.
    pub(super) earlier: Option<PathHome>,
    /// Whether tasks get write access.
    pub(super) is_written: bool,
}

struct PathChooser<'a> {
    stack: &'a str,
    folder: &'a str,
    facts: &'a PathFacts<'a>,
    deployed: DeployedPaths<'a>,
    /// The deployed volumes, and the new ones.
    volumes: Vec<PathVolume>,
}

/// Returns a choice for each path. A folder must come before the paths in it.
pub(super) fn choose<'p>(
    stack: &pb::StackSpec,
    folder: &str,
    paths: &'p [ProjectPath],
    facts: &PathFacts<'_>,
) -> Vec<PathChoice<'p>> {
    let deployed = DeployedPaths::new(stack, folder, paths, facts);
    let mut chooser = PathChooser { stack: &stack.name, folder, facts, volumes: deployed.volumes(), deployed };
    let mut choices: Vec<_> = paths.iter().map(|path| chooser.alone(path)).collect();
    for position in 0..choices.len() {
        let path = choices[position].path;
        let overlaps = |other: &ProjectPath| {
            below(&other.source, &path.source).or_else(|| below(&path.source, &other.source)).is_some()
        };
        if choices.iter().any(|other| other.is_written && overlaps(other.path)) {
            choices[position].home = chooser.data_home(&choices[position], &choices);
        }
    }
    if facts.can_renew {
        choose_renewals(stack, &mut choices, facts);
    }
    choices
}

/// Lets the client's files follow into the volumes that hold no data.
fn choose_renewals(stack: &pb::StackSpec, choices: &mut [PathChoice<'_>], facts: &PathFacts<'_>) {
    let jobs = awaited_jobs(stack);
    let is_input = |path: &&ProjectPath| path.mounts.iter().all(|it| jobs.contains(it.service.as_str()));
    for position in 0..choices.len() {
        let PathChoice { path, home: PathHome::Volume(volume, subpath), .. } = &choices[position] else { continue };
        if !subpath.is_empty() {
            continue;
        }
        let is_user = |it: &&PathChoice<'_>| matches!(&it.home, PathHome::Volume(own, _) if own.name == volume.name);
        let users: Vec<&ProjectPath> = choices.iter().filter(is_user).map(|it| it.path).collect();
        let has_files = path.local == LocalFiles::Folder;
        // A volume that has started empty has only the files of tasks.
        let is_from_project = volume.seed.is_some() || path.name == ".";
        let renewal = match volume.renewal {
            _ if users.iter().any(|it| it.asks(true)) => Renewal::Never,
            _ if users.iter().all(is_input) && (has_files || volume.seed.is_some()) => Renewal::Merged,
            deployed if !has_files => deployed,
            _ if is_from_project && !(facts.is_ignored)(&path.source) => Renewal::Followed,
            _ => Renewal::Never,
        };
        let is_sent = has_files && renewal != Renewal::Never;
        let seed = if is_sent { Some(seed_of(path, &volume.name)) } else { volume.seed.clone() };
        let renewed = PathVolume { seed, renewal, ..volume.clone() };
        for choice in choices.iter_mut() {
            let PathHome::Volume(own, subpath) = &mut choice.home else { continue };
            // A database in a part of the project needs no new task for new code.
            let is_data = || match choice.path.local {
                LocalFiles::Folder => (facts.is_ignored)(&choice.path.source),
                local => !local.has_content(),
            };
            if own.name == renewed.name && renewal == Renewal::Followed && !subpath.is_empty() && is_data() {
                own.renewal = Renewal::Never;
            } else if own.name == renewed.name {
                own.clone_from(&renewed);
            }
        }
    }
}

fn seed_of(path: &ProjectPath, volume: &str) -> Box<pb::Mount> {
    Box::new(pb::Mount {
        kind: pb::MountKind::Bind.into(),
        source: path.source.clone(),
        target: seed_target(volume),
        read_only: true,
        ..Default::default()
    })
}

impl PathChooser<'_> {
    /// Chooses as if no task wrote to the path, to a folder above it, or to a path in it.
    fn alone<'p>(&self, path: &'p ProjectPath) -> PathChoice<'p> {
        let (earlier, was_written) = self.deployed.home(path).unzip();
        let was_written = was_written == Some(true) || self.deployed.lists(KEPT_LABEL, path);
        let is_written = path.is_written() && !self.travels_anyway(path, earlier.as_ref());
        let home = match &earlier {
            _ if path.asks(false) => PathHome::Node(path.source.clone(), true),
            Some(home) if !path.is_written() && self.stays(path, home, was_written) => home.clone(),
            _ => PathHome::Sent,
        };
        PathChoice { path, home, earlier, is_written }
    }

    /// Returns whether a writable mount gets a read-only copy. Most such files are settings, whose
    /// changes must arrive, and which must not tie a service to a node.
    fn travels_anyway(&self, path: &ProjectPath, earlier: Option<&PathHome>) -> bool {
        if path.asks(false) || path.asks(true) || matches!(path.local, LocalFiles::Folder | LocalFiles::EmptyFolder) {
            return false;
        }
        let is_remote = !self.facts.is_on_node;
        match earlier {
            Some(PathHome::Node(stored, _)) => is_remote && path.local == LocalFiles::File && self.is_empty(stored),
            Some(_) => false,
            // A checkout that lacks a sent file must not get a folder in its place.
            None if path.local == LocalFiles::Missing && is_remote => self.deployed.has_sent(path),
            None if self.deployed.lists(SENT_LABEL, path) => true,
            None => is_remote && path.local == LocalFiles::File && !self.has_volume(path),
        }
    }

    /// Returns whether a read-only path keeps its earlier home, instead of getting the client's files.
    fn stays(&self, path: &ProjectPath, earlier: &PathHome, was_written: bool) -> bool {
        if !path.local.has_content() || path.name.starts_with("..") {
            return true;
        }
        let PathHome::Node(stored, _) = earlier else { return !was_written };
        let is_same = *stored == path.source;
        let may_have_data = if was_written { !path.local.is_file() } else { is_same };
        (is_same && self.facts.is_on_node) || (may_have_data && !self.is_empty(stored))
    }

    /// Returns the home of a path that must show what tasks write.
    fn data_home(&mut self, own: &PathChoice<'_>, all: &[PathChoice<'_>]) -> PathHome {
        let path = own.path;
        if let Some(home) = &own.earlier {
            return home.clone();
        }
        let in_volume = self.volumes.iter().filter(|_| !path.asks(false)).filter_map(|volume| {
            let rest = below(&absolute(self.folder, &volume.path), &path.source)?;
            Some((volume, if rest.is_empty() || path.local.is_file() { rest.to_owned() } else { format!("{rest}/") }))
        });
        if let Some((volume, subpath)) = in_volume.min_by_key(|(_, subpath)| subpath.len()) {
            return PathHome::Volume(volume.clone(), subpath);
        }
        let beside = all.iter().filter(|_| !path.asks(true)).find_map(|other| on_node_beside(other, path));
        let is_on_node = path.asks(false) || (self.facts.is_on_node && !path.asks(true) && !self.has_volume(path));
        match beside.or_else(|| is_on_node.then(|| path.source.clone())) {
            Some(stored) => PathHome::Node(stored, !path.local.is_file()),
            None => self.new_volume(path),
        }
    }

    fn new_volume(&mut self, path: &ProjectPath) -> PathHome {
        let (name, is_new) = (volume_name(self.stack, &path.name), !self.has_volume(path));
        let seed = (is_new && path.local.has_content()).then(|| seed_of(path, &name));
        let volume = PathVolume { name, path: path.name.clone(), seed, is_new, renewal: Renewal::Never };
        self.volumes.push(volume.clone());
        PathHome::Volume(volume, if path.local.is_file() { FILE_NAME.to_owned() } else { String::new() })
    }

    /// Returns whether a node has the volume of a path, such as after the removal of the stack.
    fn has_volume(&self, path: &ProjectPath) -> bool {
        let name = volume_name(self.stack, &path.name);
        self.facts.nodes.iter().any(|node| node.volumes.contains_key(&name))
    }

    /// Returns whether the nodes have only an empty folder at a path.
    fn is_empty(&self, stored: &str) -> bool {
        let kinds = || self.facts.nodes.iter().map(|node| node.paths.get(stored).copied());
        let is = |kind: Option<i32>, wanted: DataKind| kind == Some(wanted.into());
        kinds().any(|kind| is(kind, DataKind::Empty))
            && kinds().all(|kind| is(kind, DataKind::Empty) || is(kind, DataKind::Missing))
    }
}

/// Returns the path of the node for `path`, if `other` is on the node, and one contains the other.
fn on_node_beside(other: &PathChoice<'_>, path: &ProjectPath) -> Option<String> {
    if let (Some(rest), PathHome::Node(stored, _)) = (below(&other.path.source, &path.source), &other.home) {
        return Some(absolute(stored, rest));
    }
    let Some(PathHome::Node(stored, _)) = other.earlier.as_ref().filter(|_| other.is_written) else { return None };
    Some(absolute(stored.strip_suffix(below(&path.source, &other.path.source)?)?, "."))
}

/// Returns a name such as `shop_data-d888200a`. It must never change, because it finds the data after
/// the removal of a stack. Its only new underscore follows the stack, which tokens rely on.
fn volume_name(stack: &str, path: &str) -> String {
    // The hash is FNV-1a. It separates `./a/b` from `./a-b`, and both from declared volumes.
    let hash = path.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let words: Vec<&str> = path.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty()).collect();
    let words = if words.is_empty() { "project".to_owned() } else { words.join("-") };
    format!("{stack}_{words:.60}-{hash:08x}")
}
