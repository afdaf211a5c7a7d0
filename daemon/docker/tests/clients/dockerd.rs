//! Starts Docker's own daemon, to check that the tests describe the behavior of Docker.

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Returns whether the tests run against the `dockerd` in the `PATH` instead of Skep.
pub(crate) fn is_wanted() -> bool {
    std::env::var_os("SKEP_TEST_DOCKERD").is_some()
}

/// A `dockerd` process without containers, configured like Skep in these tests.
pub(crate) struct Dockerd(Child);

impl Dockerd {
    pub(crate) fn start(root: &Path, socket: &Path) -> Self {
        // A private `/run` stops `dockerd` from connecting to the host's containerd.
        let script =
            "hostname test-machine && mount -t tmpfs tmpfs /run && mount --make-rshared / && exec dockerd \"$@\"";
        fs::write(root.join("daemon.json"), "{}").unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "sh", "-c", script, "dockerd", "--bip=10.97.0.1/24", "--label=zone=a"]);
        command.arg("--config-file").arg(root.join("daemon.json")).arg("--data-root").arg(root.join("data"));
        command.arg(format!("--host=unix://{}", socket.display())).arg("--shutdown-timeout=1");
        let mut daemon = Self(command.stderr(File::create(root.join("dockerd.log")).unwrap()).spawn().unwrap());
        let start = Instant::now();
        while UnixStream::connect(socket).is_err() {
            let is_starting = daemon.0.try_wait().unwrap().is_none() && start.elapsed() < Duration::from_secs(120);
            assert!(is_starting, "dockerd does not start: {}", fs::read_to_string(root.join("dockerd.log")).unwrap());
            std::thread::sleep(Duration::from_millis(50));
        }
        daemon
    }
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGTERM);
            let _ = self.0.wait();
        }
    }
}
