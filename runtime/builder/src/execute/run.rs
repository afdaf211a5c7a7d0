//! Runs the command of a `RUN` in a container.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::json;
use skep_common::mask::SecretMask;
use skep_image::oci::{Document, Platform};
use skep_image::{DraftImage, HeldLayer, LayerFiles};
use skep_runtime::container::{LogTarget, NetworkMode, NodeIsolation, StreamSelection};
use skep_runtime::network::EndpointSpec;
use skep_runtime::{ContainerId, ContainerSpec, RuntimeError};

use super::mounts::{StepMounts, remove_mount_points};
use super::output::forward_output;
use super::step::{ActiveStep, StepResult};
use crate::cancel::unless_cancelled;
use crate::error::{BuildError, BuildErrorKind, Result};
use crate::files::copy_times;
use crate::plan::{RunNetwork, RunStep, StepAction};
use crate::{BuildNetwork, Sandbox};

/// Exit code of a process that the kernel has killed.
const KILLED: i32 = 137;

/// The note on a failed step of a confined build, if its output suggests this cause.
const CONFINED_NOTE: &str = "this step is confined, so it cannot create devices or reach a port of a node; if it must, \
                             an admin can add --allow reach=CIDR:PORT or --confine=false to its follower, or deploy \
                             with \"reach\" or \"confine: false\" in x-skep";

/// Refuses a command that needs more than the build may have or the machine can do.
pub(super) fn check_allowed(action: &StepAction, platform: &Platform, sandbox: &Sandbox) -> Result<()> {
    let StepAction::Run(run) = action else { return Ok(()) };
    if run.insecure {
        return Err(BuildError::invalid(
            "RUN --security=insecure is not supported: steps run with the restrictions of a container",
        ));
    }
    if run.network == RunNetwork::Host && !sandbox.allows_host_network && sandbox.network != BuildNetwork::Host {
        return Err(BuildError::invalid("RUN --network=host is not allowed; build with --allow network.host"));
    }
    if !can_execute(platform) {
        return Err(BuildError::invalid(format!(
            "this machine ({}) cannot execute RUN for the platform {platform}; cross-compile in a stage with \
             FROM --platform=$BUILDPLATFORM, or install qemu-user-static",
            Platform::of_this_machine()
        )));
    }
    Ok(())
}

fn can_execute(platform: &Platform) -> bool {
    let emulator = match platform.architecture.as_str() {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        "386" => "i386",
        "loong64" => "loongarch64",
        other => other,
    };
    Platform::of_this_processor().distance(platform).is_some()
        || (platform.os == "linux" && Path::new(&format!("/proc/sys/fs/binfmt_misc/qemu-{emulator}")).exists())
}

impl ActiveStep {
    pub(super) async fn run(self: &Arc<Self>, run: &RunStep) -> Result<StepResult> {
        let inputs = self.mounted_files(run.mounts.clone()).await?;
        let make = async {
            let mounts = unless_cancelled(&self.build.cancel, Box::pin(self.prepare_mounts(run))).await??;
            let id = ContainerId::new(uuid::Uuid::new_v4().simple().to_string()).expect("hex digits are an id");
            let result = Box::pin(self.run_in_container(&id, run, &mounts)).await;
            let host = &self.build.host;
            match host.runtime.remove(&id).await {
                Ok(()) | Err(RuntimeError::NotFound { .. }) => {}
                Err(error) => {
                    tracing::warn!(container.id = %id, %error, "the container of a build step cannot be removed")
                }
            }
            host.networks.release(id.as_str(), None);
            result
        };
        self.cached_or(inputs, make).await
    }

    fn isolation(&self, id: &ContainerId) -> Option<NodeIsolation> {
        let reach = self.build.reach()?;
        // A step mounts only its secrets from the run directory.
        let own_files = Some(self.build.host.runtime.run_dir().to_owned());
        Some(NodeIsolation { reach, is_sealed: false, id_owner: Some(format!("build {id}")), own_files })
    }

    fn container_spec(&self, id: &ContainerId, run: &RunStep, mounts: &StepMounts) -> Result<ContainerSpec> {
        let sandbox = &self.build.request.sandbox;
        let mut spec = ContainerSpec {
            name: format!("build-{id}"),
            args: run.args.clone(),
            // A name without a value removes the runtime's default, which Docker's steps lack.
            env: [&["HOSTNAME".to_owned()], &run.proxy_env[..], &run.env, &mounts.env].concat(),
            user: run.user.clone(),
            workdir: Some(run.working_dir.clone()),
            hostname: Some(sandbox.hostname.clone().unwrap_or_else(|| "buildkitsandbox".to_owned())),
            hosts: sandbox.hosts.clone(),
            resources: sandbox.resources.clone(),
            ulimits: sandbox.ulimits.clone(),
            shm_bytes: sandbox.shm_bytes,
            mounts: mounts.mounts.clone(),
            relabel: mounts.relabel.clone(),
            log: LogTarget::None,
            isolation: self.isolation(id),
            ..ContainerSpec::default()
        };
        match (run.network, &sandbox.network) {
            (RunNetwork::None, _) | (RunNetwork::Default, BuildNetwork::None) => {
                spec.namespaces.network = NetworkMode::None
            }
            (RunNetwork::Host, _) | (_, BuildNetwork::Host) => spec.namespaces.network = NetworkMode::Host,
            (_, BuildNetwork::Named(name)) => {
                let network =
                    self.build.host.networks.resolve(name, Some(id.as_str())).map_err(BuildError::failed_to)?;
                spec.endpoints.push(EndpointSpec { network, ..EndpointSpec::default() });
            }
            (_, BuildNetwork::Default) => {}
        }
        Ok(spec)
    }

    async fn run_in_container(
        self: &Arc<Self>,
        id: &ContainerId,
        run: &RunStep,
        mounts: &StepMounts,
    ) -> Result<Option<HeldLayer>> {
        let (runtime, spec) = (&self.build.host.runtime, self.container_spec(id, run, mounts)?);
        let upper = runtime.create_build_step(id, spec, self.before.directories()).await.map_err(runtime_error)?;
        let selection = StreamSelection { stdin: false, stdout: true, stderr: true };
        let streams = runtime.attach(id, selection).await.map_err(runtime_error)?;
        let mut has_refusal = false;
        let (code, detail) = match runtime.start(id).await {
            Err(RuntimeError::Execute { code, reason, .. }) => (code, Some(reason)),
            started => {
                started.map_err(runtime_error)?;
                let mut secrets = mounts.secret_values.clone();
                secrets.add_variables(&run.env);
                let mask = SecretMask::new(&secrets);
                let stdout = forward_output(streams.stdout, false, &mask, &self.reporter);
                let stderr = forward_output(streams.stderr, true, &mask, &self.reporter);
                let ending = async { tokio::join!(runtime.wait(id), stdout, stderr) };
                let (exit, stdout, stderr) = unless_cancelled(&self.build.cancel, ending).await?;
                has_refusal = stdout.unwrap_or(false) || stderr.unwrap_or(false);
                let exit = exit.map_err(runtime_error)?;
                // A shell can hide the death of its child, and the step would lack that child's work.
                let code = if exit.oom_killed && exit.code == 0 { KILLED } else { exit.code };
                (code, exit.error.or_else(|| exit.oom_killed.then(|| self.lack_of_memory(id))))
            }
        };
        let is_full = rustix::fs::statvfs(&upper).is_ok_and(|disk| disk.f_bavail * disk.f_frsize < 1 << 20);
        if code == 0 {
            return self.commit(upper, mounts).await;
        }
        // The files of a command that has filled the disk must not stay.
        let layer = if is_full { None } else { self.commit(upper, mounts).await.ok() };
        let is_confined = self.isolation(id).is_some();
        self.offer_shell(run, layer, is_confined).await?;
        let detail = detail.or(is_full.then(|| "no space left on the disk of the daemon".to_owned()));
        let (command, detail) = (run.args.join(" "), detail.map(|text| format!(" ({text})")).unwrap_or_default());
        if is_confined && has_refusal {
            self.reporter.note(CONFINED_NOTE.to_owned()).await;
        }
        let message = format!("process {command:?} did not complete successfully: exit code: {code}{detail}");
        Err(BuildError { command: Some(command), ..BuildError::new(BuildErrorKind::Exit(code), message) })
    }

    /// Explains why the kernel has killed a process of the step.
    fn lack_of_memory(&self, id: &ContainerId) -> String {
        let runtime = &self.build.host.runtime;
        match runtime.memory_of_builds() {
            Some(bytes) if !runtime.has_reached_memory_limit(id) => format!(
                "out of memory: this machine has {} MiB left for builds; add swap or memory, or build on another machine",
                bytes >> 20
            ),
            _ => "out of memory".to_owned(),
        }
    }

    /// Stores the writable layer of an ended container.
    async fn commit(self: &Arc<Self>, upper: PathBuf, mounts: &StepMounts) -> Result<Option<HeldLayer>> {
        let targets: Vec<_> = mounts.mounts.iter().map(|mount| PathBuf::from(&mount.target)).collect();
        self.on_thread(move |step| {
            remove_mount_points(&upper, &step.before.tree, &targets)?;
            // A copy is needed if the files have the SELinux label of this container, or if overlayfs
            // refuses a layer while the kernel is still removing its old mount.
            let has_index = fs::read("/sys/module/overlay/parameters/index").is_ok_and(|value| value.starts_with(b"Y"));
            if !has_index && step.build.host.runtime.security_module() != Some("selinux") {
                return Ok(step.cache().images.move_layer(&upper)?);
            }
            let layer = step.cache().images.add_layer(LayerFiles::Directory(&upper))?;
            layer.iter().try_for_each(|layer| copy_times(&upper, &layer.path))?;
            Ok(layer)
        })
        .await
    }

    /// Keeps the state of a failed command, and tells the user how to enter it. `layer` is `None` if
    /// the changes of the command are lost.
    async fn offer_shell(&self, run: &RunStep, layer: Option<Option<HeldLayer>>, is_confined: bool) -> Result<()> {
        if self.before.tree.find(Path::new("bin/sh")).ok().flatten().is_none() {
            return Ok(());
        }
        let moment = if layer.is_some() { "of" } else { "before" };
        let mut layers = self.before.layers.clone();
        layers.extend(layer.flatten().map(Arc::new));
        let config = json!({
            "created": jiff::Timestamp::now().to_string(),
            "os": self.platform.os,
            "architecture": self.platform.architecture,
            "config": { "Env": run.env, "User": run.user, "WorkingDir": run.working_dir },
            "rootfs": { "type": "layers", "diff_ids": layers.iter().map(|layer| &layer.diff_id).collect::<Vec<_>>() },
        });
        let config = Document::verified(None, config.to_string().into_bytes())?;
        let (client, id) = (self.build.request.client_command.as_deref().unwrap_or("skep"), config.digest().short());
        let warning = if is_confined { " (not confined, so only if you trust its files)" } else { "" };
        let text =
            format!("to open a shell in the state {moment} this step{warning}: {client} run --rm -it {id} /bin/sh");
        self.cache().keep_failure(DraftImage { config, layers });
        self.reporter.note(text).await;
        Ok(())
    }
}

fn runtime_error(error: RuntimeError) -> BuildError {
    match error {
        RuntimeError::Make { reason, .. } => BuildError::failed(format!("failed to start the command: {reason}")),
        other => BuildError::failed_to(other),
    }
}
