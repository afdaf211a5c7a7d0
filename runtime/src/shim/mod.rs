//! Contains the shim, a small process that creates and supervises one container. The shim continues
//! to run when the daemon ends.
//!
//! **Processes.** The shim clones the container's init process, writes the container's output to
//! log files, waits until the container ends, and stores the exit code. The fork server forks each
//! shim at the daemon's request. The fork server is a single-threaded process of our own binary
//! (`skep shim`) without an async runtime. The daemon does not fork the shims itself, because the
//! daemon has many threads and a large address space. Executing the binary again for each shim
//! would double the time to create a container, and the shims would share less memory.
//!
//! **Configuration.** The daemon sends the [`protocol::ShimConfig`] as the first message on the
//! connection. The shim then creates the cgroups, and waits for [`protocol::DIRECTORIES_READY`].
//! The daemon attaches the network while the init process sets up the root filesystem. But an init
//! process that must write kernel parameters of the network waits for the interfaces first.
//!
//! **Files.** The shim writes these files to the run directory of the container, so that a
//! restarted daemon can read the files (`state.rs`):
//! - `state` contains the process id and start time of the shim and of the init process. The shim
//!   writes this file again when the program starts.
//! - `exit` contains the exit code of the program. The shim creates this file atomically, just
//!   before the shim ends.
//! - `shim.sock` is the socket for requests ([`protocol`]). The daemon that started the shim does
//!   not need this socket, because it is already connected through a socket pair.
//!
//! **How to find a shim.** The shim is the parent of the container's first process. The name of the
//! shim process is `skep:shim`, and its working directory is the run directory of the container.
//!
//! **Start.** [`stages`] lists the steps of the init process, in order and with reasons. The init
//! process runs these steps in advance, and then waits for the start request. So the start is fast:
//! after the request, the init process only has to call `execve`.
//!
//! **Streams.** The shim reads the program's output, writes it to the container log, and copies it
//! to each attached client. To receive the output, a client gives the shim the write end of a pipe.
//! If a client reads slowly, the program blocks, as in Docker. Standard input does not pass through
//! the shim: a client writes directly to the program's pipe or terminal.
//!
//! **Exec programs** (`docker exec`) need two processes. The first process is the helper. The
//! helper is not in the container's pid namespace, so the container cannot see it. The helper runs
//! the relevant steps of the init process ([`stages::InitStage::applies_to_exec`]), and so gets the
//! same restrictions. Then the helper creates the second process, which is visible in the container
//! and executes the program. The shim is the parent of both processes. So exec programs continue
//! without the daemon and end with their container.
//!
//! **Versions.** Shims keep running when the daemon is replaced by another version. The file
//! `state` contains the shim's protocol version ([`protocol::VERSION`]). Starting, signalling and
//! removing a container work with every shim version. The daemon refuses all other requests if the
//! shim's version differs from its own.
//!
//! **Crash.**
//! - If the daemon ends before the container is created, the shim notices that its socket is closed
//!   and kills the init process.
//! - If the daemon ends later, the container continues, and the shim still writes its output to the
//!   log files.
//! - If the fork server is killed, existing shims continue. The daemon starts a new fork server for
//!   the next container.
//! - If the shim is killed, the kernel sends SIGKILL to the init process (parent death signal). The
//!   daemon also kills the init process, because a program that has changed its user no longer gets
//!   the parent death signal.
//!
//! **Why is the daemon not the parent of the containers?** All containers would stop when the
//! daemon exits. **Why not one shim for many containers?** A crash of that shim would stop all its
//! containers.
//!
//! **Options.** [`options`] defines rarely used options. The steps for an option run only if the
//! container uses the option, so other containers start faster.
//!
//! To learn more, read [`stages`] first, then [`protocol`].
//!
//! The files are best read in the order in which their code runs. `fork_server.rs` comes first,
//! then `process.rs` with the start of the shim. After the clone of the init process, the shim runs
//! `supervise.rs`, and the init process runs `init.rs`. The shim uses `output.rs` for the output
//! streams, `log.rs` for the log, and `exec.rs` for programs that `docker exec` starts.
//! `special_options.rs` contains the steps that only containers with special options need.

pub mod datagram;
mod exec;
mod fork_server;
pub(crate) mod hold_guard;
mod init;
mod log;
pub mod options;
mod output;
mod process;
pub mod protocol;
pub(crate) mod signal_test;
mod special_options;
pub mod stages;
pub(crate) mod state;
mod supervise;
pub mod sys;
pub mod sysctl;
pub(crate) mod user_namespace;
mod watchdog;

pub use process::main;
