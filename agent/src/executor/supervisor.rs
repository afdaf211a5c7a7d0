//! Manages the features of a task's container that need more than one engine call: secrets,
//! configs, mounts, hooks and the health check.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::network::NodeNetworks;
use parking_lot::Mutex;
use skep_engine::container::{ContainerConfig, ContainerState, Containers, HealthState, HealthStatus};
use skep_proto::chain::chain;
use skep_proto::model::redact::without_secrets;
use skep_proto::model::{MountKind, OnChange, TaskId};
use skep_proto::pb;
use skep_runtime::container::{ExecSpec, STOP_GRACE_MAX, signal};
use tokio::time::{Instant, timeout};

use super::api_socket::{self, ApiSocketServer};
use super::container::{container_id, pinned_or_own};
use super::manager::{ManagerLink, ReceivedFile};
use super::options::{NodeFacts, add_options, isolation};
use super::task_dir::{TaskDir, TaskMetadata, overwrite};
use super::template::expand;
use crate::order::{Exited, FaultKind, Recovered, TaskOrder};
use crate::sys::ExecError;

/// Maximum number of characters of command output in a task's error message.
const OUTPUT_SHOWN: usize = 200;

/// Maximum time to wait for a task to close a secret or config file that must be updated. After
/// this time, the file is overwritten anyway, because some programs never close their files.
const READERS_WAIT_MAX: Duration = Duration::from_secs(2);

/// Maximum time for which the start of a task waits for the newest secrets and configs.
const REFRESH_WAIT_MAX: Duration = Duration::from_secs(2);

/// After a hook has failed, the maximum time to wait for the news that the program has ended.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(1);

/// The parts of the daemon that tasks need in addition to the engine.
#[derive(Clone, Debug)]
pub struct TaskSettings {
    /// Directory for the files of tasks, below the run directory.
    pub dir: PathBuf,
    /// Address of this machine in the container network.
    pub gateway: Ipv4Addr,
    /// The overlay networks and ingress ports of this node.
    pub networks: NodeNetworks,
    /// The generic resources of this node.
    pub units: Arc<super::units::NodeUnits>,
    /// Serves the API sockets of tasks.
    pub api_sockets: Arc<dyn ApiSocketServer>,
    /// Keeps the lines and the use of the tasks.
    pub history: Arc<skep_history::NodeHistory>,
}

/// Removes the files of all tasks from [`TaskSettings::dir`], and unmounts their secrets. The agent
/// must not be running.
///
/// # Errors
/// If a file cannot be removed.
pub fn remove_task_files(dir: &Path) -> io::Result<()> {
    TaskDir::tasks(dir).into_iter().try_for_each(|task| TaskDir::new(dir, task).remove())
}

#[derive(Debug)]
pub(super) struct Supervisor {
    containers: Containers,
    pub(super) settings: TaskSettings,
    pub(super) manager: ManagerLink,
    /// This lock is held while the [`TaskMetadata`] of any task is being changed.
    metadata_lock: Mutex<()>,
}

impl Supervisor {
    pub(super) fn new(containers: Containers, settings: TaskSettings) -> Self {
        Self { containers, settings, manager: ManagerLink::default(), metadata_lock: Mutex::default() }
    }

    pub(super) fn dir(&self, task: TaskId) -> TaskDir {
        TaskDir::new(&self.settings.dir, task)
    }

    fn edit_metadata(&self, task: TaskId, edit: impl FnOnce(&mut TaskMetadata)) -> io::Result<()> {
        let _lock = self.metadata_lock.lock();
        self.dir(task).edit_metadata(edit)
    }

    /// Updates the [`TaskMetadata`] of a task. An error is not fatal, because the metadata is
    /// needed only after a daemon restart.
    fn note(&self, task: TaskId, edit: impl FnOnce(&mut TaskMetadata)) {
        if let Err(error) = self.edit_metadata(task, edit) {
            tracing::warn!(task.id = %task, %error, "the notes of a task cannot be written");
        }
    }

    /// Fetches the secrets and configs of a task, and writes them to a tmpfs. Waits until a manager
    /// answers.
    pub(super) async fn fetch_files(&self, order: &TaskOrder) -> Result<(), ExecError> {
        let (action, container) = ("get the secrets and configs", &order.template.spec.container);
        let count = container.files().count();
        if count == 0 {
            return Ok(());
        }
        let received = self.manager.files(order.task, false).await;
        let received = received.map_err(|status| ExecError::of_task(action, status.message()))?;
        if !received.iter().map(|file| file.position as usize).eq(0..count) {
            let source = "the manager did not send all secrets and configs".into();
            return Err(ExecError { action, kind: FaultKind::Temporary, source });
        }
        let files: Vec<_> = container.files().zip(&received).map(|((_, file), got)| (file, &got.data[..])).collect();
        let dir = self.dir(order.task);
        dir.write_files(&files).map_err(|error| {
            dir.detach_files();
            ExecError::of_node(action, format!("write the secrets and configs into a tmpfs: {error}"))
        })
    }

    /// Prepares the mounts of a task, writes the [`TaskMetadata`], and adds the task's options to
    /// `config`.
    pub(super) fn configure(
        &self,
        config: &mut ContainerConfig,
        order: &TaskOrder,
        hostname: &str,
    ) -> Result<(), ExecError> {
        let (action, container) = ("prepare the mounts", &order.template.spec.container);
        let (mut image_layers, mut images) = (BTreeMap::new(), Vec::new());
        for mount in &container.mounts {
            match &mount.kind {
                MountKind::Bind(options) => {
                    let source = expand(&mount.source, order, hostname).map_err(|e| ExecError::of_task(action, e))?;
                    find_source(&self.containers, &source, options.create_source)
                        .map_err(|why| ExecError::of_node(action, why))?;
                }
                MountKind::Image => {
                    let store = self.containers.runtime().images();
                    let pinned = store.pin(pinned_or_own(store, &mount.source), &mount_user(order.task));
                    let image = pinned.map_err(|error| ExecError::of_node(action, error))?;
                    image_layers.insert(mount.source.clone(), image.layers);
                    images.push(image.id);
                }
                MountKind::Volume(_) | MountKind::Tmpfs(_) => {}
            }
        }
        let notes = TaskMetadata {
            post_start: container.post_start.iter().cloned().map(Into::into).collect(),
            pre_stop: container.pre_stop.iter().cloned().map(Into::into).collect(),
            images,
            follows_files: container.files().any(|(_, file)| matches!(file.on_change, OnChange::Signal(_))),
            ..TaskMetadata::default()
        };
        self.edit_metadata(order.task, |old| *old = notes).map_err(|error| ExecError::of_node(action, error))?;
        let files = (0..container.files().count()).map(|position| self.dir(order.task).file(position)).collect();
        let node = NodeFacts { hostname, gateway: self.settings.gateway, image_layers, files };
        let opened = api_socket::add(&*self.settings.api_sockets, order.task, &self.dir(order.task), &mut config.spec);
        opened.map_err(|error| ExecError::of_node(action, format!("open the API socket: {error}")))?;
        config.spec.isolation = isolation(order, self.dir(order.task).path());
        add_options(config, order, &node).map_err(|error| ExecError::of_task(action, error))
    }

    /// Writes the newest secrets and configs before the first program of a task starts, because a
    /// prepared task can wait for a long time. Without a quick answer from a manager, the task keeps
    /// the files that it has. A second call changes the files only if the task uses live file updates.
    pub(super) async fn before_start(&self, task: TaskId) {
        let dir = self.dir(task);
        if !dir.file(0).exists() {
            return;
        }
        let refreshing = async {
            let answer = timeout(REFRESH_WAIT_MAX, self.manager.files(task, false)).await;
            let answer = answer.map_err(|_| io::Error::other("no manager has answered in time"))?;
            let files = answer.map_err(|status| io::Error::other(status.message()))?;
            for ReceivedFile { position, data, .. } in &files {
                if let Some(file) = dir.open_if_changed(*position as usize, data)? {
                    overwrite(file, data, Duration::ZERO).await?;
                }
            }
            io::Result::Ok(())
        };
        if let Err(error) = refreshing.await {
            tracing::warn!(task.id = %task, %error, "a task starts with its earlier secrets and configs, which may be outdated");
        }
        self.detach_fixed_files(task);
    }

    /// Unmounts a task's secrets and configs from the host. The files stay mounted if the task uses
    /// live file updates, because the executor must write the new versions.
    fn detach_fixed_files(&self, task: TaskId) {
        if !self.dir(task).notes().follows_files {
            self.dir(task).detach_files();
        }
    }

    /// Frees the secrets and configs of a task whose program has ended or cannot start. If the
    /// executor has stopped the program because of a failure, returns the description of this failure.
    pub(super) fn ended(&self, task: TaskId) -> Option<String> {
        self.settings.api_sockets.close(task);
        self.dir(task).detach_files();
        Some(self.dir(task).notes().failure).filter(|failure| !failure.is_empty())
    }

    pub(super) fn remove(&self, task: TaskId) -> Result<(), ExecError> {
        self.settings.api_sockets.close(task);
        self.containers.runtime().images().unpin(&mount_user(task));
        self.dir(task).remove().map_err(|error| ExecError::of_node("remove the files of the task", error))
    }

    /// Recovers after a daemon restart: pins the mounted images again so that they are not deleted,
    /// and removes the directories of tasks that have no container.
    pub(super) fn recover(&self) {
        for task in TaskDir::tasks(&self.settings.dir) {
            let result = if let Ok(found) = self.containers.get(container_id(self.containers.runtime(), task).as_str())
            {
                if found.state != ContainerState::Created {
                    self.detach_fixed_files(task);
                }
                let images = self.containers.runtime().images();
                let pinned =
                    self.dir(task).notes().images.iter().try_for_each(|id| images.pin(id, &mount_user(task)).map(drop));
                pinned.map_err(|error| ExecError::of_node("keep a mounted image", error))
            } else {
                self.remove(task)
            };
            if let Err(error) = result {
                tracing::warn!(task.id = %task, error = %chain(&error), "the files of a task cannot be restored");
            }
        }
    }

    /// Corrects the task state `found` after a daemon restart, using the stored [`TaskMetadata`].
    pub(super) fn complete(&self, task: TaskId, found: Recovered) -> Recovered {
        let has_check = self.containers.has_health_check(container_id(self.containers.runtime(), task).as_str());
        match found {
            Recovered::Running(started) if has_check || !self.dir(task).notes().post_start.is_empty() => {
                Recovered::Starting(started)
            }
            Recovered::Exited(exit) => Recovered::Exited(Exited { error: self.ended(task).or(exit.error), ..exit }),
            other => other,
        }
    }

    /// Runs the post-start hooks, and waits for the first result of the health check. Returns an
    /// error message if the task has failed.
    pub(super) async fn until_ready(&self, task: TaskId) -> Result<(), String> {
        let notes = self.dir(task).notes();
        if !notes.failure.is_empty() {
            return Err(notes.failure);
        }
        for hook in notes.post_start {
            if let Err(why) = self.run_hook(task, hook, STOP_GRACE_MAX).await {
                // The end of the program also kills the hook. The caller must then see that end.
                let runtime = self.containers.runtime();
                drop(timeout(EXIT_WAIT_MAX, runtime.wait(&container_id(runtime, task))).await);
                return Err(format!("a post-start hook failed: {why}"));
            }
            self.note(task, |notes| drop(notes.post_start.drain(..notes.post_start.len().min(1))));
        }
        let results = [HealthStatus::Healthy, HealthStatus::Unhealthy];
        match self.containers.wait_for_health(container_id(self.containers.runtime(), task).as_str(), &results).await {
            Some(health) if health.status == HealthStatus::Unhealthy => Err(self.unhealthy(task, &health, SLOW_START)),
            _ => Ok(()),
        }
    }

    /// Watches a running task, and updates its secrets and configs when they change. Returns an
    /// error message when the task becomes unhealthy.
    pub(super) async fn until_unhealthy(&self, task: TaskId) -> String {
        // A mounted socket that is closed cannot be reopened.
        if self.dir(task).api_socket().exists() && !self.settings.api_sockets.is_open(task) {
            return "the task has lost its API socket, because the daemon and its keeper ended together".to_owned();
        }
        let id = container_id(self.containers.runtime(), task);
        tokio::select! {
            Some(health) = self.containers.wait_for_health(id.as_str(), &[HealthStatus::Unhealthy]) => self.unhealthy(task, &health, ""),
            never = self.follow_files(task) => match never {},
        }
    }

    /// Records the reason for a task's failure, before the caller stops the task.
    pub(super) fn note_failure(&self, task: TaskId, reason: &str) {
        tracing::warn!(task.id = %task, reason, "a task has failed; stopping its container");
        self.note(task, |notes| reason.clone_into(&mut notes.failure));
    }

    /// Runs the pre-stop hooks, at most once, and together for at most `limit`.
    pub(super) async fn before_stop(&self, task: TaskId, limit: Duration) {
        let (deadline, mut hooks) = (Instant::now() + limit, Vec::new());
        self.note(task, |notes| hooks = std::mem::take(&mut notes.pre_stop));
        let rest = || deadline.saturating_duration_since(Instant::now());
        for hook in hooks.into_iter().take_while(|_| !rest().is_zero()) {
            if let Err(reason) = self.run_hook(task, hook, rest()).await {
                tracing::warn!(task.id = %task, reason, "a pre-stop hook failed; the task is stopped nevertheless");
            }
        }
    }

    async fn run_hook(&self, task: TaskId, hook: pb::Hook, limit: Duration) -> Result<(), String> {
        let pb::Hook { command, user, dir, env, privileged } = hook;
        let program = command.first().cloned().unwrap_or_default();
        let [user, workdir] = [user, dir].map(|text| Some(text).filter(|text| !text.is_empty()));
        let id = container_id(self.containers.runtime(), task);
        let mut container = self.spec(id.as_str());
        container.env.extend_from_slice(&env);
        let spec = ExecSpec { command, env, user, workdir, privileged, ..ExecSpec::default() };
        match self.containers.run_command(id.as_str(), spec, limit).await {
            Ok((Some(0), _)) => Ok(()),
            Ok((Some(code), output)) => Err(with_output(format!("{program} exited with {code}"), &output, &container)),
            Ok((None, _)) => Err(format!("{program} did not end in time")),
            Err(error) => Err(chain(&error).to_string()),
        }
    }

    /// Returns the variables of a container, as `NAME=VALUE`.
    pub(super) fn spec(&self, container: &str) -> skep_runtime::ContainerSpec {
        self.containers.get(container).map(|details| details.config.spec.clone()).unwrap_or_default()
    }

    /// Returns the error message for an unhealthy task. The message has the same prefix as Docker's.
    fn unhealthy(&self, task: TaskId, health: &HealthState, advice: &str) -> String {
        let text = format!("unhealthy container: the health check failed {} times in a row", health.failing_streak);
        let container = self.spec(container_id(self.containers.runtime(), task).as_str());
        let output = health.log.last().map_or("", |result| &result.output);
        [with_output(text, output, &container), advice.to_owned(), whole_output(output, &container)].concat()
    }

    async fn follow_files(&self, task: TaskId) -> Infallible {
        if !self.dir(task).notes().follows_files {
            std::future::pending::<()>().await;
        }
        let mut changes = self.manager.file_changes();
        loop {
            let replaced = match self.manager.files(task, true).await {
                Ok(files) => self.replace_files(task, files).await.map_err(|error| error.to_string()),
                Err(status) => Err(status.message().to_owned()),
            };
            let sources = replaced.unwrap_or_else(|error| {
                tracing::warn!(task.id = %task, error, "a task cannot get the new version of a secret or config");
                Vec::new()
            });
            self.send_signals(task).await;
            changes.changed(&sources).await;
        }
    }

    /// Writes the files that have changed. Returns the ids of the secrets and configs that the
    /// files were built from.
    async fn replace_files(&self, task: TaskId, files: Vec<ReceivedFile>) -> io::Result<Vec<Vec<u8>>> {
        let mut is_hidden = false;
        for ReceivedFile { position, data, signal, .. } in &files {
            let Some(file) = self.dir(task).open_if_changed(*position as usize, data)? else { continue };
            if !std::mem::replace(&mut is_hidden, true) {
                self.hide_secrets(task, &files).await;
            }
            // Before changing the file, record the signal that must be sent to the program. So the
            // program gets the signal even if the daemon crashes.
            self.edit_metadata(task, |notes| {
                notes.signals.extend((!notes.signals.contains(signal)).then(|| signal.clone()))
            })?;
            if !overwrite(file, data, READERS_WAIT_MAX).await? {
                tracing::warn!(task.id = %task, position, "a secret or config was rewritten while the task had it open");
            }
        }
        Ok(files.into_iter().flat_map(|file| file.sources).collect())
    }

    /// Tells the log of a task about the secrets among these files. They come before the configs.
    async fn hide_secrets(&self, task: TaskId, files: &[ReceivedFile]) {
        let id = container_id(self.containers.runtime(), task);
        let count = self.spec(id.as_str()).log_extras.secret_files.map_or(0, |paths| paths.len());
        let mut secrets = skep_common::mask::SecretValues::default();
        files.iter().filter(|file| (file.position as usize) < count).for_each(|file| secrets.add(&file.data));
        if let Err(error) = self.containers.runtime().hide_in_log(&id, secrets).await {
            tracing::warn!(task.id = %task, %error, "the log of a task can show the new version of a secret");
        }
    }

    async fn send_signals(&self, task: TaskId) {
        for name in self.dir(task).notes().signals {
            let Some(number) = signal::number(&name) else { continue };
            match self.containers.runtime().signal(&container_id(self.containers.runtime(), task), number).await {
                Ok(()) => {
                    tracing::info!(task.id = %task, signal = name, "a task got a new version of a secret or config")
                }
                Err(error) => tracing::warn!(task.id = %task, %error, "a task cannot get the signal for a new version"),
            }
        }
        self.note(task, |notes| notes.signals.clear());
    }
}

/// Returns the owner name that is used to pin the mounted images of a task.
pub(super) fn mount_user(task: TaskId) -> String {
    format!("{task}-mounts")
}

/// Checks that the source of a bind mount exists, or creates the source if `may_create` is set. The
/// error message is the same as Docker's.
fn find_source(containers: &Containers, source: &str, may_create: bool) -> Result<(), String> {
    let path = containers.prepare_bind_source(Path::new(source), may_create);
    let path = path.map_err(|error| format!("mount {source}: {error}"))?;
    let shown = path.display();
    match path.exists() {
        true => Ok(()),
        false if may_create => {
            super::inventory::create_source(&path).map_err(|error| format!("create {shown}: {error}"))
        }
        false => {
            Err(format!("bind source path does not exist: {shown}; create it on this node, or add bind-create-src"))
        }
    }
}

/// The advice for a task that was never healthy.
const SLOW_START: &str = "; if the program needs longer to start, raise start_period (--health-start-period); if the check \
                          does not fit it, write `healthcheck: {disable: true}` (--no-healthcheck)";

/// Appends the line of a command's output that explains a failure to `text`, without the variables of its container. The
/// engine or the log has already hidden the secrets.
pub(super) fn with_output(text: String, output: &str, container: &skep_runtime::ContainerSpec) -> String {
    match telling_line(&without_secrets(output, &container.env)) {
        Some(line) => format!("{text}: {}", line.chars().take(OUTPUT_SHOWN).collect::<String>()),
        None => text,
    }
}

/// Returns the last line that begins with the name of an exception, or else the last line. A runtime may print a stack
/// and its version after the error.
fn telling_line(output: &str) -> Option<&str> {
    let lines = || output.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_exception = |line: &&str| {
        let name = line.split([':', ' ']).next().unwrap_or_default();
        name.ends_with("Error") || name.ends_with("Exception")
    };
    lines().rfind(is_exception).or_else(|| lines().next_back())
}

/// Returns the words that add an output of several lines to the error of a task.
fn whole_output(output: &str, container: &skep_runtime::ContainerSpec) -> String {
    let output = without_secrets(output, &container.env);
    match Vec::from_iter(output.lines().map(str::trim).filter(|line| !line.is_empty()))[..] {
        [] | [_] => String::new(),
        ref lines => format!("; its whole output: {}", lines.join(" | ")),
    }
}

#[cfg(test)]
mod tests {
    use super::telling_line;

    #[test]
    fn exception_explains_a_failure_better_than_the_last_line() {
        let node = "node:events:486\n  throw er; // Unhandled 'error' event\n\nError: connect ECONNREFUSED 127.0.0.1:3000\n    at done \
                    (node:net:1637:16) {\n  port: 3000\n}\n\nNode.js v26.15.1\n";
        for (output, expected) in [
            (node, Some("Error: connect ECONNREFUSED 127.0.0.1:3000")),
            (
                "Traceback (most recent call last):\nOSError: 111\n\nurllib.error.URLError: refused\n",
                Some("urllib.error.URLError: refused"),
            ),
            ("Connecting to 127.0.0.1\nwget: can't connect\n\n", Some("wget: can't connect")),
            (" \n", None),
        ] {
            assert_eq!(telling_line(output), expected);
        }
    }
}
