//! The tests that need no daemon and take only seconds. They share one program, because each
//! program must be compiled and linked.
#![expect(clippy::unwrap_used, reason = "a test that cannot take its next step has failed")]

mod cli;
#[path = "fuzz/src/seeds.rs"]
mod fuzz;
mod house;
