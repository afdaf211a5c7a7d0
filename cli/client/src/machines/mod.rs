//! Installs, upgrades and removes Skep through SSH: `node add`, `swarm upgrade` and `node rm --uninstall`. `node reboot` restarts the machines.
//!
//! Only a reboot stores its progress. The other commands read the state of each machine and do what is missing, so
//! the same command continues after an interruption. They check every machine before they change one.
//!
//! A shell changes files and units. All other steps are calls to the machine's daemon. Tokens, keys and
//! passwords travel only in streams, and appear in no command line. The managers do not send binaries to the nodes, because
//! a daemon that does not start must be repaired from outside.
//!
//! **The binary** for a machine is the first that fits: a file from a flag, the running program,
//! `../libexec/skep/skep-linux-ARCH` beside it (checked against `SHA256SUMS`), or for `node add`
//! that of a manager. An upgrade keeps the replaced binary as `skep.previous`, and a package in
//! `/var/cache/skep`. It restores them if the new daemon does not start. Tasks that kept failing
//! before an upgrade do not count in the check of their node.
//!
//! *Files*: [`login`] runs the functions of `steps.sh` as root, through [`sudo`] if needed. [`files`] chooses
//! the binary or the package for a machine, and [`transfer`] copies it. [`nodes`] waits for nodes, [`swarm`]
//! finds their machines, [`addresses`] chooses their addresses, [`firewall`] opens their ports, [`connections`]
//! tests them, and [`namesakes`] compares their names. [`tour`] visits one machine after the other. [`add`],
//! [`upgrade`], [`reboot`] and [`uninstall`] are the commands.

pub(crate) mod add;
mod addresses;
mod connections;
mod files;
mod firewall;
mod login;
mod namesakes;
mod nodes;
pub(crate) mod reboot;
mod sudo;
mod swarm;
mod tour;
mod transfer;
pub(crate) mod uninstall;
pub(crate) mod upgrade;

pub(crate) use login::until_interrupted;
