//! Warns if an image declares a `VOLUME` at which its service mounts nothing.

use skep_common::terminal::quote;

use super::cache::cache_label;
use super::mount::clean_path;
use super::stack::{PRE_START_LABEL, stack_of};
use crate::pb;
use crate::pb::service_spec::Mode;

/// Maximum number of warnings for one service. Further paths get none.
const WARNINGS_MAX: usize = 16;

/// Returns the name of an image without its tag and digest.
#[must_use]
pub fn image_repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

impl pb::ReplicaVolumes {
    /// Returns an upper limit for the bytes in a report.
    #[must_use]
    pub fn size(&self) -> usize {
        27 + self.service.len() + self.stack.len() + 20 * self.used_at.len() + 5 * self.mounted.len()
    }
}

impl pb::ImageVolumes {
    /// Returns the paths for the managers, if they are known.
    #[must_use]
    pub fn volume_paths(&self) -> Option<pb::VolumePaths> {
        let paths = self.paths.iter().map(|path| clean_path(path)).collect();
        self.is_known.then(|| pb::VolumePaths { paths, error: String::new() })
    }
}

impl pb::DeployStackRequest {
    /// Tells the managers what the client has read in the image of a service.
    pub fn describe_image(&mut self, service: &str, image: &pb::ImageVolumes) {
        let mut specs = self.spec.iter().flat_map(|it| &it.services).flat_map(|it| &it.spec);
        if let Some(order) = self.open_orders.get_mut(service) {
            order.image = specs.find(|spec| spec.name == service).and_then(|spec| spec.image_traits(image));
        }
        self.volume_paths.extend(image.volume_paths().map(|paths| (service.to_owned(), paths)));
    }
}

impl pb::ServiceSpec {
    /// Returns the request for the volumes of the service's image.
    #[must_use]
    pub fn image_volumes_request(&self) -> pb::ListImageVolumesRequest {
        let container = self.task.as_ref().and_then(|task| task.container.as_ref());
        let (reference, content) = container.map(|it| (it.image.clone(), it.image_digest.clone())).unwrap_or_default();
        pb::ListImageVolumesRequest { reference, content, ..Default::default() }
    }

    /// Returns the facts about the service's image that decide its update order, if they are known.
    #[must_use]
    pub fn image_traits(&self, image: &pb::ImageVolumes) -> Option<pb::ImageTraits> {
        image.is_known.then(|| pb::ImageTraits {
            has_health_check: image.has_health_check,
            has_unmounted_volume: !self.image_volume_warnings(&image.paths).is_empty(),
        })
    }

    /// Returns a warning for each of these paths that would get an anonymous volume.
    #[must_use]
    pub fn image_volume_warnings(&self, declared: &[String]) -> Vec<String> {
        let mounts = self.task.iter().flat_map(|task| &task.container).flat_map(|container| &container.mounts);
        let is_anonymous = |mount: &pb::Mount| {
            let has_options = mount.volume.as_ref().is_some_and(|it| !it.driver_options.is_empty());
            mount.kind() == pb::MountKind::Volume && mount.source.is_empty() && !has_options
        };
        let targets: Vec<String> = mounts.filter(|it| !is_anonymous(it)).map(|it| clean_path(&it.target)).collect();
        // A pre-start job has the mounts of its service, which gets the warning.
        let paths = declared.iter().filter(|_| !self.labels.contains_key(PRE_START_LABEL)).map(|path| clean_path(path));
        let starts_first = self.update.as_ref().is_some_and(|update| update.start_first);
        let effect = match (self.has_replicas(), starts_first) {
            (true, true) => "; with start-first, a new task does not get the files of the old one",
            (true, false) => "; its files stay on their node",
            (false, true) => "; with start-first, two tasks write it at once, so a database needs stop-first",
            (false, false) => "; once written, it cannot move",
        };
        let warning = |path: String| {
            let parent = targets.iter().filter(|target| path.starts_with(&format!("{target}/"))).max();
            let parent = parent.map(|it| format!(", which the mount at {} does not cover", it.escape_debug()));
            format!(
                "service {} has an anonymous volume at the VOLUME {}{}{effect}; for data, {}; for a cache, {}; files of the image need neither",
                self.name,
                path.escape_debug(),
                parent.unwrap_or_default(),
                self.mount_advice(&path),
                self.cache_advice(&path)
            )
        };
        let is_open = |path: &String| {
            !self.is_unused_volume(path)
                && path != "/"
                && !targets.contains(path)
                && !super::settings::ServiceSettings::of(&self.labels).is_cache(path)
        };
        paths.filter(is_open).take(WARNINGS_MAX).map(warning).collect()
    }

    /// Returns whether the warnings of [`Self::image_volume_warnings`] can be new after an update from `before`.
    #[must_use]
    pub fn may_have_new_volumes(&self, before: &pb::TaskSpec) -> bool {
        let facts = |task: &pb::TaskSpec| {
            task.container.as_ref().map(|it| (image_repository(&it.image).to_owned(), it.mounts.clone()))
        };
        self.task.as_ref().and_then(facts) != facts(before)
    }

    /// The image of MongoDB always declares this path, but only a config server writes there.
    fn is_unused_volume(&self, path: &str) -> bool {
        let mut containers = self.task.iter().flat_map(|task| &task.container);
        path == "/data/configdb"
            && containers.all(|it| it.command.iter().chain(&it.args).all(|word| !word.contains("--configsvr")))
    }

    fn has_replicas(&self) -> bool {
        matches!(&self.mode, Some(Mode::Replicated(mode)) if mode.replicas > 1)
    }

    /// Returns the flags or the Compose lines that mount a tmpfs at a path, or mark its files as a cache.
    fn cache_advice(&self, path: &str) -> String {
        let label = cache_label(path);
        let (path, label) = (path.escape_debug(), label.escape_debug());
        match stack_of(&self.labels) {
            Some(_) => format!("add `tmpfs: {path}`, or `{label}: \"true\"` to `deploy.labels`"),
            None => format!(
                "use `--mount {}` or `--label {}`",
                quote(&format!("type=tmpfs,dst={path}")),
                quote(&format!("{label}=true"))
            ),
        }
    }

    /// Returns the flag or the Compose lines that mount a named volume at a path.
    fn mount_advice(&self, path: &str) -> String {
        let stack = stack_of(&self.labels);
        let short = stack.and_then(|it| self.name.strip_prefix(&format!("{it}_"))).unwrap_or(&self.name);
        let last = path.rsplit('/').next().unwrap_or_default().replace(|it: char| !it.is_ascii_alphanumeric(), "");
        let (name, path) = (format!("{short}-{last}"), path.escape_debug());
        // Several replicas must not write to one volume.
        let has_replicas = self.has_replicas();
        let slot = if has_replicas { "-{{.Task.Slot}}" } else { "" };
        match stack {
            Some(stack) => {
                let options = if has_replicas { format!(" {{name: \"{stack}_{name}{slot}\"}}") } else { String::new() };
                format!(
                    "add `- {name}:{path}` to the volumes of the service, and `{name}:{options}` to the top-level volumes"
                )
            }
            None => {
                let mount = quote(&format!("src={name}{slot},dst={path}"));
                format!("use `--mount {mount}`, or --mount-add in an update")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::stack::NAMESPACE_LABEL;

    fn spec(mounts: &[(pb::MountKind, &str, &str)]) -> pb::ServiceSpec {
        let mount = |(kind, source, target): &(pb::MountKind, &str, &str)| pb::Mount {
            kind: (*kind).into(),
            source: (*source).to_owned(),
            target: (*target).to_owned(),
            ..Default::default()
        };
        let container = pb::ContainerSpec { mounts: mounts.iter().map(mount).collect(), ..Default::default() };
        let task = Some(pb::TaskSpec { container: Some(container), ..Default::default() });
        pb::ServiceSpec { name: "shop_db".to_owned(), task, ..Default::default() }
    }

    #[test]
    fn only_a_mount_at_the_same_path_covers_a_volume_of_the_image() {
        use pb::MountKind::{Bind, Tmpfs, Volume};
        let table = [
            ((Volume, "pg", "/pg/data"), 0),
            ((Bind, "/srv", "/pg//data/"), 0),
            ((Tmpfs, "", "/pg/data"), 0),
            ((Volume, "", "/pg/data"), 1),
            ((Volume, "pg", "/pg"), 1),
            ((Volume, "pg", "/pg/data/base"), 1),
        ];
        for (mount, count) in table {
            assert_eq!(spec(&[mount]).image_volume_warnings(&["/pg/data/".to_owned()]).len(), count, "{mount:?}");
        }
    }

    #[test]
    fn only_a_config_server_of_mongodb_needs_its_second_volume() {
        let (mut spec, declared) = (spec(&[]), ["/data/configdb".to_owned()]);
        assert!(spec.image_volume_warnings(&declared).is_empty());
        spec.task.as_mut().unwrap().container.as_mut().unwrap().args.push("--configsvr".to_owned());
        assert_eq!(spec.image_volume_warnings(&declared).len(), 1);
    }

    #[test]
    fn replicas_of_a_stack_are_advised_one_volume_each() {
        let mut spec = spec(&[]);
        spec.labels.insert(NAMESPACE_LABEL.to_owned(), "shop".to_owned());
        spec.mode = Some(Mode::Replicated(pb::Replicated { replicas: 2 }));
        let expected = "add `- db-data:/pg/data` to the volumes of the service, and \
                        `db-data: {name: \"shop_db-data-{{.Task.Slot}}\"}` to the top-level volumes";
        assert_eq!(spec.mount_advice("/pg/data"), expected);
    }
}
