//! The programs behind the edge.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use skep_edge::UpstreamTask;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::client::{TestBody, full, read_until};
use crate::soon;

type SeenRequests = Arc<Mutex<Vec<Request<()>>>>;

/// Dropping a program cuts its connections.
pub(crate) struct TestProgram {
    pub(crate) task: UpstreamTask,
    pub(crate) seen: SeenRequests,
    listener: Arc<TcpListener>,
    server: JoinSet<()>,
}

impl TestProgram {
    /// Only listens. The test answers with [`Self::accept`].
    pub(crate) fn manual(id: &str) -> Self {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let task = UpstreamTask { id: id.to_owned(), address: socket.local_addr().unwrap(), h2c: false };
        Self { task, seen: Arc::default(), listener: Arc::new(socket.listen(1024).unwrap()), server: JoinSet::new() }
    }

    pub(crate) fn start(id: &str) -> Self {
        let mut program = Self::manual(id);
        program.server.spawn(serve(Arc::clone(&program.listener), id.to_owned(), Arc::clone(&program.seen)));
        program
    }

    pub(crate) async fn connection(&self) -> TcpStream {
        soon(self.listener.accept()).await.unwrap().0
    }

    /// Returns the next connection, after the head of its request.
    pub(crate) async fn accept(&self) -> TcpStream {
        let mut stream = self.connection().await;
        read_until(&mut stream, "\r\n\r\n").await;
        stream
    }

    pub(crate) async fn reply(&self, text: &str) -> TcpStream {
        let mut stream = self.accept().await;
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    pub(crate) fn count(&self) -> usize {
        self.seen.lock().len()
    }

    pub(crate) fn last(&self) -> Request<()> {
        self.seen.lock().last().unwrap().clone()
    }

    /// Returns the values of a header in the last request.
    pub(crate) fn header(&self, name: &str) -> String {
        Vec::from_iter(self.last().headers().get_all(name).iter().map(|it| str::from_utf8(it.as_bytes()).unwrap()))
            .join("|")
    }
}

async fn serve(listener: Arc<TcpListener>, id: String, seen: SeenRequests) {
    let service = service_fn(move |request| answer(request, id.clone(), Arc::clone(&seen)));
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        stream.set_nodelay(true).unwrap();
        let builder = Builder::new(TokioExecutor::new());
        connections.spawn(builder.serve_connection_with_upgrades(TokioIo::new(stream), service.clone()).into_owned());
    }
}

async fn answer(mut request: Request<Incoming>, id: String, seen: SeenRequests) -> hyper::Result<Response<TestBody>> {
    let upgrade = hyper::upgrade::on(&mut request);
    let (head, mut body) = request.into_parts();
    seen.lock().push(Request::from_parts(head.clone(), ()));
    // A header such as `a-status: 500` sets the status of the program `a`.
    let status =
        head.headers.get(format!("{id}-status")).map_or(200, |it| it.to_str().unwrap().parse::<u16>().unwrap());
    let kind = head.headers.get(format!("{id}-type"));
    let response = Response::builder().status(status).header("task", id);
    let response = kind.into_iter().fold(response, |response, kind| response.header("content-type", kind));
    let response = match head.uri.path() {
        "/socket" => {
            tokio::spawn(async {
                let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.ok()?));
                tokio::io::copy(&mut reader, &mut writer).await.ok()
            });
            response.status(101).header("connection", "upgrade").header("upgrade", "websocket").body(full(""))
        }
        "/grpc" => {
            let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
            response
                .body(body.with_trailers(async { Some(Ok(trailers)) }).map_err(std::io::Error::other).boxed_unsync())
        }
        "/grpc-error" => response.header("grpc-status", 5).body(full("")),
        "/check" if head.headers.contains_key("cookie") => {
            response.header("remote-user", "ada").header("set-cookie", "renewed").body(full(""))
        }
        "/check" => response.status(302).header("location", "/login").body(full("")),
        "/size" => {
            let mut size = 0;
            while let Some(frame) = body.frame().await {
                size += frame?.data_ref().map_or(0, Bytes::len);
            }
            response.body(full(size.to_string()))
        }
        _ => response.body(full(body.collect().await?.to_bytes())),
    };
    Ok(response.unwrap())
}
