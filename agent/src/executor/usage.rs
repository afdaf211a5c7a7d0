//! Measures a task for the autoscaler: the CPU time, the memory, and a custom metric that the task
//! serves over HTTP.
//!
//! The HTTP request is sent from inside the task's network namespace. So the request works with any
//! network of the task, and the port need not be published.
#![expect(clippy::disallowed_methods, reason = "driver: enters a network namespace in a thread of its own")]

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use skep_proto::model::TaskId;
use skep_proto::model::autoscale::parse_millis;
use skep_proto::model::moment::millis;
use skep_proto::pb;
use skep_runtime::Runtime;
use skep_runtime::container::ResourceUsage;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;

use super::container::container_id;
use crate::run::clock::uptime;

/// Time limit for the request to a task. The leader asks again after three seconds.
const REQUEST_TIME_MAX: Duration = Duration::from_millis(1_500);

/// Maximum size of a task's HTTP response in bytes. A longer response is an error.
const ANSWER_BYTES_MAX: u64 = 8 << 10;

/// Measures a task. Returns `None` if the task is not running.
pub(super) async fn measure(runtime: &Arc<Runtime>, probe: &pb::UsageProbe) -> Option<pb::TaskUsage> {
    let id = container_id(runtime, TaskId::from_bytes(&probe.task).ok()?);
    let pid = runtime.inspect(&id).ok()?.pid?;
    let namespace = File::open(format!("/proc/{pid}/ns/net"));
    // This call also guards against PID reuse. The call succeeds only if the task is still running,
    // which proves that the namespace opened above belongs to the task.
    let usage = runtime.usage(&id).await.ok()?;
    let mut measured = pb::TaskUsage {
        task: probe.task.clone(),
        uptime_ms: millis(uptime()),
        cpu_ns: usage.cpu_ns,
        memory_bytes: working_set(&usage),
        ..pb::TaskUsage::default()
    };
    if let Ok(port @ 1..) = u16::try_from(probe.metric_port) {
        let request = async { read_number(&fetch(namespace?, port, &probe.metric_path).await?) };
        match tokio::time::timeout(REQUEST_TIME_MAX, request).await {
            Ok(Ok(number)) => measured.metric_millis = Some(number),
            Ok(Err(error)) => measured.metric_error = error.to_string(),
            Err(_) => measured.metric_error = format!("no answer within {REQUEST_TIME_MAX:?}"),
        }
    }
    Some(measured)
}

/// Returns the memory of a container in bytes, without the page cache that the kernel can reclaim.
pub(super) fn working_set(usage: &ResourceUsage) -> u64 {
    let counter = |name: &str| usage.memory_stats.iter().find(|(key, _)| key == name).map(|(_, bytes)| *bytes);
    let cached = counter("total_inactive_file").or(counter("inactive_file")).unwrap_or(0);
    usage.memory_bytes.saturating_sub(cached)
}

/// Sends an HTTP request and returns the response. Uses HTTP/1.0, so that the server avoids chunked
/// encoding and closes the connection.
async fn fetch(namespace: File, port: u16, path: &str) -> io::Result<Vec<u8>> {
    let (sender, connected) = oneshot::channel();
    // Use a new thread for each attempt, because a pooled thread must not change its namespace.
    std::thread::Builder::new().name("metric".into()).spawn(move || {
        let connect = |()| TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), REQUEST_TIME_MAX);
        let _ = sender.send(setns(namespace, CloneFlags::CLONE_NEWNET).map_err(io::Error::from).and_then(connect));
    })?;
    let stream = connected.await.map_err(io::Error::other)??;
    stream.set_nonblocking(true)?;
    let mut stream = tokio::net::TcpStream::from_std(stream)?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
    Ok(answer)
}

/// Parses the number in an HTTP response, and returns it multiplied by 1000. Error messages never
/// quote the response, because it may contain another program's data. A task in the host network
/// can specify any port on the node, including another program's port.
fn read_number(answer: &[u8]) -> io::Result<u64> {
    let text = String::from_utf8_lossy(answer);
    let status = text.strip_prefix("HTTP/1.").and_then(|rest| rest.split_whitespace().nth(1)?.parse::<u16>().ok());
    let body = text.split_once("\r\n\r\n").map(|(_, body)| body).filter(|_| (answer.len() as u64) < ANSWER_BYTES_MAX);
    match status {
        None => Err(io::Error::other("the answer is not HTTP")),
        Some(200) => body
            .and_then(parse_millis)
            .ok_or_else(|| io::Error::other("the answer is not one number, or is negative or too large")),
        Some(status) => Err(io::Error::other(format!("the answer has the status {status}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_is_read_from_the_body_of_a_successful_response() {
        let read = |text: &str| read_number(text.as_bytes()).map_err(|error| error.to_string());
        assert_eq!(read("HTTP/1.1 200 OK\r\nServer: x\r\n\r\n12.5\n"), Ok(12_500));
        assert_eq!(read("HTTP/1.0 404 Not Found\r\n\r\n404"), Err("the answer has the status 404".to_owned()));
        assert_eq!(read("SSH-2.0"), Err("the answer is not HTTP".to_owned()));
        assert!(read("HTTP/1.0 200 OK\r\n\r\nqueue 3").is_err() && read("HTTP/1.0 200 OK").is_err());
    }
}
