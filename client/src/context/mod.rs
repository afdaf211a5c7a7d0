//! Contexts: the stored addresses and tokens of several swarms.
//!
//! A context has one address of its own, and learns the other managers from each command. Its own
//! machine is used whenever it works, because images, the build cache and `self` belong to a machine.
//! Otherwise, one other manager takes over the commands about the swarm. A command about one machine,
//! such as `volume rm` or `swarm leave`, never moves, because it would change the wrong one.
//!
//! A manager is chosen for a connection, before that carries a request of the command. So no change is
//! repeated: a call whose connection breaks fails, and the next call chooses again.
//!
//! *Files*: [`store`] has the file, [`choice`] decides which context and token a command uses, and
//! [`command`] is `skep context`. [`managers`] has the rules for the learned addresses, [`probe`] finds
//! a manager that works, and [`failover`] gives its connections to the command.

mod choice;
mod command;
mod failover;
mod managers;
mod probe;
mod store;

pub(crate) use choice::{HostChoice, token};
pub(crate) use command::{ContextCommand, context_name, is_free_for, run, store_and_use};
pub(crate) use failover::{CommandScope, ManagerChoice, explain, forget_other_swarm, forget_swarm, learn};
