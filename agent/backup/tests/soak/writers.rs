//! The processes that write to the volume. Each is this test program again, with its own folder.
//!
//! A writer's standard input is a socket. The writer makes one change for each byte that it reads
//! there, and answers with a line that describes the change.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, thread};

use fastrand::Rng;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, set_parent_process_death_signal, waitpid};

use crate::bed::Running;
use crate::content::{Change, buffered, direct, extents, mapped};
use crate::names::names;

type Setup = fn(&Path, &mut Rng) -> Change;

const KINDS: [(&str, Setup); 5] =
    [("buffered", buffered), ("mapped", mapped), ("direct", direct), ("extents", extents), ("names", names)];
const FOLDER_VARIABLE: &str = "SKEP_SOAK_WRITER";
/// A failure shows this number of changes of each writer.
const HISTORY_LINES: usize = 30;
/// The test fails if one change takes longer.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(120);

/// Sleeps for a moment, so that the changes meet all steps of a capture.
pub(crate) fn dawdle(random: &mut Rng) {
    let longest = random.choice([1, 300, 3000]).unwrap();
    thread::sleep(Duration::from_micros(random.u64(..longest)));
}

/// Returns the file whose lock the direct writer holds until its asynchronous writes have completed.
fn flight_lock(volume: &Path) -> File {
    File::create(volume.with_file_name("lock")).unwrap()
}

/// Works as a writer until the test ends. Returns false at once in the test's own process.
pub(crate) fn serve(seed: u64) -> bool {
    let Some(folder) = env::var_os(FOLDER_VARIABLE).map(PathBuf::from) else { return false };
    set_parent_process_death_signal(Some(Signal::KILL)).unwrap();
    let index = KINDS.iter().position(|(name, _)| folder.ends_with(name)).unwrap();
    let mut random = Rng::with_seed(seed << 8 | index as u64);
    let lock = folder.ends_with("direct").then(|| flight_lock(folder.parent().unwrap()));
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned().unwrap());
    fs::create_dir(&folder).unwrap();
    let mut change = KINDS[index].1(&folder, &mut random);
    while socket.read_exact(&mut [0]).is_ok() {
        dawdle(&mut random);
        lock.iter().for_each(|lock| lock.lock().unwrap());
        let line = change(&mut random) + "\n";
        lock.iter().for_each(|lock| lock.unlock().unwrap());
        socket.write_all(line.as_bytes()).unwrap();
    }
    true
}

struct Writer {
    name: &'static str,
    process: Running,
    socket: BufReader<UnixStream>,
    /// The time of each order that has no answer yet.
    orders: VecDeque<String>,
    history: VecDeque<String>,
}

pub(crate) struct Writers {
    all: Vec<Writer>,
    flight_lock: File,
}

impl Writers {
    /// Starts the writers, and waits until they have created their files.
    pub(crate) fn start(volume: &Path) -> Self {
        let start = |(name, _)| {
            let (ours, theirs) = UnixStream::pair().unwrap();
            ours.set_read_timeout(Some(CHANGE_TIME_MAX)).unwrap();
            let mut command = Command::new(env::current_exe().unwrap());
            command.args([thread::current().name().unwrap(), "--nocapture"]).env(FOLDER_VARIABLE, volume.join(name));
            let process = Running(command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).spawn().unwrap());
            Writer { name, process, socket: BufReader::new(ours), orders: VecDeque::new(), history: VecDeque::new() }
        };
        let mut writers = Self { all: KINDS.map(start).into(), flight_lock: flight_lock(volume) };
        writers.order("at the start", || 1);
        writers.wait();
        writers
    }

    /// Orders `count()` changes from each writer.
    pub(crate) fn order(&mut self, time: &str, mut count: impl FnMut() -> usize) {
        for writer in &mut self.all {
            let count = count();
            writer.socket.get_ref().write_all(&vec![0; count]).unwrap();
            writer.orders.extend(vec![time.to_owned(); count]);
        }
    }

    /// Waits until all ordered changes are made.
    pub(crate) fn wait(&mut self) {
        for writer in &mut self.all {
            for time in writer.orders.drain(..) {
                let mut line = format!("{}, ordered {time}: ", writer.name);
                assert!(writer.socket.read_line(&mut line).unwrap() > 0, "the writer {} has ended", writer.name);
                writer.history.push_front(line);
            }
            writer.history.truncate(HISTORY_LINES);
        }
    }

    /// Stops the writers between any two system calls or stores. No asynchronous write is left running.
    pub(crate) fn stop(&self) {
        self.flight_lock.lock().unwrap();
        self.signal(Signal::STOP);
        for writer in &self.all {
            let (_, status) =
                waitpid(Some(Pid::from_child(&writer.process.0)), WaitOptions::UNTRACED).unwrap().unwrap();
            assert!(status.stopped(), "the writer {} has ended", writer.name);
        }
        self.flight_lock.unlock().unwrap();
    }

    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        self.all.iter().for_each(|writer| kill_process(Pid::from_child(&writer.process.0), signal).unwrap());
    }

    /// Returns the last changes of each writer.
    pub(crate) fn history(&mut self) -> String {
        self.wait();
        self.all.iter().flat_map(|writer| writer.history.iter().rev()).map(String::as_str).collect()
    }
}
