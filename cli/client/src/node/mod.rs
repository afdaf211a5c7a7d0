//! `skep node`: commands for the nodes of the swarm. The word `self` stands for the node of the
//! connected daemon.

mod command;
mod inspect;
mod list;
mod moving;
mod recover;
mod role;
mod update;

pub(crate) use command::{AvailabilityArg, NodeCommand, NodeRemoveFlags, run};
pub(crate) use inspect::{get as get_node, node_id};
pub(crate) use role::warn_about_two_managers;
pub(crate) use update::{RoleArg, pause, retire};
pub(crate) use update::{change_spec, until_tasks_follow};
