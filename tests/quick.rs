//! The tests that need no daemon and take only seconds. They share one program, because each
//! program must be compiled and linked.

mod cli;
#[path = "fuzz/src/seeds.rs"]
mod fuzz;
mod house;
