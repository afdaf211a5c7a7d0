//! Sends bytes to an edge in this process, over a loopback connection. The first byte chooses between a
//! plain edge and one that requires the PROXY protocol, and is the size of the first piece.
//!
//! Properties: the task of the open route gets no path of the closed one, and no client names its own
//! address or host. Without the required PROXY header, a client gets no answer.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::LazyLock;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use skep_edge::{EdgeConfig, EdgeOptions, EdgeRoute, Upstream, UpstreamTask};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

const TEXT_START: &[u8] = b"PROXY ";
const BINARY_START: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// The fuzzer takes the edge for idle after so many turns of the runtime without a byte.
const IDLE_TURNS: u32 = 40;

/// The requests that have reached the task and had all properties.
static DELIVERED: AtomicUsize = AtomicUsize::new(0);

/// The runtime, and the addresses of both edges.
static EDGES: LazyLock<(Runtime, [SocketAddr; 2])> = LazyLock::new(|| {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let addresses = runtime.block_on(async { [start(false).await, start(true).await] });
    (runtime, addresses)
});

async fn listen() -> (SocketAddr, TcpListener) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    (listener.local_addr().unwrap(), listener)
}

async fn start(needs_header: bool) -> SocketAddr {
    let (address, listener) = listen().await;
    tokio::spawn(serve_task(listener, needs_header));
    let route =
        |path: &str| EdgeRoute { host: "a.test".into(), path: path.into(), plain_http: true, ..EdgeRoute::default() };
    let tasks = vec![UpstreamTask { id: "task".into(), address, h2c: false }];
    let config = EdgeConfig {
        routes: vec![route(""), EdgeRoute { allow: vec!["::ffff:0:0/128".into()], ..route("/admin") }],
        upstreams: [(String::new(), Upstream { tasks, ..Upstream::default() })].into(),
        ..EdgeConfig::default()
    };
    let proxy_senders = Vec::from_iter(needs_header.then(|| "127.0.0.1".to_owned()));
    let (address, listener) = listen().await;
    tokio::spawn(skep_edge::serve_in_process(
        config,
        EdgeOptions { proxy_senders, ..EdgeOptions::default() },
        listener,
    ));
    address
}

async fn serve_task(listener: TcpListener, has_proxy: bool) {
    while let Ok((stream, _)) = listener.accept().await {
        let service = service_fn(move |request| {
            check_request(&request, has_proxy);
            // An open connection would make the edge wait for a timer.
            std::future::ready(Ok::<_, Infallible>(
                Response::builder().header("connection", "close").body(String::new()).unwrap(),
            ))
        });
        tokio::spawn(http1::Builder::new().max_headers(10_000).serve_connection(TokioIo::new(stream), service));
    }
}

fn check_request(request: &Request<Incoming>, has_proxy: bool) {
    let mut segments = Vec::new();
    let path = request.uri().path().to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%61", "a");
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    assert_ne!(segments.first(), Some(&"admin"), "{request:?}");
    let values = |name: &str| Vec::from_iter(request.headers().get_all(name).iter().map(|it| it.to_str().unwrap()));
    let client: IpAddr = values("x-real-ip").join(",").parse().unwrap();
    assert!(has_proxy || client == Ipv4Addr::LOCALHOST, "{request:?}");
    assert_eq!(values("x-forwarded-for"), values("x-real-ip"));
    assert_eq!(values("x-forwarded-proto"), ["http"]);
    assert_eq!(values("x-forwarded-host"), values("host"));
    assert!(values("host")[0].to_ascii_lowercase().starts_with("a.test"), "{request:?}");
    let claims = ["forwarded", "x_forwarded_for", "x-forwarded-prefix", "proxy", "skep-hop"];
    assert!(!claims.iter().any(|name| request.headers().contains_key(*name)), "{request:?}");
    DELIVERED.fetch_add(1, Relaxed);
}

/// Returns the number of bytes in the answer.
async fn exchange(address: SocketAddr, pieces: [&[u8]; 2]) -> usize {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let before = DELIVERED.load(Relaxed);
    for piece in pieces {
        drop(stream.write_all(piece).await);
        tokio::task::yield_now().await;
    }
    let mut received = 0;
    let mut idle_turns = 0;
    // The test of the seeds must not fail on a busy machine, so it waits for the task.
    while idle_turns < IDLE_TURNS || (cfg!(test) && DELIVERED.load(Relaxed) == before) {
        match stream.try_read(&mut [0; 4096]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => idle_turns += 1,
            Ok(0) | Err(_) => break,
            Ok(count) => {
                received += count;
                idle_turns = 0;
            }
        }
        tokio::task::yield_now().await;
    }
    // A reset leaves no port in TIME_WAIT.
    rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
    received
}

pub(super) fn check(input: &[u8]) -> bool {
    let [choice, sent @ ..] = input else { return false };
    let (runtime, addresses) = &*EDGES;
    let needs_header = choice % 2 == 1;
    let before = DELIVERED.load(Relaxed);
    let pieces = sent.split_at(sent.len().min(usize::from(choice / 2))).into();
    let exchange = exchange(addresses[usize::from(needs_header)], pieces);
    let received = runtime.block_on(async { tokio::time::timeout(Duration::from_secs(60), exchange).await }).unwrap();
    assert!(received == 0 || !needs_header || sent.starts_with(TEXT_START) || sent.starts_with(BINARY_START));
    DELIVERED.load(Relaxed) > before
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let get = b"GET /a/../b%2Fc?d HTTP/1.1\r\nHost: a.test\r\nX-Forwarded-For: ::1\r\nForwarded: a\r\n\r\n";
    let closed = b"GET /admin/a HTTP/1.1\r\nHost: a.test\r\n\r\n";
    let post =
        b"POST http://a.test:80/ HTTP/1.1\r\nHost: b\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\nA: b\r\n\r\n";
    let upgrade = b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: upgrade, x-real-ip\r\nUpgrade: websocket\r\n\r\n";
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let headers = b"\0\0\x0e\x01\x05\0\0\0\x01\x82\x86\x04\x02/a\x01\x06a.test";
    let binary = [0x21, 0x11, 0, 15, 192, 0, 2, 1, 192, 0, 2, 2, 0, 1, 0, 2, 4, 0, 0];
    vec![
        [&[0][..], closed, get].concat(),
        [&[20][..], post, upgrade].concat(),
        [&[0][..], preface, headers].concat(),
        [&[1][..], TEXT_START, b"TCP6 2001:db8::1 ::1 1 2\r\n", get].concat(),
        [&[1][..], TEXT_START, b"UNKNOWN\r\n", post].concat(),
        [&[1][..], BINARY_START, &binary, preface, headers].concat(),
    ]
}
