//! Creates network namespaces, cgroups and data directories for containers in advance. This work is
//! done at times when no containers are being created.
//!
//! Creating a network namespace is the slowest step of a container start, and all other network
//! setup must wait for it. With a spare namespace, the daemon creates the interfaces while the shim
//! is still creating the cgroups. A spare namespace comes with its sockets and with the
//! filesystems of [`rootfs::prepared`]. For containers with several interfaces, it also comes with
//! two veth pairs. Each spare is used only once, so no state leaks between containers.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use skep_network::dns::DnsSockets;
use skep_network::{self, Endpoint, Network, SpareNetwork};

use super::{create, end, watch};
use crate::cgroup::{ControlGroup, SpareGroups, Version};
use crate::rootfs::{self, RootExtras};

/// Number of spares in one pool. The namespaces together need a few megabytes of kernel memory.
/// When the spares run out, each container creates its own objects.
const SPARES_MAX: usize = 24;

/// A pool is refilled only after no container was created for this long. On a busy node, containers
/// are created more often than that, so refilling does not compete with container starts.
const QUIET_TIME: Duration = Duration::from_millis(100);

/// The spares of a runtime.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    namespaces: SparePool<SpareNamespace>,
    namespaces_with_pairs: SparePool<SpareNamespace>,
    groups: SparePool<SpareGroups>,
    directories: SparePool<PathBuf>,
}

/// An unused network namespace, and the objects that belong to it.
#[derive(Debug)]
pub(crate) struct SpareNamespace {
    pub(crate) netns: OwnedFd,
    pub(crate) parts: NamespaceParts,
    /// Empty if the kernel has refused to create one of the filesystems. The init process then
    /// creates all of them itself.
    filesystems: Vec<OwnedFd>,
}

/// The daemon's sockets and the veth pairs in an unused network namespace.
#[derive(Debug)]
pub(crate) struct NamespaceParts {
    pub(crate) network: SpareNetwork,
    pub(crate) dns: DnsSockets,
}

impl SpareNamespace {
    fn create(groups: &[ControlGroup]) -> Option<Self> {
        let more = || Ok((DnsSockets::open()?, rootfs::sys::prepare_filesystems(groups).unwrap_or_default()));
        let (netns, network, (dns, filesystems)) = skep_network::create_namespace(more).ok()?;
        Some(Self { netns, parts: NamespaceParts { network, dns }, filesystems })
    }

    /// Returns the descriptors for the shim of a container with these options: the namespace, and
    /// the filesystems if the container can use them.
    pub(crate) fn descriptors(&self, extras: &RootExtras) -> Vec<&OwnedFd> {
        let filesystems = self.filesystems.iter().filter(|_| rootfs::prepared::can_use_prepared(extras));
        [&self.netns].into_iter().chain(filesystems).collect()
    }
}

impl Spares {
    /// Returns an unused network namespace for a container with these endpoints, if there is one.
    /// `groups` may belong to any container, because only their hierarchies are used.
    pub(crate) fn take_namespace(
        &self,
        groups: &[ControlGroup],
        network: &Arc<Network>,
        endpoints: &[Endpoint],
    ) -> Option<SpareNamespace> {
        if !skep_network::can_use_spare_pairs(endpoints) {
            return self.take_empty_namespace(groups);
        }
        self.namespaces_with_pairs.take(|| {
            let (groups, network, example) = (groups.to_vec(), Arc::clone(network), endpoints.to_vec());
            move || {
                let mut spare = SpareNamespace::create(&groups)?;
                network.add_spare_pairs(spare.netns.as_fd(), &mut spare.parts.network, &example).ok()?;
                Some(spare)
            }
        })
    }

    fn take_empty_namespace(&self, groups: &[ControlGroup]) -> Option<SpareNamespace> {
        self.namespaces.take(|| {
            let groups = groups.to_vec();
            move || SpareNamespace::create(&groups)
        })
    }

    /// Renames unused cgroups to the v1 groups in `groups`. Does nothing if there are no spares.
    pub(crate) fn take_groups(&self, groups: &[ControlGroup]) {
        if groups.iter().all(|group| group.version == Version::V2) {
            return;
        }
        let factory = || {
            let (example, mut names) = (groups.to_vec(), unique_names());
            move || SpareGroups::create(&example, &names.next()?)
        };
        if let Some(spare) = self.groups.take(factory) {
            spare.rename_to(groups);
        }
    }

    /// Restarts the [`QUIET_TIME`]. The caller has just created a container.
    pub(crate) fn delay_refill(&self) {
        self.namespaces.delay_refill();
        self.namespaces_with_pairs.delay_refill();
        self.groups.delay_refill();
        self.directories.delay_refill();
    }

    /// Moves an unused directory with an empty writable layer to `target`. Returns `false` if there
    /// is no such directory. `data_dir` is the data directory of the runtime.
    pub(crate) fn take_directory(&self, data_dir: &Path, target: &Path) -> bool {
        let (parent, mut names) = (spares_dir(data_dir), unique_names());
        let create = move || Some(parent.join(names.next()?)).filter(|dir| create::make_data_dir(dir).is_ok());
        let Some(dir) = self.directories.take(|| create) else { return false };
        // For example, the move fails if the two directories are on different filesystems.
        std::fs::rename(&dir, target).inspect_err(|_| drop(end::remove_dir(&dir))).is_ok()
    }

    /// Forgets all spares. The caller must remove [`spares_dir`].
    pub(crate) fn clear(&self) {
        self.namespaces.clear();
        self.namespaces_with_pairs.clear();
        self.groups.clear();
        self.directories.clear();
    }
}

/// Returns names for spares. The timestamp prevents conflicts with the names of earlier calls.
fn unique_names() -> impl Iterator<Item = String> {
    (0..).map(|count| format!("{}-{count}", watch::now_ms()))
}

/// Returns the directory that contains the spare directories.
pub(crate) fn spares_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("spares")
}

/// A pool of unused objects. It stays empty until the first request, so it costs nothing on a
/// machine without containers.
#[derive(Debug)]
struct SparePool<T>(Arc<(Mutex<SpareList<T>>, Condvar)>);

#[derive(Debug)]
struct SpareList<T> {
    spares: Vec<T>,
    /// Whether a container was being created since the refill thread last checked.
    was_busy: bool,
    is_wanted: bool,
    has_thread: bool,
}

impl<T> Default for SparePool<T> {
    fn default() -> Self {
        let list = SpareList { spares: Vec::new(), was_busy: false, is_wanted: false, has_thread: false };
        Self(Arc::new((Mutex::new(list), Condvar::new())))
    }
}

impl<T: Send + 'static> SparePool<T> {
    /// Returns a spare if there is one, and creates new spares in the background. `factory` returns
    /// the function that creates one spare.
    fn take<F: FnMut() -> Option<T> + Send + 'static>(&self, factory: impl FnOnce() -> F) -> Option<T> {
        let mut list = self.0.0.lock();
        (list.was_busy, list.is_wanted) = (true, true);
        if !list.has_thread {
            let (shared, thread) = (Arc::clone(&self.0), std::thread::Builder::new().name("skep:spares".to_owned()));
            let create = factory();
            // If the thread cannot start, the callers simply get no spares.
            list.has_thread = thread.spawn(move || refill(&shared, create)).is_ok();
        }
        list.spares.pop()
    }
}

impl<T> SparePool<T> {
    fn delay_refill(&self) {
        self.0.0.lock().was_busy = true;
    }

    /// Drops all spares, and waits for the refill thread. No new spares are created until the next
    /// [`Self::take`].
    fn clear(&self) {
        let (list, changed) = &*self.0;
        let mut list = list.lock();
        (list.spares, list.is_wanted) = (Vec::new(), false);
        changed.notify_all();
        changed.wait_while(&mut list, |list| list.has_thread && !list.is_wanted);
    }
}

impl<T> Drop for SparePool<T> {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Creates spares until the list is full. After an error, the next request tries again.
fn refill<T>((list, changed): &(Mutex<SpareList<T>>, Condvar), mut create: impl FnMut() -> Option<T>) {
    let mut list = list.lock();
    while list.is_wanted && list.spares.len() < SPARES_MAX {
        if std::mem::take(&mut list.was_busy) {
            changed.wait_for(&mut list, QUIET_TIME);
            continue;
        }
        match MutexGuard::unlocked(&mut list, &mut create) {
            Some(spare) if list.is_wanted => list.spares.push(spare),
            _ => break,
        }
    }
    list.has_thread = false;
    changed.notify_all();
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Instant;

    use super::*;

    /// Waits until the thread has ended, and returns the number of spares.
    fn count_when_settled<T>(spares: &SparePool<T>) -> usize {
        let deadline = Instant::now() + Duration::from_secs(60);
        while spares.0.0.lock().has_thread {
            assert!(Instant::now() < deadline, "the thread does not end");
            std::thread::yield_now();
        }
        spares.0.0.lock().spares.len()
    }

    #[test]
    fn each_spare_namespace_is_fresh_and_used_only_once() {
        if SpareNamespace::create(&[]).is_none() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "cannot create a network namespace");
            return eprintln!("SKIP: cannot create a network namespace");
        }
        let spares = Spares::default();
        assert!(spares.take_empty_namespace(&[]).is_none(), "there is no spare before the first request");
        assert_eq!(count_when_settled(&spares.namespaces), SPARES_MAX);
        let taken: Vec<_> = (0..SPARES_MAX).map(|_| spares.take_empty_namespace(&[]).unwrap()).collect();
        let mut inodes: BTreeSet<u64> = taken.iter().map(|it| rustix::fs::fstat(&it.netns).unwrap().st_ino).collect();
        inodes.insert(rustix::fs::stat("/proc/thread-self/ns/net").unwrap().st_ino);
        assert_eq!(inodes.len(), SPARES_MAX + 1);
        let filesystems = taken.iter().flat_map(|spare| &spare.filesystems);
        let devices: BTreeSet<_> = filesystems.map(|fd| rustix::fs::fstat(fd).unwrap().st_dev).collect();
        assert_eq!(devices.len(), SPARES_MAX * 3, "each spare has its own /dev, /dev/shm and /sys");

        spares.clear();
        assert_eq!(count_when_settled(&spares.namespaces), 0);
    }

    #[test]
    fn spare_directory_is_moved_to_its_container() {
        let (data, spares) = (tempfile::tempdir().unwrap(), Spares::default());
        let target = data.path().join("container");
        std::fs::create_dir(spares_dir(data.path())).unwrap();
        assert!(!spares.take_directory(data.path(), &target) && !target.exists());
        assert_eq!(count_when_settled(&spares.directories), SPARES_MAX);
        assert!(spares.take_directory(data.path(), &target) && target.join("upper").is_dir());
    }
}
