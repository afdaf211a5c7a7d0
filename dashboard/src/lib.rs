//! The web pages of a cluster.
//!
//! - **Input and output**: The dashboard turns requests of a browser into calls of the public gRPC
//!   API, with the token of its user. The managers decide what is allowed.
//! - **State**: Sessions and the latest replies are in memory. Without a leader, a page shows these
//!   replies with their age.
//! - **Live pages**: The server renders all HTML. A visible page requests itself again and again.
//!   A watch would miss changes that bypass Raft, such as the reason why a task waits.
//! - **Size**: Every list has a limit, and no page reads all tasks.
//!
//! A browser sends cookies to all ports of a host. So the cookie contains no token, and permits
//! neither changes nor logs nor terminals. These need a second key, which only the dashboard's
//! origin can read. The tab keeps its token, so it can log in again after a restart of the manager.
//!
//! [`server`] has the routes, [`session`] the logins, and [`issuer`] those at an OpenID provider.
//! The crate in `problems/` reads the cluster for [`pages`], and explains what is wrong.
//! [`findings`] shows that. [`actions`], [`logs`] and [`terminal`] do the rest.

mod actions;
mod assets;
mod chart;
mod colors;
mod diff;
mod drain;
mod findings;
mod html;
mod issuer;
mod layout;
mod logs;
mod pages;
mod past_chart;
mod recovery;
mod rollback;
mod server;
mod session;
mod terminal;

pub use server::{Dashboard, TokenCheck};
use skep_problems::{client, rules as problems, summary, view};
