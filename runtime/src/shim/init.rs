//! Contains the code that the container's init process runs before it executes the program. The
//! steps of the init process are listed in [`stages::INIT_STAGES`].

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::ExitCode;

use nix::sched::CloneFlags;
use rustix::fs::{Gid, Mode, Uid};
use rustix::net::SendFlags;
use rustix::process::Signal;
use rustix::thread::UnshareFlags;

use super::exec::{CREATE_PROCESS, explain};
use super::fork_server::ShimDefaults;
use super::special_options::OpenedMounts;
use super::{datagram, special_options, user_namespace};
use crate::container::TerminalSize;
use crate::rootfs::sys::DetachedMounts;
use crate::rootfs::{self, RootOptions};
use crate::security::{self, UserIds, user};
use crate::shim::protocol::{Failure, InitReport, ShimConfig};
use crate::shim::stages::{self, InitStage};
use crate::shim::sys;

/// Maximum size of `/etc/passwd` and `/etc/group` in bytes. Images with larger files are refused.
/// *Source:* Docker.
const USERS_MAX: u64 = 10 << 20;

/// The namespaces that an exec program enters. If the container shares a namespace with another
/// process, `setns` enters the shared namespace.
const NAMESPACES: CloneFlags = CloneFlags::CLONE_NEWNS
    .union(CloneFlags::CLONE_NEWUTS)
    .union(CloneFlags::CLONE_NEWIPC)
    .union(CloneFlags::CLONE_NEWNET)
    .union(CloneFlags::CLONE_NEWCGROUP)
    .union(CloneFlags::CLONE_NEWPID);

/// Data and descriptors for the steps of the init process. The process of an exec program runs the
/// same steps and also uses this type.
pub(super) struct Init {
    pub(super) config: ShimConfig,
    pub(super) defaults: ShimDefaults,
    /// One file for each v1 cgroup. To join a cgroup, the init process writes `0` to the cgroup's
    /// file.
    pub(super) join_files: Vec<File>,
    /// The program's ends of the pipes for its standard streams. If a pipe is `None`, the program
    /// gets `/dev/null` instead. A program in a terminal has no pipes.
    pub(super) pipes: [Option<OwnedFd>; 3],
    /// Size of the program's terminal.
    pub(super) terminal_size: TerminalSize,
    /// Socket for reports to the shim and for the start request. `execve` closes this socket, which
    /// tells the shim that the program was started.
    pub(super) status: OwnedFd,
    /// Mounts of the cgroups and of the generated files, such as `/etc/hosts`. These mounts are
    /// opened before `pivot_root` and attached afterwards.
    pub(super) detached: DetachedMounts,
    /// Mounts that the user has requested. These mounts are opened before `pivot_root` and attached
    /// afterwards.
    pub(super) mounts: OpenedMounts,
    /// For an exec program, the pidfd of the container's init process. `None` in the init process
    /// itself.
    pub(super) container: Option<OwnedFd>,
    /// In the init process of a confined container, the namespace that it enters last.
    pub(super) user_namespace: Option<OwnedFd>,
}

impl Init {
    /// Creates the initial state: no mounts are opened yet, and there is no existing namespace to
    /// join.
    pub(super) fn new(
        config: ShimConfig,
        defaults: ShimDefaults,
        join_files: Vec<File>,
        pipes: [Option<OwnedFd>; 3],
        status: OwnedFd,
    ) -> Self {
        let (terminal_size, detached, mounts) = Default::default();
        Self {
            config,
            defaults,
            join_files,
            pipes,
            terminal_size,
            status,
            detached,
            mounts,
            container: None,
            user_namespace: None,
        }
    }

    /// Runs all steps and executes the program. If something fails, reports the error and returns
    /// the exit code.
    pub(super) fn run(mut self: Box<Self>) -> ExitCode {
        let _ = rustix::thread::set_name(c"skep:init");
        if self.config.waits_for_network()
            && let Err(e) = self.await_shim()
        {
            return self.report(format!("wait for the network: {e}"), None);
        }
        let mut user_ids = UserIds { uid: 0, gid: 0, groups: Vec::new(), home: "/".to_owned() };
        for stage in stages::INIT_STAGES {
            if let Err(e) = self.run_stage(stage, &mut user_ids) {
                return self.report_stage(stage, &e);
            }
        }
        if self.config.options().has_init
            && let Err(e) = sys::reaper::fork_program(&self.environment(&user_ids).unwrap_or_default())
        {
            return self.report(format!("start a process for the program: {e}"), None);
        }
        self.execute(&user_ids)
    }

    /// Starts an exec program in a running container. If something fails, reports the error and
    /// returns the exit code.
    ///
    /// The container cannot see this helper process, because the helper is in another pid
    /// namespace. The helper first enters the container's other namespaces, drops its extra
    /// privileges, and closes its host descriptors. Then it forks the child that the container can
    /// see. So even with `SYS_PTRACE`, the container cannot take over a process that has extra
    /// privileges or holds host descriptors. *Source:* CVE-2016-9962, CVE-2024-21626.
    pub(super) fn run_in_container(mut self: Box<Self>) -> ExitCode {
        let _ = rustix::thread::set_name(c"skep:exec");
        rustix::process::umask(Mode::from_raw_mode(0o022));
        let mut user_ids = UserIds { uid: 0, gid: 0, groups: Vec::new(), home: "/".to_owned() };
        for stage in stages::INIT_STAGES.into_iter().filter(|stage| stage.applies_to_exec()) {
            if let Err(e) = self.run_stage(stage, &mut user_ids) {
                return self.report_stage(stage, &e);
            }
        }
        (self.join_files, self.pipes, self.container) = (Vec::new(), [const { None }; 3], None);
        sys::close_all_except(&self.status);
        match sys::clone_sibling() {
            Ok(Some(pid)) => {
                let _ = rustix::io::write(&self.status, &InitReport::Program(pid).encode());
                ExitCode::SUCCESS
            }
            Ok(None) => match self.begin_session() {
                Ok(()) => self.execute(&user_ids),
                Err(e) => self.report(format!("create a session: {e}"), None),
            },
            Err(e) => self.report(format!("{CREATE_PROCESS}: {}", explain(e)), None),
        }
    }

    /// Creates a session for the program. Also makes the kernel kill the program if the shim ends.
    fn begin_session(&self) -> io::Result<()> {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        rustix::process::setsid()?;
        if self.config.terminal {
            rustix::process::ioctl_tiocsctty(io::stdin())?;
        }
        Ok(())
    }

    /// Reports that a step has failed. If an exec program cannot enter its working directory,
    /// reports exit code 126 or 127, as Docker does.
    fn report_stage(&self, stage: InitStage, error: &io::Error) -> ExitCode {
        let (text, code) = match stage {
            InitStage::EnterRoot if self.container.is_some() => ("enter the container", None),
            InitStage::EnterWorkdir if self.container.is_some() => {
                (stage.text(), Some(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }))
            }
            _ => (stage.text(), None),
        };
        let place = if stage == InitStage::EnterWorkdir { format!(" {}", self.config.workdir) } else { String::new() };
        self.report(format!("{text}{place}: {error}"), code)
    }

    /// Reports a failure to the shim. Returns the exit code of this process.
    pub(super) fn report(&self, text: String, code: Option<i32>) -> ExitCode {
        let _ = rustix::io::write(&self.status, &InitReport::Failed(Failure { text, code }).encode());
        ExitCode::from(code.and_then(|c| u8::try_from(c).ok()).unwrap_or(1))
    }

    fn run_stage(&mut self, stage: InitStage, user_ids: &mut UserIds) -> io::Result<()> {
        let (config, options) = (&self.config, self.config.options());
        match stage {
            InitStage::JoinCgroups => self.join_files.iter().try_for_each(|mut file| file.write_all(b"0")),
            InitStage::UnshareCgroups if options.namespaces.has_host_cgroup => Ok(()),
            InitStage::UnshareCgroups => Ok(sys::unshare(UnshareFlags::NEWCGROUP)?),
            InitStage::Detach => self.detach(),
            InitStage::SetDeathSignal | InitStage::SetDeathSignalAgain => {
                Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?)
            }
            InitStage::ChooseProfile => special_options::choose_profile(options),
            InitStage::JoinNamespaces => special_options::join_namespaces(options),
            InitStage::Hostname if options.namespaces.has_host_uts => Ok(()),
            InitStage::Hostname => Ok(nix::unistd::sethostname(&config.hostname)?),
            InitStage::OpenMounts => {
                self.mounts = OpenedMounts::open(config, self.user_namespace.as_ref())?;
                let Some(range) = options.id_range() else { return Ok(()) };
                user_namespace::create_files_as(range.root)?;
                // The change of ids has cleared the signal.
                Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?)
            }
            InitStage::EnterRoot => match &self.container {
                Some(container) => Ok(nix::sched::setns(container, NAMESPACES)?),
                None => self.enter_root(),
            },
            InitStage::MountFilesystems => self.mount_filesystems(),
            InitStage::FindUser => self.find_user(user_ids),
            InitStage::PrepareStreams => self.prepare_streams(user_ids),
            InitStage::AttachMounts => std::mem::take(&mut self.mounts).attach(options),
            InitStage::CreateVolumes => self.create_volumes(),
            InitStage::EnterWorkdir => rootfs::sys::enter_workdir(&config.workdir, self.container.is_none()),
            InitStage::MakeRootReadonly if config.read_only => rootfs::sys::make_root_readonly(),
            InitStage::MakeRootReadonly => Ok(()),
            InitStage::LimitBounding => {
                // Only the machine's root can raise a limit, and entering the namespace refills the bounding set.
                if options.ids.is_some() {
                    special_options::set_limits(options)?;
                    let own = self.user_namespace.take();
                    user_namespace::enter(
                        own.as_ref().or(self.container.as_ref()).ok_or(io::ErrorKind::NotFound)?.as_fd(),
                    )?;
                }
                security::sys::limit_bounding_set(config.capabilities)
            }
            InitStage::SetLimits => special_options::set_limits(options),
            InitStage::LoadFilter => special_options::load_filter(config, &self.defaults, false),
            InitStage::ChangeUser => special_options::become_user(options, user_ids),
            InitStage::LimitCapabilities => special_options::limit_capabilities(config),
            InitStage::LoadCustomFilter => special_options::load_filter(config, &self.defaults, true)
                .and_then(|()| special_options::drop_admin(config, user_ids)),
            InitStage::AwaitStart => self.await_start(),
        }
    }

    /// Creates a session. Sets the close-on-exec flag on all descriptors except the standard
    /// streams.
    fn detach(&self) -> io::Result<()> {
        rustix::process::setsid()?;
        sys::restore_signals();
        let oom_score_adj = self.config.options().oom_score_adj;
        if self.defaults.is_protected || oom_score_adj != 0 {
            // The container must not inherit the daemon's protection from the out-of-memory killer.
            fs::write("/proc/self/oom_score_adj", oom_score_adj.to_string())?;
        }
        sys::close_on_exec();
        Ok(())
    }

    fn enter_root(&mut self) -> io::Result<()> {
        let label = self.config.options().root.mount_label.as_deref();
        let ShimConfig { files, files_dir, overlay, .. } = &self.config;
        // If the disk is full, the container starts with its files in memory.
        let stored = files_dir.as_ref().and_then(|dir| rootfs::sys::store_files(dir, files, label).ok());
        let files = stored.map_or_else(|| rootfs::sys::make_files(&overlay.target, files, label), Ok)?;
        let cgroups = rootfs::sys::open_cgroups(&self.config.groups, self.config.options().root.is_system_writable)?;
        self.detached = DetachedMounts { files, cgroups };
        rootfs::sys::enter_root(&self.config.overlay, label)
    }

    /// Mounts the filesystems and creates devices and directories. Clears the umask during these
    /// steps, so that the new files get exactly the planned modes.
    fn mount_filesystems(&self) -> io::Result<()> {
        rustix::process::umask(Mode::empty());
        let network_admin = self.config.capabilities.has("NET_ADMIN");
        let (groups, extras) = (&self.config.groups, &self.config.options().root);
        let options = RootOptions { read_only: self.config.read_only, network_admin, groups, extras };
        for step in rootfs::root_steps(&options) {
            let range = self.config.options().id_range();
            let step = range.into_iter().fold(step, |step, range| user_namespace::outer_step(range, step));
            let Err(error) = rootfs::sys::run_step(&step, &self.detached) else { continue };
            let recovered = if range.is_some() { user_namespace::recover(&step, error) } else { Err(error) };
            let warning = recovered.map_err(|e| io::Error::other(format!("{step}: {e}")))?;
            if let Some((warning, log)) = warning.zip(self.pipes[2].as_ref()) {
                rustix::io::write(log, warning.as_bytes())?;
            }
        }
        rustix::process::umask(Mode::from_raw_mode(0o022));
        Ok(())
    }

    fn create_volumes(&self) -> io::Result<()> {
        for path in &self.config.volumes {
            let created = rootfs::sys::make_volume(path, self.config.read_only);
            created.map_err(|e| io::Error::other(format!("{path}: {e}")))?;
        }
        Ok(())
    }

    fn find_user(&self, user_ids: &mut UserIds) -> io::Result<()> {
        let read = |path| rootfs::sys::read_text(path, USERS_MAX);
        let group = read("/etc/group")?;
        *user_ids = user::resolve(&self.config.user, &read("/etc/passwd")?, &group).map_err(io::Error::other)?;
        user::add_groups(user_ids, &self.config.options().user_groups, &group).map_err(io::Error::other)
    }

    fn prepare_streams(&self, user_ids: &UserIds) -> io::Result<()> {
        let terminal = self.config.terminal.then(|| self.open_terminal()).transpose()?;
        let fallback = match &terminal {
            Some(terminal) => terminal,
            None => &rootfs::sys::open_null()?,
        };
        let [stdin, stdout, stderr] = self.pipes.each_ref().map(|pipe| pipe.as_ref().unwrap_or(fallback));
        nix::unistd::dup2_stdin(stdin)?;
        nix::unistd::dup2_stdout(stdout)?;
        nix::unistd::dup2_stderr(stderr)?;
        let range = self.config.options().id_range();
        let owner = Some(Uid::from_raw(range.map_or(user_ids.uid, |range| range.outer(user_ids.uid))));
        // The capabilities of a confined root apply only to a file whose group it can name too.
        let group = range.filter(|_| terminal.is_none()).map(|range| Gid::from_raw(range.root));
        let mut own = self.pipes.iter().flatten().chain(&terminal);
        own.try_for_each(|stream| Ok(rustix::fs::fchown(stream, owner, group)?))
    }

    /// Opens a terminal for the program and sends the terminal to the shim. The terminal of the
    /// container's first program is also mounted at `/dev/console`.
    fn open_terminal(&self) -> io::Result<OwnedFd> {
        let (near, far) = rootfs::sys::open_terminal()?;
        sys::set_terminal_size(near.as_fd(), self.terminal_size)?;
        if self.container.is_none() {
            rootfs::sys::attach_console(far.as_fd())?;
            rustix::process::ioctl_tiocsctty(&far)?;
        }
        datagram::send(&self.status, &InitReport::Terminal.encode(), &[near.as_fd(), far.as_fd()], SendFlags::empty())?;
        Ok(far)
    }

    fn await_start(&self) -> io::Result<()> {
        rustix::io::write(&self.status, &InitReport::Ready.encode())?;
        self.await_shim()
    }

    /// Waits for the next datagram of the shim.
    fn await_shim(&self) -> io::Result<()> {
        let mut request = [0];
        match rustix::io::read(&self.status, &mut request)? {
            0 => Err(io::Error::other("the shim has ended")),
            _ => Ok(()),
        }
    }

    /// Executes the program. If this fails, reports the error and returns the exit code.
    fn execute(&self, user_ids: &UserIds) -> ExitCode {
        let (text, code) = self.try_execute(user_ids);
        self.report(text, Some(code))
    }

    /// Returns the variables of the program, unless one has a zero byte.
    fn environment(&self, user_ids: &UserIds) -> Option<Vec<CString>> {
        let mut env = self.config.env.clone();
        if !env.iter().any(|e| e.starts_with("HOME=")) {
            env.push(format!("HOME={}", user_ids.home));
        }
        c_strings(&env)
    }

    /// Tries to execute the program at each of its possible paths. If an attempt succeeds, this
    /// function does not return. Otherwise, it returns the error text and the exit code.
    fn try_execute(&self, user_ids: &UserIds) -> (String, i32) {
        let program = self.config.command.first().map_or("", String::as_str);
        let path = self.config.env.iter().find_map(|e| e.strip_prefix("PATH=")).unwrap_or("");
        let (Some(args), Some(env)) = (c_strings(&self.config.command), self.environment(user_ids)) else {
            return stages::exec_failure(program, libc::EINVAL, false);
        };
        let (candidates, mut worst) = (stages::candidates(program, path), libc::ENOENT);
        for name in candidates.iter().filter_map(|candidate| CString::new(candidate.as_str()).ok()) {
            let Err(e) = nix::unistd::execve(&name, &args, &env);
            // If a file exists but cannot be executed, return the error for this file instead of
            // "not found".
            if !matches!(e as i32, libc::ENOENT | libc::ENOTDIR) {
                worst = e as i32;
            }
        }
        let found = candidates.iter().any(|candidate| Path::new(candidate).is_file());
        stages::exec_failure(program, worst, found)
    }
}

fn c_strings(texts: &[String]) -> Option<Vec<CString>> {
    texts.iter().map(|t| CString::new(t.as_str()).ok()).collect()
}
