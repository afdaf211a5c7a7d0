//! A fake machine with scripted programs. Calls to this machine take some time, can fail, and hang
//! after a simulated crash of the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use skep_image::{Image, ImageConfig, ImageError};
use skep_runtime::container::{ExecSpec, ProgramStreams, RunningExec, StreamSelection};
use skep_runtime::{
    ContainerExit, ContainerId, ContainerInfo, ContainerSpec, ContainerStatus, Resources, Runtime, RuntimeError,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::container::VolumeMount;
use crate::container::machine::MachineAccess;
use crate::network::{FakeHost, NetworkHost};
use crate::volume::{Volume, VolumeError, Volumes};

/// Time at the beginning of a test in Unix nanoseconds.
const BEGIN_NS: u64 = 1_700_000_000 * 1_000_000_000;

/// The state of the fake machine. It survives daemon restarts.
#[derive(Debug)]
pub(super) struct World {
    begin: Instant,
    /// Directory for the files of containers without their own home directory.
    homes: PathBuf,
    pub(super) state: Mutex<WorldState>,
}

#[derive(Debug, Default)]
pub(super) struct WorldState {
    pub(super) runs: BTreeMap<ContainerId, FakeRun>,
    /// For each volume, the containers that use it.
    pub(super) volumes: BTreeMap<String, BTreeSet<String>>,
    pub(super) mounted: BTreeSet<String>,
    pub(super) image: ImageConfig,
    /// Containers whose image is protected from removal. The value says whether the container runs.
    pub(super) images: BTreeMap<String, bool>,
    /// Image paths that were copied to volumes.
    pub(super) copied: Vec<String>,
    /// Number of failures still to inject, by function name.
    pub(super) failures: BTreeMap<&'static str, u32>,
    /// Exit codes for the next calls of `exec`. If this list is empty, the program never ends.
    pub(super) exec_codes: Vec<i32>,
    /// Whether a hold has suspended the containers.
    pub(super) is_held: bool,
    /// Generation of the current daemon, incremented on each crash. Calls from earlier generations
    /// hang.
    daemon: u32,
    /// Number of calls to `FakeMachine::step` that remain until the daemon crashes.
    pub(super) steps_left: Option<u32>,
    random: u64,
}

/// A run of a container.
#[derive(Debug)]
pub(super) struct FakeRun {
    pub(super) info: ContainerInfo,
    exit: watch::Sender<Option<ContainerExit>>,
}

impl World {
    pub(super) fn new(seed: u64, homes: PathBuf) -> Arc<Self> {
        let state = WorldState { random: seed, ..WorldState::default() };
        Arc::new(Self { begin: Instant::now(), homes, state: Mutex::new(state) })
    }

    /// Returns the machine for a new daemon.
    pub(super) fn machine(self: &Arc<Self>) -> Arc<FakeMachine> {
        Arc::new(FakeMachine { world: Arc::clone(self), daemon: self.state.lock().daemon })
    }

    /// Ends the current daemon. All its calls hang from now on.
    pub(super) fn crash_daemon(&self) {
        let mut state = self.state.lock();
        (state.daemon, state.steps_left) = (state.daemon + 1, None);
        // The real daemon keeps its list of protected images only in memory, so a crash loses it.
        state.images.clear();
    }

    /// Ends all programs and the daemon.
    pub(super) fn lose_power(&self) {
        self.crash_daemon();
        // Simulate the runtime's cleanup, which removes these files at its next start.
        let _ = std::fs::remove_dir_all(&self.homes);
        let mut state = self.state.lock();
        (state.runs, state.mounted) = Default::default();
        state.volumes.values_mut().for_each(BTreeSet::clear);
    }

    /// Returns whether the program of a container runs.
    pub(super) fn is_running(&self, id: &str) -> bool {
        let state = self.state.lock();
        state.runs.iter().any(|(run, fake)| run.as_str() == id && fake.info.status == ContainerStatus::Running)
    }

    fn now_ms(&self) -> u64 {
        (BEGIN_NS / 1_000_000) + u64::try_from(self.begin.elapsed().as_millis()).unwrap()
    }

    /// Ends a program. Does nothing if it has already ended.
    pub(super) fn end(&self, id: &ContainerId, code: i32) {
        let at_ms = self.now_ms();
        if let Some(run) = self.state.lock().runs.get_mut(id)
            && run.info.exit.is_none()
        {
            let exit =
                ContainerExit { code, oom_killed: code == 137 && run.info.command[0] == "eat", at_ms, error: None };
            (run.info.status, run.info.exit) = (ContainerStatus::Exited, Some(exit.clone()));
            run.exit.send_replace(Some(exit));
        }
    }
}

/// The fake machine for one daemon.
#[derive(Debug)]
pub(super) struct FakeMachine {
    world: Arc<World>,
    daemon: u32,
}

impl FakeMachine {
    /// Waits for a short random time. The simulated daemon can crash during this wait. After a
    /// crash, this call never returns.
    async fn step(&self) {
        let delay = {
            let mut state = self.world.state.lock();
            state.random = state.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            Duration::from_millis(state.random >> 62)
        };
        tokio::time::sleep(delay).await;
        let has_crashed = {
            let state = &mut *self.world.state.lock();
            match &mut state.steps_left {
                _ if state.daemon != self.daemon => true,
                Some(0) => {
                    state.daemon += 1;
                    true
                }
                Some(left) => {
                    *left -= 1;
                    false
                }
                None => false,
            }
        };
        if has_crashed {
            std::future::pending::<()>().await;
        }
    }

    /// Changes the state of the machine. The daemon can crash before and after this change.
    async fn change<T>(
        &self,
        name: &'static str,
        id: &ContainerId,
        change: impl FnOnce(&mut WorldState) -> Result<T, RuntimeError>,
    ) -> Result<T, RuntimeError> {
        self.step().await;
        let result = {
            let mut state = self.world.state.lock();
            match state.failures.get_mut(name) {
                Some(left @ 1..) => {
                    *left -= 1;
                    Err(RuntimeError::Refused { id: id.clone(), action: name, reason: "the test wants it".to_owned() })
                }
                _ => change(&mut state),
            }
        };
        self.step().await;
        result
    }

    async fn change_run<T>(
        &self,
        name: &'static str,
        id: &ContainerId,
        change: impl FnOnce(&mut FakeRun) -> Result<T, RuntimeError>,
    ) -> Result<T, RuntimeError> {
        let find = |state: &mut WorldState| {
            let run = state.runs.get_mut(id).ok_or_else(|| RuntimeError::NotFound { id: id.clone() })?;
            change(run)
        };
        self.change(name, id, find).await
    }
}

fn wrong_state(run: &FakeRun, action: &'static str) -> RuntimeError {
    RuntimeError::WrongState { id: run.info.id.clone(), action, status: run.info.status }
}

#[async_trait]
impl MachineAccess for FakeMachine {
    fn now_ns(&self) -> u64 {
        self.world.now_ms() * 1_000_000
    }

    fn list(&self) -> Vec<ContainerInfo> {
        self.world.state.lock().runs.values().map(|run| run.info.clone()).collect()
    }

    fn network_host(&self) -> Arc<dyn NetworkHost> {
        Arc::new(FakeHost::default())
    }

    fn runtime(&self) -> &Arc<Runtime> {
        panic!("the scripted machine has no runtime")
    }

    fn volumes(&self) -> &Volumes {
        panic!("the scripted machine has no volumes on a disk")
    }

    fn temporary_home(&self, id: &ContainerId) -> PathBuf {
        self.world.homes.join(id.as_str())
    }

    async fn create(&self, id: &ContainerId, spec: ContainerSpec) -> Result<ContainerInfo, RuntimeError> {
        let info = ContainerInfo {
            id: id.clone(),
            image_id: spec.image.clone(),
            command: spec.args.clone(),
            spec: spec.into(),
            status: ContainerStatus::Created,
            paused: false,
            pid: Some(7),
            address: None,
            endpoints: Vec::new(),
            created_ms: self.world.now_ms(),
            started_ms: None,
            ports: Vec::new(),
            exit: None,
        };
        let create = |state: &mut WorldState| {
            if state.runs.contains_key(id) {
                return Err(RuntimeError::Exists { id: id.clone() });
            }
            let home = info.spec.home.clone().unwrap_or_else(|| self.world.homes.join(id.as_str()));
            std::fs::create_dir_all(home.join("upper")).unwrap();
            state.runs.insert(id.clone(), FakeRun { info: info.clone(), exit: watch::Sender::new(None) });
            Ok(info)
        };
        self.change("create", id, create).await
    }

    /// Starts a scripted program. The command selects the behavior: `missing` cannot be executed,
    /// `exit CODE MS` exits after MS milliseconds, `eat` runs out of memory, and `ignore` ignores
    /// the stop signal. All other programs run until a signal ends them.
    async fn start(&self, id: &ContainerId) -> Result<ContainerInfo, RuntimeError> {
        let now_ms = self.world.now_ms();
        let info = self.change_run("start", id, |run| {
            if run.info.status != ContainerStatus::Created {
                return Err(wrong_state(run, "start"));
            }
            if run.info.command[0] == "missing" {
                run.info.status = ContainerStatus::Exited;
                return Err(RuntimeError::Execute { id: id.clone(), reason: "not found".to_owned(), code: 127 });
            }
            (run.info.status, run.info.started_ms) = (ContainerStatus::Running, Some(now_ms));
            let (world, id) = (Arc::clone(&self.world), id.clone());
            let argument = |index: usize| run.info.command.get(index).and_then(|text| text.parse::<i32>().ok());
            let end = match run.info.command[0].as_str() {
                "exit" => Some((argument(1).unwrap_or(0), argument(2).unwrap_or(0))),
                "eat" => Some((137, 5)),
                _ => None,
            };
            if let Some((code, after_ms)) = end {
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(u64::try_from(after_ms).unwrap())).await;
                    world.end(&id, code);
                });
            }
            Ok(run.info.clone())
        });
        info.await
    }

    async fn wait(&self, id: &ContainerId) -> Result<ContainerExit, RuntimeError> {
        let not_found = || RuntimeError::NotFound { id: id.clone() };
        let mut exit = {
            let state = self.world.state.lock();
            state.runs.get(id).ok_or_else(not_found)?.exit.subscribe()
        };
        let exit = exit.wait_for(Option::is_some).await.map_err(|_| not_found())?.clone();
        self.step().await;
        Ok(exit.unwrap())
    }

    async fn signal(&self, id: &ContainerId, number: i32) -> Result<(), RuntimeError> {
        let command = self.change_run("signal", id, |run| match run.info.status {
            ContainerStatus::Running => Ok(run.info.command[0].clone()),
            _ => Err(wrong_state(run, "signal")),
        });
        match (number, command.await?.as_str()) {
            (libc::SIGKILL, _) => self.world.end(id, 137),
            (libc::SIGTERM, "ignore") | (libc::SIGWINCH, _) => {}
            _ => self.world.end(id, 0),
        }
        Ok(())
    }

    async fn ask_to_stop(&self, id: &ContainerId, signal: i32) -> Result<(), RuntimeError> {
        self.signal(id, signal).await
    }

    async fn kill(&self, id: &ContainerId) -> Result<ContainerExit, RuntimeError> {
        self.change_run("kill", id, |_| Ok(())).await?;
        self.world.end(id, 137);
        self.wait(id).await
    }

    async fn remove(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        let remove = |state: &mut WorldState| {
            let removed = state.runs.remove(id).ok_or_else(|| RuntimeError::NotFound { id: id.clone() })?;
            if removed.info.spec.home.is_none() {
                let _ = std::fs::remove_dir_all(self.world.homes.join(id.as_str()));
            }
            Ok(())
        };
        self.change("remove", id, remove).await
    }

    async fn discard(&self, dir: PathBuf) -> Result<(), RuntimeError> {
        self.step().await;
        let _ = std::fs::remove_dir_all(dir);
        self.step().await;
        Ok(())
    }

    async fn pause(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        self.change_run("pause", id, |run| {
            run.info.paused = true;
            Ok(())
        })
        .await
    }

    fn was_held_within(&self, _: &ContainerId, _: Duration) -> bool {
        self.world.state.lock().is_held
    }

    async fn unpause(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        self.change_run("unpause", id, |run| {
            run.info.paused = false;
            Ok(())
        })
        .await
    }

    async fn update(&self, id: &ContainerId, resources: Resources) -> Result<(), RuntimeError> {
        self.change_run("update", id, |run| {
            Arc::make_mut(&mut run.info.spec).resources = resources;
            Ok(())
        })
        .await
    }

    async fn attach(&self, id: &ContainerId, streams: StreamSelection) -> Result<ProgramStreams, RuntimeError> {
        self.change_run("attach", id, |run| match run.info.status {
            ContainerStatus::Exited => Err(wrong_state(run, "attach to")),
            _ => Ok(ProgramStreams { stdout: streams.stdout.then(|| output("attached")), ..ProgramStreams::default() }),
        })
        .await
    }

    async fn exec(&self, id: &ContainerId, _: ExecSpec, _: StreamSelection) -> Result<RunningExec, RuntimeError> {
        let code = self.change("exec", id, |state| Ok(state.exec_codes.pop())).await?;
        let (sender, exit) = watch::channel(code);
        if code.is_none() {
            // The program runs until the test ends.
            tokio::spawn(async move { sender.closed().await });
        }
        let streams = ProgramStreams { stdout: Some(output("checked")), ..ProgramStreams::default() };
        Ok(RunningExec { pid: 0, streams, terminal: None, exit })
    }

    async fn image(&self, reference: &str) -> Result<Image, ImageError> {
        self.step().await;
        if reference == "none" {
            return Err(ImageError::NotFound { reference: reference.to_owned() });
        }
        Ok(Image {
            id: "sha256:1".to_owned(),
            layers: vec!["/layers/1".into()],
            config: self.world.state.lock().image.clone(),
            ..Image::default()
        })
    }

    async fn keep_image(&self, container: &str, image: &str, is_running: bool) -> Result<(), ImageError> {
        assert_eq!(image, "sha256:1");
        self.step().await;
        self.world.state.lock().images.insert(container.to_owned(), is_running);
        Ok(())
    }

    fn release_image(&self, container: &str) {
        self.world.state.lock().images.remove(container);
    }

    async fn reserve_volumes(&self, container: &str, mounts: Vec<VolumeMount>) -> Result<Vec<Volume>, VolumeError> {
        self.step().await;
        let reserve = |mount: VolumeMount| {
            if mount.driver == "none" {
                return Err(VolumeError::NoDriver { name: mount.name, driver: mount.driver });
            }
            let mut state = self.world.state.lock();
            state.volumes.entry(mount.name.clone()).or_default().insert(container.to_owned());
            Ok(Volume {
                mark: None,
                path: format!("/volumes/{}", mount.name).into(),
                name: mount.name,
                driver: "local".to_owned(),
                options: BTreeMap::new(),
                labels: mount.labels,
                created_s: 0,
                users: vec![container.to_owned()],
            })
        };
        let volumes = mounts.into_iter().map(reserve).collect();
        self.step().await;
        volumes
    }

    async fn fill_volumes(&self, mounts: Vec<VolumeMount>, layers: Vec<PathBuf>) -> Result<(), VolumeError> {
        assert_eq!(layers.len(), 1);
        let copied = mounts.into_iter().filter(|mount| !mount.no_copy).map(|mount| mount.target);
        self.world.state.lock().copied.extend(copied);
        self.step().await;
        Ok(())
    }

    async fn mount_volumes(&self, container: &str, names: Vec<String>) -> Result<Vec<PathBuf>, VolumeError> {
        self.step().await;
        self.world.state.lock().mounted.insert(container.to_owned());
        Ok(names.iter().map(|name| format!("/volumes/{name}").into()).collect())
    }

    fn adopt_volumes(&self, container: &str, _: &[String]) {
        self.world.state.lock().mounted.insert(container.to_owned());
    }

    async fn unmount_volumes(&self, container: &str) {
        self.world.state.lock().mounted.remove(container);
        self.step().await;
    }

    async fn release_volumes(&self, container: &str, unneeded: Vec<String>) {
        self.step().await;
        {
            let mut state = self.world.state.lock();
            state.volumes.values_mut().for_each(|users| users.retain(|user| user != container));
            state.volumes.retain(|name, users| !users.is_empty() || !unneeded.contains(name));
        }
        self.step().await;
    }

    async fn keep_lost_volumes(&self, _: &str, _: Vec<String>) {}

    async fn unmount_unused_volumes(&self) {}

    fn remove_unneeded_logs(&self) {}
}

/// Returns a pipe from which `text` can be read.
fn output(text: &str) -> std::os::fd::OwnedFd {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(text.as_bytes()).unwrap();
    reader.into()
}
