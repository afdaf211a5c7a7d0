//! Runs exec programs. An exec program is a program that a user starts in a running container, for
//! example with `docker exec`.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::ExitCode;

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::RecvFlags;
use rustix::process::{
    DumpableBehavior, Pid, Resource, Rlimit, getrlimit, kill_process, set_dumpable_behavior, setrlimit,
};

use super::datagram;
use super::fork_server::ShimDefaults;
use super::init::Init;
use super::output::{OutputEvent, ProgramOutput, output_pipe};
use super::process::{failed, open_cgroups, send_with, status_pair};
use crate::cgroup;
use crate::container::{ExecSpec, StreamSelection};
use crate::shim::protocol::{DATAGRAM_MAX, Failure, InitReport, ShimConfig, ShimReply};
use crate::shim::sys::{self, Cloned};

/// Error text for a failed `clone`. The usual cause is that the container has reached its process
/// limit.
pub(super) const CREATE_PROCESS: &str = "create a process in the container";

/// Converts the error of a failed `clone` call. If the process limit was reached, the new error
/// explains this.
pub(super) fn explain(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::other("it has reached its limit on processes"),
        _ => error,
    }
}

/// Maximum number of exec programs that run in a container at the same time.
const EXECS_MAX: usize = 1_000;

/// Maximum number of descriptors that the shim needs for each exec program.
const DESCRIPTORS_EACH: u64 = 8;

/// Number of descriptors that the shim needs for everything except exec programs.
const DESCRIPTORS_OTHER: u64 = 512;

/// A request of the daemon to start an exec program.
pub(super) struct ExecRequest {
    /// The [`ExecSpec`] as JSON. The JSON is parsed only in the new process, to save memory in the
    /// shim.
    pub(super) spec: Vec<u8>,
    pub(super) streams: StreamSelection,
    pub(super) terminal: bool,
    /// Pipes for the streams that are selected in `streams`.
    pub(super) descriptors: Vec<OwnedFd>,
}

/// The result of the `clone` call that starts an exec program.
pub(super) enum Spawned {
    /// The calling process is the new process.
    Child(Box<ExecChild>),
    Shim(ShimExec),
}

/// The data that is needed by the new process of an exec program.
pub(super) struct ExecChild {
    spec: Vec<u8>,
    join_files: Vec<File>,
    pipes: [Option<OwnedFd>; 3],
    status: OwnedFd,
    open_files: Rlimit,
}

/// All exec programs of the container.
pub(super) struct Execs {
    /// The exec programs. When a program ends, its element becomes `None`, so that the other
    /// programs keep their indexes.
    all: Vec<Option<ShimExec>>,
    /// A descriptor that becomes readable when a child process of the shim has ended. The shim must
    /// reap every ended child, because zombie processes would prevent the container from ending.
    ended: SignalFd,
    /// Process ids and exit codes of reaped processes that are not matched to an exec program yet.
    unclaimed: Vec<(u32, i32)>,
    /// The limit on open files for exec programs. The shim itself has a higher limit.
    open_files: Rlimit,
    count_max: usize,
}

/// An event of an exec program. In each variant, the first number is the program's index. The
/// second number, if present, is the index of the output stream.
#[derive(Clone, Copy, Debug)]
pub(super) enum ExecEvent {
    ChildEnded,
    Status(usize),
    Disconnected(usize),
    Output(usize, usize, OutputEvent),
}

/// The state of one exec program, from the start request until the program exits.
pub(super) struct ShimExec {
    /// Connection to the daemon, which waits for the result of the program.
    connection: Option<OwnedFd>,
    /// Socket on which the helper and the program's process send reports. `None` as soon as the
    /// start has succeeded or failed.
    status: Option<OwnedFd>,
    /// Process id of the helper, which enters the container and then creates the process of the
    /// program. `None` after the helper has ended.
    helper: Option<u32>,
    /// Process id of the program.
    program: Option<u32>,
    exit_code: Option<i32>,
    failure: Option<Failure>,
    outputs: [ProgramOutput; 2],
    /// The pipe that carries the terminal's output to the client. The pipe is kept here only until
    /// the shim has received the terminal.
    client: Option<OwnedFd>,
    /// Both ends of the terminal. The shim keeps the program's end open. Otherwise, the output
    /// stream would end if the program temporarily closed its terminal.
    terminal: Vec<OwnedFd>,
}

impl Execs {
    /// Prepares the shim for exec programs.
    pub(super) fn new() -> io::Result<Self> {
        // Make new child processes start in the shim's own pid namespace. An earlier `setns` call
        // may have selected another container's pid namespace for the shim's children.
        setns(File::open("/proc/self/ns/pid")?, CloneFlags::CLONE_NEWPID)?;
        let mut signals = SigSet::empty();
        signals.add(Signal::SIGCHLD);
        signals.thread_block()?;
        let ended = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let open_files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: open_files.maximum, maximum: open_files.maximum })?;
        let places = open_files.maximum.unwrap_or(u64::MAX).saturating_sub(DESCRIPTORS_OTHER) / DESCRIPTORS_EACH;
        let count_max = usize::try_from(places).unwrap_or(usize::MAX).clamp(1, EXECS_MAX);
        Ok(Self { all: Vec::new(), ended, unclaimed: Vec::new(), open_files, count_max })
    }

    /// Creates the process that starts an exec program.
    pub(super) fn spawn(&self, request: ExecRequest, config: &ShimConfig, init: u32) -> Result<Spawned, Failure> {
        if self.all.iter().flatten().count() >= self.count_max {
            let text = format!("start the program: {} others already run in this container", self.count_max);
            return Err(Failure { text, code: None });
        }
        let cgroups = open_cgroups(&config.groups)?;
        let prepared = prepare(request, cgroups.join_files, self.open_files);
        let (child, mut exec) = prepared.map_err(failed("create the streams of the program"))?;
        let mut cloned = sys::clone_process(cgroups.unified.as_ref().map(AsFd::as_fd));
        if cloned.as_ref().is_err_and(|e| e.raw_os_error() == Some(libc::EBUSY)) {
            // The container has created nested cgroups and enabled controllers for them, so its top
            // cgroup accepts no processes. Start the program in the init process's cgroup instead.
            let group = cgroup::nested_group(&config.groups, init).map_err(failed("open the container's cgroup"))?;
            cloned = sys::clone_process(Some(group.as_fd()));
        }
        match cloned.map_err(|e| failed(CREATE_PROCESS)(explain(e)))? {
            Cloned::Child => Ok(Spawned::Child(Box::new(child))),
            Cloned::Parent(pid, _) => {
                exec.helper = Some(pid);
                Ok(Spawned::Shim(exec))
            }
        }
    }

    /// Adds a started program. The shim sends the results of the program to `connection`.
    pub(super) fn add(&mut self, mut exec: ShimExec, connection: Option<OwnedFd>) {
        exec.connection = connection;
        match self.all.iter_mut().find(|place| place.is_none()) {
            Some(place) => *place = Some(exec),
            None => self.all.push(Some(exec)),
        }
    }

    /// Returns the descriptors that the shim must wait for, and their events.
    pub(super) fn waiting_for(&self) -> impl Iterator<Item = (ExecEvent, PollFd<'_>)> {
        let all = self.all.iter().enumerate().filter_map(|(index, exec)| Some((index, exec.as_ref()?)));
        let events = all.flat_map(|(index, exec)| {
            let status = exec.status.iter().map(move |fd| (ExecEvent::Status(index), PollFd::new(fd, PollFlags::IN)));
            let connection = exec.connection.iter().filter(|_| exec.status.is_some());
            let connection =
                connection.map(move |fd| (ExecEvent::Disconnected(index), PollFd::new(fd, PollFlags::empty())));
            let outputs = exec.outputs.iter().enumerate().flat_map(move |(stream, output)| {
                output.waiting_for(false).map(move |(event, fd)| (ExecEvent::Output(index, stream, event), fd))
            });
            status.chain(connection).chain(outputs)
        });
        // `ChildEnded` comes last, so that the shim first reads the reports of the ended processes.
        events.chain([(ExecEvent::ChildEnded, PollFd::new(&self.ended, PollFlags::IN))])
    }

    /// Handles an event. `init` is the id of the container's init process, which this function must
    /// not reap.
    pub(super) fn handle(&mut self, event: ExecEvent, buffer: &mut [u8], init: u32) {
        let index = match event {
            ExecEvent::ChildEnded => return self.remove_ended(buffer, init),
            ExecEvent::Status(index) | ExecEvent::Disconnected(index) | ExecEvent::Output(index, ..) => index,
        };
        let Some(exec) = self.all.get_mut(index).and_then(Option::as_mut) else { return };
        match event {
            ExecEvent::Status(_) => {
                exec.read_status();
                let claimed = self.unclaimed.iter().find(|(pid, _)| exec.program == Some(*pid));
                exec.exit_code = exec.exit_code.or(claimed.map(|(_, code)| *code));
            }
            ExecEvent::Disconnected(_) => exec.check_connection(),
            ExecEvent::Output(_, stream, OutputEvent::Source) => drop(exec.outputs[stream].read(buffer)),
            ExecEvent::Output(_, stream, OutputEvent::Clients) => exec.outputs[stream].serve_clients(),
            ExecEvent::ChildEnded => {}
        }
        self.finish_ended(buffer);
    }

    fn remove_ended(&mut self, buffer: &mut [u8], init: u32) {
        while let Ok(Some(_)) = self.ended.read_signal() {}
        while let Some((pid, code)) = sys::take_ended_child(init) {
            let mut all = self.all.iter_mut().flatten();
            match all.find(|exec| exec.helper == Some(pid) || exec.program == Some(pid)) {
                Some(exec) if exec.helper == Some(pid) => exec.helper = None,
                Some(exec) => exec.exit_code = Some(code),
                None => self.unclaimed.push((pid, code)),
            }
        }
        self.finish_ended(buffer);
    }

    fn finish_ended(&mut self, buffer: &mut [u8]) {
        for place in &mut self.all {
            if let Some(exec) = place.take_if(|exec| exec.has_ended()) {
                exec.finish(buffer);
            }
        }
        if self.all.iter().flatten().all(|exec| exec.status.is_none()) {
            // The process ids of all exec programs are now known. So the remaining entries in
            // `unclaimed` belong to other processes, and can be dropped.
            self.unclaimed.clear();
        }
    }

    /// Kills all exec programs and waits until they have ended. If the container has its own pid
    /// namespace, the kernel has already killed these programs.
    pub(super) fn kill_all(mut self, buffer: &mut [u8], init: u32) {
        for exec in self.all.iter_mut().flatten() {
            exec.status = None;
            exec.kill();
        }
        loop {
            // Reap before the first wait, because processes that ended before this loop will not
            // cause a new event.
            self.remove_ended(buffer, init);
            if self.all.iter().all(Option::is_none) {
                return;
            }
            let _ = poll(&mut [PollFd::new(&self.ended, PollFlags::IN)], None);
        }
    }
}

/// Creates the descriptors of an exec program. Returns the data for the new process and the data
/// for the shim.
fn prepare(request: ExecRequest, join_files: Vec<File>, open_files: Rlimit) -> io::Result<(ExecChild, ShimExec)> {
    let ExecRequest { spec, streams, terminal, descriptors } = request;
    let mut descriptors = descriptors.into_iter();
    let mut next = |is_selected: bool| if is_selected { descriptors.next() } else { None };
    let (stdin, clients) = (next(streams.stdin), [next(streams.stdout), next(streams.stderr)]);
    let (near, far) = status_pair()?;
    let mut exec = ShimExec {
        connection: None,
        status: Some(near),
        helper: None,
        program: None,
        exit_code: None,
        failure: None,
        outputs: [ProgramOutput::new(None), ProgramOutput::new(None)],
        client: None,
        terminal: Vec::new(),
    };
    let mut child = ExecChild { spec, join_files, pipes: [stdin, None, None], status: far, open_files };
    if terminal {
        [exec.client, _] = clients;
        return Ok((child, exec));
    }
    for (stream, client) in clients.into_iter().enumerate() {
        let Some(client) = client else { continue };
        let (source, program_end) = output_pipe()?;
        exec.outputs[stream] = ProgramOutput::new(Some(source));
        exec.outputs[stream].attach(client)?;
        child.pipes[stream + 1] = Some(program_end);
    }
    Ok((child, exec))
}

impl ShimExec {
    fn read_status(&mut self) {
        let Some(status) = &self.status else { return };
        let mut message = [0; DATAGRAM_MAX];
        let (length, descriptors) = match datagram::receive(status, &mut message, RecvFlags::DONTWAIT) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return,
            received => received.unwrap_or_default(),
        };
        match InitReport::decode(&message[..length]) {
            // Accept `Terminal` only before `Program`. Later messages come from a process that the
            // container can see, so the shim does not trust them and accepts only `Failed`.
            Some(InitReport::Terminal) if self.program.is_none() => self.use_terminal(descriptors),
            Some(InitReport::Program(pid)) if self.program.is_none() => self.program = Some(pid),
            Some(InitReport::Failed(failure)) => self.failure = Some(failure),
            None if length == 0 => {
                self.status = None;
                self.report_start();
            }
            _ => {}
        }
    }

    fn use_terminal(&mut self, terminal: Vec<OwnedFd>) {
        let mut output = ProgramOutput::new(terminal.first().and_then(|near| near.try_clone().ok()));
        let _ = self.client.take().map(|client| output.attach(client));
        (self.outputs[0], self.terminal) = (output, terminal);
    }

    fn report_start(&mut self) {
        if let (Some(pid), None, Some(connection)) = (self.program, &self.failure, &self.connection) {
            let terminal: Vec<_> = self.terminal.first().map(AsFd::as_fd).into_iter().collect();
            send_with(connection, &ShimReply::Running(pid), &terminal);
        }
    }

    /// Kills the program if the daemon disconnects before the program has started.
    fn check_connection(&mut self) {
        let Some(connection) = &self.connection else { return };
        let received = datagram::receive(connection, &mut [0], RecvFlags::DONTWAIT);
        if !received.is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
            self.connection = None;
            self.kill();
        }
    }

    fn kill(&self) {
        // Skip processes that were already reaped, because their ids may have been reused.
        let program = self.program.filter(|_| self.exit_code.is_none());
        let pids = self.helper.into_iter().chain(program).filter_map(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        for pid in pids {
            let _ = kill_process(pid, rustix::process::Signal::KILL);
        }
    }

    fn has_ended(&self) -> bool {
        self.status.is_none() && self.helper.is_none() && (self.program.is_none() || self.exit_code.is_some())
    }

    /// Sends the remaining output to the clients, and sends the result to the daemon.
    fn finish(mut self, buffer: &mut [u8]) {
        self.outputs.iter_mut().for_each(|output| output.finish(buffer, |_| {}));
        let killed = || Failure { text: "start the program: its process was killed".to_owned(), code: None };
        let result = match (self.failure.take(), self.exit_code) {
            (None, Some(code)) => ShimReply::Ended(code),
            (failure, _) => ShimReply::Failed(failure.unwrap_or_else(killed)),
        };
        if let Some(connection) = &self.connection {
            send_with(connection, &result, &[]);
        }
    }
}

impl ExecChild {
    /// Enters the container and starts the program. `container` is the pidfd of the container's
    /// init process.
    pub(super) fn run(self, config: ShimConfig, defaults: ShimDefaults, container: OwnedFd) -> ExitCode {
        let Self { spec, join_files, pipes, status, open_files } = self;
        let init = Init::new(config, defaults, join_files, pipes, status);
        let mut init = Box::new(Init { container: Some(container), ..init });
        // Unblock SIGCHLD: the shim blocks this signal, and the new process inherits the signal
        // mask.
        sys::reset_signals();
        let restricted =
            set_dumpable_behavior(DumpableBehavior::NotDumpable).and_then(|()| setrlimit(Resource::Nofile, open_files));
        let spec = restricted.map_err(io::Error::from).and_then(|()| Ok(serde_json::from_slice::<ExecSpec>(&spec)?));
        match spec {
            Ok(spec) => {
                init.terminal_size = spec.terminal_size;
                init.config = init.config.for_exec(spec);
                init.run_in_container()
            }
            Err(e) => init.report(format!("read the description of the program: {e}"), None),
        }
    }
}
