//! Creates network namespaces in advance. This work is done at times when no containers are being
//! created.
//!
//! Creating a network namespace is the slowest step of a container start, and all other network
//! setup must wait for it. With a spare namespace, the daemon creates the interfaces while the shim
//! is still creating the cgroups. Each namespace is used only once, so no state leaks between
//! containers.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::super::{disk, net, sys};

/// Number of spare namespaces. Together they need about a megabyte of kernel memory. When the
/// spares run out, each container creates its own namespace.
const SPARES_MAX: usize = 16;

/// The pool is refilled only after no namespace was requested for this long. On a busy node,
/// requests arrive more often than that, so refilling does not compete with container starts.
const QUIET_TIME: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct SpareList {
    namespaces: Vec<OwnedFd>,
    /// Whether a namespace was requested since the refill thread last checked.
    was_requested: bool,
    is_wanted: bool,
    has_thread: bool,
}

#[derive(Debug, Default)]
struct SharedSpares {
    list: Mutex<SpareList>,
    cleared: Condvar,
}

/// A pool of unused network namespaces. It stays empty until the first request, so it costs nothing
/// on a machine without containers.
#[derive(Debug, Default)]
pub(super) struct SpareNamespaces(Arc<SharedSpares>);

impl SpareNamespaces {
    /// Returns a spare namespace if there is one, and creates new spares in the background.
    pub(super) fn take(&self) -> Option<OwnedFd> {
        let mut list = self.0.list.lock();
        (list.was_requested, list.is_wanted) = (true, true);
        if !list.has_thread {
            let (shared, thread) = (Arc::clone(&self.0), std::thread::Builder::new().name("skep:spares".to_owned()));
            // If the thread cannot start, each container simply creates its own namespace.
            list.has_thread = thread.spawn(move || shared.refill()).is_ok();
        }
        list.namespaces.pop()
    }

    /// Removes all spare namespaces. No new ones are created until the next [`Self::take`].
    pub(super) fn clear(&self) {
        let mut list = self.0.list.lock();
        (list.namespaces, list.is_wanted) = (Vec::new(), false);
        self.0.cleared.notify_all();
    }
}

impl SharedSpares {
    /// Creates namespaces until the list is full. After an error, the next request tries again.
    fn refill(&self) {
        let mut list = self.list.lock();
        while list.is_wanted && list.namespaces.len() < SPARES_MAX {
            if std::mem::take(&mut list.was_requested) {
                self.cleared.wait_for(&mut list, QUIET_TIME);
                continue;
            }
            match MutexGuard::unlocked(&mut list, create) {
                Some(namespace) if list.is_wanted => list.namespaces.push(namespace),
                _ => break,
            }
        }
        list.has_thread = false;
    }
}

/// Creates a namespace, and prepares it for the interfaces of a container.
fn create() -> Option<OwnedFd> {
    let prepare = || disk::harden_namespace().is_ok() && net::switch_on_loopback().is_ok();
    let (namespace, is_prepared) = sys::new_namespace(prepare).ok()?;
    is_prepared.then_some(namespace)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Instant;

    use super::*;

    /// Waits until the thread has ended, and returns the number of spares.
    #[expect(clippy::disallowed_methods, reason = "test: waits for a thread")]
    fn count_when_settled(spares: &SpareNamespaces) -> usize {
        let deadline = Instant::now() + Duration::from_secs(60);
        while spares.0.list.lock().has_thread {
            assert!(Instant::now() < deadline, "the thread does not end");
            std::thread::yield_now();
        }
        spares.0.list.lock().namespaces.len()
    }

    #[test]
    fn each_spare_namespace_is_fresh_and_used_only_once() {
        if create().is_none() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "cannot create a network namespace");
            return eprintln!("SKIP: cannot create a network namespace");
        }
        let spares = SpareNamespaces::default();
        assert!(spares.take().is_none(), "there is no spare before the first request");
        assert_eq!(count_when_settled(&spares), SPARES_MAX);
        let taken: Vec<OwnedFd> = (0..SPARES_MAX).map(|_| spares.take().unwrap()).collect();
        let mut inodes: BTreeSet<u64> = taken.iter().map(|fd| rustix::fs::fstat(fd).unwrap().st_ino).collect();
        inodes.insert(rustix::fs::stat("/proc/thread-self/ns/net").unwrap().st_ino);
        assert_eq!(inodes.len(), SPARES_MAX + 1);

        spares.clear();
        assert_eq!(count_when_settled(&spares), 0);
    }
}
