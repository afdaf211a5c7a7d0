//! Converts the merged tree of a project to the messages of the cluster's API.
//!
//! [`stack`] converts the whole project, and calls one file for each group of keys. All of them
//! read the tree through [`field`], which checks the types and refuses keys that nobody has read.
//! [`foreign`] lists the keys that a swarm cannot honour.
//!
//! Names and labels are those of `docker stack deploy`, so both programs see the same stacks. Rules
//! that hold for every service, such as the names of capabilities, are checked by the managers.

mod container;
mod dependencies;
mod deploy;
mod extension;
mod field;
mod foreign;
mod mounts;
mod networks;
mod objects;
mod ports;
mod privileges;
mod resources;
mod stack;
mod text;

pub(crate) use field::Field;
pub use stack::Stack;
