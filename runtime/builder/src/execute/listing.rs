//! Numbers all instructions up to the end of the target, as Docker's classic builder does.

use std::collections::BTreeMap;

use skep_common::terminal::escape_line;

use crate::dockerfile::Dockerfile;
use crate::plan::BuildPlan;
use crate::remote::hide_logins;

/// The titles of the instructions, such as `[2/4] ENV a=1`, each with its first line.
#[derive(Default)]
pub(super) struct Listing {
    /// The groups by the line of their `FROM`. The group 0 has the global arguments.
    groups: BTreeMap<usize, Vec<(usize, String)>>,
}

impl Listing {
    /// Lists a build. Each of the `labels` counts as an instruction of the target.
    pub(super) fn new(file: &Dockerfile, plan: &BuildPlan, labels: &BTreeMap<String, String>) -> Self {
        let globals: Vec<_> = file.globals.iter().map(|it| (it.lines.start, it.text.clone())).collect();
        let mut groups = BTreeMap::from([(0, globals)]);
        let last = plan.stages.iter().map(|stage| stage.lines).max();
        for stage in file.stages.iter().filter(|stage| Some(stage.lines) <= last) {
            let platform = stage.platform.as_ref().map(|it| format!("--platform={it} ")).unwrap_or_default();
            let name = stage.name.as_ref().map(|it| format!(" AS {it}")).unwrap_or_default();
            let mut group = vec![(stage.lines.start, format!("FROM {platform}{}{name}", stage.image))];
            group.extend(stage.statements.iter().map(|it| (it.lines.start, it.text.clone())));
            if stage.lines == plan.target().lines {
                group.extend(labels.iter().map(|(name, value)| (usize::MAX, format!("LABEL {name}={value}"))));
            }
            groups.insert(stage.lines.start, group);
        }
        let total = groups.values().flatten().count();
        for ((_, text), number) in groups.values_mut().flatten().zip(1..) {
            *text = format!("[{number}/{total}] {}", escape_line(&hide_logins(text).replace('\t', " ")));
        }
        Self { groups }
    }

    /// Returns the instructions of the stage that begins in this line, or the global ones for 0.
    pub(super) fn group(&self, line: usize) -> &[(usize, String)] {
        self.groups.get(&line).map_or(&[], Vec::as_slice)
    }
}
