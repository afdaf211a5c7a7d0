//! The web server of `skep/hello` as a program of its own. `tests/run` gives it to the daemons, which
//! would otherwise each copy and hash the whole debug binary.

#[path = "../../src/hello/mod.rs"]
mod hello;

fn main() -> std::process::ExitCode {
    hello::main()
}
