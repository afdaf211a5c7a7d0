//! Checks that databases keep their rows. The invariants read the simulated disks, and never the claims
//! of the managers.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager::api::service_progress::placement_reason;
use skep_manager::data::NeededData;
use skep_manager::store::{Change, State};
use skep_proto::model::data_mark::{DataContent, DataId};
use skep_proto::model::{Availability, NodeId, Service, ServiceId, Slot, Task, TaskId, TaskState};

use super::super::agent::SimAgent;
use super::super::data::{CopyState, DataCopy, SEEN_LABEL, TaskData, is_database};
use super::super::executor::Phase;
use super::super::scenarios::Scenarios;
use super::{Verdict, violated};

/// The source, the name of the service, and the slot.
type SlotKey = (String, String, Slot);

/// The rows that a slot has acknowledged.
#[derive(Clone, Debug)]
struct SlotRows {
    /// The task that has started last. Rows of its predecessors no longer count.
    task: TaskId,
    node: NodeId,
    copy: DataId,
    /// The last row. Each start checks the rows before it, so a copy with this row has all of them.
    last: Option<u64>,
    /// Whether the managers have stored a report on the filled copy. Before, they know only a node.
    is_reported: bool,
    /// Whether the slot had the only rows under this name when they were reported.
    is_original: bool,
    /// Whether the operator has allowed the slot to leave its rows. The permission holds once.
    may_leave: bool,
    /// Whether the operator has removed a volume with the rows.
    is_erased: bool,
}

impl SlotRows {
    /// Returns the row without which the slot must not start.
    fn required(&self) -> Option<u64> {
        self.last.filter(|_| self.is_reported && !self.may_leave)
    }

    fn is_in(&self, copy: &DataCopy) -> bool {
        self.last.is_none_or(|row| copy.has_row(row))
    }
}

/// The acknowledged rows of all databases.
#[derive(Clone, Debug, Default)]
pub(crate) struct DataChecker {
    slots: BTreeMap<SlotKey, SlotRows>,
    rows: u64,
    /// The sources on which two services may run. See [`DataChecker::record_choice`] and [`SEEN_LABEL`].
    shared: BTreeSet<String>,
    /// The tasks that must stop. A node may still start them before it hears of that.
    stopped: BTreeSet<TaskId>,
    services: BTreeSet<ServiceId>,
    /// Whether each service has at most one replica.
    is_single: BTreeMap<String, bool>,
    /// The sources whose original rows were written under a former name of their service.
    renamed: BTreeSet<String>,
    /// The rows of the slots that have not started since another replica began under a new name.
    waiting: BTreeMap<(String, Slot), SlotRows>,
    /// The source of each choice of the operator, in their order.
    choices: Vec<String>,
    /// The sources whose choice a restore has undone. Two copies may have rows, so their slots wait for a new one.
    undecided: BTreeSet<String>,
}

fn key_of(agent: &SimAgent, data: &TaskData) -> SlotKey {
    let slot = if data.slot == 0 { Slot::Node(agent.node) } else { Slot::Replica(data.slot) };
    (data.source.clone(), data.service_name.clone(), slot)
}

pub(super) fn running(agent: &SimAgent) -> impl Iterator<Item = (TaskId, &TaskData)> {
    let containers = agent.executor.containers.iter().filter(|(_, container)| container.phase == Phase::Running);
    containers.filter_map(|(task, container)| Some((*task, container.data.as_ref().filter(|it| it.is_database)?)))
}

impl DataChecker {
    /// Lets each running database of a machine write and acknowledge a row.
    pub(crate) fn write_rows(&mut self, agent: &mut SimAgent) {
        let writers: Vec<_> = running(agent).map(|(task, data)| (task, key_of(agent, data))).collect();
        for (task, key) in writers {
            let Some(copy) = agent.executor.disk.visible.copies.get_mut(&key.0) else { continue };
            self.rows += 1;
            copy.rows.push(self.rows);
            if let Some(slot) = self.slots.get_mut(&key).filter(|slot| (slot.task, slot.node) == (task, agent.node)) {
                slot.last = Some(self.rows);
            }
        }
    }

    /// Notes what the managers know after an entry.
    pub(super) fn record_entry(&mut self, state: &State) {
        self.record_reports(state);
        for service in state.services().filter(|service| is_database(&service.spec.task)) {
            let stopped = state.tasks_of(service.id).filter(|task| service.removing || !task.is_live());
            self.stopped.extend(stopped.map(|task| task.id));
            if !service.removing {
                self.is_single.insert(service.spec.name.folded(), service.spec.mode.is_single());
            }
            let source = &service.spec.task.container.mounts[0].source;
            let is_unseen = |other: &Service| {
                let seen = service.spec.labels.get(SEEN_LABEL);
                other.id != service.id
                    && !other.removing
                    && seen.is_some_and(|seen| !seen.contains(&other.id.to_string()))
            };
            if self.services.insert(service.id) && state.data_users(source).any(is_unseen) {
                self.shared.insert(source.clone());
            }
        }
    }

    /// Notes the rows about which the managers have stored a report. A report comes too late for a slot
    /// whose next task is already planned.
    fn record_reports(&mut self, state: &State) {
        let is_current = |task: &Task| {
            let is_last = state.slot(task.service, task.slot).last().is_some_and(|last| last.id == task.id);
            is_last && task.is_live() && task.status.running_since.is_some()
        };
        let is_reported = |source: &str, slot: &SlotRows| {
            let mark = state.node(slot.node).and_then(|node| node.description.data.marks.sources.get(source));
            mark.is_some_and(|mark| (mark.id, mark.content) == (Some(slot.copy), DataContent::Filled))
                && state.task(slot.task).is_some_and(is_current)
        };
        let new = self.slots.iter().filter(|(key, slot)| !slot.is_reported && is_reported(&key.0, slot));
        for key in new.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            let is_original =
                !self.renamed.contains(&key.0) && self.slots.keys().all(|other| other.0 != key.0 || *other == key);
            self.slots.entry(key).and_modify(|slot| (slot.is_reported, slot.is_original) = (true, is_original));
        }
    }

    /// Notes that the operator has chosen other data for slots, with these changes.
    pub(crate) fn record_choice(&mut self, state: &State, changes: &[Change]) {
        let Some(Change::SetDataClaims(chosen)) = changes.first() else { return };
        for new in chosen {
            self.choices.push(new.source.clone());
            if state.data_users(&new.source).filter(|it| !it.removing).count() > 1 {
                self.shared.insert(new.source.clone());
            }
            for ((source, service, slot), rows) in &mut self.slots {
                rows.may_leave |= *source == new.source && (*slot == new.slot || *service != new.service);
            }
        }
    }

    /// Notes that the operator has removed a volume. A removal by force lets no slot leave its rows.
    pub(crate) fn record_removal(&mut self, copy: &DataCopy, releases: bool) {
        for slot in self.slots.values_mut().filter(|slot| slot.copy == copy.id || slot.is_in(copy)) {
            (slot.is_erased, slot.may_leave) = (true, slot.may_leave || releases);
        }
    }

    /// Notes that a snapshot has taken the place of a source. Its slots give up the rows since then.
    pub(crate) fn record_installation(&mut self, source: &str) {
        for (_, slot) in self.slots.iter_mut().filter(|(key, _)| key.0 == source) {
            (slot.is_erased, slot.may_leave) = (true, true);
        }
    }

    /// Notes the restore of a backup. The managers know only the copies that slots had at its time.
    pub(crate) fn record_restore(&mut self, then: &Self) {
        self.stopped.clone_from(&then.stopped);
        self.undecided.extend(self.choices[then.choices.len()..].iter().cloned());
        for (key, slot) in &mut self.slots {
            slot.may_leave |= !then.slots.get(key).is_some_and(|old| old.required().is_some() && old.copy == slot.copy);
        }
    }

    /// Returns the rows of which a slot must find one set: its own, or else those of a service that had
    /// the source under another name. Of several replicas, only a slot that had rows inherits them.
    fn rows_for(&self, key: &SlotKey) -> Vec<&SlotRows> {
        let had_rows =
            key.2 == Slot::Replica(1) && self.slots.keys().any(|other| (&other.0, other.2) == (&key.0, key.2));
        let is_heir = (had_rows || self.is_single.get(&key.1) == Some(&true))
            && self.slots.keys().all(|other| (&other.0, &other.1) != (&key.0, &key.1));
        let counts = |other: &SlotKey| other == key || (is_heir && other.0 == key.0);
        let all: Vec<&SlotRows> = self.slots.iter().filter(|(other, _)| counts(other)).map(|(_, it)| it).collect();
        if self.shared.contains(&key.0) || all.iter().any(|it| it.required().is_none()) {
            return Vec::new();
        }
        let waiting = self.waiting.iter().filter(|(other, _)| is_heir && other.0 == key.0);
        all.into_iter().chain(waiting.map(|(_, rows)| rows)).collect()
    }

    /// Ends the former names of a service whose slot starts. Its other replicas still own their rows.
    fn take_over(&mut self, key: &SlotKey) {
        for (other, rows) in &self.slots {
            if other.0 == key.0 && other.1 != key.1 && rows.last.is_some() {
                self.waiting.insert((other.0.clone(), other.2), rows.clone());
            }
        }
        self.slots.retain(|other, _| other.0 != key.0 || other.1 == key.1);
        let has_replicas = self.is_single.get(&key.1) == Some(&false);
        self.waiting.retain(|other, _| other.0 != key.0 || (has_replicas && other.1 != key.2));
    }

    /// Checks the start of a program.
    pub(crate) fn record_start(&mut self, agent: &SimAgent, task: TaskId, seen: &mut Scenarios) -> Verdict {
        let Some((_, data)) = running(agent).find(|(id, _)| *id == task) else { return Ok(()) };
        self.invariant_two_services_never_write_one_copy(agent, data)?;
        if !data.is_guarded || self.stopped.contains(&task) {
            return Ok(());
        }
        let (key, copy) = (key_of(agent, data), &agent.executor.disk.visible.copies[&data.source]);
        let required = self.rows_for(&key);
        seen.count_if(!required.is_empty(), "databases started on their rows");
        seen.count_if(!required.is_empty() && !self.slots.contains_key(&key), "databases renamed");
        invariant_database_starts_with_its_rows(&key, &required, copy)?;
        if self.slots.iter().any(|(other, rows)| other.0 == key.0 && other.1 != key.1 && rows.copy != copy.id) {
            self.renamed.insert(key.0.clone());
        }
        self.take_over(&key);
        let (node, id) = (agent.node, copy.id);
        // A report that arrives after a slot has left its first copy can bind the slot to that copy.
        let may_leave = self.slots.get(&key).is_some_and(|own| !own.is_reported);
        let next = match self.slots.remove(&key).filter(|own| own.is_in(copy) && own.copy == id) {
            Some(own) => SlotRows { task, node, ..own },
            None => SlotRows {
                task,
                node,
                copy: id,
                last: None,
                is_reported: false,
                is_original: false,
                may_leave,
                is_erased: false,
            },
        };
        self.slots.insert(key, next);
        Ok(())
    }

    /// Two database servers on one directory destroy its data. The operator renames services, and
    /// allows two of them on one source only by a way out.
    fn invariant_two_services_never_write_one_copy(&self, agent: &SimAgent, data: &TaskData) -> Verdict {
        match running(agent).find(|(_, other)| other.source == data.source && other.service != data.service) {
            Some(other) if !self.shared.contains(&data.source) => {
                violated("two_services_never_write_one_copy", format!("{data:?} starts beside {other:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Only the removal of a volume by its name may destroy rows. A prune or a move must not.
    pub(crate) fn invariant_acknowledged_rows_stay_on_a_disk(&self, agents: &[SimAgent]) -> Verdict {
        for (key, slot) in self.slots.iter().filter(|(key, slot)| !slot.is_erased && !self.shared.contains(&key.0)) {
            if slot.required().is_some_and(|row| !agents.iter().any(|it| it.executor.disk.has_row(&key.0, row))) {
                return violated("acknowledged_rows_stay_on_a_disk", format!("{key:?} has lost {slot:?}"));
            }
        }
        Ok(())
    }

    /// Checks the databases of a converged cluster.
    pub(crate) fn check_converged(&self, agents: &[SimAgent], state: &State) -> Verdict {
        self.invariant_acknowledged_rows_stay_on_a_disk(agents)?;
        for service in state.services().filter(|it| !it.removing && is_database(&it.spec.task)) {
            for task in state.tasks_of(service.id).filter(|task| task.is_live()) {
                let number = if let Slot::Replica(number) = task.slot { number } else { 0 };
                let mount = service.spec.task.data_mounts().next().expect("a database has a mount");
                let key = (mount.source_of(service.id, &service.spec, number), service.spec.name.folded(), task.slot);
                if task.status.state != TaskState::Pending {
                    self.invariant_single_replica_has_the_original_rows(agents, service, task, &key)?;
                } else if service.spec.task.placement.max_replicas_per_node.is_none() {
                    self.invariant_database_waits_only_for_unavailable_data(agents, state, &key)?;
                    invariant_waiting_database_names_the_way_out(state, task)?;
                }
            }
        }
        Ok(())
    }

    /// A service that has had several replicas must return to the rows that it had before.
    fn invariant_single_replica_has_the_original_rows(
        &self,
        agents: &[SimAgent],
        service: &Service,
        task: &Task,
        key: &SlotKey,
    ) -> Verdict {
        let own = self.slots.iter().filter(|(other, _)| (&other.0, &other.1) == (&key.0, &key.1));
        let original = own.map(|(_, slot)| slot).find(|slot| slot.is_original && slot.required().is_some());
        let agent = agents.iter().find(|agent| Some(agent.node) == task.node);
        match original.zip(agent.and_then(|agent| agent.executor.disk.visible.copies.get(&key.0))) {
            Some((rows, copy))
                if service.spec.mode.is_single() && !rows.is_in(copy) && !self.shared.contains(&key.0) =>
            {
                violated("single_replica_has_the_original_rows", format!("{key:?} runs without {rows:?}"))
            }
            _ => Ok(()),
        }
    }

    /// A database must run if an active node can mount its rows, and no other service wants them.
    fn invariant_database_waits_only_for_unavailable_data(
        &self,
        agents: &[SimAgent],
        state: &State,
        key: &SlotKey,
    ) -> Verdict {
        let has = |agent: &SimAgent, rows: &SlotRows| {
            let copy = agent.executor.disk.visible.copies.get(&key.0);
            copy.is_some_and(|copy| copy.state == CopyState::Current && copy.id == rows.copy && rows.is_in(copy))
                && state.node(agent.node).is_some_and(|node| node.accepts_tasks())
                && !matches!(key.2, Slot::Node(own) if own != agent.node)
        };
        let required = self.rows_for(key);
        let is_available = !required.is_empty() && required.iter().all(|rows| agents.iter().any(|it| has(it, rows)));
        if is_available && state.data_users(&key.0).count() <= 1 && !self.undecided.contains(&key.0) {
            let tasks = state.service_by_name(&key.1).into_iter().flat_map(|service| state.slot(service.id, key.2));
            let tasks: Vec<_> = tasks.map(|task| (task, placement_reason(state, task))).collect();
            return violated(
                "database_waits_only_for_unavailable_data",
                format!("{key:?} waits for {required:?}: {tasks:?}"),
            );
        }
        Ok(())
    }
}

/// A database must not start on a copy that lacks acknowledged rows. `required` is empty if the operator
/// has allowed it.
fn invariant_database_starts_with_its_rows(key: &SlotKey, required: &[&SlotRows], copy: &DataCopy) -> Verdict {
    if required.is_empty() || required.iter().any(|rows| rows.is_in(copy)) {
        return Ok(());
    }
    let details = format!("{key:?} starts on copy {} up to row {:?}, without {required:?}", copy.id, copy.rows.last());
    violated("database_starts_with_its_rows", details)
}

/// A database reserves nothing, so only its data can keep it from the active nodes. The operator must
/// then learn what to do. A cache waits only among old copies. The task of a global service has only its own node.
fn invariant_waiting_database_names_the_way_out(state: &State, task: &Task) -> Verdict {
    let has_other_reason =
        !state.nodes().any(|node| node.accepts_tasks() && task.node.is_none_or(|own| own == node.id))
            || state.nodes().any(|node| node.spec.availability == Availability::Pause);
    match placement_reason(state, task) {
        Some(reason) if reason.contains("skep service start-empty") => Ok(()),
        // The target of a move has left the swarm before it has installed the copy.
        Some(reason) if reason.contains("is down; start it, or give it up with `skep node rm") => Ok(()),
        // Even a cache does not start on an old copy, so it has this way out in place of an empty start.
        Some(reason) if reason.contains("available, or make the old copy usable with `skep volume restore") => Ok(()),
        _ if has_other_reason => Ok(()),
        reason => {
            let name = state.service(task.service).map(|service| &service.spec.name);
            let needs =
                state.service(task.service).map(|service| state.data_needs(service, task, task.meta.updated_at));
            let details = format!("{name:?} waits with the reason {reason:?}: {task:?} needs {needs:?}");
            violated("waiting_database_names_the_way_out", details)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::executor::FakeContainer;
    use super::super::super::rng::SimRng;
    use super::*;

    /// Starts the only task of a service on the volume `data` of a machine.
    fn start(checker: &mut DataChecker, agent: &mut SimAgent, service: u128) -> Result<(), &'static str> {
        let data = TaskData {
            service: ServiceId::new(service),
            service_name: format!("db{service}"),
            slot: 1,
            source: "data".to_owned(),
            is_guarded: true,
            is_database: true,
        };
        agent.executor.disk.mount(&mut SimRng::new(1), &data).expect("no slot is bound to the disk");
        let mut container = FakeContainer::running_with(Vec::new());
        container.data = Some(data);
        agent.executor.containers.insert(TaskId::new(service), container);
        checker.record_start(agent, TaskId::new(service), &mut Scenarios::default()).map_err(|it| it.invariant)
    }

    /// Returns two machines. Service 1 has acknowledged a row on the first one.
    fn with_a_row() -> (DataChecker, [SimAgent; 2]) {
        let mut checker = DataChecker::default();
        let mut agents = [0, 1].map(|index| SimAgent::new(index, NodeId::new(1), Vec::new()));
        assert_eq!(start(&mut checker, &mut agents[0], 1), Ok(()));
        checker.write_rows(&mut agents[0]);
        checker.slots.values_mut().for_each(|slot| slot.is_reported = true);
        (checker, agents)
    }

    #[test]
    fn checker_detects_a_start_on_the_wrong_copy_or_beside_a_writer() {
        for (machine, service, expected) in [
            (0, 1, Ok(())),
            (1, 1, Err("database_starts_with_its_rows")),
            (1, 2, Err("database_starts_with_its_rows")),
            (0, 2, Err("two_services_never_write_one_copy")),
        ] {
            let (mut checker, mut agents) = with_a_row();
            assert_eq!(start(&mut checker, &mut agents[machine], service), expected, "{machine} {service}");
        }
    }

    #[test]
    fn checker_detects_rows_that_no_disk_has() {
        let (checker, agents) = with_a_row();
        let holds = |agents| checker.invariant_acknowledged_rows_stay_on_a_disk(agents).is_ok();
        assert_eq!([holds(&agents[..]), holds(&agents[1..])], [true, false]);
    }
}
