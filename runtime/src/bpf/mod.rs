//! The instructions and system calls of eBPF. The device rules of cgroup v2 and the fast path of
//! networks are eBPF programs. These programs are so short that they are written as instructions,
//! and the build needs no compiler for eBPF.

pub mod instruction;
pub(crate) mod sys;

pub use instruction::Instruction;
