//! Visitors who load a page and its hashed script, and write, through all nodes in turn. A crawler asks for
//! a URL that always fails. Nobody repeats a request.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};

use crate::support::swarm::Swarm;
use crate::support::{SOON, wait_for};

/// The pause between two page loads.
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Default)]
struct VisitRecord {
    /// The version of each page, and the status of its script.
    loads: Vec<(String, u16)>,
    /// How often each request has got each status.
    statuses: BTreeMap<(&'static str, u16), usize>,
}

pub(crate) struct Visitors {
    record: Arc<Mutex<VisitRecord>>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// Returns the status, or 0, and the first word of the body.
fn request(node: &str, host: &str, line: &str) -> (u16, String) {
    let mut answer = String::new();
    let _ = TcpStream::connect((node, 80)).and_then(|mut stream| {
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(format!("{line} HTTP/1.0\r\nHost: {host}\r\nContent-Length: 0\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut answer)
    });
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).and_then(|word| word.parse().ok());
    (status.unwrap_or(0), body.split_whitespace().next().unwrap_or_default().to_owned())
}

impl Visitors {
    /// Starts the visitors of a route without TLS, and waits for their first pages.
    pub(crate) fn start(swarm: &Swarm, host: &'static str) -> Self {
        let namespace = File::open(swarm.network.namespace()).unwrap();
        let nodes: Vec<String> = swarm.machines.iter().map(|machine| machine.address.clone()).collect();
        let mut visitors = Self { record: Arc::default(), is_over: Arc::default(), thread: None };
        let (record, is_over) = (Arc::clone(&visitors.record), Arc::clone(&visitors.is_over));
        visitors.thread = Some(thread::spawn(move || {
            setns(&namespace, CloneFlags::CLONE_NEWNET).unwrap();
            for turn in (0_usize..).take_while(|_| !is_over.load(Relaxed)) {
                let send = |step: usize, line: &str| request(&nodes[(turn + step) % nodes.len()], host, line);
                let (status, version) = send(0, "GET /version");
                let load =
                    (status == 200).then(|| (version.clone(), send(turn % 2, &format!("GET /script-{version}")).0));
                let mut statuses = vec![("GET /version", status), ("POST /notes", send(1, "POST /notes").0)];
                if turn % 3 == 0 {
                    statuses.push(("GET /broken", send(2, "GET /broken").0));
                }
                let mut record = record.lock().unwrap();
                record.loads.extend(load);
                statuses.into_iter().for_each(|key| *record.statuses.entry(key).or_default() += 1);
                drop(record);
                thread::sleep(PAUSE);
            }
        }));
        visitors.await_pages();
        visitors
    }

    /// Waits until some more pages have loaded.
    pub(crate) fn await_pages(&self) {
        let loads = || self.record.lock().unwrap().loads.len();
        let wanted = loads() + 10;
        wait_for("some pages", SOON, || (loads() >= wanted).then_some(()));
    }

    /// Returns how often a request has got a status.
    pub(crate) fn count(&self, request: &'static str, status: u16) -> usize {
        self.record.lock().unwrap().statuses.get(&(request, status)).copied().unwrap_or(0)
    }

    /// Checks that the versions have alternated, and that no script was missing while its version served.
    /// Only the last page of a version may lose its script.
    #[track_caller]
    pub(crate) fn check_scripts(&self) {
        let loads = self.record.lock().unwrap().loads.clone();
        assert!(loads.chunk_by(|a, b| a.0 == b.0).count() > 2, "two versions have never served together");
        let serves_later = |place: usize| loads[place + 1..].iter().any(|(version, _)| *version == loads[place].0);
        let broken = Vec::from_iter((0..loads.len()).filter(|place| loads[*place].1 != 200 && serves_later(*place)));
        assert!(broken.is_empty(), "the loads {broken:?} are broken: {loads:?}");
    }
}

impl Drop for Visitors {
    fn drop(&mut self) {
        self.is_over.store(true, Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}
