//! Gives the tests of every crate the same third-party packages, with the same features.
//!
//! Cargo enables only the features that the selected crates need, and builds a package again for
//! each set of them. This crate has no code. It depends on all packages of the workspace, and each
//! crate has it as a dev-dependency. So `cargo build`, `cargo test` and `cargo test -p` share their
//! builds. `tests/house` checks this.
