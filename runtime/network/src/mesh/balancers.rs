//! Keeps the table of virtual addresses in each container in its desired state.
//!
//! This state has its own lock, so that a new container does not wait for the slow changes of
//! devices.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use skep_common::ContainerId;

use super::flows::Flow;
use super::pass::{Depth, Pass};
use super::table::{KernelTable, WantedTable, delete_connections};
use super::tables::balancer;
use super::tables::layout::{LayoutCache, Set};
use super::virtual_addresses::{Interfaces, UnsentChanges, VirtualAddresses};
use super::{MeshError, MeshReport, flows};
use crate::netlink_socket::Socket;
use crate::nftables::TableFamily;
use crate::repair_log::RepairLog;
use crate::sys::{Family, in_namespace};

/// Maximum number of containers whose tables are updated at once. If more containers need an
/// update, they are updated in the background, so that the caller does not wait.
const MEMBERS_AT_ONCE: usize = 16;

/// The virtual addresses in all local containers.
#[derive(Debug)]
pub(super) struct Balancers {
    pub(super) wanted: VirtualAddresses,
    /// Whether the caller has set all virtual addresses. Until then, no table is changed.
    pub(super) is_complete: bool,
    table_name: String,
    namespaces: BTreeMap<ContainerId, Arc<OwnedFd>>,
    /// The tables of the containers that have had a virtual address, or that may have a table from
    /// an earlier process.
    tables: BTreeMap<ContainerId, KernelTable>,
    /// The virtual addresses that can have stale flows, by container.
    stale: BTreeMap<ContainerId, BTreeSet<IpAddr>>,
    /// The queue of the containers in `stale`.
    waiting: VecDeque<ContainerId>,
    /// The last layout of a container's table. Most containers have the same layout.
    layout: LayoutCache<BTreeSet<Set>>,
    repairs: RepairLog,
}

impl Balancers {
    pub(super) fn new(table_name: String) -> Self {
        let (wanted, namespaces, tables, stale, waiting, layout, repairs) = Default::default();
        Self { wanted, is_complete: false, table_name, namespaces, tables, stale, waiting, layout, repairs }
    }

    /// Sets the overlay interfaces of a container.
    pub(super) fn attach(&mut self, id: &ContainerId, netns: BorrowedFd<'_>, interfaces: Interfaces) -> io::Result<()> {
        if !self.namespaces.contains_key(id) {
            if interfaces.is_empty() {
                return Ok(());
            }
            self.namespaces.insert(id.clone(), Arc::new(netns.try_clone_to_owned()?));
            if !self.is_complete {
                self.add_table(id);
            }
        }
        self.wanted.attach(id, interfaces);
        self.update_member(id);
        Ok(())
    }

    /// Forgets a container, and returns its table.
    pub(super) fn detach(&mut self, id: &ContainerId) -> Option<KernelTable> {
        self.namespaces.remove(id)?;
        self.wanted.detach(id);
        self.stale.remove(id);
        self.tables.remove(id)
    }

    /// Sends the unsent changes of one container.
    fn update_member(&mut self, id: &ContainerId) {
        // Ignore the error, because the table has logged it, and `repair` tries again.
        let _ = self.run_pass(Depth::Nothing, |this, pass| this.update_table(id, pass));
    }

    /// Sends the changes of virtual addresses to the containers. If no address is new and more than
    /// [`MEMBERS_AT_ONCE`] containers need changes, [`Self::catch_up`] updates them later.
    pub(super) fn update(&mut self) -> Result<(), MeshError> {
        self.run_pass(Depth::Nothing, |this, pass| {
            if this.wanted.take_has_new() || this.wanted.behind() <= MEMBERS_AT_ONCE {
                this.update_next(usize::MAX, pass);
            }
        })
    }

    /// Updates the containers that have waited longest. Returns whether more containers wait.
    pub(super) fn catch_up(&mut self) -> bool {
        // Ignore the error, because the table has logged it, and `repair` tries again.
        let _ = self.run_pass(Depth::Nothing, |this, pass| this.update_next(MEMBERS_AT_ONCE, pass));
        self.is_behind()
    }

    pub(super) fn is_behind(&self) -> bool {
        self.is_complete && self.wanted.behind() > 0
    }

    /// Updates the tables that another program may have changed. If `is_retry` is true, also updates
    /// the tables whose last update has failed.
    pub(super) fn repair(&mut self, is_retry: bool) {
        let is_due = |table: &mut KernelTable| if table.is_installed() { table.is_suspect() } else { is_retry };
        let due: Vec<_> = self.tables.iter_mut().filter_map(|(id, table)| is_due(table).then(|| id.clone())).collect();
        // Ignore the error, because the table has logged it.
        let _ = self.run_pass(Depth::Nothing, |this, pass| due.iter().for_each(|id| this.update_table(id, pass)));
    }

    /// Returns the containers that have a table.
    pub(super) fn users(&self) -> Vec<ContainerId> {
        self.tables.keys().cloned().collect()
    }

    /// Compares the table of a container with the kernel, and repairs it.
    pub(super) fn examine(&mut self, id: &ContainerId) {
        // Ignore the error, because the report contains it.
        let _ = self.run_pass(Depth::Everything, |this, pass| this.update_table(id, pass));
    }

    /// Adds the tables and their repairs to a report.
    pub(super) fn add_to_report(&self, report: &mut MeshReport) {
        report.parts.extend(self.tables.values().filter_map(KernelTable::report));
        report.repairs.extend(self.repairs.iter().cloned());
        report.repairs.sort_by_key(|repair| repair.time);
    }

    /// Forgets all virtual addresses, and removes them from all containers.
    pub(super) fn remove_all(&mut self) -> Result<(), MeshError> {
        self.wanted.remove_networks();
        self.is_complete = true;
        let result = self.run_pass(Depth::Nothing, Self::update_all);
        (self.is_complete, self.repairs) = (false, RepairLog::default());
        result
    }

    /// Returns the next container that can have flows to removed backends.
    pub(super) fn take_stale_flows(&mut self) -> Option<StaleFlows> {
        let take = |id: ContainerId| Some((self.stale.remove(&id)?, self.namespaces.get(&id)?, id));
        let (addresses, netns, id) = std::iter::from_fn(|| self.waiting.pop_front()).find_map(take)?;
        let entry = |address| (address, self.wanted.backends(&id, address).unwrap_or_default().to_vec());
        Some(StaleFlows { backends: addresses.into_iter().map(entry).collect(), netns: Arc::clone(netns), id })
    }

    /// Passes the changed addresses to the containers, and then runs `work`. Does nothing while
    /// the desired state is incomplete.
    fn run_pass(&mut self, depth: Depth, work: impl FnOnce(&mut Self, &mut Pass<'_>)) -> Result<(), MeshError> {
        if !self.is_complete {
            return Ok(());
        }
        let mut repairs = std::mem::take(&mut self.repairs);
        let mut pass = Pass { depth, needs_retry: false, first_error: None, repairs: &mut repairs };
        self.wanted.distribute();
        work(self, &mut pass);
        let result = pass.first_error.map_or(Ok(()), Err);
        self.repairs = repairs;
        result
    }

    fn update_next(&mut self, count: usize, pass: &mut Pass<'_>) {
        for _ in 0..count {
            let Some(id) = self.wanted.next_behind() else { return };
            self.update_table(&id, pass);
        }
    }

    fn update_all(&mut self, pass: &mut Pass<'_>) {
        self.namespaces.keys().cloned().collect::<Vec<_>>().iter().for_each(|id| self.update_table(id, pass));
    }

    fn add_table(&mut self, id: &ContainerId) {
        let Some(netns) = self.namespaces.get(id) else { return };
        let table = KernelTable::new(TableFamily::Inet, self.table_name.clone());
        self.tables.insert(id.clone(), table.in_container(id.as_str(), Arc::clone(netns)));
    }

    /// Updates the table of one container, and queues the deletion of its stale flows. A container
    /// gets no table until its overlays have a virtual address. It then keeps the table, because its
    /// open connections need connection tracking.
    fn update_table(&mut self, id: &ContainerId, pass: &mut Pass<'_>) {
        let UnsentChanges { replaces, changes, stale } = self.wanted.take_unsent(id).unwrap_or_default();
        if !self.tables.contains_key(id) && self.wanted.contents(id).iter().any(|content| !content.is_empty()) {
            self.add_table(id);
        }
        let Some(table) = self.tables.get_mut(id) else { return };
        if replaces {
            table.forget();
        }
        let contents = self.wanted.contents(id);
        let sets = balancer::sets(&contents);
        let layout = self.layout.get(sets.clone(), || balancer::layout(sets));
        table.update(Some(WantedTable { layout, contents: &contents, changes: &[&changes] }), pass);
        if !stale.is_empty() {
            self.waiting.extend((!self.stale.contains_key(id)).then(|| id.clone()));
            self.stale.entry(id.clone()).or_default().extend(stale);
        }
    }
}

/// The virtual addresses that can have stale flows in one container, with their current backends.
#[derive(Debug)]
pub(super) struct StaleFlows {
    id: ContainerId,
    netns: Arc<OwnedFd>,
    backends: BTreeMap<IpAddr, Vec<IpAddr>>,
}

impl StaleFlows {
    /// Deletes the flows that do not lead to a current backend. Call this without the lock. It
    /// takes several milliseconds, because the kernel scans the connections of all namespaces.
    pub(super) fn delete(&self) {
        let is_stale =
            |flow: Flow| self.backends.get(&flow.called.ip()).is_some_and(|all| !all.contains(&flow.reached.ip()));
        let socket = in_namespace(self.netns.as_fd(), || Socket::open(Family::Netfilter));
        if let Err(error) =
            socket.and_then(|mut it| delete_connections(&mut it, |body| flows::delete_if(body, is_stale)))
        {
            tracing::warn!(container = %self.id, %error, "flows to removed backends cannot be deleted");
        }
    }
}
