//! Finds out whether the machine uses AppArmor or SELinux, loads the default AppArmor profiles, and
//! changes the SELinux labels of files.

use std::fs;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use parking_lot::Mutex;
use rustix::fs::{CWD, Dir, FileType, Mode, OFlags, ResolveFlags, XattrFlags, fstat, getxattr, openat2, setxattr};
use rustix::io::Errno;

use super::apparmor::{ProfileNames, STACKING_PARAMETER};
use super::selinux::{self, SelinuxPolicy};
use crate::files::file::magic_path;

/// The extended attribute that contains the SELinux label of a file.
pub(crate) const LABEL_ATTRIBUTE: &str = "security.selinux";

/// The SELinux type that the daemon must have. With any other type, the policy forbids containers
/// to use the daemon's pipes and mounts.
const RUNTIME_TYPE: &str = "container_runtime_t";

/// Directories that are never relabeled, because that would break the machine.
const SYSTEM_DIRS: &str = "/ /bin /boot /dev /etc /home /lib /lib64 /media /mnt /opt /proc /root /run /sbin /srv /sys \
                           /tmp /usr /usr/bin /usr/lib /usr/lib64 /usr/local /usr/sbin /usr/share /var /var/lib /var/log";

/// Maximum directory depth for relabeling. Deeper files keep their labels.
const DEPTH_MAX: usize = 200;

/// Whether containers can get SELinux labels on this machine.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SelinuxSupport {
    /// The machine does not use SELinux.
    Absent,
    /// The machine uses SELinux, but containers could not run with labels. The text says why.
    Unusable(&'static str),
    /// Containers get the labels of this policy.
    Active(SelinuxPolicy),
}

/// The security modules of the machine's kernel.
#[derive(Debug)]
pub(crate) struct SecurityModules {
    /// The prefix for all paths. It is `/`, except in tests.
    root: PathBuf,
    pub(crate) has_apparmor: bool,
    pub(crate) profiles: ProfileNames,
    pub(crate) selinux: SelinuxSupport,
    /// The reason why the default AppArmor profiles could not be loaded. The daemon does not try
    /// again, because each attempt would delay the start of a container.
    load_failure: Mutex<Option<String>>,
}

impl SecurityModules {
    /// Reads the settings of the machine, and changes nothing.
    pub(crate) fn detect(root: &Path) -> Self {
        Self::with_prefix(root, "skep")
    }

    /// Like [`Self::detect`], with another beginning for the names of the AppArmor profiles.
    pub(crate) fn with_prefix(root: &Path, prefix: &str) -> Self {
        Self {
            root: root.to_owned(),
            has_apparmor: read(root, "sys/module/apparmor/parameters/enabled").starts_with('Y'),
            profiles: ProfileNames::new(prefix, root.join(STACKING_PARAMETER).exists()),
            selinux: detect_selinux(root),
            load_failure: Mutex::default(),
        }
    }

    /// Replaces the default AppArmor profiles if they are loaded, because they may be from another
    /// version. Running containers get the new rules at once.
    pub(crate) fn replace_loaded_profiles(&self) {
        if self.has_apparmor
            && self.has_default_profiles()
            && let Err(error) = self.load_default_profiles()
        {
            tracing::warn!(%error, "the loaded AppArmor profiles cannot be replaced, so they stay in use");
            *self.load_failure.lock() = Some(no_profile(&error.to_string()));
        }
    }

    /// Returns whether containers can use the default AppArmor profiles. Loads the profiles if they
    /// are missing, for example because an operator has removed all profiles.
    pub(crate) fn ensure_default_profiles(&self) -> bool {
        if !self.has_apparmor {
            return false;
        }
        // The first check needs no lock, so containers that start together do not wait for each other.
        if self.profiles.are_all_in(&self.loaded_profiles()) {
            return true;
        }
        let mut failure = self.load_failure.lock();
        if self.profiles.are_all_in(&self.loaded_profiles()) {
            return true;
        }
        if failure.is_none() {
            *failure = self.load_default_profiles().err().map(|error| no_profile(&error.to_string()));
            failure.iter().for_each(|warning| tracing::warn!("{warning}"));
        }
        failure.is_none() || self.has_default_profiles()
    }

    /// Removes the default AppArmor profiles from the kernel. No container may use them any more.
    pub(crate) fn unload_profiles(&self) {
        for name in self.profiles.all() {
            // The write fails without AppArmor, and if the profile was never loaded.
            let _ = fs::write(self.root.join("sys/kernel/security/apparmor/.remove"), name);
        }
    }

    fn has_default_profiles(&self) -> bool {
        self.profiles.are_usable_in(&self.loaded_profiles())
    }

    fn loaded_profiles(&self) -> String {
        read(&self.root, "sys/kernel/security/apparmor/profiles")
    }

    fn parser(&self) -> Option<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs = ["/usr/sbin", "/sbin"].map(PathBuf::from).into_iter().chain(std::env::split_paths(&path));
        let below_root = |dir: PathBuf| Some(self.root.join(dir.strip_prefix("/").ok()?).join("apparmor_parser"));
        dirs.filter_map(below_root).find(|program| program.exists())
    }

    fn load_default_profiles(&self) -> io::Result<()> {
        let mut command = Command::new(self.parser().ok_or_else(|| io::Error::other(NO_PARSER))?);
        command.args(["--replace", "--skip-cache"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut parser = command.spawn()?;
        // The write cannot block, because the profiles fit into the pipe. Ignore write errors: if
        // the parser exits early, its own error message is more useful.
        let _ = parser.stdin.take().map(|mut input| input.write_all(self.profiles.profiles().as_bytes()));
        let output = parser.wait_with_output()?;
        if output.status.success() {
            return Ok(());
        }
        let message = String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ");
        Err(io::Error::other(format!("apparmor_parser failed; correct this and restart the daemon: {message}")))
    }

    /// Returns a warning if the kernel has AppArmor or SELinux, but containers run without its
    /// protection.
    pub(crate) fn warning(&self) -> Option<String> {
        if let SelinuxSupport::Unusable(reason) = self.selinux {
            return Some(format!("containers on this node get no SELinux labels: {reason}"));
        }
        if !self.has_apparmor || self.has_default_profiles() {
            return None;
        }
        self.load_failure.lock().clone().or_else(|| self.parser().is_none().then(|| no_profile(NO_PARSER)))
    }
}

const NO_PARSER: &str = "apparmor_parser is missing; install the package apparmor and restart the daemon";

fn no_profile(reason: &str) -> String {
    format!("containers on this node get no default AppArmor profile: {reason}")
}

fn read(root: &Path, path: &str) -> String {
    fs::read_to_string(root.join(path)).unwrap_or_default()
}

fn detect_selinux(root: &Path) -> SelinuxSupport {
    if !root.join("sys/fs/selinux/enforce").exists() {
        return SelinuxSupport::Absent;
    }
    // Without a policy, the label of each process is the single word `kernel`.
    let own = read(root, "proc/self/attr/current");
    let Some(own_type) = own.split(':').nth(2) else { return SelinuxSupport::Absent };
    let config = read(root, "etc/selinux/config");
    let name = selinux::setting(&config, "SELINUXTYPE").unwrap_or("targeted");
    // The kernel refuses a label that its policy does not define.
    let is_known = |label: &str| fs::write(root.join("sys/fs/selinux/context"), label).is_ok();
    let policy = SelinuxPolicy::parse(&read(root, &format!("etc/selinux/{name}/contexts/lxc_contexts")));
    match policy.filter(|policy| is_known(&policy.process) && is_known(&policy.file)) {
        None => SelinuxSupport::Unusable(
            "the policy has no types for containers; install the package container-selinux and restart the daemon",
        ),
        Some(_) if own_type != RUNTIME_TYPE => SelinuxSupport::Unusable(
            "the daemon does not run as container_runtime_t; give its program the type container_runtime_exec_t and restart it",
        ),
        Some(policy) => SelinuxSupport::Active(policy),
    }
}

/// Sets the SELinux label of `path` recursively. If `subpath` is not empty, only that path below
/// `path` is relabeled. Does nothing if the label is already set, or if the filesystem cannot store
/// labels.
pub(crate) fn relabel(path: &Path, subpath: &str, label: &str) -> io::Result<()> {
    let mut top = openat2(CWD, path, HANDLE, Mode::empty(), ResolveFlags::empty())?;
    if !subpath.is_empty() {
        top = openat2(&top, subpath, HANDLE, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS)?;
    }
    let found = fs::metadata(magic_path(&top))?;
    let is_top = |dir: &&str| fs::metadata(dir).is_ok_and(|dir| (dir.dev(), dir.ino()) == (found.dev(), found.ino()));
    if let Some(dir) = SYSTEM_DIRS.split(' ').find(is_top) {
        return Err(io::Error::other(format!("the machine needs the labels of {dir}; mount a directory below it")));
    }
    match set_on_tree(&top, (LABEL_ATTRIBUTE, label)) {
        Err(Errno::OPNOTSUPP | Errno::ROFS) => Ok(()),
        other => Ok(other?),
    }
}

const HANDLE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// Sets an extended attribute on the directory `top` and everything below it. Does nothing if `top`
/// already has the value. This shortcut is safe because `top` is changed last: after an interrupted
/// call, `top` still has the old value.
fn set_on_tree(top: &OwnedFd, attribute: (&str, &str)) -> Result<(), Errno> {
    let mut value = [0; 1024];
    let length = getxattr(magic_path(top), attribute.0, &mut value[..]).unwrap_or(0);
    let stored = &value[..length];
    if stored.strip_suffix(b"\0").unwrap_or(stored) == attribute.1.as_bytes() {
        return Ok(());
    }
    set_below(top, attribute, 0)
}

/// Sets the attribute recursively. Opens each file once and then uses only its descriptor, because
/// another container can change the tree at the same time. Never follows symlinks and never enters
/// other mounts.
fn set_below(file: &OwnedFd, attribute: (&str, &str), depth: usize) -> Result<(), Errno> {
    if depth < DEPTH_MAX && FileType::from_raw_mode(fstat(file)?.st_mode) == FileType::Directory {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        for entry in Dir::new(openat2(file, ".", flags, Mode::empty(), ResolveFlags::empty())?)? {
            let entry = entry?;
            if matches!(entry.file_name().to_bytes(), b"." | b"..") {
                continue;
            }
            match openat2(file, entry.file_name(), HANDLE | OFlags::NOFOLLOW, Mode::empty(), ResolveFlags::NO_XDEV) {
                Err(Errno::NOENT | Errno::XDEV) => {}
                child => set_below(&child?, attribute, depth + 1)?,
            }
        }
    }
    setxattr(magic_path(file), attribute.0, attribute.1.as_bytes(), XattrFlags::empty())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::fs::symlink;

    use super::*;

    fn put(root: &Path, path: &str, text: &str) {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), text).unwrap();
    }

    #[test]
    fn selinux_support_requires_a_container_policy_and_a_daemon_label() {
        let dir = tempfile::tempdir().unwrap();
        let (root, warning) = (dir.path(), || SecurityModules::detect(dir.path()).warning());
        put(root, "sys/fs/selinux/enforce", "1");
        put(root, "proc/self/attr/current", "kernel\0");
        assert_eq!(detect_selinux(root), SelinuxSupport::Absent);
        put(root, "proc/self/attr/current", "u:r:unconfined_service_t:s0\0");
        assert!(warning().unwrap().contains("install the package container-selinux"));
        put(root, "etc/selinux/config", "SELINUX=enforcing\nSELINUXTYPE=mine\n");
        put(root, "etc/selinux/mine/contexts/lxc_contexts", "process = \"u:r:c_t:s0\"\nfile = \"u:o:f_t:s0\"\n");
        assert!(warning().unwrap().contains("container_runtime_exec_t"));
        put(root, "proc/self/attr/current", "u:r:container_runtime_t:s0\0");
        assert_matches!(detect_selinux(root), SelinuxSupport::Active(policy) if policy.process == "u:r:c_t:s0");
        assert_eq!(warning(), None);
    }

    #[test]
    fn machine_without_apparmor_parser_gets_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        put(dir.path(), "sys/module/apparmor/parameters/enabled", "Y\n");
        let modules = SecurityModules::detect(dir.path());
        assert!(modules.warning().unwrap().contains("install the package apparmor"));
        assert!(!modules.ensure_default_profiles());
        let loaded = "skep-default (enforce)\nskep-default-init (enforce)\n";
        put(dir.path(), "sys/kernel/security/apparmor/profiles", loaded);
        assert!(modules.ensure_default_profiles() && modules.warning().is_none());
    }

    #[test]
    fn relabeling_does_not_follow_symlinks() {
        if !rustix::process::geteuid().is_root() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
            return println!("SKIP: needs root");
        }
        let dir = tempfile::tempdir().unwrap();
        put(dir.path(), "volume/a/file", "");
        put(dir.path(), "outside/file", "");
        symlink("../outside", dir.path().join("volume/link")).unwrap();
        let top = rustix::fs::open(dir.path().join("volume"), HANDLE, Mode::empty()).unwrap();
        // Use a `trusted.*` attribute in place of an SELinux label, so that the test works on every
        // kernel.
        set_on_tree(&top, ("trusted.label", "new")).unwrap();
        let has = |path: &str| rustix::fs::lgetxattr(dir.path().join(path), "trusted.label", &mut [0; 8][..]).is_ok();
        assert!(["volume", "volume/a", "volume/a/file", "volume/link"].into_iter().all(has));
        assert!(!has("outside") && !has("outside/file"));
        relabel(&dir.path().join("volume"), "link", "label").unwrap_err();
    }

    #[test]
    fn relabeling_refuses_a_symlink_to_a_system_directory() {
        let dir = tempfile::tempdir().unwrap();
        symlink("/proc", dir.path().join("link")).unwrap();
        let error = relabel(&dir.path().join("link"), "", "label").unwrap_err().to_string();
        assert!(error.contains("needs the labels of /proc"), "{error}");
    }
}
