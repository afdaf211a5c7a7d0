//! `skep config` and `skep secret`: commands for the named objects that managers store for users.
//!
//! Objects of all kinds have an id, a name, labels and timestamps. So all kinds share these
//! commands, and each function gets the [`ObjectKind`](skep_proto::model::ObjectKind) as a
//! parameter. The kind affects only the data that is stored by [`create`], and the output of
//! [`list`] and [`inspect`].
//!
//! *To add a kind*: Add its command to [`args`](crate::args), its type to
//! [`inspect`](crate::inspect), and the name of its arguments to
//! [`completion`](crate::completion). The compiler reports all other places that need a
//! change. A kind that is not created from a file needs its own flags for `create`.
//!
//! *Where to read next*: [`ObjectCommand`], then [`create`].

mod command;
mod create;
mod inspect;
mod list;
mod update;

pub(crate) use command::{ObjectCommand, get, get_all, help_for, run};
