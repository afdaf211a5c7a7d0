//! Finds the files of the virtual machine, or reports which one is missing.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::{NamedTempFile, TempPath};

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
    /// The kind of machine that the emulator imitates.
    pub(crate) board: &'static Board,
    emulator: Emulator,
}

/// A kind of machine.
pub(crate) struct Board {
    program: &'static str,
    /// Arguments of the emulator.
    pub(crate) arguments: &'static [&'static str],
    /// Name of the serial port in the kernel.
    pub(crate) console: &'static str,
}

const AMD64: Board =
    Board { program: "qemu-system-x86_64", arguments: &["-M", "q35", "-cpu", "max"], console: "ttyS0" };

/// The clock of this machine counts 2 ns for each instruction, so its programs see a quick processor. With a second
/// processor, it would need minutes to boot.
pub(crate) const AMD64_WITH_SLOW_CLOCK: Board =
    Board { arguments: &["-M", "q35", "-cpu", "max,-erms,-fsrm", "-icount", "shift=1", "-smp", "1"], ..AMD64 };

/// Needs less time of the host, for tests with several machines. The emulator copies memory byte by byte if the
/// processor offers `erms` or `fsrm`.
pub(crate) const AMD64_WITH_ONE_PROCESSOR: Board =
    Board { arguments: &["-M", "q35", "-cpu", "max,-erms,-fsrm", "-smp", "1"], ..AMD64 };

/// The processor of the Raspberry Pi 5. It supports 32-bit programs, and all sizes of pages.
const ARM64: Board =
    Board { program: "qemu-system-aarch64", arguments: &["-M", "virt", "-cpu", "cortex-a76"], console: "ttyAMA0" };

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
        Self::try_find("kernel").inspect_err(|missing| skip(missing)).ok()
    }

    /// Like [`Self::find`], with a kernel that can stack AppArmor profiles on `unconfined`.
    pub(crate) fn find_stacking() -> Option<Self> {
        Self::try_find("stacking").inspect_err(|missing| skip(&format!("{missing}, and {REMEDY}-stacking"))).ok()
    }

    /// Finds the files of an arm64 machine with this kernel. Missing files are reported as in
    /// [`Self::find`].
    pub(crate) fn find_arm64(kernel: &str) -> Option<Self> {
        let dir = target().join("vm/arm64");
        let found = Self::in_dir(&dir, kernel, dir.join("busybox-64/bin/busybox"), &ARM64);
        found.inspect_err(|missing| skip(&format!("{missing}: {REMEDY}-arm64"))).ok()
    }

    /// Returns a temporary copy of a disk image. A missing image is reported as in [`Self::find`].
    pub(crate) fn disk(&self, name: &str) -> Option<TempPath> {
        let image = self.dir.join(name).with_extension("img");
        if !image.exists() {
            skip(&format!("{name}: {REMEDY}-{name}"));
            return None;
        }
        let copy = NamedTempFile::new_in(&self.dir).expect("make a file").into_temp_path();
        // `cp` keeps the holes of the image.
        output_of(Command::new("cp").arg(image).arg(&copy));
        Some(copy)
    }

    /// Returns a folder that a script has prepared. A missing one is reported as in [`Self::find`].
    pub(crate) fn folder(&self, name: &str) -> Option<PathBuf> {
        let folder = self.dir.join(name);
        if !folder.exists() {
            skip(&format!("{name}: {REMEDY}-{name}"));
            return None;
        }
        Some(folder)
    }

    fn try_find(kernel: &str) -> Result<Self, String> {
        let busybox = ["/usr/bin/busybox", "/bin/busybox"].map(PathBuf::from).into_iter().find(|path| path.exists());
        let busybox = busybox.ok_or("busybox: install busybox-static")?;
        Self::in_dir(&target().join("vm"), kernel, busybox, &AMD64).map_err(|missing| format!("{missing}: {REMEDY}"))
    }

    fn in_dir(dir: &Path, kernel: &str, busybox: PathBuf, board: &'static Board) -> Result<Self, &'static str> {
        let boot = fs::read_dir(dir.join(kernel).join("boot")).map_err(|_| "a kernel")?;
        let is_kernel = |path: &PathBuf| path.file_name().is_some_and(|n| n.to_string_lossy().starts_with("vmlinuz"));
        Ok(Self {
            kernel: boot.flatten().map(|e| e.path()).find(is_kernel).ok_or("a kernel")?,
            modules: dir.join(kernel).join("lib/modules"),
            busybox,
            board,
            emulator: emulator(dir, board.program).ok_or(board.program)?,
            dir: dir.to_owned(),
        })
    }

    /// Returns a command that starts the emulator. The caller adds the arguments for the virtual
    /// machine.
    pub(crate) fn emulator(&self) -> Command {
        match &self.emulator {
            Emulator::Installed => Command::new(self.board.program),
            Emulator::Unpacked(tree) => {
                let mut command = Command::new(tree.join("usr/bin").join(self.board.program));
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
    let is_excused = env::var_os("SKEP_TEST_NO_VM").is_some();
    assert!(is_excused || env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs {missing}");
    eprintln!("SKIP: this test needs {missing}");
}

fn emulator(dir: &Path, program: &str) -> Option<Emulator> {
    let tree = dir.join("emulator");
    if tree.join("usr/bin").join(program).exists() {
        return Some(Emulator::Unpacked(tree));
    }
    let paths = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&paths).any(|dir| dir.join(program).exists()).then_some(Emulator::Installed)
}

/// Returns the build directory, into which `prepare` downloads its files.
fn target() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("target")
}

/// The beginnings of the names of the variables that cargo sets for a test.
const CARGO_VARIABLES: [&str; 3] = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"];

/// Returns a command that runs in the root of the repository, and may call cargo.
pub(crate) fn in_repository(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(env!("CARGO_MANIFEST_DIR"));
    // Build scripts watch the variables that cargo has set for this test, and would run again.
    for (name, _) in env::vars_os() {
        if CARGO_VARIABLES.iter().any(|start| name.as_encoded_bytes().starts_with(start.as_bytes())) {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command that must succeed, and returns its output without the last line break.
pub(crate) fn output_of(command: &mut Command) -> String {
    let output = command.output().expect("start a command");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
}

/// Returns a copy of a program without its symbols, which would fill the memory of the machine.
pub(crate) fn stripped(strip: &str, program: impl AsRef<OsStr>) -> TempPath {
    let copy = NamedTempFile::new().expect("make a file").into_temp_path();
    output_of(Command::new(strip).arg("-o").arg(&copy).arg(program));
    copy
}

/// Returns the binary under test. `tests/run --all` gives the path of a release build.
pub(crate) fn skep() -> TempPath {
    stripped("strip", env::var_os("SKEP_TEST_BINARY").unwrap_or(env!("CARGO_BIN_EXE_skep").into()))
}

/// Returns a small program for the image `skep/hello`. The emulator needs minutes to hash the whole binary on a busy host.
pub(crate) fn hello() -> TempPath {
    output_of(in_repository(cargo()).args(["build", "--locked", "--example", "hello"]));
    stripped("strip", Path::new(env!("CARGO_BIN_EXE_skep")).with_file_name("examples/hello"))
}

fn cargo() -> OsString {
    env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

/// Returns the binary of the runtime's container tests.
pub(crate) fn container_tests() -> PathBuf {
    test_program("containers", "runtime")
}

/// Builds a test program of the crate in `folder` if necessary, and returns the path of its binary. The
/// build selects the whole workspace, because selecting one crate would change the Cargo features
/// and recompile everything.
pub(crate) fn test_program(name: &str, folder: &str) -> PathBuf {
    let arguments = ["test", "--workspace", "--locked", "--test", name, "--no-run", "--message-format=json"];
    let messages = output_of(in_repository(cargo()).args(arguments));
    let mut built = messages.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let executable = built.find_map(|message| {
        // Select the test binary by its source path, because two crates can use the same name.
        let ours = message["target"]["src_path"].as_str()?.ends_with(&format!("{folder}/tests/{name}/main.rs"));
        message["executable"].as_str().filter(|_| ours).map(PathBuf::from)
    });
    executable.expect("cargo says where the test program is")
}
