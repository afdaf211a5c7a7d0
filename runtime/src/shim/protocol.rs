//! Defines the protocol between daemon and shim: configuration, messages and files.

use std::path::PathBuf;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use super::options::ShimOptions;
use crate::cgroup::ControlGroup;
use crate::container::{ExecSpec, StdinMode, StreamSelection, TerminalSize, command};
use crate::logs::LogConfig;
use crate::rootfs::OverlayDirs;
use crate::rootfs::mounts::FILES;
use crate::security::CapabilitySet;
use crate::watchdog::Watchdog;

/// Names of the files in the run directory of a container.
pub mod file {
    /// File with the process ids of the shim and the init process. The shim writes this file.
    pub const STATE: &str = "state";
    /// File with the exit code of the container. The shim writes this file. If the shim was killed,
    /// the daemon writes it.
    pub const EXIT: &str = "exit";
    /// Socket on which the shim receives requests.
    pub const SOCKET: &str = "shim.sock";
    /// File with the data that a restarted daemon needs to adopt the container. The daemon writes
    /// this file when it creates the container.
    pub const RECORD: &str = "record";
    /// File with the published ports. The daemon writes it at container start if any port number
    /// was chosen automatically.
    pub const PORTS: &str = "ports";
    /// Empty file that exists if the container got its stop signal from `skep halt`.
    pub const HALTED: &str = "halted";
}

/// Version of this protocol. Increase it whenever the format of a request changes. A shim runs as
/// long as its container, so the daemon may be newer or older than the shim. The requests `Start`
/// and `Signal` must never change, because the daemon sends them to shims of any version. All other
/// requests are sent only to shims with the daemon's version.
pub const VERSION: u32 = 1;

/// Process name of a shim.
pub(crate) const SHIM_NAME: &[u8] = b"skep:shim";

/// Configuration of a shim. The daemon sends it as the first message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimConfig {
    /// Directories of the root filesystem.
    pub overlay: OverlayDirs,
    /// Whether the root filesystem is read-only.
    pub read_only: bool,
    /// Directory of the log files.
    pub log_dir: PathBuf,
    /// Contents of the files that the runtime generates for the container, in the order of
    /// [`FILES`].
    pub files: [String; FILES.len()],
    /// Directory in which the generated files are stored. `None` keeps them in memory.
    #[serde(default)]
    pub files_dir: Option<PathBuf>,
    /// Program and arguments.
    pub command: Vec<String>,
    /// Environment, `NAME=value`.
    pub env: Vec<String>,
    /// User and group of the program, `user[:group]`. An empty string means root.
    pub user: String,
    /// Working directory.
    pub workdir: String,
    /// Mount points of the image's volumes.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// Hostname.
    pub hostname: String,
    /// Capabilities of the program.
    pub capabilities: CapabilitySet,
    /// Cgroups of the container. The shim creates them, and the init process joins them.
    pub groups: Vec<ControlGroup>,
    /// Whether the program runs in a terminal.
    pub terminal: bool,
    /// The standard input of the program.
    pub stdin: StdinMode,
    /// Where the output of the program is stored.
    pub log: LogConfig,
    /// Watchdog of the container, or `None`. The JSON name of this field must not change, because
    /// shims of earlier versions use this name.
    #[serde(default, rename = "tether")]
    pub watchdog: Option<WatchdogConfig>,
    /// Rarely used options. `None` if the container uses none of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<Box<ShimOptions>>,
}

impl ShimConfig {
    /// Returns the container's options, or the default options if it has none.
    #[must_use]
    pub fn options(&self) -> &ShimOptions {
        static PLAIN: LazyLock<ShimOptions> = LazyLock::new(ShimOptions::default);
        self.options.as_deref().unwrap_or_else(|| &PLAIN)
    }

    /// Returns whether the init process must wait for [`NETWORK_READY`]. A kernel parameter of the
    /// network can name an interface, or override a value that the daemon writes.
    pub(crate) fn waits_for_network(&self) -> bool {
        self.options().root.sysctls.iter().any(|(path, _)| path.starts_with("net/"))
    }
}

impl ShimConfig {
    /// Returns the configuration for an exec program in the same container.
    #[must_use]
    pub(crate) fn for_exec(mut self, spec: ExecSpec) -> Self {
        let term = [command::TERM.to_owned()];
        let term = term.iter().filter(|_| spec.terminal);
        self.env = command::merge_variables(term.chain(&self.env).chain(&spec.env));
        self.command = spec.command;
        self.terminal = spec.terminal;
        if let Some(user) = spec.user.filter(|user| !user.is_empty()) {
            self.user = user;
        }
        if let Some(workdir) = spec.workdir.filter(|workdir| !workdir.is_empty()) {
            self.workdir = command::absolute(&workdir);
        }
        if spec.privileged {
            self.capabilities = CapabilitySet::ALL;
        }
        self
    }
}

/// Configuration of a container's watchdog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchdogConfig {
    /// Path of the file with the time of the last refresh.
    pub path: PathBuf,
    /// Boot id of the machine. A refresh from an earlier boot is ignored.
    pub boot_id: String,
    /// Time limits of the watchdog. The JSON name of this field must not change, because shims of
    /// earlier versions use this name.
    #[serde(rename = "line")]
    pub watchdog: Watchdog,
    /// Signal that asks the program to stop.
    pub stop_signal: i32,
}

/// Identifies a process, even if the kernel later gives the same process id to another process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// Process id in the machine's pid namespace.
    pub pid: u32,
    /// Start time in clock ticks since boot. *Source:* proc(5), field 22 of `stat`.
    pub start_ticks: u64,
}

/// Contents of [`file::STATE`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimState {
    /// The shim process.
    pub shim: ProcessId,
    /// The container's init process.
    pub init: ProcessId,
    /// Start time of the program in Unix milliseconds, or `None` if it was not started.
    pub started_ms: Option<u64>,
    /// The protocol [`VERSION`] of the shim. The value is 0 for the oldest shims, which did not
    /// write this field.
    #[serde(default)]
    pub version: u32,
}

/// An error of the shim or the init process. The error text is shown to users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The error text, which is printed after the words "failed to". Exception: if the program
    /// could not be executed, the text is a complete message.
    pub text: String,
    /// If the program could not be executed, the exit code that a shell would report for this
    /// failure. `None` for other errors.
    pub code: Option<i32>,
}

/// A request from the daemon to the shim. Each request is one datagram and gets one [`ShimReply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShimRequest {
    /// Execute the program. The shim replies when the program runs or has failed to start.
    Start,
    /// Send a signal to the container's init process.
    Signal(i32),
    /// Connect a client to the program's streams. The request carries the write end of a pipe for
    /// each selected output stream. The reply carries a descriptor for writing to the program's
    /// standard input, if that stream exists and was selected.
    Attach(StreamSelection),
    /// Set the size of the program's terminal.
    Resize(TerminalSize),
    /// Hide further secrets in the log. The daemon has already sent them in [`pieces`].
    Hide,
    /// Start an exec program. The daemon has already sent the program's
    /// [`ExecSpec`](crate::container::ExecSpec) in [`pieces`]. The datagram carries one pipe end
    /// for each selected stream: the read end for standard input, and the write end for an output
    /// stream. The shim replies with [`ShimReply::Running`] and later with [`ShimReply::Ended`], or
    /// only with [`ShimReply::Failed`].
    Execute {
        /// The streams for which the datagram carries a pipe.
        streams: StreamSelection,
        /// Whether the program runs in a terminal. If so, the request carries no pipe for standard
        /// input, and the reply carries the terminal's descriptor.
        terminal: bool,
    },
}

/// A message from the shim to the daemon. Each message is one datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShimReply {
    /// The init process was created in its new namespaces. The value is its process id. The shim
    /// sends this message without a request.
    Cloned(u32),
    /// The container is created, and the only remaining step is `execve`. The shim sends this
    /// message without a request.
    Created,
    /// The request succeeded.
    Done,
    /// The request failed.
    Failed(Failure),
    /// The exec program runs and has this process id.
    Running(u32),
    /// The exec program has ended with this exit code.
    Ended(i32),
}

/// A message from a new process of the container to the shim. Each message is one datagram. A
/// successful start has no message. The shim assumes success if the connection closes without a
/// `Failed` message, because `execve` closes the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitReport {
    /// The process waits for the start request, which is the datagram [`START`].
    Ready,
    /// The datagram carries both ends of the program's terminal: first the shim's end, then the
    /// program's end.
    Terminal,
    /// The exec program will run in the process with this id.
    Program(u32),
    /// The program cannot be started.
    Failed(Failure),
}

/// The datagram with which the shim tells the init process to start the program.
pub const START: &[u8] = b"G";

/// Maximum number of bytes of a configuration in one datagram. A larger configuration is split into
/// several datagrams, because one large datagram would need a larger socket buffer. Including its
/// one-byte tag, a datagram has at most 32 KiB.
pub(crate) const PIECE_MAX: usize = 32 * 1024 - 1;

/// Maximum size of the [`ExecSpec`] of an exec program, in bytes. The kernel accepts at most 6
/// MiB of arguments and environment. *Source:* execve(2).
pub(crate) const SPEC_MAX: usize = 8 << 20;

/// The datagram that tells the shim that the container's directories exist. The daemon sends it
/// after the configuration.
pub(crate) const DIRECTORIES_READY: [u8; 1] = *b"R";

/// The datagram that tells the shim that the container's interfaces exist. The shim passes it on to
/// the init process. The daemon sends it only if [`ShimConfig::waits_for_network`].
pub(crate) const NETWORK_READY: [u8; 1] = *b"N";

/// Splits the serialized configuration into datagrams. The last datagram begins with `L`. All other
/// datagrams begin with `M`.
pub fn pieces(config: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let last = config.chunks(PIECE_MAX).len().saturating_sub(1);
    let tag = move |number| if number == last { b"L" } else { b"M" };
    config.chunks(PIECE_MAX).enumerate().map(move |(number, piece)| [tag(number), piece].concat())
}

/// Appends the content of a datagram to the configuration. Returns whether this was the last
/// datagram of the configuration. Returns `None` if the datagram is invalid.
#[must_use]
pub fn add_piece(config: &mut Vec<u8>, datagram: &[u8]) -> Option<bool> {
    let (tag, piece) = datagram.split_first().filter(|(tag, _)| matches!(tag, b'L' | b'M'))?;
    config.extend_from_slice(piece);
    Some(*tag == b'L')
}

/// Maximum length of a request or reply in bytes. This is enough for a reply with the longest
/// possible failure text.
pub const DATAGRAM_MAX: usize = 4096;

/// Maximum length of a failure text in bytes. A longer text is cut off at this length.
const TEXT_MAX: usize = 3500;

impl ShimRequest {
    /// Encodes the request as a datagram.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        match self {
            Self::Start => vec![b'S'],
            Self::Hide => vec![b'H'],
            Self::Signal(number) => [&b"K"[..], &number.to_le_bytes()].concat(),
            Self::Attach(streams) => vec![b'A', bits(streams, false)],
            Self::Resize(size) => [&b"W"[..], &size.rows.to_le_bytes(), &size.columns.to_le_bytes()].concat(),
            Self::Execute { streams, terminal } => vec![b'E', bits(streams, terminal)],
        }
    }

    /// Decodes a datagram. Returns `None` if this version does not know the request.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.split_first()? {
            (b'S', []) => Some(Self::Start),
            (b'H', []) => Some(Self::Hide),
            (b'K', number) => Some(Self::Signal(i32::from_le_bytes(number.try_into().ok()?))),
            (b'A', [bits]) => Some(Self::Attach(selection(*bits))),
            (b'W', [a, b, c, d]) => Some(Self::Resize(TerminalSize {
                rows: u16::from_le_bytes([*a, *b]),
                columns: u16::from_le_bytes([*c, *d]),
            })),
            (b'E', [bits]) => Some(Self::Execute { streams: selection(*bits), terminal: bits & TERMINAL_BIT != 0 }),
            _ => None,
        }
    }
}

const STDIN_BIT: u8 = 1;
const STDOUT_BIT: u8 = 2;
const STDERR_BIT: u8 = 4;
const TERMINAL_BIT: u8 = 8;

fn bits(streams: StreamSelection, terminal: bool) -> u8 {
    let StreamSelection { stdin, stdout, stderr } = streams;
    let all = [(stdin, STDIN_BIT), (stdout, STDOUT_BIT), (stderr, STDERR_BIT), (terminal, TERMINAL_BIT)];
    all.into_iter().filter(|(is_set, _)| *is_set).map(|(_, bit)| bit).sum()
}

fn selection(bits: u8) -> StreamSelection {
    let has = |bit| bits & bit != 0;
    StreamSelection { stdin: has(STDIN_BIT), stdout: has(STDOUT_BIT), stderr: has(STDERR_BIT) }
}

impl ShimReply {
    /// Encodes the reply as a datagram.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Cloned(pid) => [&b"P"[..], &pid.to_le_bytes()].concat(),
            Self::Created => vec![b'C'],
            Self::Done => vec![b'D'],
            Self::Failed(failure) => [&b"F"[..], &failure.encode()].concat(),
            Self::Running(pid) => [&b"R"[..], &pid.to_le_bytes()].concat(),
            Self::Ended(code) => [&b"X"[..], &code.to_le_bytes()].concat(),
        }
    }

    /// Decodes a datagram. Returns `None` if this version does not know the reply.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.split_first()? {
            (b'P', pid) => Some(Self::Cloned(u32::from_le_bytes(pid.try_into().ok()?))),
            (b'C', []) => Some(Self::Created),
            (b'D', []) => Some(Self::Done),
            (b'F', failure) => Some(Self::Failed(Failure::decode(failure)?)),
            (b'R', pid) => Some(Self::Running(u32::from_le_bytes(pid.try_into().ok()?))),
            (b'X', code) => Some(Self::Ended(i32::from_le_bytes(code.try_into().ok()?))),
            _ => None,
        }
    }
}

impl InitReport {
    /// Encodes the report as a datagram.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Ready => vec![b'R'],
            Self::Terminal => vec![b'T'],
            Self::Program(pid) => [&b"P"[..], &pid.to_le_bytes()].concat(),
            Self::Failed(failure) => [&b"F"[..], &failure.encode()].concat(),
        }
    }

    /// Decodes a datagram. Returns `None` if it is not a report.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.split_first()? {
            (b'R', []) => Some(Self::Ready),
            (b'T', []) => Some(Self::Terminal),
            (b'P', pid) => Some(Self::Program(u32::from_le_bytes(pid.try_into().ok()?))),
            (b'F', failure) => Some(Self::Failed(Failure::decode(failure)?)),
            _ => None,
        }
    }
}

impl Failure {
    /// Encodes the failure: the exit code or -1, then the text.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // The text may end in the middle of a character. The decoder replaces such an incomplete
        // character.
        let end = self.text.len().min(TEXT_MAX);
        [&self.code.unwrap_or(-1).to_le_bytes()[..], &self.text.as_bytes()[..end]].concat()
    }

    /// Decodes a failure. Returns `None` if the exit code is missing.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (code, text) = bytes.split_first_chunk::<4>()?;
        let code = i32::from_le_bytes(*code);
        Some(Self { text: String::from_utf8_lossy(text).into_owned(), code: (code >= 0).then_some(code) })
    }
}

/// Returns the start time from the text of `/proc/PID/stat`. The process name in this text may
/// contain spaces and parentheses.
#[must_use]
pub fn start_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(") ")?;
    after_name.split(' ').nth(19)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn encoded_shim_messages_can_be_decoded() {
        let streams = StreamSelection { stdin: true, stdout: false, stderr: true };
        for request in [
            ShimRequest::Start,
            ShimRequest::Hide,
            ShimRequest::Signal(15),
            ShimRequest::Attach(streams),
            ShimRequest::Resize(TerminalSize { rows: 24, columns: 300 }),
            ShimRequest::Execute { streams, terminal: false },
            ShimRequest::Execute { streams: StreamSelection::default(), terminal: true },
        ] {
            assert_eq!(ShimRequest::decode(&request.encode()), Some(request));
        }
        let failure = Failure { text: "exec \"x\": permission denied".to_owned(), code: Some(126) };
        let plain = Failure { text: "mount".to_owned(), code: None };
        for reply in [
            ShimReply::Cloned(7),
            ShimReply::Created,
            ShimReply::Done,
            ShimReply::Failed(failure.clone()),
            ShimReply::Failed(plain),
            ShimReply::Running(4711),
            ShimReply::Ended(137),
        ] {
            assert_eq!(ShimReply::decode(&reply.encode()), Some(reply));
        }
        for report in [InitReport::Ready, InitReport::Terminal, InitReport::Program(4711), InitReport::Failed(failure)]
        {
            assert_eq!(InitReport::decode(&report.encode()), Some(report));
        }
    }

    #[test]
    fn long_error_text_is_shortened() {
        let failure = Failure { text: "ä".repeat(DATAGRAM_MAX), code: None };
        assert!(ShimReply::Failed(failure).encode().len() <= DATAGRAM_MAX);
    }

    #[test]
    fn container_configuration_of_any_size_is_received_completely() {
        for size in [1, PIECE_MAX, PIECE_MAX + 1, 5 * PIECE_MAX] {
            let (config, mut received) = (vec![7; size], Vec::new());
            let ends: Vec<_> = pieces(&config).map(|piece| add_piece(&mut received, &piece)).collect();
            assert_eq!(received, config);
            assert_eq!(ends.iter().position(|end| *end == Some(true)), Some(ends.len() - 1));
        }
        assert_eq!((add_piece(&mut Vec::new(), b"S"), add_piece(&mut Vec::new(), b"")), (None, None));
    }

    #[test]
    fn state_file_of_an_old_shim_has_version_0() {
        let text = r#"{"shim":{"pid":1,"start_ticks":2},"init":{"pid":3,"start_ticks":4},"started_ms":null}"#;
        assert_eq!(serde_json::from_str::<ShimState>(text).unwrap().version, 0);
    }

    #[test]
    fn process_name_with_parentheses_does_not_break_the_parser() {
        let stat = "42 (a) b (c) S 1 42 42 0 -1 4194560 0 0 0 0 0 0 0 0 20 0 1 0 98765 0 0";
        assert_eq!(start_ticks(stat), Some(98765));
        assert_eq!(start_ticks("garbage"), None);
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_as_a_shim_message_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..50)) {
            let _ = ShimRequest::decode(&bytes);
            let _ = ShimReply::decode(&bytes);
            let _ = InitReport::decode(&bytes);
        }
    }
}
