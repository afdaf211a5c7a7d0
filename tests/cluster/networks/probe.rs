//! Sends requests from the network namespace of a container or machine. The sockets belong to the
//! test process, so a request needs no new process.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns};

use crate::support::{SOON, repeat_until};

/// Timeout for one attempt of a retried check. It is short, so that a lost packet does not delay
/// the next attempt.
const ATTEMPT_TIME_MAX: Duration = Duration::from_millis(300);

/// Timeout for a connection that must succeed. It is long enough for TCP to resend a lost SYN
/// twice. The test does not retry with a new connection. A new connection could reach another task,
/// and the test would then miss a stale route to a dead task.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(4);

/// Repeats a check until it succeeds. A failure message shows the last error.
#[track_caller]
pub(super) fn eventually<T>(what: &str, mut check: impl FnMut() -> Result<T>) -> T {
    let begun = Instant::now();
    repeat_until(what, SOON * 2, || {
        check().inspect_err(|error| assert!(begun.elapsed() < SOON, "waited for {what}: {error:#}")).ok()
    })
}

/// Runs `work` in a network namespace. Sockets and threads that it creates stay in this namespace.
pub(crate) fn inside<T: Send>(namespace: &Path, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let file = File::open(namespace).with_context(|| format!("open {}", namespace.display()))?;
    let enter = || {
        setns(&file, CloneFlags::CLONE_NEWNET)?;
        work()
    };
    thread::scope(|scope| scope.spawn(enter).join().unwrap())
}

/// Opens a connection. `limit` applies to this call, and to each later read and write.
pub(super) fn connect(target: (Ipv4Addr, u16), limit: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&target.into(), limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(limit))?;
    Ok(stream)
}

/// An answer of `skep hello`.
pub(super) struct Page {
    /// Name of the task that has answered.
    pub(super) task: String,
    /// Whether the server asks the client to close the connection.
    pub(super) is_last: bool,
}

/// Sends one HTTP request, and reads the answer. The connection stays open.
pub(super) fn request(mut stream: &TcpStream) -> io::Result<Page> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")?;
    let mut page = Page { task: String::new(), is_last: false };
    for line in BufReader::new(stream).lines() {
        match line?.split_once(':') {
            Some(("connection", value)) => page.is_last = value.trim() == "close",
            Some(("task", value)) => value.trim().clone_into(&mut page.task),
            Some(("requests", _)) => return Ok(page),
            _ => {}
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

/// Returns the name of the task that answers a new connection.
pub(super) fn ask(target: (Ipv4Addr, u16)) -> Result<String> {
    let page = connect(target, ANSWER_TIME_MAX).and_then(|stream| request(&stream));
    Ok(page.with_context(|| format!("ask {target:?}"))?.task)
}

/// Returns the IPv4 addresses of a name, from the name server of the container.
/// *Source:* RFC 1035, section 4.1.
pub(super) fn resolve(name: &str) -> Result<BTreeSet<Ipv4Addr>> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len())?);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    let (socket, mut answer) = (UdpSocket::bind("127.0.0.1:0")?, [0; 512]);
    socket.set_read_timeout(Some(ATTEMPT_TIME_MAX))?;
    socket.send_to(&query, "127.0.0.11:53")?;
    let length = socket.recv(&mut answer).with_context(|| format!("resolve {name}"))?;
    // Each record has 16 bytes: a name pointer (2), fixed fields (10), and the address (4).
    let records = answer[query.len()..length].as_chunks::<16>().0.iter().take(usize::from(answer[7]));
    Ok(records.map(|record| Ipv4Addr::new(record[12], record[13], record[14], record[15])).collect())
}

/// Sends a megabyte to an echo server, and checks the answer.
pub(super) fn echo_megabyte(target: (Ipv4Addr, u16)) -> Result<()> {
    let stream = connect(target, SOON)?;
    let sent: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
    let mut received = vec![0; sent.len()];
    thread::scope(|scope| {
        scope.spawn(|| (&stream).write_all(&sent));
        (&stream).read_exact(&mut received).with_context(|| format!("read the echo of {target:?}"))
    })?;
    ensure!(sent == received, "the echo of {target:?} differs");
    Ok(())
}
