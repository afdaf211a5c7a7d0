//! Explains the volumes that hide files of an image or a project. The nodes find them.

use std::collections::BTreeMap;
use std::path::Path;

use skep_proto::model::cache::cache_label;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Mount, Service, TaskState};
use skep_proto::pb;

use skep_manager_state::store::State;

/// A volume of a service that covers files.
#[derive(Debug)]
pub struct CoveringVolume<'a> {
    service: &'a Service,
    files: &'a pb::CoveredFiles,
}

/// Returns one volume for each path at which running tasks of a service have such volumes.
#[must_use]
pub fn covering_volumes<'a>(state: &'a State, service: &'a Service) -> Vec<CoveringVolume<'a>> {
    let mut by_target = BTreeMap::<&str, &pb::CoveredFiles>::new();
    let tasks = state.slots(service.id).flat_map(|(_, tasks)| tasks);
    for task in tasks.filter(|task| task.is_live() && task.status.state == TaskState::Running) {
        let reported =
            task.node.and_then(|id| state.node(id)).into_iter().flat_map(|it| &it.description.data.marks.covered);
        for files in reported.filter(|it| it.task.parse().is_ok_and(|id| task.id.eq(&id))) {
            if files.newer.is_some() || files.changed.is_some() || !by_target.contains_key(files.target.as_str()) {
                by_target.insert(&files.target, files);
            }
        }
    }
    by_target.into_values().map(|files| CoveringVolume { service, files }).collect()
}

impl CoveringVolume<'_> {
    fn path(&self, file: &str) -> String {
        Path::new(&self.files.target).join(file).to_string_lossy().escape_debug().to_string()
    }

    fn is_anonymous(&self) -> bool {
        let is_named = |it: &Mount| Path::new(&it.target) == Path::new(&self.files.target) && !it.source.is_empty();
        !self.service.spec.task.container.mounts.iter().any(is_named)
    }

    /// Returns the facts and the advice, if the change of a task keeps the files of an earlier release.
    #[must_use]
    pub fn old_files(&self) -> Option<String> {
        let (name, target) = (&self.service.spec.name, self.files.target.escape_debug());
        let file = self.path(self.files.changed.as_ref()?);
        let advice = if self.is_anonymous() {
            self.anonymous_advice()
        } else {
            "if they are data, give the mount \"x-skep: {send: true}\" in its long syntax, or else let the program write \
             elsewhere, remove that file, and restart the service"
                .to_owned()
        };
        Some(format!("service {name} keeps the old files at {target}, because a task has changed {file}; {advice}"))
    }

    /// Returns the warning, if the tasks lack newer files.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let hides = |file: &String| self.hides(&format!("newer files of its image, such as {}", self.path(file)));
        self.old_files().or_else(|| self.files.newer.as_ref().map(hides))
    }

    /// Returns the notice before a change of the image, unless the volume follows it.
    #[must_use]
    pub fn notice(&self) -> Option<String> {
        self.files.changed.is_none().then(|| self.hides("files of its image, so their changes do not arrive"))
    }

    fn anonymous_advice(&self) -> String {
        format!(
            "if they are data, mount a named volume there, or else give each task new ones with the service label `{}=true`",
            cache_label(&self.files.target).escape_debug()
        )
    }

    fn hides(&self, what: &str) -> String {
        let (name, target) = (&self.service.spec.name, self.files.target.escape_debug());
        let named = |option: &str, removal: &str| {
            format!(
                "if it holds data, add `{option}` to the mount, or else let the program copy the files at its start, or \
                 remove the mount{removal}"
            )
        };
        let advice = match stack_of(&self.service.spec.labels) {
            _ if self.is_anonymous() => self.anonymous_advice(),
            Some(_) => {
                named(":nocopy", &format!(" and give `skep stack deploy` the option `--allow-new-data={name}` once"))
            }
            None => named("volume-nocopy", ""),
        };
        format!("the volume at {target} of service {name} hides {what}; {advice}")
    }
}
