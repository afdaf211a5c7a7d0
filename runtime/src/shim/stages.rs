//! Lists the steps that a container's init process runs before it executes the container's program.
//! Some of these steps also run for an *exec program*, which is an additional program that a user
//! starts with `docker exec`.

/// One step of the init process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitStage {
    /// Joins the cgroups. This comes first, so that the container's limits cover all later steps.
    JoinCgroups,
    /// Creates a cgroup namespace. This comes after the process has joined its cgroups, because the
    /// current cgroup becomes the root of the namespace.
    UnshareCgroups,
    /// Creates a session. Sets the close-on-exec flag on all descriptors except the standard
    /// streams.
    Detach,
    /// Sets the parent death signal: the kernel then kills this process when the shim ends. This
    /// comes before all slow steps, so that the process never continues without its shim.
    SetDeathSignal,
    /// Chooses the AppArmor profile or the SELinux label that `execve` applies. This step writes to
    /// a file in `/proc`. It comes before `pivot_root`, because a malicious container could replace
    /// that file in the container's own `/proc`. *Source:* CVE-2019-16884.
    ChooseProfile,
    /// Joins the namespaces of other containers. This step needs the machine's `/proc`, so it comes
    /// before `pivot_root`.
    JoinNamespaces,
    /// Sets the hostname in the new UTS namespace.
    Hostname,
    /// Makes all mounts private, so that the mounts of later steps do not appear on the machine.
    /// Also opens the sources of the user's mounts. This comes before `pivot_root`, because the
    /// sources are outside of the new root.
    OpenMounts,
    /// Mounts the image's layers and makes them the root with `pivot_root`. The process of an exec
    /// program enters the namespaces of the container instead.
    EnterRoot,
    /// Mounts `/proc`, `/dev` and the other filesystems. This comes after `pivot_root`, so that a
    /// link in the image cannot lead out of the container.
    MountFilesystems,
    /// Looks up the user and the groups in the image's files. This step comes after `pivot_root`,
    /// because the files are in the new root. It comes before `ChangeUser`, because the files may
    /// be readable only by root.
    FindUser,
    /// Sets up the standard streams. Makes the program's user the owner of the pipes, so that the
    /// program can open `/dev/stdout`. This step comes after the devices are created, because it
    /// opens the container's terminal or `/dev/null`.
    PrepareStreams,
    /// Attaches the user's mounts. This step comes after all steps that use the container's files
    /// and devices, because a mount could replace them with files that another container controls.
    AttachMounts,
    /// Creates the image's volumes.
    CreateVolumes,
    /// Creates and enters the working directory as the user root, as Docker does. This step comes
    /// after the volumes are created, because the directory may be in a volume.
    EnterWorkdir,
    /// Makes the root filesystem read-only, if requested. This comes after `EnterWorkdir`, which
    /// may have to create the working directory.
    MakeRootReadonly,
    /// Reduces the capability bounding set. This needs `CAP_SETPCAP`, so it comes before
    /// capabilities are dropped.
    LimitBounding,
    /// Sets the resource limits of the process. This step comes after all steps that open files,
    /// because the limit for open files may be low. This step needs `CAP_SYS_RESOURCE`, so it comes
    /// before capabilities are dropped.
    SetLimits,
    /// Loads the system call filter. This needs `CAP_SYS_ADMIN`, so it comes before capabilities
    /// are dropped. The filter must allow the system calls of all later steps.
    LoadFilter,
    /// Switches to the program's groups and user.
    ChangeUser,
    /// Drops the capabilities that the program will not have. This comes after the change of user,
    /// which needs `CAP_SETUID`.
    LimitCapabilities,
    /// Sets the parent death signal again, because a change of user clears this setting.
    SetDeathSignalAgain,
    /// Loads a custom system call filter. This step comes after all steps that set up the process,
    /// because the filter may forbid system calls that those steps need.
    LoadCustomFilter,
    /// Reports that the container is ready, and waits for the start request. After the request, the
    /// only remaining step is `execve`.
    AwaitStart,
}

/// All steps, in the order in which they run.
pub(crate) const INIT_STAGES: [InitStage; 24] = [
    InitStage::JoinCgroups,
    InitStage::UnshareCgroups,
    InitStage::Detach,
    InitStage::SetDeathSignal,
    InitStage::ChooseProfile,
    InitStage::JoinNamespaces,
    InitStage::Hostname,
    InitStage::OpenMounts,
    InitStage::EnterRoot,
    InitStage::MountFilesystems,
    InitStage::FindUser,
    InitStage::PrepareStreams,
    InitStage::AttachMounts,
    InitStage::CreateVolumes,
    InitStage::EnterWorkdir,
    InitStage::MakeRootReadonly,
    InitStage::LimitBounding,
    InitStage::SetLimits,
    InitStage::LoadFilter,
    InitStage::ChangeUser,
    InitStage::LimitCapabilities,
    InitStage::SetDeathSignalAgain,
    InitStage::LoadCustomFilter,
    InitStage::AwaitStart,
];

impl InitStage {
    /// Returns whether the process of an exec program also runs this step. That process must run
    /// all steps that restrict the program.
    #[must_use]
    pub(crate) fn applies_to_exec(self) -> bool {
        match self {
            Self::JoinCgroups
            | Self::Detach
            | Self::SetDeathSignal
            | Self::ChooseProfile
            | Self::EnterRoot
            | Self::FindUser
            | Self::PrepareStreams
            | Self::EnterWorkdir
            | Self::LimitBounding
            | Self::SetLimits
            | Self::LoadFilter
            | Self::LoadCustomFilter
            | Self::ChangeUser
            | Self::LimitCapabilities => true,
            Self::UnshareCgroups
            | Self::JoinNamespaces
            | Self::Hostname
            | Self::OpenMounts
            | Self::AttachMounts
            | Self::MountFilesystems
            | Self::CreateVolumes
            | Self::MakeRootReadonly
            | Self::SetDeathSignalAgain
            | Self::AwaitStart => false,
        }
    }

    /// Returns a description of this step. Error messages show the description after the words
    /// "failed to".
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::JoinCgroups => "join the container's cgroups",
            Self::UnshareCgroups => "create a cgroup namespace",
            Self::Detach => "create a session",
            Self::SetDeathSignal | Self::SetDeathSignalAgain => "set the parent death signal",
            Self::ChooseProfile => "use the security profile",
            Self::JoinNamespaces => "join the namespaces of the container",
            Self::Hostname => "set the hostname",
            Self::EnterRoot => "mount the root filesystem",
            Self::MountFilesystems => "mount the container's filesystems",
            Self::FindUser => "find the user",
            Self::PrepareStreams => "set the standard streams",
            Self::OpenMounts | Self::AttachMounts => "mount the volumes",
            Self::CreateVolumes => "create the image's volumes",
            Self::EnterWorkdir => "enter the working directory",
            Self::MakeRootReadonly => "make the root filesystem read-only",
            Self::LimitBounding => "set the limits for processes and capabilities",
            Self::SetLimits => "set the limits for processes",
            Self::LoadFilter | Self::LoadCustomFilter => "load the system call filter",
            Self::ChangeUser => "change to the user",
            Self::LimitCapabilities => "limit the capabilities",
            Self::AwaitStart => "wait for the start request",
        }
    }
}

/// Returns all paths at which a program may be found. `path` is the value of the variable `PATH`. A
/// program name that contains a slash is used as it is. Any other name is appended to each
/// directory in `path`. For an empty name, the result is empty.
#[must_use]
pub fn candidates(program: &str, path: &str) -> Vec<String> {
    if program.is_empty() {
        return Vec::new();
    }
    if program.contains('/') {
        return vec![program.to_owned()];
    }
    let dirs = path.split(':').map(|dir| if dir.is_empty() { "." } else { dir });
    dirs.map(|dir| format!("{dir}/{program}")).collect()
}

/// Returns the error text for a failed `execve`, and the exit code that a shell would return.
/// `found` is true if the program file exists. If the file exists but `errno` says "not found", the
/// missing file is the program's interpreter or loader.
#[must_use]
pub(crate) fn exec_failure(program: &str, errno: i32, found: bool) -> (String, i32) {
    let missing = matches!(errno, libc::ENOENT | libc::ENOTDIR);
    let reason = match errno {
        _ if missing && found => "its interpreter or loader, which it names itself, is not in the image".to_owned(),
        _ if missing && program.contains('/') => format!("stat {program}: no such file or directory"),
        _ if missing => "executable file not found in $PATH".to_owned(),
        libc::EACCES | libc::EPERM | libc::EISDIR => "permission denied".to_owned(),
        libc::ENOEXEC => "exec format error".to_owned(),
        libc::E2BIG => "argument list too long".to_owned(),
        libc::EINVAL => "an argument or a variable of the environment has a zero byte".to_owned(),
        other => format!("error {other}"),
    };
    (format!("exec: {program:?}: {reason}"), if missing && !found { 127 } else { 126 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(stage: InitStage) -> usize {
        INIT_STAGES.iter().position(|s| *s == stage).unwrap()
    }

    #[test]
    fn privileges_are_dropped_after_all_privileged_setup_steps() {
        assert!(at(InitStage::LoadFilter) < at(InitStage::LimitCapabilities));
        assert!(at(InitStage::LimitBounding) < at(InitStage::ChangeUser));
        assert!(
            at(InitStage::EnterWorkdir) < at(InitStage::MakeRootReadonly)
                && at(InitStage::MakeRootReadonly) < at(InitStage::LoadFilter)
        );
        assert!(at(InitStage::ChangeUser) < at(InitStage::LimitCapabilities));
        assert!(at(InitStage::ChangeUser) < at(InitStage::SetDeathSignalAgain));
    }

    #[test]
    fn init_process_enters_the_new_root_before_reading_image_files() {
        assert!(at(InitStage::EnterRoot) < at(InitStage::MountFilesystems));
        assert!(at(InitStage::EnterRoot) < at(InitStage::FindUser));
        assert!(at(InitStage::ChooseProfile) < at(InitStage::EnterRoot));
        assert!(at(InitStage::MountFilesystems) < at(InitStage::PrepareStreams));
    }

    #[test]
    fn user_lookup_and_stdio_setup_run_before_mounts_are_attached() {
        assert!(at(InitStage::FindUser) < at(InitStage::AttachMounts));
        assert!(at(InitStage::PrepareStreams) < at(InitStage::AttachMounts));
    }

    #[test]
    fn program_is_looked_up_in_the_search_path() {
        assert_eq!(candidates("sh", "/bin::/usr/bin"), ["/bin/sh", "./sh", "/usr/bin/sh"]);
        assert_eq!(candidates("./run", "/bin"), ["./run"]);
        assert!(candidates("", "/bin").is_empty());
    }

    #[test]
    fn execve_errors_give_the_same_exit_codes_as_in_a_shell() {
        let interpreter = "exec: \"/run\": its interpreter or loader, which it names itself, is not in the image";
        assert_eq!(exec_failure("/run", libc::ENOENT, true), (interpreter.to_owned(), 126));
        let cases = [
            ("nope", libc::ENOENT, "exec: \"nope\": executable file not found in $PATH", 127),
            ("/nope", libc::ENOENT, "exec: \"/nope\": stat /nope: no such file or directory", 127),
            ("/etc", libc::EACCES, "exec: \"/etc\": permission denied", 126),
        ];
        for (program, errno, text, code) in cases {
            assert_eq!(exec_failure(program, errno, false), (text.to_owned(), code));
        }
    }
}
