//! Errors for invalid container options.

use std::path::PathBuf;

use super::ContainerId;

/// A container option is invalid or not supported on this machine. Each error text is written to
/// follow the words "failed to". The runtime has made no changes when it returns this error.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    /// A mount is not valid.
    #[error("mount something at {target}: {reason}")]
    Mount {
        /// Path in the container.
        target: String,
        /// Why the mount is not valid.
        reason: String,
    },
    /// A namespace cannot be shared.
    #[error("share the {kind} namespace: {reason}")]
    Namespace {
        /// Kind of the namespace, for example `network`.
        kind: &'static str,
        /// Why the namespace cannot be shared.
        reason: String,
    },
    /// The container whose namespace should be shared does not exist or is not running.
    #[error("share the {kind} namespace of container {id}: this container does not run")]
    NotRunning {
        /// Kind of the namespace, for example `network`.
        kind: &'static str,
        /// Id of the other container.
        id: ContainerId,
    },
    /// A kernel parameter cannot be set for a container.
    #[error("set the kernel parameter {name}: {reason}")]
    Sysctl {
        /// Name of the parameter.
        name: String,
        /// Why the parameter cannot be set.
        reason: &'static str,
    },
    /// A ulimit is not valid.
    #[error("set the limit {name:?} for processes: {reason}")]
    Limit {
        /// Name of the limit.
        name: String,
        /// Why the limit is not valid.
        reason: &'static str,
    },
    /// A device cannot be used.
    #[error("use the device {}: {reason}", path.display())]
    Device {
        /// Path on the machine.
        path: PathBuf,
        /// Why the device cannot be used.
        reason: String,
    },
    /// A device rule is not valid.
    #[error("use the device rule {rule:?}: it must have a form such as \"c 10:200 rwm\"")]
    DeviceRule {
        /// The rule.
        rule: String,
    },
    /// The system call filter is not valid.
    #[error("use the seccomp profile: {reason}")]
    Seccomp {
        /// Why the filter is not valid.
        reason: String,
    },
    /// The AppArmor profile cannot be used.
    #[error("use the AppArmor profile {name:?}: {reason}")]
    AppArmor {
        /// Name of the profile.
        name: String,
        /// The reason.
        reason: &'static str,
    },
    /// An option for the SELinux labels cannot be used.
    #[error("use the SELinux option {option:?}: {reason}")]
    Selinux {
        /// The option.
        option: String,
        /// The reason.
        reason: &'static str,
    },
    /// The value `oom_score_adj` for the out-of-memory killer is not valid.
    #[error("set the preference of the out-of-memory killer to {value}: it must be between -1000 and 1000")]
    OomScore {
        /// The value.
        value: i32,
    },
    /// The home directory of the container cannot be used.
    #[error("keep the files of the container in {}: {reason}", path.display())]
    Home {
        /// The directory.
        path: PathBuf,
        /// Why the directory cannot be used.
        reason: &'static str,
    },
}
