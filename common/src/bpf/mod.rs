//! eBPF instructions and system calls. Skep uses eBPF programs for the device rules of cgroup v2
//! and for the network fast path. These programs are short, so they are written directly as eBPF
//! instructions. As a result, the build needs no eBPF compiler.

pub mod instruction;
pub mod sys;

pub use instruction::Instruction;
