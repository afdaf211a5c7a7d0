//! Writes the homes of relative paths into a stack, and explains them to the user.

use std::collections::{BTreeMap, BTreeSet};

use skep_common::project_volume::{FOLLOWED_LABEL, PATH_LABEL, lists_path};
use skep_proto::model::backup_policy::PROJECT_DATA_LABEL;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::pb::{self, MountKind};

use super::choose::{PathChoice, choose};
use super::{
    KEPT_LABEL, PathFacts, PathHome, ProjectPath, RelativeMount, Renewal, SENT_LABEL, awaited_jobs, below, mounts,
};
use crate::convert::{ProjectMount, Stack};
use crate::remark::{Place, Remark};

/// Maximum number of relative paths. A stack with more is refused, because each is compared with all.
const PATHS_MAX: usize = 2_048;

const SEND_TRUE: &str = "\"x-skep: {send: true}\" in the long syntax of the mount";

impl Stack {
    /// Returns whether a mount has a relative path.
    #[must_use]
    pub fn has_relative_paths(&self) -> bool {
        !self.relative_mounts.is_empty()
    }

    /// Returns the name and the source of each path that [`Stack::place_paths`] has left on a node or in a
    /// volume, unless its mount says how to treat it.
    #[must_use]
    pub fn unsent_paths(&self) -> &[(String, String)] {
        &self.unsent_paths
    }

    /// Returns whether a volume follows the client's folder at an absolute path. Call it after [`Stack::place_paths`].
    #[must_use]
    pub fn follows(&self, source: &str) -> bool {
        let mut containers =
            self.spec.services.iter().filter_map(|it| it.spec.as_ref()?.task.as_ref()?.container.as_ref());
        containers.any(|it| lists_path(&it.labels, FOLLOWED_LABEL, &relative_name(&self.folder, source)))
    }

    /// Returns the folders in a relative path that no task sees, because each has another mount there, such as `node_modules`.
    #[must_use]
    pub fn covered_folders(&self, source: &str) -> BTreeSet<&str> {
        let covered_for = |user: &RelativeMount| {
            let specs = self.spec.services.iter().flat_map(|it| &it.spec).filter(|it| it.name == user.service);
            BTreeSet::from_iter(specs.flat_map(mounts).filter_map(|it| below(&user.target, &it.target)))
        };
        let users = self.relative_mounts.iter().filter(|it| it.source == source);
        let mut covered = users.map(covered_for).reduce(|one, other| &one & &other).unwrap_or_default();
        let parts = Vec::from_iter(self.relative_mounts.iter().filter_map(|it| below(source, &it.source)));
        let overlaps =
            |folder: &str, part: &str| !part.is_empty() && below(folder, part).or(below(part, folder)).is_some();
        covered.retain(|folder| !folder.is_empty() && !parts.iter().any(|part| overlaps(folder, part)));
        covered
    }

    /// Returns each bind mount of an awaited job whose source belongs to the project, with the job's name.
    #[must_use]
    pub fn inputs_of_jobs(&self) -> Vec<(&str, &pb::Mount)> {
        let jobs = awaited_jobs(&self.spec);
        let is_input = |(job, mount): &(&str, &pb::Mount)| {
            let is_inside = self.folder != "/" && below(&self.folder, &mount.source).is_some();
            let is_relative = self.relative_mounts.iter().any(|it| it.service == *job && it.target == mount.target);
            mount.kind() == MountKind::Bind && (is_inside || is_relative)
        };
        let specs = self.spec.services.iter().flat_map(|it| &it.spec).filter(|it| jobs.contains(it.name.as_str()));
        specs.flat_map(|spec| mounts(spec).map(|mount| (spec.name.as_str(), mount))).filter(is_input).collect()
    }

    /// Returns the client's path and the line of a relative mount, unless it has `send: false`.
    #[must_use]
    pub fn relative_source(&self, service: &str, target: &str) -> Option<(&str, &Place)> {
        let mount = self.relative_mounts.iter().find(|it| it.service == service && it.target == target)?;
        (mount.send != Some(false)).then_some((&mount.source, &mount.place))
    }

    /// Replaces the client's folder in the mounts with relative paths, and updates `project_mounts`.
    /// Returns the notices, and adds the refusals to the missing input.
    pub fn place_paths(&mut self, facts: &PathFacts<'_>) -> Vec<Remark> {
        let paths = self.project_paths(facts);
        if let Some(path) = paths.get(PATHS_MAX) {
            let message = format!("the stack mounts more than {PATHS_MAX} relative paths; mount their folders");
            self.remarks.miss(&path.mounts[0].place, message);
            return Vec::new();
        }
        let (choices, mut notices) = (choose(&self.spec, &self.folder, &paths, facts), Vec::new());
        let mut by_service = BTreeMap::<&str, BTreeMap<&str, &PathChoice<'_>>>::new();
        for choice in &choices {
            let place = &choice.path.mounts[0].place;
            match choices.iter().find_map(|inner| conflict(choice, inner)) {
                Some(message) => self.remarks.miss(place, message),
                None => notices.extend(notice(choice, facts).map(|message| Remark { place: place.clone(), message })),
            }
            let is_sent = match &choice.home {
                PathHome::Volume(volume, _) => volume.renewal != Renewal::Never,
                other => *other == PathHome::Sent,
            };
            if !(is_sent || choice.path.asks(true) || choice.path.asks(false)) {
                self.unsent_paths.push((choice.path.name.clone(), choice.path.source.clone()));
            }
            for mount in &choice.path.mounts {
                by_service.entry(&mount.service).or_default().insert(&mount.target, choice);
            }
        }
        let is_placed =
            |it: &ProjectMount| by_service.get(&*it.service).is_some_and(|own| own.contains_key(&*it.target));
        let (placed, others) = std::mem::take(&mut self.project_mounts).into_iter().partition(is_placed);
        self.project_mounts = others;
        self.list_files(&choices, placed, facts.is_on_node);
        for spec in self.spec.services.iter_mut().flat_map(|service| &mut service.spec) {
            if let Some(own) = by_service.get(spec.name.as_str()) {
                rewrite(spec, own, &self.spec.name);
            }
        }
        notices.sort();
        notices
    }

    /// Groups the relative mounts by their paths. A folder comes before the paths in it.
    fn project_paths(&self, facts: &PathFacts<'_>) -> Vec<ProjectPath> {
        let mut by_source = BTreeMap::<&str, Vec<RelativeMount>>::new();
        // A read-only mount with `send: true` gets the client's files in any case.
        for mount in self.relative_mounts.iter().filter(|mount| mount.is_written || mount.send != Some(true)) {
            by_source.entry(&mount.source).or_default().push(mount.clone());
        }
        let path = |(source, mut mounts): (&str, Vec<RelativeMount>)| {
            mounts.sort_by_key(|mount| !mount.is_written);
            let (name, local) = (relative_name(&self.folder, source), (facts.local)(source));
            ProjectPath { source: source.to_owned(), name, local, mounts }
        };
        by_source.into_iter().map(path).collect()
    }

    /// Lists the mounts whose files the client should send. `placed` has those that the files alone suggest.
    fn list_files(&mut self, choices: &[PathChoice<'_>], placed: Vec<ProjectMount>, is_on_node: bool) {
        let (mut undecided, mut seeds) = (BTreeSet::new(), BTreeSet::new());
        for PathChoice { path, home, .. } in choices {
            let is_inside = !path.name.starts_with("..");
            for mount in &path.mounts {
                let RelativeMount { service, source, target, place, .. } = mount.clone();
                let sent = ProjectMount { service, source, target, is_required: false, place };
                match home {
                    PathHome::Sent if is_inside || !is_on_node => self.project_mounts.push(sent),
                    PathHome::Volume(volume, _) => {
                        let Some(seed) = volume.seed.as_ref().filter(|seed| seed.kind() == MountKind::Bind) else {
                            continue;
                        };
                        let is_required = choices.iter().any(|it| it.path.source == seed.source && it.path.asks(true));
                        let (source, target) = (seed.source.clone(), seed.target.clone());
                        if seeds.insert((&mount.service, &seed.target)) {
                            self.project_mounts.push(ProjectMount { source, target, is_required, ..sent });
                        }
                    }
                    PathHome::Node(_, _) if path.asks(false) && !path.is_written() => {
                        undecided.insert(&path.source);
                    }
                    PathHome::Node(..) | PathHome::Sent => {}
                }
            }
        }
        // One mount with `send: false` does not decide for the other readers of its path.
        self.project_mounts.extend(placed.into_iter().filter(|mount| undecided.contains(&mount.source)));
    }
}

/// Returns the path relative to `folder`, as in `./data`, `../data` or `.`.
fn relative_name(folder: &str, source: &str) -> String {
    let parts = |path| str::split(path, '/').filter(|part: &&str| !part.is_empty());
    let common = parts(folder).zip(parts(source)).take_while(|(a, b)| a == b).count();
    let ups = parts(folder).count() - common;
    let start = if ups == 0 { vec!["."] } else { vec![".."; ups] };
    start.into_iter().chain(parts(source).skip(common)).collect::<Vec<_>>().join("/")
}

/// Rewrites the mounts of a service. `choices` has the choice for each target.
fn rewrite(spec: &mut pb::ServiceSpec, choices: &BTreeMap<&str, &PathChoice<'_>>, stack: &str) {
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { return };
    let (mut seeds, mut lists) = (BTreeMap::<&String, &pb::Mount>::new(), BTreeMap::<&str, BTreeSet<&str>>::new());
    let mut renewed = BTreeMap::<&str, BTreeSet<&str>>::new();
    for mount in &mut container.mounts {
        let Some(PathChoice { path, home, .. }) = choices.get(mount.target.as_str()) else { continue };
        match home {
            PathHome::Node(stored, may_create) => {
                mount.source.clone_from(stored);
                let options = mount
                    .bind
                    .take()
                    .map(|it| pb::BindOptions { create_source: it.create_source && *may_create, ..it });
                mount.bind = options.filter(|options| *options != pb::BindOptions::default());
                if let Some(own) = path.mounts.iter().find(|it| it.target == mount.target && !mount.read_only) {
                    lists.entry(PROJECT_DATA_LABEL).or_default().insert(&own.target);
                }
                if !path.is_written() && *stored != path.source {
                    lists.entry(KEPT_LABEL).or_default().insert(&path.name);
                }
            }
            PathHome::Volume(volume, subpath) => {
                let labels =
                    [(NAMESPACE_LABEL.to_owned(), stack.to_owned()), (PATH_LABEL.to_owned(), volume.path.clone())];
                mount.set_kind(MountKind::Volume);
                (mount.source, mount.subpath, mount.bind) = (volume.name.clone(), subpath.clone(), None);
                mount.volume = Some(pb::VolumeOptions { no_copy: true, labels: labels.into(), ..Default::default() });
                match volume.renewal {
                    Renewal::Never => {}
                    Renewal::Followed => _ = renewed.entry(FOLLOWED_LABEL).or_default().insert(&volume.path),
                    Renewal::Merged => _ = renewed.entry(SENT_LABEL).or_default().insert(&volume.path),
                }
                if let Some(seed) = volume.seed.as_deref()
                    && (volume.renewal != Renewal::Never || !seeds.contains_key(&seed.target))
                {
                    seeds.insert(&seed.target, seed);
                }
            }
            PathHome::Sent if mount.read_only => {}
            PathHome::Sent => {
                lists.entry(SENT_LABEL).or_default().insert(&path.name);
            }
        }
    }
    container.mounts.extend(seeds.into_values().cloned());
    let as_label = |(label, names): (&str, BTreeSet<&str>)| (label.to_owned(), Vec::from_iter(names).join(":"));
    // On a container, these labels ask the node to renew the files in the volumes.
    container.labels.extend(renewed.into_iter().map(as_label));
    spec.labels.extend(lists.into_iter().map(as_label));
}

/// Returns a refusal if the mount of a folder would not show the volume of a path in it.
fn conflict(outer: &PathChoice<'_>, inner: &PathChoice<'_>) -> Option<String> {
    let (PathHome::Volume(own, _), PathHome::Volume(other, _)) = (&outer.home, &inner.home) else { return None };
    let is_hidden = own.name != other.name && below(&outer.path.source, &inner.path.source).is_some();
    let (outer, inner) = (&outer.path.name, &inner.path.name);
    is_hidden.then(|| {
        format!(
            "{outer} would not show the files of {inner}, which are in the volume {}; mount {inner} and the other \
             parts of {outer} one by one, or get only the project's files with \"read_only: true\" and {SEND_TRUE}",
            other.name
        )
    })
}

fn notice(choice: &PathChoice<'_>, facts: &PathFacts<'_>) -> Option<String> {
    let PathChoice { path, home, earlier, .. } = choice;
    let (name, source) = (&path.name, &path.source);
    let is_free = |volume: &str| volume == name && path.is_written() && !name.starts_with("..");
    let to_send = |volume: &str| {
        let way = if is_free(volume) { "\":ro\"".to_owned() } else { format!("\"read_only: true\" and {SEND_TRUE}") };
        format!("if the tasks only read them, add {way}, and each deploy sends them")
    };
    Some(match (home, earlier) {
        (PathHome::Volume(volume, _), _) if volume.renewal == Renewal::Merged => return None,
        (PathHome::Volume(volume, _), _) if volume.renewal == Renewal::Followed && facts.can_renew => format!(
            "{name} is in the volume {}, and each deploy brings your changes there; if it holds data, add {SEND_TRUE}",
            volume.name
        ),
        (PathHome::Volume(volume, _), _) if volume.is_new && volume.seed.is_some() => format!(
            "{name} is in the volume {}; the files of this machine fill only an empty volume, and later changes \
             are not sent; {}",
            volume.name,
            to_send(&volume.path)
        ),
        (PathHome::Volume(volume, _), _) if path.local.has_content() => format!(
            "{name} stays in the volume {}, and the files of this machine are not sent; {}",
            volume.name,
            to_send(&volume.path)
        ),
        (PathHome::Volume(volume, _), None) => format!("{name} is in the volume {} on the task's node", volume.name),
        (PathHome::Node(stored, _), _) if stored != source || !(facts.is_on_node || path.asks(false)) => format!(
            "{name} stays the path {stored} on the node, and the files of this folder are not used; to use another \
             path, write it as an absolute path; {}",
            to_send(if path.local.is_file() { name.as_str() } else { "" })
        ),
        (PathHome::Node(..), _) if !path.is_written() && !path.asks(false) => format!(
            "{name} stays a path on the node, because tasks write there or already use it; {SEND_TRUE} sends the files"
        ),
        (PathHome::Node(..), None) if !path.asks(false) && !path.local.has_content() => {
            format!("{name} is the path {source} on the node; if it exists, the tasks run only on nodes that have it")
        }
        (PathHome::Sent, _) if path.is_written() => format!(
            "{name} is sent as a file whose content the tasks cannot change; add \":ro\", or if the tasks write to it, add {SEND_TRUE}, which \
             copies it into a volume once"
        ),
        (PathHome::Sent, Some(PathHome::Node(old, _) | PathHome::Volume(super::PathVolume { name: old, .. }, _))) => {
            format!("the tasks get {name} from this machine instead of {old}, whose files stay on the node")
        }
        (PathHome::Sent, None) if facts.is_on_node && name.starts_with("..") => format!(
            "if {source} exists, the tasks run only on nodes that have it; {SEND_TRUE} sends a path outside the \
             project folder"
        ),
        _ => return None,
    })
}
