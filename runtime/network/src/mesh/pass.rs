//! Collects the errors and repairs during one update pass over the mesh.

use super::tables::listing::Tally;
use super::{MeshError, MeshPart};
use crate::repair_log::RepairLog;

/// The state of one part after its last update.
#[derive(Debug, Default)]
pub(super) struct PartStatus {
    pub(super) problem: Option<String>,
    /// The result of the last comparison with the kernel.
    pub(super) tally: Tally,
}

impl PartStatus {
    /// Returns the report for this part of the mesh. Returns `None` if the part is not needed and
    /// has no problem.
    pub(super) fn report(&self, name: String, network_id: Option<&str>) -> Option<MeshPart> {
        let Tally { wanted, found, .. } = self.tally;
        let (network_id, problem) = (network_id.map(str::to_owned), self.problem.clone());
        (wanted > 0 || problem.is_some()).then_some(MeshPart { name, network_id, wanted, found, problem })
    }
}

/// Selects which parts an update pass always compares with the kernel. The other parts are compared
/// only if the kernel has reported a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Depth {
    Nothing,
    /// Always compares devices, entries and routes. Tables need no such comparison, because the
    /// kernel's change counter reveals every table change.
    Devices,
    Everything,
}

/// One update of all parts of the mesh. If one part fails, the other parts are still updated.
#[derive(Debug)]
pub(super) struct Pass<'a> {
    pub(super) depth: Depth,
    /// Whether a part must be tried again later.
    pub(super) needs_retry: bool,
    pub(super) first_error: Option<MeshError>,
    pub(super) repairs: &'a mut RepairLog,
}

impl Pass<'_> {
    /// Stores the result of a part's update. Writes a log message only when a problem appears,
    /// changes or disappears.
    pub(super) fn finish(&mut self, part: &str, status: &mut PartStatus, result: Result<(), MeshError>) {
        let problem = result.as_ref().err().map(MeshError::sentence);
        match &problem {
            _ if problem == status.problem => {}
            Some(problem) => tracing::warn!(part, problem, "a part of the network does not work"),
            None => tracing::info!(part, "a part of the network works again"),
        }
        status.problem = problem;
        self.fail_if(result);
    }

    /// If `result` is an error, stores it. This is for errors that do not belong to a single part.
    pub(super) fn fail_if(&mut self, result: Result<(), MeshError>) {
        self.needs_retry |= result.is_err();
        self.first_error = self.first_error.take().or(result.err());
    }

    /// Records that a part had to be repaired.
    pub(super) fn repaired(&mut self, part: &str, damage: String) {
        self.repairs.add(part.to_owned(), &damage);
    }
}
