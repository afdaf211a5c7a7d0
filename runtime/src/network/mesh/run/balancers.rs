//! Keeps the table of virtual addresses in each container in its desired state.
//!
//! This state has its own lock, because DNS answers wait for it. They must not wait for the slow
//! changes of devices.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use parking_lot::RwLock;

use super::super::flows::{self, Flow};
use super::super::model::{OverlayInterface, address_from};
use super::super::subscriptions::{Subscriptions, UnsentChanges};
use super::super::tables::balancer;
use super::super::tables::layout::{IpVersion, LayoutCache, Set, TableFamily};
use super::super::{MeshError, MeshRepair, MeshReport};
use super::pass::{Depth, Pass};
use super::table::{KernelTable, WantedTable, delete_connections};
use crate::container::ContainerId;
use crate::network::net::Socket;
use crate::network::sys::{Family, in_namespace};

/// Maximum number of containers whose tables are updated at once. If more containers need an
/// update, they are updated in the background, so that the caller does not wait.
const MEMBERS_AT_ONCE: usize = 16;

/// The virtual addresses in all local containers.
#[derive(Debug)]
pub(super) struct Balancers {
    pub(super) wanted: Subscriptions,
    /// Whether the caller has set all virtual addresses. Until then, no table is changed.
    pub(super) is_complete: bool,
    table_name: String,
    namespaces: BTreeMap<ContainerId, Arc<OwnedFd>>,
    /// The tables of the containers that have used a virtual address.
    tables: BTreeMap<ContainerId, KernelTable>,
    /// The containers that may have a table from an earlier process.
    restored: BTreeSet<ContainerId>,
    /// The virtual addresses that can have stale flows, by container.
    stale: BTreeMap<ContainerId, BTreeSet<IpAddr>>,
    /// The queue of the containers in `stale`.
    waiting: VecDeque<ContainerId>,
    /// The last layout of a container's table. Most containers have the same layout.
    layout: LayoutCache<BTreeSet<Set>>,
    repairs: VecDeque<MeshRepair>,
}

/// Adds virtual addresses to the table of one container before the container uses them.
#[derive(Clone, Debug)]
pub struct MeshMember {
    pub(super) balancers: Arc<RwLock<Balancers>>,
    pub(super) id: ContainerId,
}

impl MeshMember {
    /// Returns whether the container can use these addresses without [`Self::prepare`]. Never
    /// blocks, and returns `false` if it would have to wait.
    #[must_use]
    pub fn is_prepared(&self, addresses: &[IpAddr]) -> bool {
        addresses.is_empty() || self.balancers.try_read().is_some_and(|all| !self.lacks_any(&all, addresses))
    }

    /// Adds the virtual addresses among `addresses` to the container's table. Can block for some
    /// milliseconds. The mesh logs a failure, and tries again later.
    pub fn prepare(&self, addresses: &[IpAddr]) {
        // Check first, because a writer would make the other callers of `is_prepared` wait, too.
        if self.lacks_any(&self.balancers.read(), addresses) {
            self.balancers.write().subscribe(&self.id, addresses);
        }
    }

    fn lacks_any(&self, all: &Balancers, addresses: &[IpAddr]) -> bool {
        addresses.iter().any(|address| all.wanted.lacks(&self.id, *address))
    }
}

impl Balancers {
    pub(super) fn new(table_name: String) -> Self {
        let (wanted, namespaces, tables, restored, stale, waiting, layout, repairs) = Default::default();
        Self { wanted, is_complete: false, table_name, namespaces, tables, restored, stale, waiting, layout, repairs }
    }

    /// Sets the overlay interfaces of a container.
    pub(super) fn attach(
        &mut self,
        id: &ContainerId,
        netns: BorrowedFd<'_>,
        interfaces: Vec<OverlayInterface>,
    ) -> io::Result<()> {
        if !self.namespaces.contains_key(id) {
            if interfaces.is_empty() {
                return Ok(());
            }
            self.namespaces.insert(id.clone(), Arc::new(netns.try_clone_to_owned()?));
            self.restored.extend((!self.is_complete).then(|| id.clone()));
        }
        self.wanted.attach(id, interfaces);
        self.subscribe(id, &[]);
        Ok(())
    }

    /// Forgets a container, and returns its table.
    pub(super) fn detach(&mut self, id: &ContainerId) -> Option<KernelTable> {
        self.namespaces.remove(id)?;
        self.wanted.detach(id);
        self.restored.remove(id);
        self.stale.remove(id);
        self.tables.remove(id)
    }

    pub(super) fn namespace(&self, id: &ContainerId) -> Option<Arc<OwnedFd>> {
        self.namespaces.get(id).cloned()
    }

    /// Adds virtual addresses to a container's table, and sends all unsent changes of that table.
    /// Returns whether the table is now correct.
    pub(super) fn subscribe(&mut self, id: &ContainerId, addresses: &[IpAddr]) -> bool {
        let result = self.run_pass(Depth::Nothing, |this, pass| {
            addresses.iter().for_each(|address| this.wanted.subscribe(id, *address));
            this.update_table(id, pass);
        });
        self.is_complete && result.is_ok()
    }

    /// Sends the changes of virtual addresses to their subscribers. If more than
    /// [`MEMBERS_AT_ONCE`] containers need changes, [`Self::catch_up`] updates them later.
    pub(super) fn update(&mut self) -> Result<(), MeshError> {
        self.run_pass(Depth::Nothing, |this, pass| {
            if this.wanted.behind() <= MEMBERS_AT_ONCE {
                this.update_next(pass);
            }
        })
    }

    /// Updates the containers that have waited longest. Returns whether more containers wait.
    pub(super) fn catch_up(&mut self) -> bool {
        // Ignore the error, because the table has logged it, and `repair` tries again.
        let _ = self.run_pass(Depth::Nothing, Self::update_next);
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
        (self.is_complete, self.repairs) = (false, VecDeque::new());
        result
    }

    /// Returns the next container that can have UDP flows to removed backends.
    pub(super) fn take_stale_flows(&mut self) -> Option<StaleFlows> {
        let take = |id: ContainerId| Some((self.stale.remove(&id)?, self.namespaces.get(&id)?, id));
        let (addresses, netns, id) = std::iter::from_fn(|| self.waiting.pop_front()).find_map(take)?;
        let entry = |address| (address, self.wanted.backends(&id, address).unwrap_or_default().to_vec());
        Some(StaleFlows { backends: addresses.into_iter().map(entry).collect(), netns: Arc::clone(netns), id })
    }

    /// Passes the changed addresses to their subscribers, and then runs `work`. Does nothing while
    /// the desired state is incomplete.
    fn run_pass(&mut self, depth: Depth, work: impl FnOnce(&mut Self, &mut Pass<'_>)) -> Result<(), MeshError> {
        if !self.is_complete {
            return Ok(());
        }
        let mut repairs = std::mem::take(&mut self.repairs);
        let mut pass = Pass { depth, needs_retry: false, first_error: None, repairs: &mut repairs };
        self.wanted.distribute();
        std::mem::take(&mut self.restored).iter().for_each(|id| self.restore(id, &mut pass));
        work(self, &mut pass);
        let result = pass.first_error.map_or(Ok(()), Err);
        self.repairs = repairs;
        result
    }

    fn update_next(&mut self, pass: &mut Pass<'_>) {
        for _ in 0..MEMBERS_AT_ONCE {
            let Some(id) = self.wanted.next_behind() else { return };
            self.update_table(&id, pass);
        }
    }

    fn update_all(&mut self, pass: &mut Pass<'_>) {
        self.namespaces.keys().cloned().collect::<Vec<_>>().iter().for_each(|id| self.update_table(id, pass));
    }

    /// Subscribes a container to the addresses that an earlier process has put into its table. If
    /// the table cannot be read, it is replaced with an empty table.
    fn restore(&mut self, id: &ContainerId, pass: &mut Pass<'_>) {
        let Some(mut table) = self.new_table(id) else { return };
        let Some(addresses) = read_addresses(&mut table).transpose() else { return };
        addresses.into_iter().flatten().for_each(|address| self.wanted.resubscribe(id, address));
        self.tables.insert(id.clone(), table);
        self.update_table(id, pass);
    }

    fn new_table(&self, id: &ContainerId) -> Option<KernelTable> {
        Some(
            KernelTable::new(TableFamily::Inet, self.table_name.clone()).in_container(id.as_str(), self.namespace(id)?),
        )
    }

    /// Updates the table of one container, and queues the deletion of its stale flows. A container
    /// gets no table until it uses a virtual address. It then keeps the table, because its open
    /// connections need connection tracking.
    fn update_table(&mut self, id: &ContainerId, pass: &mut Pass<'_>) {
        let unsent = self.wanted.take_unsent(id);
        if unsent.is_some() && !self.tables.contains_key(id) {
            self.tables.extend(self.new_table(id).map(|table| (id.clone(), table)));
        }
        let Some(table) = self.tables.get_mut(id) else { return };
        let UnsentChanges { changes, stale } = unsent.unwrap_or_default();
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
    /// Deletes the UDP flows that do not lead to a current backend. Call this without the lock. It
    /// takes several milliseconds, because the kernel scans the connections of all namespaces.
    pub(super) fn delete(&self) {
        let is_stale =
            |flow: Flow| self.backends.get(&flow.called.ip()).is_some_and(|all| !all.contains(&flow.reached.ip()));
        let socket = in_namespace(self.netns.as_fd(), || Socket::open(Family::Netfilter));
        if let Err(error) =
            socket.and_then(|mut it| delete_connections(&mut it, |body| flows::delete_if(body, is_stale)))
        {
            tracing::warn!(container = %self.id, %error, "UDP flows to removed backends cannot be deleted");
        }
    }
}

/// Returns the virtual addresses in a container's table, or `None` if there is no such table.
fn read_addresses(table: &mut KernelTable) -> io::Result<Option<Vec<IpAddr>>> {
    let mut addresses = Vec::new();
    for (version, length) in [(IpVersion::V4, 4), (IpVersion::V6, 16)] {
        let Some(with_backends) = table.read_keys(Set::Backends(version))? else { return Ok(None) };
        let keys = with_backends.into_iter().chain(table.read_keys(Set::Virtual(version, 0))?.unwrap_or_default());
        addresses.extend(keys.filter_map(|key| address_from(key.get(..length)?)));
    }
    Ok(Some(addresses))
}
