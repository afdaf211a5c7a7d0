//! Removes veth pairs in the background. Callers do not wait, because each removal takes 15 ms and
//! blocks all other link changes in the kernel.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::netlink_socket::{Socket, is_missing};
use crate::sys::Family;
use crate::veth;

/// Delay before a veth pair is removed. During this delay, the kernel usually removes the pair
/// itself, together with the container's namespace. That is cheaper than an explicit removal,
/// because it does not block other link changes.
const DELAY: Duration = Duration::from_millis(250);

/// Interfaces that wait for their removal.
#[derive(Debug, Default)]
struct PendingLinks {
    links: BTreeSet<u32>,
    is_running: bool,
    is_urgent: bool,
}

#[derive(Debug, Default)]
struct RemovalQueue {
    pending: Mutex<PendingLinks>,
    changed: Condvar,
}

/// Removes interfaces in a separate thread, which runs only while there are interfaces to remove.
#[derive(Debug, Default)]
pub(crate) struct LinkRemover(Arc<RemovalQueue>);

impl LinkRemover {
    /// Removes the interface in the background.
    pub(crate) fn remove(&self, index: u32) {
        let mut pending = self.0.pending.lock();
        pending.links.insert(index);
        if pending.is_running {
            return;
        }
        let queue = Arc::clone(&self.0);
        let thread = std::thread::Builder::new().name("skep:links".to_owned());
        match thread.spawn(move || queue.run()) {
            Ok(_) => pending.is_running = true,
            // The interface stays pending, so the next call of `remove` or `finish` removes it.
            Err(error) => tracing::warn!(%error, "cannot start the thread that removes interfaces"),
        }
    }

    /// Waits until all interfaces are removed.
    pub(crate) fn finish(&self) {
        let mut pending = self.0.pending.lock();
        pending.is_urgent = true;
        self.0.changed.notify_all();
        while pending.is_running {
            self.0.changed.wait(&mut pending);
        }
        pending.is_urgent = false;
        let left = std::mem::take(&mut pending.links);
        drop(pending);
        delete_and_log(&left);
    }
}

impl RemovalQueue {
    fn run(&self) {
        let mut pending = self.pending.lock();
        while !pending.links.is_empty() {
            if !pending.is_urgent {
                self.changed.wait_for(&mut pending, DELAY);
            }
            let links = std::mem::take(&mut pending.links);
            parking_lot::MutexGuard::unlocked(&mut pending, || delete_and_log(&links));
        }
        pending.is_running = false;
        self.changed.notify_all();
    }
}

fn delete_and_log(links: &BTreeSet<u32>) {
    if let Err(error) = delete(links) {
        tracing::warn!(%error, count = links.len(), "cannot remove interfaces of ended containers; they stay until the network is removed");
    }
}

/// Removes several interfaces with one request, because each request causes a long wait in the
/// kernel. Ignores missing interfaces.
pub(crate) fn delete(links: &BTreeSet<u32>) -> io::Result<()> {
    if links.is_empty() {
        return Ok(());
    }
    let mut socket = Socket::open(Family::Route)?;
    let mut any_left = false;
    for link in links {
        any_left |= exists(socket.request(&veth::mark_for_removal(*link)))?;
    }
    if any_left {
        exists(socket.request(&veth::delete_marked()))?;
    }
    Ok(())
}

/// Converts the result of a request: `true` for success, and `false` if the object does not exist.
fn exists(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if is_missing(&error) => Ok(false),
        Err(error) => Err(error),
    }
}
