//! Runs the command that prints a volume as a tar archive, in a task of its service.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_backup::CaptureSource;
use skep_engine::container::{ContainerDetails, ContainerState, Containers, OutputFilter, VolumeMount};
use skep_proto::model::one_off;
use skep_proto::model::redact::without_secrets;
use skep_proto::pb;
use skep_runtime::ContainerId;
use skep_runtime::container::{ExecSpec, RunningExec, StreamSelection};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::snapshot::FoundData;
use super::{RepoResult, local, refused};

/// An error has this many of the last bytes of the command's standard error.
const MESSAGE_BYTES_MAX: usize = 512;

/// Secrets are searched in this many of the last bytes, so that the cut leaves no part of one.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// Kills a command that still runs when its job ends.
pub(super) struct TarCommand {
    pid: u32,
    exit: watch::Receiver<Option<i32>>,
}

/// The output of a command. It ends with an error unless the command succeeds.
struct TarOutput {
    output: File,
    messages: Option<JoinHandle<String>>,
    exit: watch::Receiver<Option<i32>>,
    runtime: Handle,
}

/// Starts the command. Returns `None` if no task of the service runs on the volume.
pub(super) async fn start(
    containers: &Containers,
    volume: &FoundData,
    wanted: &pb::BackupJobVolume,
    text: &str,
) -> RepoResult<Option<(CaptureSource, TarCommand)>> {
    let is_task = |it: &ContainerDetails| {
        let labels = &it.config.spec.labels;
        labels.get("com.docker.swarm.service.name").is_some_and(|name| *name == wanted.service)
            && one_off::of_container(&it.id, labels).is_none()
            && it.state == ContainerState::Running
    };
    let with_mount = |task: ContainerDetails| {
        let bind = task.mounts.iter().find(|it| it.source == Path::new(&wanted.source));
        let bind = bind.map(|it| VolumeMount { target: it.target.clone(), ..VolumeMount::default() });
        let mount = task.config.volumes.iter().find(|it| it.name == volume.name).cloned().or(bind)?;
        Some((task, mount))
    };
    let Some((task, mount)) = containers.list().into_iter().filter(is_task).find_map(with_mount) else {
        return Ok(None);
    };
    let below = root_of_archive(containers, &task, &mount, text);
    let spec = ExecSpec { command: ["/bin/sh", "-c", text].map(str::to_owned).into(), ..ExecSpec::default() };
    let id = ContainerId::new(task.id.clone()).map_err(refused)?;
    let filter = containers.output_filter(&task.id).await.map_err(local)?;
    let running =
        containers.runtime().exec(&id, spec, StreamSelection { stdin: false, stdout: true, stderr: true }).await;
    let RunningExec { pid, streams, exit, .. } = running.map_err(local)?;
    let command = TarCommand { pid, exit: exit.clone() };
    let errors = blocking_file(streams.stderr)?;
    let variables = task.config.spec.env.clone();
    let messages = thread::Builder::new()
        .name("tar-command".to_owned())
        .spawn(move || last_words(errors, filter, &variables))
        .ok();
    let stream =
        Box::new(TarOutput { output: blocking_file(streams.stdout)?, messages, exit, runtime: Handle::current() });
    Ok(Some((CaptureSource::Tar { stream, volume: volume.path.clone(), below }, command)))
}

/// Returns the folder of the volume that the archive stands for. That is the mounted folder, but
/// `pg_basebackup` prints the folder `PGDATA`.
fn root_of_archive(containers: &Containers, task: &ContainerDetails, mount: &VolumeMount, command: &str) -> PathBuf {
    let of_image =
        containers.runtime().images().get(&task.image_id).map(|it| it.config.env.clone()).unwrap_or_default();
    let data = of_image.iter().chain(&task.config.spec.env).rev().find_map(|it| it.strip_prefix("PGDATA="));
    let inner = data
        .filter(|_| command.contains("pg_basebackup"))
        .and_then(|it| Path::new(it).strip_prefix(&mount.target).ok());
    Path::new(&mount.subpath).components().chain(inner.into_iter().flat_map(Path::components)).collect()
}

fn blocking_file(stream: Option<OwnedFd>) -> RepoResult<File> {
    let stream = stream.filter(|it| fcntl(it, FcntlArg::F_SETFL(OFlag::empty())).is_ok());
    stream.map(File::from).ok_or_else(|| refused("the output of tar_command cannot be read"))
}

fn last_words(mut stream: impl Read, mut filter: OutputFilter, variables: &[String]) -> String {
    let mut text = Vec::new();
    let mut buffer = [0; 8 << 10];
    while let Ok(count @ 1..) = stream.read(&mut buffer) {
        text.extend(filter.pass(&buffer[..count]));
        text.drain(..text.len().saturating_sub(KEPT_BYTES_MAX));
    }
    text.extend(filter.pass(&[]));
    let shown = without_secrets(&String::from_utf8_lossy(&text), variables);
    String::from_utf8_lossy(&shown.as_bytes()[shown.len().saturating_sub(MESSAGE_BYTES_MAX)..])
        .trim()
        .replace(char::is_control, " ")
}

impl Read for TarOutput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.output.read(buffer)?;
        if count > 0 || buffer.is_empty() {
            return Ok(count);
        }
        let code = self.runtime.block_on(self.exit.wait_for(Option::is_some)).ok().and_then(|code| *code);
        let end = match code {
            Some(0) => return Ok(0),
            Some(code) => format!("ended with exit code {code}"),
            None => "ended with its task".to_owned(),
        };
        let words = self.messages.take().and_then(|reader| reader.join().ok()).unwrap_or_default();
        Err(io::Error::other(format!("tar_command {end}: {words}").trim_end_matches([':', ' '])))
    }
}

impl Drop for TarCommand {
    fn drop(&mut self) {
        let runs = self.exit.has_changed().is_ok() && self.exit.borrow().is_none();
        if let (true, Ok(pid @ 2..)) = (runs, i32::try_from(self.pid)) {
            // This fails only if the command has just ended.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_no_part_of_a_value_that_is_longer_than_the_error() {
        let value = "secret".repeat(MESSAGE_BYTES_MAX);
        let output = format!("cannot connect\nto {value}\n");
        assert_eq!(
            last_words(output.as_bytes(), OutputFilter::Open, &[format!("URL={value}")]),
            "cannot connect to <hidden>"
        );
    }
}
