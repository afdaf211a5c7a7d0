//! Tells whether a program can react to its stop signal. The kernel drops a signal for the first process of a
//! container, unless that process catches it or waits for it. *Source:* pid_namespaces(7), proc_pid_status(5).

use std::fs;

use super::runtime::Runtime;
use crate::container::ContainerId;

impl Runtime {
    /// Returns whether the program of a container handles its stop signal. Ask after the signal: Node.js has
    /// a handler that only removes itself.
    #[must_use]
    pub fn handles_stop_signal(&self, id: &ContainerId) -> bool {
        let Ok(container) = self.registry.get(id) else { return false };
        let init = container.live_state.lock().init;
        init.is_some_and(|init| handles(init.pid, container.record.stop_signal))
    }

    /// Returns the number of the signal that stops a container.
    #[must_use]
    pub fn stop_signal(&self, id: &ContainerId) -> Option<i32> {
        self.registry.get(id).ok().map(|container| container.record.stop_signal)
    }
}

/// Returns whether a process catches, blocks or awaits a signal, or is about to take it.
pub(super) fn handles(pid: u32, signal: i32) -> bool {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let status = read("status");
    let fields = status.lines().filter_map(|line| line.split_once(':'));
    let masks = fields.filter(|(name, _)| ["SigCgt", "SigBlk", "ShdPnd"].contains(name)).map(|(_, mask)| mask);
    let mask = masks.filter_map(|text| u128::from_str_radix(text.trim(), 16).ok()).fold(0, |all, mask| all | mask);
    // An init process, such as tini, has its signals unblocked while it waits for them.
    (mask << 1 >> signal) & 1 == 1 || read("wchan").contains("sigtimedwait")
}
