//! Sends logs over a WebSocket. The browser asks for each batch with a message. Meanwhile, the
//! server keeps only the newest lines that match the search, and counts the others.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use axum::Extension;
use axum::extract::Query;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::response::Response;
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use maud::{Html, html};
use serde::Deserialize;
use serde_json::json;
use skep_common::terminal::escape_lines;
use skep_proto::pb;
use tokio::time::{Instant, interval, sleep_until, timeout};
use tonic::Status;

use crate::client::{PING_INTERVAL, READ_TIME_MAX, UserClient, explain};
use crate::colors;
use crate::html::encode;
use crate::server::Visitor;
use crate::summary::task_name;
use crate::view::PageQuery;

/// Limits of a batch. Above them, its oldest lines are skipped.
const LINES_MAX: usize = 1_000;
const BYTES_MAX: usize = 128 << 10;

/// Minimum time between two batches.
const BATCH_PAUSE: Duration = Duration::from_millis(250);

/// Number of earlier lines of each task that are shown, and that are searched.
const TAIL: i64 = 200;
const SEARCH_TAIL: i64 = 100_000;

#[derive(Deserialize)]
pub(crate) struct LogQuery {
    /// Services or tasks, with commas between them.
    of: String,
    #[serde(default)]
    q: String,
}

/// Shows the logs of services or tasks. It must be the last part of a page.
pub(crate) fn widget(query: &PageQuery, sources: &[&str]) -> Html {
    html! {
        div data-widget="logs" {
            .row.toolbar {
                input type="search" name="q" value=(query.q) placeholder="Search the logs" aria-label="Search the logs";
                label { input #follow type="checkbox" checked; " Follow" }
                small #status .end role="status" { "Connecting…" }
            }
            #log .screen tabindex="0" role="region" aria-label="Log" data-socket={ "/ui/sockets/logs?of=" (encode(&sources.join(","))) } {}
        }
    }
}

pub(crate) async fn open(
    Extension(visitor): Extension<Visitor>,
    Query(query): Query<LogQuery>,
    upgrade: WebSocketUpgrade,
) -> Response {
    upgrade.protocols(["skep"]).max_frame_size(128).max_message_size(128).on_upgrade(async move |mut socket| {
        let last = match visitor.session.ended.run_until_cancelled(follow(&visitor.client, query, &mut socket)).await {
            Some(Err(status)) => Message::text(json!({ "error": explain(&status) }).to_string()),
            _ => Message::Close(Some(CloseFrame { code: close_code::NORMAL, reason: "".into() })),
        };
        // This fails if the browser has left.
        let _ = (socket.send(last).await, socket.close().await);
        // A close with unread input would reset the connection, which the browser reports as a loss.
        let _ = timeout(READ_TIME_MAX, socket.count()).await;
    })
}

async fn follow(client: &UserClient, query: LogQuery, socket: &mut WebSocket) -> Result<(), Status> {
    let tail = if query.q.is_empty() { TAIL } else { SEARCH_TAIL };
    let options = Some(pb::LogOptions { follow: true, tail, since: 0, stdout: true, stderr: true });
    let request = pb::ServiceLogsRequest { refs: query.of.split(',').map(str::to_owned).collect(), options };
    let mut replies = client.control().service_logs(request).await?.into_inner();
    let mut pending = PendingLines { search: query.q.to_lowercase(), ..PendingLines::default() };
    let (mut is_wanted, mut has_ended, mut due, mut pings) = (true, false, Instant::now(), interval(PING_INTERVAL));
    while !has_ended || pending.has_news {
        let is_connected = tokio::select! {
            reply = replies.message(), if !has_ended => {
                reply?.map_or_else(|| has_ended = true, |reply| pending.add(reply));
                true
            }
            () = sleep_until(due), if is_wanted && pending.has_news => {
                (is_wanted, due) = (false, Instant::now() + BATCH_PAUSE);
                socket.send(Message::text(pending.take())).await.is_ok()
            }
            message = socket.recv() => {
                is_wanted |= matches!(message, Some(Ok(Message::Text(_))));
                matches!(message, Some(Ok(_)))
            }
            _ = pings.tick() => socket.send(Message::Ping(Bytes::new())).await.is_ok(),
        };
        if !is_connected {
            break;
        }
    }
    Ok(())
}

/// The next batch.
#[derive(Default)]
struct PendingLines {
    search: String,
    task_names: HashMap<Vec<u8>, String>,
    lines: VecDeque<pb::LogLine>,
    bytes: usize,
    skipped: u64,
    warning: String,
    has_news: bool,
}

impl PendingLines {
    fn add(&mut self, reply: pb::ServiceLogsReply) {
        for source in reply.sources {
            let name = format!("{}@{}", task_name(&source.service_name, source.slot), source.node_name);
            self.task_names.insert(source.task, escape_lines(&name));
        }
        for line in reply.lines {
            if self.search.is_empty()
                || colors::plain(&String::from_utf8_lossy(&line.data)).to_lowercase().contains(&self.search)
            {
                self.bytes += line.data.len();
                // Without a copy, the line would keep the buffer of its whole reply in memory.
                self.lines.push_back(pb::LogLine { data: Bytes::copy_from_slice(&line.data), ..line });
            }
        }
        while self.lines.len() > LINES_MAX || self.bytes > BYTES_MAX {
            self.bytes -= self.lines.pop_front().map_or(0, |line| line.data.len());
            self.skipped += 1;
        }
        if !reply.warning.is_empty() {
            self.warning = escape_lines(&reply.warning);
        }
        self.has_news |= reply.caught_up || !self.lines.is_empty() || !self.warning.is_empty();
    }

    fn take(&mut self) -> String {
        let lines = self.lines.drain(..).map(|line| {
            let parts = colors::parts(&String::from_utf8_lossy(&line.data));
            json!({ "at": line.at, "source": self.task_names.get(&line.task), "parts": parts })
        });
        let batch = json!({ "lines": lines.collect::<Vec<_>>(), "skipped": self.skipped, "warning": self.warning });
        (self.bytes, self.skipped, self.warning, self.has_news) = Default::default();
        batch.to_string()
    }
}
