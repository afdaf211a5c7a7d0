//! `skep up` and `skep down`. `up` creates a whole swarm on this machine with one command, and
//! `down` removes it completely.
//!
//! A single node uses the network of the machine, like any daemon. Several nodes run in separate
//! network namespaces on one bridge, like separate machines. Each node has its own address, ports
//! and directories.
//!
//! - **Input and output**: The user gives the number of nodes. `up` starts the daemons in the
//!   background, creates a swarm from them, and deploys the service `hello`.
//! - **Owns** `up.json` in the data directory. `up` records each part in this file before it
//!   creates the part. So `down` finds everything, even if `up` was killed. `up` skips parts that
//!   already exist, so running it again completes an interrupted run.
//! - `down` asks each daemon to leave the swarm and to stop. Then it removes the rest itself, so it
//!   works without a running daemon. It keeps everything that existed before `up` ([`existing`]).
//!
//! [`plan`] chooses names, directories and addresses. [`namespace`] creates the network namespaces.
//! [`daemon`] starts and stops the processes. [`page`] checks that the service answers. [`steps`]
//! performs all steps in order.

pub(crate) mod daemon;
pub(crate) mod existing;
pub(crate) mod namespace;
mod page;
pub(crate) mod plan;
pub(crate) mod steps;
