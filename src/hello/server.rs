//! Serves the page until SIGTERM or SIGINT. Then the server answers all clients that have already
//! connected, so that an update loses no request.

use std::convert::Infallible;
use std::env;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use skep_cli::Exit;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::page::{self, PageValues};

/// The port that the image exposes.
const PORT: u16 = 80;

/// Maximum number of connections that are served at the same time. Further connections wait in the
/// kernel's queue. The wait is short, because a page takes microseconds.
const CONNECTIONS_MAX: u32 = 256;

/// Maximum number of connections in the kernel's accept queue. Further clients must resend their
/// SYN.
const BACKLOG: u32 = 1024;

/// Time limit for open connections after SIGTERM or SIGINT. An answer takes microseconds, so the
/// limit matters only for clients that connect but send nothing.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(2);

/// After SIGTERM or SIGINT, a keep-alive connection waits this long for one more request. The
/// answer to that request tells the client to reconnect. If the server closed the connection
/// immediately, a request in flight could be lost.
const LAST_REQUEST_TIME_MAX: Duration = Duration::from_secs(1);

/// Idle timeout of a connection. Closing an idle connection makes room for a waiting client.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

/// Serves on port 80 until SIGTERM or SIGINT.
pub(crate) fn main() -> ExitCode {
    if env::args_os().any(|word| word == "--help" || word == "-h") {
        println!("Serve a page on port {PORT} that names this task, for the image skep/hello\n\nUsage: skep hello");
        return Exit::Done.into();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(serve())) {
        Ok(()) => Exit::Done.into(),
        Err(error) => {
            eprintln!("failed to serve on port {PORT}: {error}");
            Exit::Failed.into()
        }
    }
}

async fn serve() -> std::io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let listener = listen(PORT).await?;
    let (server, permits) = (HelloServer::default(), Arc::new(Semaphore::new(CONNECTIONS_MAX as usize)));
    println!("serving on port {PORT} as {}", values(0).task);
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        tokio::select! {
            // Ignore errors: a connection that broke before the accept affects no other client.
            accepted = listener.accept() => drop(accepted.map(|(stream, _)| server.take(stream, permit))),
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        }
    }
    // Also serve the connections that already wait in the kernel's queue.
    while let (Some(stream), Ok(permit)) = (waiting(&listener).await, Arc::clone(&permits).try_acquire_owned()) {
        server.take(stream, permit);
    }
    drop(listener);
    server.stop.cancel();
    let _ = tokio::time::timeout(DRAIN_TIME_MAX, permits.acquire_many(CONNECTIONS_MAX)).await;
    Ok(())
}

/// Listens on all IPv4 and IPv6 addresses, or only on IPv4 if the kernel has no IPv6.
async fn listen(port: u16) -> std::io::Result<TcpListener> {
    let Ok(socket) = TcpSocket::new_v6() else { return TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await };
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

/// Returns a connection that already waits in the kernel's queue, if there is one.
async fn waiting(listener: &TcpListener) -> Option<TcpStream> {
    let accepted = std::future::poll_fn(|context| Poll::Ready(listener.poll_accept(context))).await;
    match accepted {
        Poll::Ready(Ok((stream, _))) => Some(stream),
        _ => None,
    }
}

/// State that all connections share.
#[derive(Clone, Debug, Default)]
struct HelloServer {
    requests: Arc<AtomicU64>,
    stop: CancellationToken,
}

impl HelloServer {
    /// Serves a connection in a separate tokio task. The connection keeps its permit until it ends.
    fn take(&self, stream: TcpStream, permit: OwnedSemaphorePermit) {
        let server = self.clone();
        tokio::spawn(async move {
            server.answer(stream).await;
            drop(permit);
        });
    }

    /// Answers requests until the client disconnects. If the server is stopping, answers at most
    /// one more request.
    async fn answer(self, stream: TcpStream) {
        let (Self { requests, stop }, asked) = (self, Notify::new());
        let service = service_fn(|request: Request<Incoming>| {
            asked.notify_one();
            let number = requests.fetch_add(1, Ordering::Relaxed) + 1;
            println!("{} {} (request {number})", request.method(), request.uri().path());
            let mut response = reply(&request, number);
            if stop.is_cancelled() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIME_MAX)
            // Some clients, such as `nc` at EOF, half-close the connection and still expect the
            // answer.
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        let mut connection = std::pin::pin!(connection);
        // Ignore errors: a client may disconnect at any time.
        tokio::select! {
            _ = connection.as_mut() => return,
            () = stop.cancelled() => {}
        }
        // During shutdown, still wait for the connection's first request. A client that has just
        // connected will send it soon.
        tokio::select! {
            _ = connection.as_mut() => return,
            () = asked.notified() => {}
        }
        if tokio::time::timeout(LAST_REQUEST_TIME_MAX, connection.as_mut()).await.is_err() {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        }
    }
}

fn reply(request: &Request<Incoming>, number: u64) -> Response<Full<Bytes>> {
    let accept = request.headers().get(ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or_default();
    let values = values(number);
    let (kind, body) = if accept.contains("text/html") {
        ("text/html; charset=utf-8", page::html(&values))
    } else {
        ("text/plain; charset=utf-8", page::text(&values))
    };
    let mut response = Response::new(Full::new(Bytes::from(body)));
    response.headers_mut().insert(CONTENT_TYPE, kind.parse().expect("a constant header value"));
    response
}

fn values(requests: u64) -> PageValues {
    let variable = |name: &str| env::var(name).unwrap_or_else(|_| "unknown".to_owned());
    PageValues { task: variable("SKEP_TASK"), slot: variable("SKEP_SLOT"), node: variable("SKEP_NODE"), requests }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Sends a request, closes the sending side, and returns the answer.
    async fn ask(address: std::net::SocketAddr) -> String {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        client.shutdown().await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn server_responds_after_the_client_half_closes_the_connection() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let client = tokio::spawn(ask(listener.local_addr().unwrap()));
        let (stream, _) = listener.accept().await.unwrap();
        // Wait until the request and the EOF have arrived. The server must see both in its first
        // read.
        stream.readable().await.unwrap();
        while !stream.ready(tokio::io::Interest::READABLE).await.unwrap().is_read_closed() {
            tokio::task::yield_now().await;
        }
        HelloServer::default().answer(stream).await;
        assert!(client.await.unwrap().starts_with("HTTP/1.0 200 OK"));
    }

    /// Sends one request over a connection that stays open.
    async fn first(client: &mut TcpStream) -> String {
        client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut answer = vec![0; 4096];
        let count = client.read(&mut answer).await.unwrap();
        String::from_utf8_lossy(&answer[..count]).into_owned()
    }

    #[tokio::test]
    async fn server_answers_all_connected_clients_before_stopping() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (mut silent, server) = (TcpStream::connect(address).await.unwrap(), HelloServer::default());
        let serving = tokio::spawn(server.clone().answer(listener.accept().await.unwrap().0));
        assert!(first(&mut silent).await.starts_with("HTTP/1.1 200 OK"));
        let late = tokio::spawn(ask(address));
        let late_stream = listener.accept().await.unwrap().0;
        server.stop.cancel();
        server.clone().answer(late_stream).await;
        assert!(late.await.unwrap().starts_with("HTTP/1.0 200 OK"));
        serving.await.unwrap();
        assert_eq!(silent.read(&mut [0; 1]).await.unwrap(), 0, "its connection is closed");
        assert!(waiting(&listener).await.is_none(), "no other connection waits");
    }

    #[tokio::test]
    async fn keep_alive_client_is_told_to_reconnect_during_shutdown() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (mut client, server) =
            (TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), HelloServer::default());
        let serving = tokio::spawn(server.clone().answer(listener.accept().await.unwrap().0));
        assert!(!first(&mut client).await.contains("connection: close"));
        server.stop.cancel();
        assert!(first(&mut client).await.contains("connection: close"));
        serving.await.unwrap();
    }

    #[tokio::test]
    async fn server_listens_on_both_address_families() {
        let listener = listen(0).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        let has_ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).await.is_ok();
        assert_eq!(TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await.is_ok(), has_ipv6);
    }
}
