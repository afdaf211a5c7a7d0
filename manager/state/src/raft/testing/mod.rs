//! Raft members for the simulator, without threads, clocks, files or a network. These members use
//! the same [`LocalMember`](super::member::LocalMember) as the Raft thread, but their disk and
//! messages are in memory.

mod disk;
mod member;
#[cfg(test)]
mod tests;
mod torn_write;

pub use disk::{BitFlipOutcome, CrashPoint, MemoryDisk, TornWrite};
pub use member::{MemoryMember, RaftPacket, StopReason};
