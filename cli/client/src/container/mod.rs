//! The commands for the containers on this machine: `skep container`, and its short forms such as
//! `run`, `exec`, `ps` and `logs`. For containers in the whole swarm, see `skep service`.
//!
//! All these commands are clients of the daemon's Docker API. [`create`] translates the flags of
//! `run`. [`run`](mod@run) attaches the terminal to a container. [`life`] has the commands that
//! change containers. [`copy`] and [`files`] move files. The other modules show information about
//! containers.

mod command;
mod copy;
mod create;
mod exec;
mod files;
mod life;
mod list;
mod one_off;
mod port_forward;
mod ports;
mod run;
mod show;
mod stats;
mod task;

pub(crate) use command::{ContainerAction, ContainerCommand, act, inspect, run};
pub(crate) use list::{ContainersFlags, name, row as summary_row, run as list};
pub(crate) use one_off::OneOffFlags;
pub(crate) use port_forward::{PortForwardFlags, port_forward};
pub(crate) use show::seconds;
