//! Remembers the repairs of bridges, interfaces, tables and the mesh, so that an operator can read them.

use std::collections::VecDeque;
use std::time::SystemTime;

use crate::mesh::MeshRepair;

/// Maximum number of stored repairs. When the log is full, a new repair replaces the oldest repair.
const REPAIRS_MAX: usize = 100;

/// The most recent repairs, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct RepairLog(VecDeque<MeshRepair>);

impl RepairLog {
    pub(crate) fn add(&mut self, part: String, damage: &str) {
        tracing::warn!(part, damage, "repairing a part of the network");
        if self.0.len() == REPAIRS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(MeshRepair { time: SystemTime::now(), part, damage: damage.to_owned() });
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &MeshRepair> {
        self.0.iter()
    }
}
