//! The `skep` binary. On Linux, it contains the daemon, the command line, the shim of each container,
//! the keeper, the edge, and the web server of `skep/hello`. Elsewhere, it is only the client.

#[cfg(target_os = "linux")]
mod hello;
#[cfg_attr(target_os = "linux", path = "node.rs")]
#[cfg_attr(not(target_os = "linux"), path = "client.rs")]
mod program;

fn main() -> std::process::ExitCode {
    program::main()
}
