//! Installs and upgrades Skep on machines, through SSH: `node add` and `swarm upgrade`.
//!
//! Both commands store no progress. They read the state of each machine and do what is missing, so
//! the same command continues after an interruption. Both check every machine before they change one.
//!
//! A shell changes files and units. All other steps are calls to the machine's daemon, so join tokens
//! and unlock keys appear in no command line. The managers do not send binaries to the nodes, because
//! a daemon that does not start must be repaired from outside.
//!
//! *Files*: [`login`] runs the functions of `steps.sh` as root. [`files`] chooses the binary or the
//! package for a machine. [`nodes`] waits for nodes, and [`connections`] tests their ports. [`add`]
//! and [`upgrade`] are the commands.

pub(crate) mod add;
mod connections;
mod files;
mod login;
mod nodes;
pub(crate) mod upgrade;
