//! The `route` commands, the flags that set routes, and the wait until the routes of a deploy work.

mod certificate;
mod command;
mod flags;
mod list;
mod logs;
mod pause;
pub(crate) mod wait;

pub(crate) use command::{RouteCommand, run};
pub(crate) use flags::{EdgeFlags, RouteEdits, read_routes};
