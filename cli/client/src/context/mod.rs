//! Contexts: the stored addresses and tokens of several swarms.
//!
//! A context has one address of its own, and learns the other managers from each command. Its own
//! machine is used whenever it works. Otherwise, another manager answers, but only for the swarm: its own
//! containers, volumes, bridges and images can be namesakes of those that the user means. So a command about
//! one machine never moves, and a command that can name both kinds checks what it has found.
//!
//! A manager is chosen for a connection, before that carries a request of the command. So no change is
//! repeated: a call whose connection breaks fails, and the next call chooses again.
//!
//! *Files*: [`store`] has the file, [`choice`] decides which context and token a command uses, and
//! [`command`] is `skep context`. [`managers`] has the rules for the learned addresses, [`probe`] finds
//! a manager that works, and [`failover`] gives its connections to the command. [`identity`] gets a token
//! for a rule without a secret, and [`browser`] lets a person do so.

mod browser;
mod choice;
mod command;
mod failover;
mod identity;
mod managers;
mod probe;
mod store;

pub(crate) use choice::{HostChoice, token};
pub(crate) use command::{ContextCommand, context_name, is_free_for, run, store_and_use};
pub(crate) use failover::{CommandScope, ManagerChoice, explain, forget_other_swarm, forget_swarm, learn};
pub(crate) use identity::{TokenLoginFlags, log_in};
pub(crate) use store::store_recovery_key;
