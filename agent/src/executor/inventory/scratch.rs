//! Decides whether an application has emptied its directory itself. Such a directory is scratch space,
//! like a spool or a directory for sockets, and being empty never blocks its service.

use std::time::{Duration, Instant};

use skep_proto::model::data_mark::{DataContent, DataId};

use super::source::Sighting;

/// A task that runs on for this long without its files does not need them.
const SURVIVAL: Duration = Duration::from_secs(30);

/// The state of a task when its directory was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::executor) enum WriterPhase {
    Running,
    /// The agent is about to stop the task.
    Stopping,
    Ended {
        is_success: bool,
    },
}

/// The history of one directory under one task that can write to it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriterHistory {
    id: Option<DataId>,
    seen_at: Option<Instant>,
    had_files: bool,
    emptied_at: Option<Instant>,
    /// Set when the agent begins to stop the task.
    had_files_at_stop: Option<bool>,
}

impl WriterHistory {
    /// Returns the history of a directory that had files when its task started.
    pub(super) fn filled(id: Option<DataId>) -> Self {
        Self { id, had_files: true, ..Self::default() }
    }

    /// Adds an observation. Returns whether it proves that the directory is scratch space.
    pub(super) fn observe(&mut self, phase: WriterPhase, Sighting { mark, at }: Sighting) -> bool {
        if phase == WriterPhase::Running && self.seen_at.is_some_and(|newest| at < newest) {
            return false;
        }
        if mark.id != self.id {
            *self = Self { id: mark.id, ..Self::default() };
        }
        let has_files = mark.content != DataContent::Empty;
        self.seen_at = self.seen_at.max(Some(at));
        self.had_files |= has_files;
        let is_emptied = self.had_files && !has_files;
        match phase {
            WriterPhase::Ended { is_success } => return is_emptied && self.had_files_at_stop.unwrap_or(is_success),
            WriterPhase::Stopping => self.had_files_at_stop = self.had_files_at_stop.or(Some(has_files)),
            WriterPhase::Running => {}
        }
        if is_emptied {
            self.emptied_at.get_or_insert(at);
        }
        self.emptied_at.is_some_and(|emptied| at >= emptied + SURVIVAL)
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::data_mark::DataContent::{Empty, Filled};
    use skep_proto::model::data_mark::DataMark;

    use super::WriterPhase::{Running, Stopping};
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test needs any point in time")]
    fn directory_is_scratch_only_if_its_application_has_emptied_it() {
        let [done, failed] = [true, false].map(|is_success| WriterPhase::Ended { is_success });
        // Each directory has files at second 10, under a running task. A step has the second and the id.
        let table: [(&str, &[_], bool); 10] = [
            ("emptied during our stop", &[(Stopping, 11, 1, Filled), (failed, 12, 1, Empty)], true),
            (
                "emptied during a repeated stop",
                &[(Stopping, 11, 1, Filled), (Stopping, 12, 1, Empty), (done, 13, 1, Empty)],
                true,
            ),
            ("emptied shortly before our stop", &[(Stopping, 11, 1, Empty), (done, 12, 1, Empty)], false),
            ("empty after a successful exit", &[(done, 11, 1, Empty)], true),
            ("empty after a crash", &[(Running, 11, 1, Empty), (failed, 50, 1, Empty)], false),
            ("the task survives for 30 s", &[(Running, 11, 1, Empty), (Running, 41, 1, Filled)], true),
            ("the task has survived for 29 s", &[(Running, 11, 1, Empty), (Running, 40, 1, Empty)], false),
            ("never emptied", &[(Running, 99, 1, Filled), (Stopping, 99, 1, Filled), (done, 99, 1, Filled)], false),
            ("its disk is unmounted", &[(Running, 11, 2, Empty), (Running, 99, 2, Empty), (done, 99, 2, Empty)], false),
            ("a late answer from before the files", &[(Running, 9, 1, Empty), (Running, 99, 1, Filled)], false),
        ];
        let start = Instant::now();
        for (name, steps, expected) in table {
            let mut history = WriterHistory::default();
            let proofs = [(Running, 10, 1, Filled)].iter().chain(steps).filter(|(phase, second, id, content)| {
                let mark = DataMark { id: DataId::new(*id), generation: 0, content: *content };
                history.observe(*phase, Sighting { mark, at: start + Duration::from_secs(*second) })
            });
            assert_eq!(proofs.count() > 0, expected, "{name}");
        }
    }
}
