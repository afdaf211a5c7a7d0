//! Says what is wrong in a cluster, why, and what to do: for the pages, `skep problems` and the notifications.
//!
//! [`rules`] finds the problems. It reads the cluster through a [`view`], which calls the public API as the user of
//! a [`client`]. [`summary`] has the state of a service, a task or a node, and [`words`] the texts for figures.

pub mod client;
pub mod rules;
pub mod summary;
pub mod view;
pub mod words;

pub use rules::{UNDELIVERED_ID, find_problems, list_problems};
