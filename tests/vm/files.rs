//! Finds the files of the virtual machine, or reports which one is missing.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The command that downloads missing files.
const REMEDY: &str = "run tests/vm/prepare";

/// The files of a virtual machine, without the program under test.
pub(crate) struct VmFiles {
    /// Directory that contains the files and receives the machine's output.
    pub(crate) dir: PathBuf,
    /// The kernel.
    pub(crate) kernel: PathBuf,
    /// Directory with the kernel's modules.
    pub(crate) modules: PathBuf,
    /// A static busybox.
    pub(crate) busybox: PathBuf,
    emulator: Emulator,
}

enum Emulator {
    /// The emulator is installed on this machine.
    Installed,
    /// The emulator is only unpacked, with its own libraries and firmware in the same directory.
    Unpacked(PathBuf),
}

impl VmFiles {
    /// Finds the files. If a file is missing, prints SKIP with the file name, or panics if
    /// `SKEP_REQUIRE_ALL` is set.
    pub(crate) fn find() -> Option<Self> {
        Self::try_find().inspect_err(|missing| skip(missing)).ok()
    }

    /// Finds the disk image with firewalld. A missing image is reported as in [`Self::find`].
    pub(crate) fn firewalld(&self) -> Option<PathBuf> {
        let image = self.dir.join("firewalld.img");
        if image.exists() {
            return Some(image);
        }
        skip("firewalld: run tests/vm/prepare-firewalld");
        None
    }

    fn try_find() -> Result<Self, String> {
        let dir = target().join("vm");
        let busybox = ["/usr/bin/busybox", "/bin/busybox"].map(PathBuf::from).into_iter().find(|path| path.exists());
        let boot = fs::read_dir(dir.join("kernel/boot")).map_err(|_| format!("a kernel: {REMEDY}"))?;
        let is_kernel = |path: &PathBuf| path.file_name().is_some_and(|n| n.to_string_lossy().starts_with("vmlinuz"));
        Ok(Self {
            kernel: boot.flatten().map(|e| e.path()).find(is_kernel).ok_or(format!("a kernel: {REMEDY}"))?,
            modules: dir.join("kernel/lib/modules"),
            busybox: busybox.ok_or("busybox: install busybox-static")?,
            emulator: emulator(&dir).ok_or(format!("qemu-system-x86_64: {REMEDY}"))?,
            dir,
        })
    }

    /// Returns a command that starts the emulator. The caller adds the arguments for the virtual
    /// machine.
    pub(crate) fn emulator(&self) -> Command {
        match &self.emulator {
            Emulator::Installed => Command::new("qemu-system-x86_64"),
            Emulator::Unpacked(tree) => {
                let mut command = Command::new(tree.join("usr/bin/qemu-system-x86_64"));
                let libraries = ["usr/lib", "lib"].map(|dir| tree.join(dir).join("x86_64-linux-gnu"));
                command.env("LD_LIBRARY_PATH", env::join_paths(libraries).expect("the target's path has no colon"));
                for firmware in ["qemu", "seabios"] {
                    command.arg("-L").arg(tree.join("usr/share").join(firmware));
                }
                command
            }
        }
    }
}

fn skip(missing: &str) {
    assert!(env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs {missing}");
    eprintln!("SKIP: this test needs {missing}");
}

fn emulator(dir: &Path) -> Option<Emulator> {
    let tree = dir.join("emulator");
    if tree.join("usr/bin/qemu-system-x86_64").exists() {
        return Some(Emulator::Unpacked(tree));
    }
    let paths = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&paths).any(|dir| dir.join("qemu-system-x86_64").exists()).then_some(Emulator::Installed)
}

/// Returns the build directory, into which `prepare` downloads its files.
fn target() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("target")
}

/// Builds the runtime's container tests if necessary, and returns the path of their binary. The
/// build selects the whole workspace, because selecting one crate would change the Cargo features
/// and recompile everything.
pub(crate) fn container_tests() -> PathBuf {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(cargo);
    build.current_dir(env!("CARGO_MANIFEST_DIR"));
    // Build scripts watch the variables that cargo has set for this test, and would run again.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|start| name.as_encoded_bytes().starts_with(start.as_bytes())) {
            build.env_remove(name);
        }
    }
    build.args(["test", "--workspace", "--locked", "--test", "containers", "--no-run", "--message-format=json"]);
    let output = build.output().expect("run cargo");
    assert!(output.status.success(), "build the container tests: {}", String::from_utf8_lossy(&output.stderr));
    let messages = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut built = messages.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let executable = built.find_map(|message| {
        // Select the test binary by its source path, because the engine has one with the same name.
        let ours = message["target"]["src_path"].as_str()?.ends_with("runtime/tests/containers/main.rs");
        message["executable"].as_str().filter(|_| ours).map(PathBuf::from)
    });
    executable.expect("cargo says where the container tests are")
}
