//! The web server inside the image `skep/hello`. Its page shows which task has answered, so that a
//! new user sees the load balancing.
//!
//! The image contains only this binary. So the server must not need any other file, library or
//! process. The server runs as PID 1 of its namespace, and the kernel applies no default signal
//! actions to PID 1. So the server handles SIGTERM itself.

mod page;
mod server;

pub(crate) use server::main;
