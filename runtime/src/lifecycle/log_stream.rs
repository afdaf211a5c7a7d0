//! Sends the log of a container to a reader.

use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use skep_common::task::blocking;
use tokio::sync::mpsc;

use super::end;
use super::registry::Container;
use crate::logs::file::LogReader;
use crate::logs::{LogLine, LogQuery};
use crate::shim::state::now_ms;

/// Maximum number of lines that are kept in memory for a slow reader. Later lines stay in the log
/// files until the reader needs them.
const LINES_MAX: usize = 256;

/// Polling interval for new lines. Users do not notice such a short delay, and each poll needs only
/// a few system calls.
const PAUSE: Duration = Duration::from_millis(50);

/// Sends the log of a container to the returned receiver. If `query.follow` is set, the stream ends
/// when the container ends.
pub(crate) fn logs(container: Arc<Container>, query: LogQuery) -> mpsc::Receiver<LogLine> {
    let dir = container.dirs.logs(&container.record.spec);
    read_logs(dir, query, async move { drop(end::wait_for_exit(&container).await) })
}

/// Starts an async task that sends the log in `dir` to the returned receiver. If `query.follow` is
/// set, the task runs until the future `ended` completes. Otherwise, it stops after the last
/// existing line. Dropping the receiver also stops the task. The lines arrive oldest first. Must be
/// called on a tokio runtime.
pub fn read_logs(
    dir: PathBuf,
    query: LogQuery,
    ended: impl Future<Output = ()> + Send + 'static,
) -> mpsc::Receiver<LogLine> {
    let (sender, receiver) = mpsc::channel(LINES_MAX);
    tokio::spawn(async move { read(dir, query, pin!(ended), &sender).await });
    receiver
}

async fn read(
    dir: PathBuf,
    query: LogQuery,
    mut ended: Pin<&mut (impl Future<Output = ()> + Send)>,
    sender: &mpsc::Sender<LogLine>,
) {
    let mut reader = blocking(move || LogReader::open(&dir, query)).await;
    let mut has_ended = false;
    loop {
        // First check whether the container has ended, and then read. In the opposite order, lines
        // written just before the exit could be missed.
        has_ended = has_ended || is_ready(ended.as_mut()).await;
        let last = has_ended || query.is_over(now_ms());
        let (back, lines) = blocking(move || {
            let lines = reader.next_lines();
            (reader, lines)
        })
        .await;
        reader = back;
        match lines.is_empty() {
            true if last => return,
            true => {
                tokio::select! {
                    () = tokio::time::sleep(PAUSE) => {}
                    () = ended.as_mut() => has_ended = true,
                    () = sender.closed() => {}
                }
            }
            false => {
                for line in lines {
                    if sender.send(line).await.is_err() {
                        return;
                    }
                }
            }
        }
        if sender.is_closed() {
            return;
        }
    }
}

/// Returns whether a future is ready, without waiting for it.
async fn is_ready(future: Pin<&mut (impl Future<Output = ()> + Send)>) -> bool {
    tokio::select! {
        biased;
        () = future => true,
        () = std::future::ready(()) => false,
    }
}
