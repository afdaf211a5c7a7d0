//! Runs a virtual machine and reads its output.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use tempfile::NamedTempFile;

use crate::archive::Archive;
use crate::files::VmFiles;
use crate::modules;

/// Maximum time between two test results or status messages of the virtual machine. The slowest
/// test takes about a minute. Other output does not count, because a stuck kernel can repeat its
/// warnings for ever. The total time has no limit, because it depends on the load of the host.
const STEP_TIME_MAX: Duration = Duration::from_secs(300);

/// The emulation mode. It does not use KVM, because not every test host has KVM, and all hosts
/// should test the same virtual machine.
///
/// One thread emulates all processors. With one thread per processor, QEMU 7.2 can freeze when the
/// kernel patches its own code. For example, the kernel does this when the first CPU limit is set.
const ACCELERATOR: &str = "tcg,thread=single";

/// Memory of the virtual machine in MiB. During the boot, the memory must hold three copies of the
/// programs: in the archive, in the initramfs and in the final root filesystem.
const MEMORY_MIB: &str = "1024";

/// The kernel command line. `quiet` and `loglevel=1` suppress all kernel messages except panics,
/// because a message could appear in the middle of a test result. Without `no_timer_check`, the
/// kernel panics if a busy host delays its first timer interrupts.
const KERNEL_ARGUMENTS: &str = "quiet loglevel=1 panic=-1 no_timer_check cgroup_no_v1=all";

/// Prefixes of the output lines that show progress.
const TEST_RESULT: &str = "test ";
const STATUS_MESSAGE: &str = "vm: ";

/// Settings of one virtual machine.
pub(crate) struct Guest<'a> {
    /// Name of the file that receives the machine's output. Developers can read this file during
    /// the run.
    pub(crate) name: &'a str,
    /// The programs under test, each with its name in the machine.
    pub(crate) programs: &'a [(&'a str, &'a Path)],
    /// The shell script with the tests.
    pub(crate) script: &'a str,
    /// Image of a disk, which the machine changes.
    pub(crate) disk: Option<&'a Path>,
}

/// The output of the machine, line by line.
#[derive(Debug)]
pub(crate) struct Transcript(Vec<String>);

/// The emulator's process. It is killed when this value is dropped.
pub(crate) struct Emulator {
    process: Child,
    lines: Receiver<String>,
    /// The first root filesystem, which the emulator may not have read yet.
    _root: NamedTempFile,
}

impl Emulator {
    /// Waits until the machine has shut down, and returns its output.
    pub(crate) fn finish(mut self) -> Transcript {
        let transcript = collect(&self.lines);
        let status = self.process.wait().expect("wait for the emulator");
        assert!(status.success(), "the emulator ended with {status}: {transcript}");
        transcript
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts the virtual machine, waits until it has shut down, and returns its output.
pub(crate) fn run(files: &VmFiles, guest: &Guest<'_>) -> Transcript {
    start(files, guest, &[]).finish()
}

/// Starts the virtual machine. The emulator gets `arguments` after the usual ones.
pub(crate) fn start(files: &VmFiles, guest: &Guest<'_>, arguments: &[String]) -> Emulator {
    let root = NamedTempFile::new().expect("make a file");
    write_root(files, guest, root.reopen().expect("open the file")).expect("write the first root filesystem");
    let mut command = files.emulator();
    command.args(["-accel", ACCELERATOR, "-smp", "2", "-m", MEMORY_MIB]).args(files.board.arguments);
    command.args(["-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio"]);
    command.arg("-append").arg(format!("console={} {KERNEL_ARGUMENTS}", files.board.console));
    command.arg("-kernel").arg(&files.kernel).arg("-initrd").arg(root.path());
    if let Some(disk) = guest.disk {
        command.arg("-drive").arg(format!("file={},format=raw,if=virtio,cache=unsafe", disk.display()));
    }
    let record = File::create(files.dir.join(guest.name).with_extension("console")).expect("make the record");
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut process = command.spawn().expect("start the emulator");
    let lines = listen(process.stdout.take().expect("its output is a pipe"), record);
    Emulator { process, lines, _root: root }
}

fn write_root(files: &VmFiles, guest: &Guest<'_>, file: File) -> io::Result<()> {
    let mut root = Archive::begin(file)?;
    for directory in ["bin", "guest", "guest/apparmor", "modules"] {
        root.directory(directory)?;
    }
    root.copy("bin/busybox", &files.busybox)?;
    root.link("bin/sh", "busybox")?;
    for (name, program) in guest.programs {
        root.copy(&format!("bin/{name}"), program)?;
    }
    root.program("init", include_bytes!("guest/init"))?;
    root.program("guest/main", include_bytes!("guest/main"))?;
    root.program("guest/tests", guest.script.as_bytes())?;
    for file in std::fs::read_dir(files.dir.join("apparmor")).into_iter().flatten() {
        let file = file?;
        root.copy(&format!("guest/apparmor/{}", file.file_name().display()), &file.path())?;
    }
    for (number, module) in modules::in_order(&files.modules, modules::WANTED).iter().enumerate() {
        root.copy(&format!("modules/{number:03}"), module)?;
    }
    root.finish()
}

/// Returns the lines of the console, until the emulator ends. Also writes each line to the file
/// `record`, with a timestamp.
fn listen(console: impl io::Read + Send + 'static, mut record: File) -> Receiver<String> {
    let (begun, (sender, lines)) = (Instant::now(), mpsc::channel());
    thread::spawn(move || {
        for line in BufReader::new(console).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line).trim_end().to_owned();
            let _ = writeln!(record, "{:4} s  {line}", begun.elapsed().as_secs());
            let _ = sender.send(line);
        }
    });
    lines
}

fn shows_progress(line: &str) -> bool {
    line.starts_with(TEST_RESULT) || line.starts_with(STATUS_MESSAGE)
}

/// Collects all lines. Panics if the machine makes no progress for [`STEP_TIME_MAX`].
fn collect(lines: &Receiver<String>) -> Transcript {
    let (mut transcript, mut deadline) = (Transcript(Vec::new()), Instant::now() + STEP_TIME_MAX);
    while let Some(time_left) = deadline.checked_duration_since(Instant::now()) {
        match lines.recv_timeout(time_left) {
            Ok(line) => {
                if shows_progress(&line) {
                    deadline = Instant::now() + STEP_TIME_MAX;
                }
                transcript.0.push(line);
            }
            Err(RecvTimeoutError::Disconnected) => return transcript,
            Err(RecvTimeoutError::Timeout) => break,
        }
    }
    panic!("the machine has finished no test for {STEP_TIME_MAX:?}: {transcript}")
}

impl Transcript {
    /// Returns the status messages of the machine, which start with `vm: `.
    pub(crate) fn status_messages(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|line| line.strip_prefix(STATUS_MESSAGE))
    }

    /// Returns the names of the tests and whether they passed, from lines such as `test NAME ...
    /// ok`.
    pub(crate) fn results(&self) -> Vec<(&str, bool)> {
        let parse = |line| -> Option<(&str, bool)> {
            let (name, verdict) = str::strip_prefix(line, TEST_RESULT)?.split_once(" ... ")?;
            Some((name, verdict == "ok"))
        };
        self.0.iter().map(String::as_str).filter_map(parse).collect()
    }
}

impl std::fmt::Display for Transcript {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|line| write!(f, "\n  {line}"))
    }
}

#[test]
fn kernel_warnings_are_not_progress() {
    let lines = ["test first ... ok", "vm: up after 7 s", "[ 48.09] watchdog: BUG: soft lockup - CPU#1 stuck"];
    assert_eq!(lines.map(shows_progress), [true, true, false]);
}
