//! Simulates upgrades of managers in a running cluster. Managers of two versions work together, and
//! an operator upgrades one manager after the other. Sometimes the operator goes back to the old
//! version.
//!
//! The versions are checked as in the product: at the beginning of each stream and each snapshot,
//! and when a manager joins or starts. A manager whose version is too old for the cluster stops or
//! is refused. The operator then installs the new version.

use skep_manager::feature::{NEWEST, check_level, check_peer};
use skep_manager::raft::testing::RaftPacket;
use skep_proto::model::{FeatureLevel, NodeId};

use super::check::{Verdict, violated};
use super::queue::SimEvent;
use super::raft_id;
use super::raft_thread::RaftInput;
use super::simulation::Simulation;
use super::time::{MS, Micros, SECOND};

/// The newest feature level that the old version supports.
pub(super) const OLD: FeatureLevel = FeatureLevel(NEWEST.0 - 1);

/// Maximum time that a manager needs to notice a stopped peer if the link between them is cut.
const NOTICE_MAX: Micros = 5 * SECOND;

/// Maximum time until the operator upgrades a manager that is too old.
const REPAIR_MAX: Micros = 10 * SECOND;

impl Simulation {
    /// Lets the operator upgrade one of the managers that still have the old version.
    pub(super) fn upgrade_next_manager(&mut self) {
        if self.ctx.faults.is_off {
            return;
        }
        let next = self.random_interval() * self.ctx.rng.between(1, 8);
        self.ctx.schedule_in(next, SimEvent::NextUpgrade);
        let old = self.old_managers();
        if let Some(manager) = self.ctx.rng.pick(&old) {
            self.install_version(manager, NEWEST);
        }
    }

    /// Lets the operator upgrade all managers that still have the old version.
    pub(super) fn upgrade_all_managers(&mut self) {
        for manager in self.old_managers() {
            let delay = self.ctx.rng.between(SECOND, REPAIR_MAX);
            self.ctx.schedule_in(delay, SimEvent::InstallNewVersion(manager));
        }
    }

    fn old_managers(&self) -> Vec<usize> {
        let old = self.managers.iter().filter(|manager| !manager.is_retired && manager.version != NEWEST);
        old.map(|manager| manager.index).collect()
    }

    /// Installs this version on a manager and restarts the manager.
    pub(super) fn install_version(&mut self, manager: usize, version: FeatureLevel) {
        if self.managers[manager].is_retired || self.managers[manager].version == version {
            return;
        }
        self.ctx.log(format_args!("manager {manager} gets the version with feature level {version}"));
        self.stop_manager(manager);
        let own = &mut self.managers[manager];
        (own.version, own.installed_at, own.awaits_upgrade) = (version, self.ctx.now, false);
        let delay = self.ctx.rng.between(50 * MS, 2 * SECOND);
        self.ctx.schedule_in(delay, SimEvent::StartManager(manager));
    }

    /// Returns the software version for a node that becomes a manager. A node that was a manager
    /// before keeps its version. Any other node may or may not be upgraded yet, because the
    /// operator upgrades the workers in any order. So such a node gets the version of a random
    /// manager.
    pub(super) fn version_of(&mut self, node: NodeId) -> FeatureLevel {
        if self.ctx.faults.is_off {
            return NEWEST;
        }
        let former = self.managers.iter().rposition(|manager| manager.node == node);
        let manager = former.unwrap_or_else(|| self.random_manager());
        self.managers[manager].version
    }

    /// Returns whether a manager's version supports the feature level of its own data.
    pub(super) fn can_read_its_disk(&self, manager: usize) -> bool {
        let own = &self.managers[manager];
        own.disk.as_ref().is_none_or(|disk| check_level(disk.feature_level(), own.version).is_ok())
    }

    /// Handles a manager whose version is too old for the cluster. The operator reads the error and
    /// installs the new version later.
    pub(super) fn report_too_old(&mut self, manager: usize) {
        if self.managers[manager].version == NEWEST || self.managers[manager].awaits_upgrade {
            return;
        }
        self.ctx.log(format_args!("manager {manager} is too old for the cluster"));
        self.managers[manager].awaits_upgrade = true;
        self.too_old_managers += 1;
        let verdict = self.invariant_level_rises_after_all_members_are_upgraded(manager);
        self.record_verdict(verdict);
        let delay = self.ctx.rng.between(100 * MS, if self.has_frequent_faults() { SECOND } else { REPAIR_MAX });
        self.ctx.schedule_in(delay, SimEvent::InstallNewVersion(manager));
    }

    /// The leader must not raise the feature level while a member runs the old version, because
    /// this member would stop. There is one exception: if the operator has just downgraded the
    /// member, the leader may not have noticed it yet.
    fn invariant_level_rises_after_all_members_are_upgraded(&self, manager: usize) -> Verdict {
        let own = &self.managers[manager];
        let was_old = |raised_at: Micros| own.installed_at + NOTICE_MAX < raised_at;
        // A manager may have been removed from the group without knowing it yet.
        let is_member = own.is_member()
            && self.newest_store().is_some_and(|store| store.read().manager(raft_id(manager)).is_some());
        if is_member && self.first_raise_at.is_some_and(was_old) {
            let details = format!("manager {manager} is a member and has been old since {} us", own.installed_at);
            return violated("level_rises_after_all_members_are_upgraded", details);
        }
        Ok(())
    }

    /// Returns whether a manager accepts a message. The manager compares the versions at the
    /// beginning of each stream and each snapshot. It remembers the version of the sender until the
    /// stream ends.
    pub(super) fn accepts_packet(&mut self, to: usize, (from, incarnation): (usize, u32), packet: &RaftPacket) -> bool {
        let is_running = self.managers[from].incarnation == incarnation;
        let Some(daemon) = &mut self.managers[to].daemon else { return false };
        if daemon.streams.contains_key(&(from, incarnation)) && !packet.has_snapshot() {
            return true;
        }
        let own = daemon.store.levels();
        if check_peer(own, packet.levels).is_err() {
            self.report_too_old(if own.newest < packet.levels.newest { to } else { from });
            return false;
        }
        // A process's last messages can arrive after it has exited and its stream has closed. In
        // that case, do not record the stream as open.
        if is_running && !packet.has_snapshot() {
            daemon.streams.insert((from, incarnation), packet.levels.newest);
            daemon.update_newest_level(from);
        }
        true
    }

    /// Tells all other managers that a manager process has ended. If the link to a receiver is cut,
    /// the notification is delayed. It may then arrive after the ended manager has restarted and
    /// reconnected.
    pub(super) fn end_streams_of(&mut self, manager: usize, incarnation: u32) {
        for other in (0..self.managers.len()).filter(|index| *index != manager) {
            if self.ctx.net.is_cut_between(manager, other, self.ctx.now) {
                let delay = self.ctx.rng.between(0, NOTICE_MAX);
                self.ctx.schedule_in(delay, SimEvent::StreamEnded(other, manager, incarnation));
            } else {
                self.end_stream(other, manager, incarnation);
            }
        }
    }

    /// Handles the end of a stream from one manager to another.
    pub(super) fn end_stream(&mut self, to: usize, from: usize, incarnation: u32) {
        let Some(daemon) = &mut self.managers[to].daemon else { return };
        if daemon.streams.remove(&(from, incarnation)).is_some() {
            daemon.update_newest_level(from);
            self.managers[to].send_to_raft(&mut self.ctx, RaftInput::Disconnected(raft_id(from)), false);
        }
    }
}
