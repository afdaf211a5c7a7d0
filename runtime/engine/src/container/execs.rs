//! Decides how long the engine remembers the programs that were started with `docker exec`.

use std::collections::BTreeMap;

/// Maximum number of `docker exec` entries that the engine keeps. At this limit, a new exec evicts
/// the oldest entry that is not running. If all entries are running, the new exec is refused.
const EXECS_MAX: usize = 4096;

/// How long an exited program stays in the table, in nanoseconds. Clients must read its exit code
/// within this time.
const KEPT_NS: u64 = 300 * 1_000_000_000;

/// The progress of an exec program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExecStage {
    /// The program was not started yet.
    Prepared,
    Running,
    /// The program has ended at this time, in Unix nanoseconds.
    Ended(u64),
}

/// An entry in [`ExecTable`]: one `docker exec` program.
#[derive(Clone, Debug)]
pub(super) struct ExecEntry<T> {
    pub(super) container: String,
    pub(super) stage: ExecStage,
    /// Time at which the program was added to the table, in Unix nanoseconds.
    pub(super) created_ns: u64,
    pub(super) value: T,
}

/// The exec programs of all containers, by id.
#[derive(Debug)]
pub(super) struct ExecTable<T>(BTreeMap<String, ExecEntry<T>>);

impl<T> Default for ExecTable<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> ExecTable<T> {
    /// Adds a program and removes old ones. Returns `false` if the table is full of running
    /// programs.
    pub(super) fn insert(&mut self, id: String, entry: ExecEntry<T>) -> bool {
        let now_ns = entry.created_ns;
        self.0.retain(|_, old| !matches!(old.stage, ExecStage::Ended(at_ns) if at_ns.saturating_add(KEPT_NS) < now_ns));
        if self.0.len() >= EXECS_MAX {
            let idle = self.0.iter().filter(|(_, old)| old.stage != ExecStage::Running);
            let Some((oldest, _)) = idle.min_by_key(|(_, old)| old.created_ns) else { return false };
            let oldest = oldest.clone();
            self.0.remove(&oldest);
        }
        self.0.insert(id, entry);
        true
    }

    pub(super) fn get(&self, id: &str) -> Option<&ExecEntry<T>> {
        self.0.get(id)
    }

    pub(super) fn get_mut(&mut self, id: &str) -> Option<&mut ExecEntry<T>> {
        self.0.get_mut(id)
    }

    /// Removes all programs of a removed container from the table.
    pub(super) fn remove_container(&mut self, container: &str) {
        self.0.retain(|_, entry| entry.container != container);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(container: &str, stage: ExecStage, created_ns: u64) -> ExecEntry<()> {
        ExecEntry { container: container.to_owned(), stage, created_ns, value: () }
    }

    #[test]
    fn finished_exec_is_kept_for_five_minutes() {
        let mut table = ExecTable::default();
        table.insert("old".into(), entry("a", ExecStage::Ended(10), 0));
        table.insert("new".into(), entry("a", ExecStage::Prepared, 10 + KEPT_NS));
        assert!(table.get("old").is_some());
        table.insert("newer".into(), entry("a", ExecStage::Prepared, 11 + KEPT_NS));
        assert!(table.get("old").is_none() && table.get("new").is_some());
    }

    #[test]
    fn full_table_evicts_the_oldest_inactive_exec() {
        let mut table = ExecTable::default();
        for number in 0..EXECS_MAX {
            let stage = if number == 1 { ExecStage::Prepared } else { ExecStage::Running };
            assert!(table.insert(number.to_string(), entry("a", stage, number as u64)));
        }
        assert!(table.insert("next".into(), entry("b", ExecStage::Running, 1)));
        assert!(table.get("1").is_none() && table.get("0").is_some());
        assert!(!table.insert("refused".into(), entry("b", ExecStage::Prepared, 1)), "all programs run");
        table.remove_container("b");
        assert!(table.get("next").is_none());
    }
}
