//! Keeps one nftables table in its desired state.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use super::flows::Flow;
use super::pass::{Depth, PartStatus, Pass};
use super::tables::batch;
use super::tables::content::{ContentChanges, TableContent};
use super::tables::layout::TableLayout;
use super::tables::listing::{TableListing, Tally};
use super::tables::set_sizes::SetSizes;
use super::{MeshError, MeshPart, flows};
use crate::netlink::Message;
use crate::netlink_socket::{NO_MODULE, Socket, is_missing};
use crate::nftables::{TableFamily, TableId, read_generation};
use crate::sys::{Family, in_namespace};

/// The desired state of a table.
#[derive(Debug)]
pub(super) struct WantedTable<'a> {
    pub(super) layout: Arc<TableLayout>,
    pub(super) contents: &'a [&'a TableContent],
    /// The changes of `contents` since the previous update.
    pub(super) changes: &'a [&'a ContentChanges],
}

/// The state of the kernel's table, as far as this process knows it.
#[derive(Debug, PartialEq, Eq)]
enum Known {
    Nothing,
    Absent,
    Installed(Arc<TableLayout>),
}

/// Whether the kernel must support a table, and whether it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableSupport {
    Required,
    /// The owner of the table has a substitute, so it is no problem if the kernel refuses the table.
    Optional,
    /// The kernel has refused an optional table.
    Missing,
}

/// A table in the kernel.
#[derive(Debug)]
pub(super) struct KernelTable {
    id: TableId,
    /// The name of the table as it appears in logs and reports.
    part: String,
    /// The socket that owns the table. The socket is opened when it is first needed.
    socket: Option<Socket>,
    /// The network namespace, if the table is in a container. The sets of such a table have fixed
    /// sizes.
    netns: Option<Arc<OwnedFd>>,
    known: Known,
    sizes: SetSizes,
    /// Whether the kernel can protect the table from other programs.
    can_own: bool,
    pub(super) support: TableSupport,
    /// The value of the kernel's change counter when the table was last known to be correct.
    generation: u32,
    status: PartStatus,
}

impl KernelTable {
    /// Describes a table in the network namespace of the daemon.
    pub(super) fn new(family: TableFamily, name: String) -> Self {
        let (part, id) = (format!("table {} {name}", family.name()), TableId::new(family, name));
        Self {
            id,
            part,
            socket: None,
            known: Known::Nothing,
            netns: None,
            sizes: SetSizes::default(),
            can_own: true,
            support: TableSupport::Required,
            generation: 0,
            status: PartStatus::default(),
        }
    }

    /// Configures this table to live in a container's network namespace.
    pub(super) fn in_container(self, container: &str, netns: Arc<OwnedFd>) -> Self {
        Self { part: format!("virtual addresses in {container}"), netns: Some(netns), ..self }
    }

    pub(super) fn problem(&self) -> Option<&String> {
        self.status.problem.as_ref()
    }

    pub(super) fn report(&self) -> Option<MeshPart> {
        self.status.report(self.part.clone(), None)
    }

    pub(super) fn is_installed(&self) -> bool {
        matches!(self.known, Known::Installed(_))
    }

    /// Makes the next update replace the whole table.
    pub(super) fn forget(&mut self) {
        self.known = Known::Nothing;
    }

    /// Returns whether another program may have changed the table.
    pub(super) fn is_suspect(&mut self) -> bool {
        !self.can_own && self.is_installed() && self.read_generation().ok() != Some(self.generation)
    }

    /// Updates the table, or removes it if `wanted` is `None`.
    pub(super) fn update(&mut self, wanted: Option<WantedTable<'_>>, pass: &mut Pass<'_>) {
        let wanted = wanted.filter(|_| self.support != TableSupport::Missing);
        let result = match (wanted, std::mem::replace(&mut self.known, Known::Nothing)) {
            (Some(wanted), known) => self.install(&wanted, &known, pass).map(|()| Known::Installed(wanted.layout)),
            (None, Known::Absent) => Ok(Known::Absent),
            (None, _) => self.remove().map(|()| Known::Absent),
        };
        let result = match result.map(|known| self.known = known) {
            Err(error) if self.support == TableSupport::Optional && error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                self.support = TableSupport::Missing;
                Ok(())
            }
            other => other,
        };
        let result = result.map_err(|source| MeshError::Table { table: self.id.name.clone(), source });
        pass.finish(&self.part, &mut self.status, result);
    }

    fn remove(&mut self) -> io::Result<()> {
        self.status.tally = Tally::default();
        match self.send(self.id.remove()) {
            // The kernel does not support this nftables family.
            Err(error) if error.raw_os_error().is_some_and(|code| NO_MODULE.contains(&code)) => Ok(()),
            other => other,
        }
    }

    fn install(&mut self, wanted: &WantedTable<'_>, known: &Known, pass: &mut Pass<'_>) -> io::Result<()> {
        let fits = self.netns.is_none() || self.sizes.fit(&wanted.layout, wanted.contents);
        if fits && let Known::Installed(old) = known {
            let damage = match self.send(batch::update(&self.id, old, &wanted.layout, wanted.changes, &self.sizes)) {
                Ok(())
                    if pass.depth < Depth::Everything
                        && (self.can_own || self.read_generation()? == self.generation) =>
                {
                    None
                }
                Ok(()) => self.compare(wanted)?.damage("rules and elements"),
                Err(error) => Some(format!("the kernel refused a change: {error}")),
            };
            let Some(damage) = damage else { return Ok(()) };
            pass.repaired(&self.part, damage);
        }
        match self.send(batch::replace(&self.id, &wanted.layout, wanted.contents, &self.sizes, self.can_own)) {
            // Old kernels call an unknown flag invalid, and newer ones call it unsupported.
            Err(error) if self.can_own && matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EINVAL)) => {
                self.send(batch::replace(&self.id, &wanted.layout, wanted.contents, &self.sizes, false))?;
                self.can_own = false;
                Ok(())
            }
            other => other,
        }
    }

    /// Compares the desired table with the table in the kernel. The kernel's change counter is read
    /// first, so that the next check notices any change that happens during the comparison.
    fn compare(&mut self, wanted: &WantedTable<'_>) -> io::Result<Tally> {
        self.generation = self.read_generation()?;
        let (id, mut kernel) = (self.id.clone(), TableListing::default());
        let socket = self.socket()?;
        kernel.add_rules(&id.read_rules(socket, None)?);
        for set in wanted.layout.sets() {
            kernel.add_elements(set, id.read_elements(socket, set)?.unwrap_or_default());
        }
        self.status.tally = TableListing::of(&wanted.layout, wanted.contents).compare(&kernel);
        Ok(self.status.tally)
    }

    /// Deletes the stale UDP flows in the table's network namespace.
    pub(super) fn delete_flows(&mut self, is_stale: impl Fn(Flow) -> bool) -> io::Result<()> {
        delete_connections(self.socket()?, |body| flows::delete_if(body, &is_stale))
    }

    /// Sends a batch. Each batch increases the kernel's change counter by one.
    fn send(&mut self, batch: Vec<Message>) -> io::Result<()> {
        if !batch.is_empty() {
            self.socket()?.batch(&batch).map_err(|(_, error)| error)?;
            self.generation = self.generation.wrapping_add(1);
        }
        Ok(())
    }

    fn read_generation(&mut self) -> io::Result<u32> {
        read_generation(self.socket()?)
    }

    fn socket(&mut self) -> io::Result<&mut Socket> {
        let open = || Socket::open(Family::Netfilter);
        let socket = match (self.socket.take(), &self.netns) {
            (Some(socket), _) => socket,
            (None, Some(netns)) => in_namespace(netns.as_fd(), open)?,
            (None, None) => open()?,
        };
        Ok(self.socket.insert(socket))
    }
}

/// Deletes the connections for which `deletion` returns a request.
pub(super) fn delete_connections(socket: &mut Socket, deletion: impl Fn(&[u8]) -> Option<Message>) -> io::Result<()> {
    if socket.get(&flows::count(), flows::parse_count)? == Some(0) {
        return Ok(());
    }
    for request in socket.list(&flows::list(), deletion)? {
        socket.request(&request).or_else(|error| if is_missing(&error) { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {

    use std::assert_matches;

    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::mesh::tables::balancer;
    use crate::repair_log::RepairLog;

    /// Installs a table, tries to delete it through another socket, and then updates the table
    /// twice. Returns whether the deletion succeeded, and how many repairs the updates made.
    fn delete_from_outside(can_own: bool) -> Option<(bool, usize)> {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "cannot create a network namespace: {error}");
            eprintln!("SKIP: cannot create a network namespace: {error}");
            return None;
        }
        let (mut content, mut repairs) = (TableContent::default(), RepairLog::default());
        balancer::set(&mut content, [10, 0, 0, 2].into(), Some(&[[10, 0, 0, 3].into()]));
        let mut update = |table: &mut KernelTable, depth| {
            let mut pass = Pass { depth, needs_retry: false, first_error: None, repairs: &mut repairs };
            let contents = &[&content];
            let layout = Arc::new(balancer::layout(balancer::sets(contents)));
            table.update(Some(WantedTable { layout, contents, changes: &[] }), &mut pass);
            assert!(pass.first_error.is_none(), "{pass:?}");
        };
        let mut table = KernelTable { can_own, ..KernelTable::new(TableFamily::Inet, "test".into()) };
        update(&mut table, Depth::Nothing);
        update(&mut table, Depth::Nothing);
        assert!(!table.is_suspect());
        let is_deleted = KernelTable::new(TableFamily::Inet, "test".into()).remove().is_ok();
        assert_eq!((is_deleted, table.is_suspect()), (!table.can_own, !table.can_own));
        update(&mut table, Depth::Nothing);
        update(&mut table, Depth::Everything);
        assert_eq!(table.status.tally, Tally { wanted: 7, found: 7, foreign: 0 });
        Some((is_deleted, repairs.iter().count()))
    }

    #[test]
    fn deleted_nftables_table_is_restored() {
        assert_matches!(delete_from_outside(false), None | Some((true, 1)));
    }

    #[test]
    fn other_programs_cannot_delete_a_protected_nftables_table() {
        // Kernels before 6.9 cannot protect the table.
        assert_matches!(delete_from_outside(true), None | Some((false, 0) | (true, 1)));
    }
}
