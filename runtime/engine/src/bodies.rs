//! Converts the engine's values to the bodies of Docker's API. Rust allows these conversions only in
//! the crate of one of the two types.

use serde_json::json;
use skep_wire::bodies::{self, ExecInspect, MountSummary, ProcessConfig, WaitError, Waited, rfc3339_s};

use crate::container::{ExecDetails, MountKind, MountPoint, WaitedExit};
use crate::volume::{MoveMark, Volume};

impl From<WaitedExit> for Waited {
    fn from(exit: WaitedExit) -> Self {
        let error = Some(exit.error).filter(|text| !text.is_empty()).map(|message| WaitError { message });
        Self { error, status_code: exit.code }
    }
}

impl From<ExecDetails> for ExecInspect {
    fn from(exec: ExecDetails) -> Self {
        let [open_stdin, open_stdout, open_stderr] = exec.attached;
        Self {
            id: exec.id,
            running: exec.is_running,
            exit_code: exec.exit_code,
            process_config: ProcessConfig {
                tty: exec.spec.terminal,
                entrypoint: exec.spec.command.first().cloned().unwrap_or_default(),
                arguments: exec.spec.command.iter().skip(1).cloned().collect(),
                privileged: exec.spec.privileged,
                user: exec.spec.user,
            },
            open_stdin,
            open_stderr,
            open_stdout,
            can_remove: false,
            container_id: exec.container,
            detach_keys: exec.spec.detach_keys,
            pid: exec.pid,
        }
    }
}

impl From<Volume> for bodies::Volume {
    fn from(volume: Volume) -> Self {
        Self {
            created_at: rfc3339_s(volume.created_s),
            driver: volume.driver,
            labels: Some(volume.labels).filter(|labels| !labels.is_empty()),
            mountpoint: volume.path.display().to_string(),
            name: volume.name,
            options: Some(volume.options).filter(|options| !options.is_empty()),
            scope: "local".to_owned(),
            status: volume.mark.map(|mark| match mark {
                MoveMark::Leaving { .. } => json!({"State": "moving"}),
                MoveMark::Old { moved_to } => json!({"State": "old", "MovedTo": moved_to}),
            }),
            usage_data: None,
        }
    }
}

impl From<&MountPoint> for MountSummary {
    fn from(mount: &MountPoint) -> Self {
        let r#type = match mount.kind {
            MountKind::Bind => "bind",
            MountKind::Volume => "volume",
            MountKind::Tmpfs => "tmpfs",
            MountKind::Image => "image",
        };
        let mode = match (mount.is_writable, mount.kind) {
            (false, _) => "ro",
            (true, MountKind::Volume) => "z",
            (true, _) => "",
        };
        Self {
            r#type: r#type.to_owned(),
            name: mount.name.clone(),
            source: mount.source.display().to_string(),
            destination: mount.target.clone(),
            driver: mount.driver.clone(),
            mode: mode.to_owned(),
            is_writable: mount.is_writable,
            propagation: mount.propagation.clone(),
        }
    }
}
