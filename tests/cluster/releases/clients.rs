//! Clients that write and read notes through each node. They never repeat a request.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sched::{CloneFlags, setns};

use super::Edition;
use crate::support::CommandResult;
use crate::support::swarm::Swarm;

/// Pause of each client between two requests.
const PAUSE: Duration = Duration::from_millis(100);

/// A request fails after this time. It allows for a busy machine, but not for a wait until a lost
/// daemon returns.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(7);

#[derive(Default)]
struct Record {
    is_over: AtomicBool,
    requests: AtomicU64,
    failures: Mutex<Vec<String>>,
    acknowledged: Mutex<BTreeSet<u64>>,
}

pub(super) struct Clients {
    namespace: PathBuf,
    nodes: Vec<SocketAddr>,
    record: Arc<Record>,
    threads: Mutex<Vec<JoinHandle<u64>>>,
}

/// Returns the head and the body of a successful answer.
fn request(node: SocketAddr, line: &str, body: &str) -> Result<(String, String)> {
    let mut stream = TcpStream::connect_timeout(&node, ANSWER_TIME_MAX)?;
    stream.set_read_timeout(Some(ANSWER_TIME_MAX))?;
    stream.write_all(
        format!("{line} HTTP/1.0\r\nHost: notes\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes(),
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    ensure!(head.starts_with("HTTP/1.1 20") && body.ends_with('\n'), "the answer is {:?}", answer.lines().next());
    Ok((head.to_owned(), body.to_owned()))
}

fn spawn_in<T: Send + 'static>(namespace: &Path, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let file = File::open(namespace).unwrap();
    thread::spawn(move || {
        setns(&file, CloneFlags::CLONE_NEWNET).unwrap();
        work()
    })
}

/// Sends requests until the test is over. Returns the number of notes that it has sent.
fn use_application(node: SocketAddr, record: &Record) -> u64 {
    let mut notes = 0;
    while !record.is_over.load(Relaxed) {
        for (line, body) in [("POST /notes", "two words"), ("GET /notes", "")] {
            let number = record.requests.fetch_add(1, Relaxed);
            let answer = request(node, line, body);
            let json = answer.as_ref().ok().and_then(|(_, text)| text.parse::<serde_json::Value>().ok());
            record.acknowledged.lock().unwrap().extend(json.and_then(|it| it["id"].as_u64()));
            if let Err(error) = answer {
                record.failures.lock().unwrap().push(format!("request {number}, {line} at {node}: {error}"));
            }
            thread::sleep(PAUSE);
        }
        notes += 1;
    }
    notes
}

impl Clients {
    /// Starts one client for each node.
    pub(super) fn start(swarm: &Swarm) -> Self {
        let namespace = swarm.network.namespace();
        let nodes: Vec<_> =
            swarm.machines.iter().map(|it| SocketAddr::new(it.address.parse().unwrap(), 8080)).collect();
        let record = Arc::new(Record::default());
        let mut threads = Vec::new();
        for &node in &nodes {
            let record = Arc::clone(&record);
            threads.push(spawn_in(&namespace, move || use_application(node, &record)));
        }
        Self { namespace, nodes, record, threads: Mutex::new(threads) }
    }

    pub(super) fn requests(&self) -> u64 {
        self.record.requests.load(Relaxed)
    }

    /// Returns the ids of the notes that the application has stored so far.
    pub(super) fn acknowledged(&self) -> BTreeSet<u64> {
        self.record.acknowledged.lock().unwrap().clone()
    }

    pub(super) fn failures(&self) -> Vec<String> {
        self.record.failures.lock().unwrap().clone()
    }

    /// Stops the clients, and returns the number of notes that they have sent.
    pub(super) fn stop(&self) -> u64 {
        self.record.is_over.store(true, Relaxed);
        self.threads.lock().unwrap().drain(..).map(|thread| thread.join().unwrap()).sum()
    }

    fn get(&self, node: SocketAddr, line: &'static str) -> (String, String) {
        spawn_in(&self.namespace, move || request(node, line, "")).join().unwrap().unwrap()
    }

    /// Checks that every node leads to this code with this secret, without a wait.
    pub(super) fn check_edition(&self, Edition { version, key }: Edition) {
        let sign = format!("echo {version} | openssl dgst -sha256 -hmac key-{key} -r");
        let signature = CommandResult::of(Command::new("sh").args(["-c", &sign]).output().unwrap()).ok();
        for &node in &self.nodes {
            let (head, body) = self.get(node, "GET /version");
            assert_eq!(body.trim(), version.to_string());
            assert!(head.contains(&signature[..64]), "the answer is not signed with key {key}");
        }
    }

    /// Returns the numbers of notes and of counted words in the database.
    pub(super) fn totals(&self) -> [u64; 2] {
        let totals: serde_json::Value = serde_json::from_str(&self.get(self.nodes[0], "GET /notes").1).unwrap();
        ["notes", "words"].map(|name| totals[name].as_u64().unwrap())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.record.is_over.store(true, Relaxed);
    }
}
