//! Runs the main loop of the shim, which reads the container's output, handles requests, and stores
//! the exit code.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::ExitCode;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use rustix::process::{WaitId, WaitIdOptions, waitid};

use super::datagram;
use super::exec::{ExecEvent, Execs};
use super::fork_server::ShimDefaults;
use super::log::ContainerLog;
use super::output::{OutputEvent, ProgramOutput};
use super::process::send;
use super::special_options::end_processes;
use super::state::now_ms;
use super::watchdog::WatchdogTimer;
use crate::cgroup;
use crate::container::ContainerExit;
use crate::disk::replace;
use crate::shim::protocol::{
    self, DATAGRAM_MAX, Failure, InitReport, ProcessId, ShimConfig, ShimReply, ShimState, file,
};
use crate::shim::sys;

mod requests;

use requests::ShimConnections;

/// The container's init process, and the shim's ends of the pipes to this process.
pub(super) struct InitProcess {
    pub(super) pid: u32,
    pub(super) pidfd: OwnedFd,
    /// Pipes for standard output and standard error. `None` if the program runs in a terminal.
    pub(super) outputs: [Option<OwnedFd>; 2],
    /// Pipe for standard input. `None` if the program has no standard input or runs in a terminal.
    pub(super) input: Option<OwnedFd>,
    /// Socket for the reports of the init process and for the start request.
    pub(super) status: OwnedFd,
}

/// State of the container.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Creating,
    Created,
    /// The start request was sent to the init process. The value is the index of the connection
    /// that waits for the reply.
    Starting(usize),
    Started,
}

pub(super) struct Shim {
    config: ShimConfig,
    /// Default values for the processes of exec programs.
    defaults: ShimDefaults,
    state: ShimState,
    phase: Phase,
    pidfd: OwnedFd,
    status: Option<OwnedFd>,
    outputs: [ProgramOutput; 2],
    /// Pipe to the standard input of the program. Clients that attach get a copy of this
    /// descriptor.
    input: Option<OwnedFd>,
    /// Both ends of the program's terminal. The shim keeps the program's end open. Otherwise, the
    /// output stream would end if the program temporarily closed its terminal.
    terminal: Vec<OwnedFd>,
    log: ContainerLog,
    connections: ShimConnections,
    /// The exec programs. `None` until a user starts the first exec program, so that the shims of
    /// most containers need less memory.
    execs: Option<Execs>,
    failure: Option<Failure>,
    buffer: Vec<u8>,
    watchdog: Option<WatchdogTimer>,
}

#[derive(Clone, Copy)]
enum EventSource {
    Init,
    Status,
    Output(usize, OutputEvent),
    LogForwarder,
    Listener,
    Connection(usize),
    Exec(ExecEvent),
    Watchdog,
}

impl Shim {
    pub(super) fn new(
        settings: (ShimConfig, ShimDefaults),
        child: InitProcess,
        ids: (ProcessId, ProcessId),
        sockets: (OwnedFd, OwnedFd),
    ) -> Self {
        let (config, mut defaults) = settings;
        let buffer = std::mem::take(&mut defaults.buffer);
        Self {
            log: ContainerLog::open(&config.log, &config.log_dir),
            config,
            defaults,
            state: ShimState { shim: ids.0, init: ids.1, started_ms: None, version: protocol::VERSION },
            phase: Phase::Creating,
            pidfd: child.pidfd,
            status: Some(child.status),
            outputs: child.outputs.map(ProgramOutput::new),
            input: child.input,
            terminal: Vec::new(),
            connections: ShimConnections::new(sockets.0, sockets.1),
            execs: None,
            failure: None,
            buffer,
            watchdog: None,
        }
    }

    /// Runs until the container has ended. A forked exec process also returns from this function if
    /// it cannot execute its program.
    pub(super) fn run(mut self) -> ExitCode {
        if self.write_state().is_err() || self.create_watchdog().is_err() {
            return self.abandon();
        }
        loop {
            let Ok(ready) = self.wait() else { return self.abandon() };
            for source in ready {
                match source {
                    EventSource::Init => return self.finish(),
                    EventSource::Status => self.read_status(),
                    EventSource::Output(index, OutputEvent::Source) => self.read_output(index),
                    EventSource::Output(index, OutputEvent::Clients) => self.outputs[index].serve_clients(),
                    EventSource::LogForwarder => self.log.serve_receiver(),
                    EventSource::Listener => self.connections.accept(),
                    EventSource::Connection(index) => {
                        if let Some(child) = self.receive_request(index) {
                            // This is the new process of an exec program. It must close the
                            // descriptors of the shim before it enters the container.
                            let (config, defaults, container) = self.into_settings();
                            return child.run(config, defaults, container);
                        }
                    }
                    EventSource::Exec(event) => self.handle_exec(event),
                    EventSource::Watchdog => self.check_watchdog(),
                }
            }
            if self.phase == Phase::Creating && self.connections.is_creator_gone() {
                // The daemon has exited during the creation of the container. Give up, because the
                // next daemon will not adopt an incomplete container.
                return self.abandon();
            }
        }
    }

    fn create_watchdog(&mut self) -> io::Result<()> {
        self.watchdog = self.config.watchdog.clone().map(WatchdogTimer::new).transpose()?;
        Ok(())
    }

    /// Closes all descriptors of the shim except the pidfd of the init process.
    fn into_settings(self) -> (ShimConfig, ShimDefaults, OwnedFd) {
        (self.config, self.defaults, self.pidfd)
    }

    fn wait(&self) -> io::Result<Vec<EventSource>> {
        let (sources, mut polled): (Vec<EventSource>, Vec<PollFd<'_>>) = self.sources().into_iter().unzip();
        let limit = self.log.time_left().and_then(|left| Timespec::try_from(left).ok());
        loop {
            match poll(&mut polled, limit.as_ref()) {
                Err(Errno::INTR) => {}
                Ok(0) => return Ok(vec![EventSource::LogForwarder]),
                other => break other.map(drop)?,
            }
        }
        let ready = sources.iter().zip(&polled).filter(|(_, p)| !p.revents().is_empty());
        Ok(ready.map(|(source, _)| *source).collect())
    }

    /// Returns all descriptors that the shim must poll. The status socket comes before the init
    /// process's pidfd. So if the init process reports an error and exits, the shim handles the
    /// error report first.
    fn sources(&self) -> Vec<(EventSource, PollFd<'_>)> {
        let mut all = Vec::with_capacity(8);
        all.extend(self.status.iter().map(|fd| (EventSource::Status, PollFd::new(fd, PollFlags::IN))));
        all.push((EventSource::Init, PollFd::new(&self.pidfd, PollFlags::IN)));
        for (index, output) in self.outputs.iter().enumerate() {
            let events = output.waiting_for(self.log.is_busy());
            all.extend(events.map(|(event, fd)| (EventSource::Output(index, event), fd)));
        }
        all.extend(self.log.waiting_for().map(|fd| (EventSource::LogForwarder, fd)));
        all.extend(
            self.watchdog
                .iter()
                .map(|watchdog| (EventSource::Watchdog, PollFd::from_borrowed_fd(watchdog.timer(), PollFlags::IN))),
        );
        all.extend(self.connections.waiting_for());
        all.extend(self.execs.iter().flat_map(Execs::waiting_for).map(|(event, fd)| (EventSource::Exec(event), fd)));
        all
    }

    /// Reads a report of the init process. If the socket closes without a report, the program has
    /// started, because a successful `execve` closes the socket.
    fn read_status(&mut self) {
        let Some(socket) = &self.status else { return };
        let mut message = [0; DATAGRAM_MAX];
        let received = datagram::receive(socket, &mut message, RecvFlags::DONTWAIT);
        let (length, descriptors) = received.unwrap_or_default();
        match InitReport::decode(&message[..length]) {
            Some(InitReport::Ready) => {
                // The daemon reads the state file as soon as it receives `Created`. This is safe,
                // because `run` has already written that file.
                self.phase = Phase::Created;
                self.reply(0, &ShimReply::Created);
            }
            Some(InitReport::Terminal) => self.use_terminal(descriptors),
            Some(InitReport::Failed(failure)) => self.failure = Some(failure),
            Some(InitReport::Program(_)) => {}
            None => {
                self.status = None;
                self.started();
            }
        }
    }

    fn use_terminal(&mut self, terminal: Vec<OwnedFd>) {
        match terminal.first().map(OwnedFd::try_clone).transpose() {
            Ok(source) => (self.outputs[0], self.terminal) = (ProgramOutput::new(source), terminal),
            Err(e) => self.failure = Some(Failure { text: format!("use the terminal: {e}"), code: None }),
        }
    }

    fn started(&mut self) {
        let Phase::Starting(index) = self.phase else { return };
        if self.failure.is_some() {
            return;
        }
        self.phase = Phase::Started;
        self.state.started_ms = Some(now_ms());
        let reply = match self.write_state() {
            Ok(()) => ShimReply::Done,
            Err(e) => ShimReply::Failed(Failure { text: format!("write the state file: {e}"), code: None }),
        };
        self.reply(index, &reply);
    }

    fn write_state(&self) -> io::Result<()> {
        replace(Path::new(file::STATE), &serde_json::to_vec(&self.state)?)
    }

    fn read_output(&mut self, index: usize) {
        if let Some(chunk) = self.outputs[index].read(&mut self.buffer) {
            self.log.write(index, chunk);
        }
    }

    fn handle_exec(&mut self, event: ExecEvent) {
        if let Some(execs) = &mut self.execs {
            execs.handle(event, &mut self.buffer, self.state.init.pid);
        }
    }

    fn check_watchdog(&mut self) {
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.check(self.pidfd.as_fd());
        }
    }

    fn reply(&self, index: usize, reply: &ShimReply) {
        if let Some(connection) = self.connections.get(index) {
            send(connection, reply);
        }
    }

    /// Handles the end of the init process: reads the remaining output, stores the exit code, and
    /// reports a failure to the daemon.
    fn finish(mut self) -> ExitCode {
        while self.status.is_some() && self.failure.is_none() {
            self.read_status();
        }
        let code = self.wait_exit_code();
        if let Some(execs) = self.execs.take() {
            execs.kill_all(&mut self.buffer, self.state.init.pid);
        }
        if self.phase == Phase::Creating && self.failure.is_none() {
            self.failure = Some(Failure { text: format!("the container's init ended with {code}"), code: None });
        }
        for (index, output) in self.outputs.iter_mut().enumerate() {
            output.finish(&mut self.buffer, |chunk| self.log.write(index, chunk));
        }
        self.log.finish();
        let recorded = self.record(code);
        if let Some(failure) = self.failure.take() {
            let index = if let Phase::Starting(index) = self.phase { index } else { 0 };
            self.reply(index, &ShimReply::Failed(failure));
        }
        if recorded.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn record(&self, code: i32) -> io::Result<()> {
        let failure = self.failure.as_ref();
        let exit = ContainerExit {
            code: failure.and_then(|f| f.code).unwrap_or(code),
            oom_killed: cgroup::oom_killed(&self.config.groups),
            at_ms: now_ms(),
            error: failure
                .map(|f| f.text.clone())
                .or_else(|| self.watchdog.as_ref().and_then(WatchdogTimer::stop_reason)),
        };
        replace(Path::new(file::EXIT), &serde_json::to_vec(&exit)?)
    }

    /// Waits for the init process, and kills the other processes of the container. Returns the exit
    /// code of the init process. If a signal ended the init process, returns 128 plus the signal
    /// number.
    fn wait_exit_code(&self) -> i32 {
        let status = waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED);
        end_processes(&self.config);
        let Ok(Some(status)) = status else { return 255 };
        status.exit_status().or_else(|| status.terminating_signal().map(|s| 128 + s)).unwrap_or(255)
    }

    /// Kills the container because the shim cannot continue. Does not write the exit file. The
    /// missing file tells the daemon that the shim has failed.
    fn abandon(self) -> ExitCode {
        let _ = sys::send_signal(self.pidfd.as_fd(), libc::SIGKILL);
        // The init process can end only after the shim has reaped all exec programs.
        while matches!(waitid(WaitId::All, WaitIdOptions::EXITED), Ok(_) | Err(Errno::INTR)) {}
        ExitCode::FAILURE
    }
}
