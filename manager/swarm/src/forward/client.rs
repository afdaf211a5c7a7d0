//! The connections to the leader. All forwarded calls share them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::body::AttemptBody;
use super::error::ForwardError;
use super::policy::LeaderTarget;
use skep_manager_state::limits::{FORWARD_CONNECTIONS_MAX, FORWARDED_CALLS_MAX};
use skep_manager_state::net::{DialError, Dialer};

/// Flow control window of one call. If a caller does not read its response, this manager buffers at
/// most this many bytes of it.
const CALL_WINDOW: u32 = 128 << 10;
/// Flow control window of a connection. It is the sum of all call windows, so a caller that does
/// not read its response cannot block other calls.
const CONNECTION_WINDOW: u32 = 512 * CALL_WINDOW;
/// If the leader sends nothing for this long, this manager sends a ping to the leader. It does so
/// between calls too, or the first write after an outage would be lost on a dead connection.
const PING_AFTER: Duration = Duration::from_millis(1_500);
/// Ping timeout. If the leader does not reply in time, the connection and its calls fail.
const PING_TIME_MAX: Duration = Duration::from_millis(1_500);
/// How long unfinished calls may continue when this manager stops. The same limit applies to
/// incoming calls on the manager's port.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);

/// The connections to the current leader.
#[derive(Debug)]
pub struct LeaderConnections {
    dialer: Dialer,
    tasks: TaskTracker,
    stop: CancellationToken,
    pool: Mutex<Pool>,
    /// Whether the connections use an old certificate of this node.
    stale: AtomicBool,
}

#[derive(Debug, Default)]
struct Pool {
    /// The leader at the other end of the connections.
    target: Option<LeaderTarget>,
    connections: Vec<LeaderConnection>,
    /// Time and error of the last failed attempt to connect.
    failed: Option<(Instant, Arc<DialError>)>,
}

/// One connection to the leader.
#[derive(Clone, Debug)]
pub struct LeaderConnection {
    sender: SendRequest<AttemptBody>,
    /// Reference counter for the calls on this connection. Each call holds one reference, and the
    /// pool holds one more.
    load: Arc<()>,
}

/// The result of sending a request.
#[derive(Debug)]
pub enum SendOutcome {
    /// The response has started to arrive.
    Answered(Response<Incoming>),
    /// The request was certainly not sent.
    NotSent,
    /// The request may have reached the leader.
    Lost,
}

impl LeaderConnections {
    /// Creates an empty set of connections.
    #[must_use]
    pub fn new(dialer: Dialer, tasks: TaskTracker, stop: CancellationToken) -> Self {
        Self { dialer, tasks, stop, pool: Mutex::default(), stale: AtomicBool::new(false) }
    }

    /// Makes later calls use new connections. Calls in progress continue on the old connections.
    pub fn reconnect(&self) {
        self.stale.store(true, Ordering::Relaxed);
    }

    /// Returns a connection that can take another call. If a connection is already being opened,
    /// waits for that attempt and shares its result, including an error.
    ///
    /// # Errors
    /// If the leader cannot be reached, or if all connections are at their call limit.
    pub async fn connection(&self, target: &LeaderTarget) -> Result<LeaderConnection, ForwardError> {
        let since = Instant::now();
        let mut pool = self.pool.lock().await;
        if self.stale.swap(false, Ordering::Relaxed) {
            *pool = Pool::default();
        }
        pool.set_target(target);
        if let Some(connection) = pool.free() {
            return Ok(connection);
        }
        if pool.connections.len() >= FORWARD_CONNECTIONS_MAX {
            return Err(ForwardError::TooManyCalls { max: FORWARD_CONNECTIONS_MAX * FORWARDED_CALLS_MAX });
        }
        if let Some((_, source)) = pool.failed.clone().filter(|(at, _)| *at >= since) {
            return Err(ForwardError::Unreachable { leader: target.name.clone(), source });
        }
        match self.connect(target).await {
            Ok(connection) => {
                pool.connections.push(connection.clone());
                Ok(connection)
            }
            Err(error) => {
                let source = Arc::new(error);
                pool.failed = Some((Instant::now(), Arc::clone(&source)));
                Err(ForwardError::Unreachable { leader: target.name.clone(), source })
            }
        }
    }

    async fn connect(&self, target: &LeaderTarget) -> Result<LeaderConnection, DialError> {
        let stream = self.dialer.reach(&target.address, target.node).await?;
        let shaken = builder().handshake(TokioIo::new(stream)).await;
        let refused =
            |error| DialError::Connect { address: target.address.clone(), source: std::io::Error::other(error) };
        let (sender, connection) = shaken.map_err(refused)?;
        let (stop, leader) = (self.stop.clone(), target.name.clone());
        self.tasks.spawn(async move {
            let mut connection = std::pin::pin!(connection);
            let ended = tokio::select! {
                ended = connection.as_mut() => ended,
                () = stop.cancelled() => tokio::time::timeout(DRAIN_TIME_MAX, connection).await.unwrap_or(Ok(())),
            };
            if let Err(error) = ended {
                tracing::debug!(%error, leader, "the connection to the leader has ended");
            }
        });
        Ok(LeaderConnection { sender, load: Arc::default() })
    }
}

impl Pool {
    fn set_target(&mut self, target: &LeaderTarget) {
        if self.target.as_ref() != Some(target) {
            *self = Self { target: Some(target.clone()), ..Self::default() };
        }
        self.connections.retain(|connection| !connection.sender.is_closed());
    }

    fn free(&self) -> Option<LeaderConnection> {
        self.connections.iter().find(|connection| Arc::strong_count(&connection.load) <= FORWARDED_CALLS_MAX).cloned()
    }
}

impl LeaderConnection {
    /// Sends one request and waits for the response headers. Dropping the future cancels the call.
    pub async fn send(&mut self, request: Request<AttemptBody>) -> SendOutcome {
        match self.sender.try_send_request(request).await {
            Ok(response) => SendOutcome::Answered(response),
            Err(mut error) => {
                tracing::debug!(error = %error.error(), "a forwarded call got no answer");
                error.take_message().map_or(SendOutcome::Lost, |_| SendOutcome::NotSent)
            }
        }
    }
}

fn builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(CALL_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .keep_alive_interval(PING_AFTER)
        .keep_alive_timeout(PING_TIME_MAX)
        .keep_alive_while_idle(true);
    builder
}
