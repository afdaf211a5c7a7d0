//! Tests the container operations on a fake machine whose programs follow a script. The time is
//! simulated, so a test that waits for an hour takes milliseconds.
//!
//! No name of a container is a hexadecimal number. After its removal, such a name could match the
//! beginning of the random id of another container.

mod crashes;
mod events;
mod fake;
mod life;
mod races;

use std::sync::Arc;

use fake::World;
use skep_runtime::ContainerSpec;

use super::containers::{Containers, RemoveRequest, StopRequest};
use crate::container::{ContainerConfig, ContainerDetails, ContainerState, NewContainer, RestartPolicy};
use crate::event::{EventSubscription, Events};

/// The fake machine and the daemon directories for one test.
struct TestBed {
    world: Arc<World>,
    dir: tempfile::TempDir,
    events: Events,
}

impl TestBed {
    /// Uses a directory in memory if possible, because the tests would otherwise mostly wait for
    /// the disk.
    fn new(seed: u64) -> Self {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        Self { world: World::new(seed, dir.path().join("homes")), dir, events: Events::default() }
    }

    /// Starts a daemon.
    async fn open(&self) -> Containers {
        let (data_dir, run_dir) = (self.dir.path().join("data"), self.dir.path().join("run"));
        Containers::open_on(self.world.machine(), data_dir, run_dir, self.events.clone()).await.unwrap()
    }

    /// Restarts the machine, and starts a daemon.
    async fn reboot(&self) -> Containers {
        self.world.lose_power();
        let _ = std::fs::remove_dir_all(self.dir.path().join("run"));
        self.open().await
    }

    /// Returns the names of all files and directories that belong to containers.
    fn files(&self) -> Vec<String> {
        let dirs = ["data/engine/containers", "data/engine/transient", "run/engine", "homes"];
        let entries = dirs.iter().flat_map(|dir| std::fs::read_dir(self.dir.path().join(dir)).into_iter().flatten());
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }
}

fn config(command: &str) -> ContainerConfig {
    let args = command.split(' ').map(str::to_owned).collect();
    ContainerConfig {
        spec: ContainerSpec { image: "busybox".to_owned(), args, ..ContainerSpec::default() },
        ..ContainerConfig::default()
    }
}

fn with_policy(command: &str, restart: RestartPolicy) -> ContainerConfig {
    ContainerConfig { restart, ..config(command) }
}

fn removed_at_end(command: &str) -> ContainerConfig {
    ContainerConfig { auto_remove: true, ..config(command) }
}

async fn create(containers: &Containers, name: &str, config: ContainerConfig) -> ContainerDetails {
    let request = NewContainer { name: name.to_owned(), config, ..NewContainer::default() };
    containers.create(request).await.unwrap()
}

/// Creates and starts a container.
async fn run(containers: &Containers, name: &str, config: ContainerConfig) -> ContainerDetails {
    let details = create(containers, name, config).await;
    assert!(containers.start(name).await.unwrap());
    details
}

fn stop_after(seconds: u64) -> StopRequest {
    StopRequest { signal: None, timeout: Some(std::time::Duration::from_secs(seconds)) }
}

const FORCE: RemoveRequest = RemoveRequest { force: true, volumes: true };

/// Waits until the container has this state.
async fn until(containers: &Containers, name: &str, state: ContainerState) {
    let limit = tokio::time::Instant::now() + std::time::Duration::from_secs(3600);
    while containers.get(name).map(|details| details.state).ok() != Some(state) {
        assert!(tokio::time::Instant::now() < limit, "{name} is never {state:?}: {:?}", containers.get(name));
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
}

/// Returns all events that have arrived so far, such as `network connect` and `die (exit 0)`.
fn seen(subscription: &mut EventSubscription) -> Vec<String> {
    let mut seen = Vec::new();
    while let Some(Some(event)) = futures_util::FutureExt::now_or_never(subscription.next()) {
        let detail = match event.action.as_str() {
            "kill" => format!(" ({})", event.attributes["signal"]),
            "die" | "exec_die" => format!(" (exit {})", event.attributes["exitCode"]),
            _ => String::new(),
        };
        let kind = if event.kind.name() == "container" { String::new() } else { format!("{} ", event.kind.name()) };
        seen.push(format!("{kind}{}{detail}", event.action));
    }
    seen
}
