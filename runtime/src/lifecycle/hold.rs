//! Suspends containers for a limited time, so that their files can be read at one moment.
//!
//! Users do not see a hold, and it never stands in their way: a signal, a pause or the end of a pause
//! first ends the hold. A separate process owns the deadline (`shim/hold_guard.rs`).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use parking_lot::Mutex;
use skep_common::task::blocking;

use super::RuntimeError;
use super::registry::Container;
use super::runtime::Runtime;
use super::shim_connection::ShimConnection;
use crate::cgroup::{self, CgroupError, ControlGroup};
use crate::container::{ContainerId, ContainerStatus};
use crate::shim::hold_guard::{GUARD_WORD, GuardConfig};
use crate::shim::protocol::ShimReply;

/// This file is in the run directory of a container while a hold has suspended it. Without the file,
/// the next daemon would take the hold for the pause of a user.
const HELD_FILE: &str = "held";

/// A longer limit is shortened to this time.
const LIMIT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Suspended containers. They continue when this value is dropped.
#[derive(Debug)]
pub struct Hold(Arc<HoldState>);

/// The reason why containers may have run during a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HoldError {
    /// The time limit was reached.
    #[error("finish within the longest allowed pause of {0:?}")]
    Expired(Duration),
    /// Another operation needed a container.
    #[error("keep the containers paused: one of them was stopped, paused or resumed meanwhile")]
    Interrupted,
}

/// The part of a hold that its containers can reach.
#[derive(Debug)]
pub(crate) struct HoldState {
    containers: Vec<Arc<Container>>,
    /// The containers that no user has paused.
    suspended: Vec<Arc<Container>>,
    begun: Instant,
    limit: Duration,
    /// The connection to the guard, until the hold ends.
    guard: Mutex<Option<ShimConnection>>,
}

impl Runtime {
    /// Suspends the running containers among `ids` for at most `limit`, even if this process ends or
    /// hangs meanwhile.
    ///
    /// # Errors
    /// If a container is being killed, or cannot be suspended in time. All containers then continue.
    pub async fn hold(self: &Arc<Self>, ids: BTreeSet<ContainerId>, limit: Duration) -> Result<Hold, RuntimeError> {
        let containers: Vec<_> = ids.iter().filter_map(|id| self.registry.get(id).ok()).collect();
        let runtime = Arc::clone(self);
        blocking(move || Hold::begin(&runtime, &containers, limit.min(LIMIT_MAX))).await
    }

    /// Returns whether a hold has suspended the container within the last `time`, and for at least a tenth as long.
    /// A standby causes a short hold every ten seconds.
    #[must_use]
    pub fn was_held_within(&self, id: &ContainerId, time: Duration) -> bool {
        let Ok(container) = self.registry.get(id) else { return false };
        let held = container.live_state.lock().held.clone();
        held.is_some_and(|held| held.end.elapsed() <= time && held.end.min(Instant::now()) - held.start >= time / 10)
    }
}

impl Hold {
    /// The containers must be sorted, so that two holds cannot wait for each other's locks.
    fn begin(runtime: &Runtime, all: &[Arc<Container>], limit: Duration) -> Result<Self, RuntimeError> {
        let _no_pause: Vec<_> = all.iter().map(|container| container.starting.lock()).collect();
        let containers: Vec<_> = all.iter().filter(|it| it.status() == ContainerStatus::Running).cloned().collect();
        for container in &containers {
            interrupt(container);
        }
        let suspended = containers.iter().filter(|it| !it.live_state.lock().is_paused).cloned().collect();
        let hold =
            Self(Arc::new(HoldState { containers, suspended, begun: Instant::now(), limit, guard: Mutex::default() }));
        if let Some(id) = hold.0.containers.first().map(|first| first.id.clone()) {
            let refused = |error: io::Error| RuntimeError::Refused { id, action: "pause", reason: error.to_string() };
            hold.start_guard(runtime).map_err(refused)?;
        }
        Ok(hold)
    }

    fn start_guard(&self, runtime: &Runtime) -> io::Result<()> {
        let state = &self.0;
        let mut guard = state.guard.lock();
        let (connection, far) = ShimConnection::pair()?;
        let connection = guard.insert(connection);
        for container in &state.containers {
            let mut live_state = container.live_state.lock();
            if live_state.is_killed {
                return Err(io::Error::other("it is being killed"));
            }
            live_state.hold = Arc::downgrade(state);
            live_state.held = Some(state.begun..state.begun + state.limit);
        }
        let mut freezers = Vec::new();
        for container in &state.suspended {
            let freezer = cgroup::freezer(&container.groups).ok_or_else(|| io::Error::other(CgroupError::NoFreezer))?;
            freezers.push(freezer.clone());
            fs::write(container.dirs.run.join(HELD_FILE), "")?;
        }
        runtime.fork_server.spawn_shim(Path::new(GUARD_WORD), &far)?;
        drop(far);
        connection.send_config(&serde_json::to_vec(&GuardConfig { freezers, limit: state.limit })?)?;
        match connection.receive()? {
            ShimReply::Failed(failure) => Err(io::Error::other(failure.text)),
            _ => Ok(()),
        }
    }

    /// Returns false if the work in the pause is in vain.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.0.containers.is_empty() || (self.0.begun.elapsed() < self.0.limit && self.0.guard.lock().is_some())
    }

    /// Lets the containers continue, and returns the length of the pause.
    ///
    /// # Errors
    /// If a container may have run since the hold began.
    pub fn release(self) -> Result<Duration, HoldError> {
        if self.0.containers.is_empty() {
            return Ok(Duration::ZERO);
        }
        let has_held = self.0.end();
        match self.0.begun.elapsed() {
            length if has_held => Ok(length),
            length if length >= self.0.limit => Err(HoldError::Expired(self.0.limit)),
            _ => Err(HoldError::Interrupted),
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl HoldState {
    /// Resumes the containers. Returns whether all were suspended until this call.
    fn end(&self) -> bool {
        let mut guard = self.guard.lock();
        let Some(connection) = guard.take() else { return false };
        let are_frozen = self.containers.iter().all(|container| cgroup::is_freeze_requested(&container.groups));
        let is_confirmed = matches!(connection.last_reply(), Ok(ShimReply::Done));
        for container in &self.suspended {
            // The guard may have been killed.
            resume_if_held(&container.dirs.run, &container.groups);
        }
        for container in &self.containers {
            container.live_state.lock().held = Some(self.begun..Instant::now().min(self.begun + self.limit));
        }
        are_frozen && is_confirmed
    }
}

/// Ends the hold of a container, if it has one.
pub(super) fn interrupt(container: &Container) {
    let hold = container.live_state.lock().hold.upgrade();
    if let Some(hold) = hold {
        hold.end();
    }
}

/// Resumes a container that a hold has left suspended. Returns whether there was a hold.
pub(super) fn resume_if_held(run_dir: &Path, groups: &[ControlGroup]) -> bool {
    let file = run_dir.join(HELD_FILE);
    let is_held = file.exists();
    if is_held && cgroup::thaw(groups).is_ok() {
        let _ = fs::remove_file(file);
    }
    is_held
}
