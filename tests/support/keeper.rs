//! Ends the daemon of a machine with or without its keeper. The managers count a machine as lost only
//! if both are silent.

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Machine, SOON, repeat_until};

impl Machine {
    /// Returns the process ids of the machine's keepers. There are two only during a handover.
    pub(crate) fn keepers(&self) -> Vec<Pid> {
        let is_keeper = |pid: &i32| {
            fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"skep:keeper\n")
                && fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|dir| dir == self.run_dir())
        };
        let all = fs::read_dir("/proc").expect("list processes").flatten();
        all.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_keeper).map(Pid::from_raw).collect()
    }

    /// Kills the daemon and the keeper, so the other nodes see a lost machine. Its containers
    /// continue to run.
    pub(crate) fn kill(&mut self) {
        // Freeze the keeper first, so that it does not report the end of the daemon.
        self.signal_keepers(Signal::SIGSTOP);
        self.kill_daemon();
        self.kill_keeper();
    }

    /// Kills the keeper of a machine without a daemon.
    pub(crate) fn kill_keeper(&self) {
        repeat_until("the keeper to end", SOON, || (self.signal_keepers(Signal::SIGKILL) == 0).then_some(()));
    }

    /// Sends a signal to all keepers of the machine, and returns their number.
    pub(crate) fn signal_keepers(&self, signal: Signal) -> usize {
        self.keepers().into_iter().filter(|pid| kill(*pid, signal).is_ok()).count()
    }
}
