//! Recognizes the homes that the deployed stack has for relative paths.

use std::collections::BTreeMap;

use skep_common::project_volume::{FILE_NAME, FOLLOWED_LABEL, PATH_LABEL, lists_path, seed_target};
use skep_proto::model::stack::stack_of;
use skep_proto::pb::{self, MountKind};

use super::{PathFacts, PathHome, PathVolume, ProjectPath, Renewal, below, mounts};
use crate::load::absolute;

/// A mount of a deployed service.
struct DeployedMount<'a> {
    spec: &'a pb::ServiceSpec,
    mount: &'a pb::Mount,
    /// Whether the files still have this mount, with an absolute path or a fitting relative one.
    is_taken: bool,
}

/// The mounts of the deployed stack.
pub(super) struct DeployedPaths<'a> {
    folder: &'a str,
    is_on_node: bool,
    mounts: Vec<DeployedMount<'a>>,
}

impl<'a> DeployedPaths<'a> {
    pub(super) fn new(stack: &pb::StackSpec, folder: &'a str, paths: &[ProjectPath], facts: &PathFacts<'a>) -> Self {
        let mut deployed = Self { folder, is_on_node: facts.is_on_node, mounts: Vec::new() };
        let specs = stack.services.iter().flat_map(|service| &service.spec);
        let sources: BTreeMap<_, _> =
            specs.flat_map(|spec| mounts(spec).map(move |it| ((&spec.name, &it.target), &it.source))).collect();
        let relative: BTreeMap<_, _> =
            paths.iter().flat_map(|path| path.mounts.iter().map(move |it| ((&it.service, &it.target), path))).collect();
        let is_own = |spec: &&pb::ServiceSpec| stack_of(&spec.labels) == Some(stack.name.as_str());
        for spec in facts.services.iter().filter(is_own) {
            for mount in mounts(spec) {
                let key = (&spec.name, &mount.target);
                let is_taken = sources.get(&key) == Some(&&mount.source)
                    || relative.get(&key).is_some_and(|path| deployed.fits(path, &mount.source));
                deployed.mounts.push(DeployedMount { spec, mount, is_taken });
            }
        }
        deployed
    }

    /// Returns whether a path of the node can be `path` in some project folder.
    fn fits(&self, path: &ProjectPath, stored: &str) -> bool {
        // The user of the node has changed `./old/data` to `./data`.
        let is_other = self.is_on_node && self.folder != "/" && below(self.folder, stored).is_some();
        stored == path.source || (!is_other && stored.ends_with(&tail(path)))
    }

    /// Returns the home of a path that the stack mounts already, and whether a task writes there.
    pub(super) fn home(&self, path: &ProjectPath) -> Option<(PathHome, bool)> {
        let is_written = |source: &str| self.mounts.iter().any(|it| it.mount.source == source && !it.mount.read_only);
        let in_volume = self.mounts.iter().filter(|_| !path.asks(false)).find_map(|old| {
            let (volume, subpath) = (volume(old)?, &old.mount.subpath);
            let top = absolute(self.folder, &volume.path);
            let is_same = absolute(&top, subpath) == path.source || (subpath == FILE_NAME && top == path.source);
            is_same.then(|| (PathHome::Volume(volume, subpath.clone()), is_written(old.mount.source.as_str())))
        });
        in_volume.or_else(|| {
            let old = self.bind(path).filter(|_| !path.asks(true))?;
            let creates = old.bind.as_ref().is_some_and(|bind| bind.create_source);
            Some((PathHome::Node(old.source.clone(), creates), is_written(old.source.as_str())))
        })
    }

    /// Finds the bind mount of a path, also after a change of its service's name or of its target.
    fn bind(&self, path: &ProjectPath) -> Option<&'a pb::Mount> {
        let binds = self.mounts.iter().filter(|old| old.mount.kind() == MountKind::Bind);
        let ranked = binds.filter(|old| self.fits(path, &old.mount.source)).filter_map(|old| {
            let changes = path.mounts.iter().map(|new| (new.target != old.mount.target, new.service != old.spec.name));
            let (has_other_target, has_other_service) = changes.min()?;
            // The project folder itself fits every path.
            let is_plausible = if has_other_target { !old.mount.read_only && !tail(path).is_empty() } else { true };
            let is_meant = !(has_other_target || has_other_service) || (is_plausible && !old.is_taken);
            is_meant.then_some(((has_other_target, has_other_service, old.mount.source.len()), old.mount))
        });
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, mount)| mount)
    }

    /// Returns the volumes that stand for paths.
    pub(super) fn volumes(&self) -> Vec<PathVolume> {
        let by_name: BTreeMap<_, _> = self.mounts.iter().filter_map(volume).map(|it| (it.name.clone(), it)).collect();
        by_name.into_values().collect()
    }

    /// Returns whether a service lists the path in a label.
    pub(super) fn lists(&self, label: &str, path: &ProjectPath) -> bool {
        self.mounts.iter().any(|old| lists_path(&old.spec.labels, label, &path.name))
    }

    /// Returns whether a service has sent files in place of one of the path's mounts.
    pub(super) fn has_sent(&self, path: &ProjectPath) -> bool {
        let mut images = self.mounts.iter().filter(|old| old.mount.kind() == MountKind::Image);
        images.any(|old| path.mounts.iter().any(|new| new.service == old.spec.name && new.target == old.mount.target))
    }
}

/// Returns the end of a path that does not depend on the project folder, as in `/data`.
fn tail(path: &ProjectPath) -> String {
    path.name.split('/').filter(|part| !matches!(*part, "." | "..")).flat_map(|part| ["/", part]).collect()
}

fn volume(old: &DeployedMount<'_>) -> Option<PathVolume> {
    let (name, path) = (old.mount.source.clone(), old.mount.volume.as_ref()?.labels.get(PATH_LABEL)?.clone());
    let target = seed_target(&name);
    let seed = mounts(old.spec).find(|mount| mount.target == target && mount.kind() == MountKind::Image).cloned();
    let mut containers = old.spec.task.iter().flat_map(|task| &task.container);
    let is_followed = containers.any(|container| lists_path(&container.labels, FOLLOWED_LABEL, &path));
    let renewal = if is_followed { Renewal::Followed } else { Renewal::Never };
    Some(PathVolume { name, path, seed: seed.map(Box::new), is_new: false, renewal })
}
