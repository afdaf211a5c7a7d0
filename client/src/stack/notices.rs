//! Prints the notices of a deploy that the users of its stack have not seen yet. The managers remember them.

use std::collections::BTreeMap;

use skep_proto::model::stack::{notice_id, stack_of};
use skep_proto::pb;

use super::running::RunningServices;
use crate::output::print_to_stderr;

/// The notices that a command has found itself. The default prints all.
#[derive(Debug, Default)]
pub(super) struct Notices {
    known: Vec<u64>,
    found: Vec<u64>,
}

impl Notices {
    pub(super) fn of(progress: &pb::StackProgress) -> Self {
        Self { known: progress.known_notices.clone(), found: Vec::new() }
    }

    /// Prints a line, unless its fact is known. The fact has no line number, because that changes.
    pub(super) fn print(&mut self, fact: &str, line: &str) -> anyhow::Result<()> {
        let id = notice_id(fact);
        self.found.push(id);
        if self.known.contains(&id) { Ok(()) } else { print_to_stderr(line) }
    }

    /// Warns about each `VOLUME` at which a service mounts nothing. `images` has the names of the services as keys.
    pub(super) fn warn_of_image_volumes(
        &mut self,
        stack: &pb::StackSpec,
        images: &BTreeMap<String, pb::ImageVolumes>,
    ) -> anyhow::Result<()> {
        let specs = stack.services.iter().flat_map(|it| &it.spec).filter_map(|it| Some((it, images.get(&it.name)?)));
        let mut warnings = specs.flat_map(|(spec, image)| spec.image_volume_warnings(&image.paths));
        warnings.try_for_each(|warning| self.print(&warning, &format!("WARNING: {warning}")))
    }

    /// Names the services of a stack that its files lack.
    pub(super) fn name_orphans(&mut self, stack: &pb::StackSpec, running: &RunningServices) -> anyhow::Result<()> {
        let is_declared = |name: &str| stack.services.iter().any(|it| it.name().eq_ignore_ascii_case(name));
        let own = running.all.iter().filter(|it| stack_of(&it.labels) == Some(&stack.name));
        own.filter(|it| !is_declared(&it.name)).try_for_each(|orphan| {
            let line = format!("NOTICE: the service {} is not in the files; --prune removes it", orphan.name);
            self.print(&line, &line)
        })
    }

    /// Returns the part of a deploy that lets the managers remember these notices.
    pub(super) fn seen(self) -> pb::SeenNotices {
        pb::SeenNotices { ids: self.found }
    }
}
