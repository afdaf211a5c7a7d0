//! The texts about a machine that was started from a copy of a node's disk. The leader, the machine
//! itself and the list of problems all use them.

/// The two ways out.
pub const COPY_CURE: &str = "to make the copy a node of its own, run `skep swarm leave --force` there, give it another \
                             hostname, and add it again; to let it replace the original, switch the original off, and \
                             restart the daemon of the copy";

/// Returns what is wrong. The arguments are the addresses of the two machines.
#[must_use]
pub fn copy_reason(original: &str, copy: &str) -> String {
    format!("the machine at {copy} has a copy of the disk of the node at {original}, so it starts no tasks")
}

/// Returns what is wrong, and what to do.
#[must_use]
pub fn copy_notice(original: &str, copy: &str) -> String {
    format!("{}; {COPY_CURE}", copy_reason(original, copy))
}
