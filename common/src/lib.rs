//! Small pieces that several crates need. These crates must not depend on each other, so the pieces
//! have their own crate.

pub mod address;
#[cfg(target_os = "linux")]
pub mod bpf;
mod container_id;
pub mod decimal;
pub mod delay;
pub mod disk;
pub mod duration;
pub mod firewall;
pub mod inner_port;
pub mod kept_volume;
pub mod kernel;
pub mod label;
pub mod mask;
pub mod name;
pub mod path;
pub mod project_volume;
pub mod reach;
pub mod request_path;
pub mod shell;
pub mod size;
pub mod sys;
pub mod task;
pub mod terminal;
pub mod text;
pub mod tls;
pub mod variable_mask;
pub mod web;

pub use container_id::ContainerId;
