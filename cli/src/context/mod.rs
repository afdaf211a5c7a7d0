//! Contexts: the stored addresses and tokens of several swarms.
//!
//! *Files*: [`store`] has the file, [`choice`] decides which daemon and token a command uses, and
//! [`command`] is `skep context`.

mod choice;
mod command;
mod store;

pub(crate) use choice::{HostChoice, token};
pub(crate) use command::{ContextCommand, context_name, is_free_for, run, store_and_use};
