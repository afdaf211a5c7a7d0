//! Sends requests to servers that are not registries, with the same proxies and root certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderValue, Method, Request, Response, Uri};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use hyper_util::client::legacy::Client;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_common::web::{WebClient, WebFuture, WebOptions};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::connection::{Connector, KnownAddresses, RegistryConnectError};
use super::error::innermost;
use super::settings::RegistrySettings;
use super::url::is_server;

/// A pool is replaced after this time, so that new certificate files work without a restart.
const POOL_TIME_MAX: Duration = Duration::from_secs(60);

/// An unused connection is closed after this time. Many servers close it after five seconds.
const IDLE_TIME_MAX: Duration = Duration::from_secs(4);

/// A body is sent in parts of this size. Each part counts as progress.
const PART_BYTES: usize = 64 << 10;

/// HOST:PORT, the extra roots, and whether proxies are ignored.
type PoolKey = (String, String, bool);

/// A [`WebClient`] that reuses its connections. It does nothing before its first request.
#[derive(Debug, Default)]
pub struct PooledWebClient {
    pools: Arc<Mutex<BTreeMap<PoolKey, ServerPool>>>,
}

#[derive(Clone, Debug)]
struct ServerPool {
    connector: Connector,
    client: Client<Connector, WatchedBody>,
    created: Instant,
}

impl PooledWebClient {
    fn pool(&self, url: &Uri, options: &WebOptions) -> io::Result<(PoolKey, ServerPool)> {
        let server = url.authority().filter(|it| is_server(it) && matches!(url.scheme_str(), Some("http" | "https")));
        let server = server.ok_or_else(|| invalid("the URL must begin with http://HOST or https://HOST"))?;
        let key = (server.to_string(), options.extra_roots.clone(), options.is_direct);
        let mut pools = self.pools.lock();
        pools.retain(|_, pool| pool.created.elapsed() < POOL_TIME_MAX);
        let pool = pools.get(&key).cloned().map_or_else(|| ServerPool::new(server.as_str(), options), Ok)?;
        pools.insert(key.clone(), pool.clone());
        Ok((key, pool))
    }
}

impl WebClient for PooledWebClient {
    fn send(&self, request: Request<Bytes>, options: &WebOptions) -> WebFuture<Response<Bytes>> {
        let pool = self.pool(request.uri(), options);
        let pools = Arc::clone(&self.pools);
        let WebOptions { answer_bytes_max, silence_max, .. } = *options;
        Box::pin(async move {
            let (key, pool) = pool?;
            let progress = Arc::new(Notify::new());
            let answer = tokio::select! {
                biased;
                answer = pool.exchange(request, answer_bytes_max, &progress) => answer,
                error = silence(&progress, silence_max) => Err(error),
            };
            // The operator may mend the name or the certificates before the next attempt.
            answer.inspect_err(|_| drop(pools.lock().remove(&key)))
        })
    }

    fn look_up(&self, host: &str) -> WebFuture<Vec<IpAddr>> {
        let host = host.to_owned();
        Box::pin(async move {
            let found = KnownAddresses::default().look_up(&host, 0).await;
            let found = found.map_err(|error| io::Error::other(error.to_string()))?;
            Ok(found.iter().map(|address| address.ip()).collect::<BTreeSet<_>>().into_iter().collect())
        })
    }
}

impl ServerPool {
    fn new(server: &str, options: &WebOptions) -> io::Result<Self> {
        let mut settings = RegistrySettings::for_web(None);
        let roots: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(options.extra_roots.as_bytes()).collect();
        let roots = roots.ok().filter(|roots| roots.is_empty() == options.extra_roots.is_empty());
        settings.extra_roots = roots.ok_or_else(|| invalid("the root certificate is not in the format PEM"))?;
        if options.is_direct {
            settings.proxies = Arc::new(Matcher::builder().build_lossy());
        }
        let connector = Connector::new(Arc::new(settings), server);
        let mut builder = Client::builder(TokioExecutor::new());
        let client = builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIME_MAX).build(connector.clone());
        Ok(Self { connector, client, created: Instant::now() })
    }

    async fn exchange(
        &self,
        request: Request<Bytes>,
        bytes_max: usize,
        progress: &Arc<Notify>,
    ) -> io::Result<Response<Bytes>> {
        let (mut head, rest) = request.into_parts();
        head.headers.entry(USER_AGENT).or_insert(HeaderValue::from_static("skep"));
        // S3 needs the length of an empty body too.
        if head.method == Method::PUT || head.method == Method::POST {
            head.headers.insert(CONTENT_LENGTH, rest.len().into());
        }
        if let Some(login) = self.connector.proxy_authorization(&head.uri) {
            head.headers.insert(PROXY_AUTHORIZATION, login);
        }
        let request = Request::from_parts(head, WatchedBody { rest, progress: Arc::clone(progress) });
        let (head, mut body) = self.client.request(request).await.map_err(|error| explain(&error))?.into_parts();
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        let mut bytes = Vec::with_capacity(announced.min(bytes_max).min(32 << 20));
        progress.notify_one();
        while let Some(frame) = body.frame().await {
            let data = frame.map_err(|error| explain(&error))?.into_data().unwrap_or_default();
            if bytes.len() + data.len() > bytes_max {
                return Err(io::Error::new(ErrorKind::FileTooLarge, format!("the answer exceeds {bytes_max} bytes")));
            }
            bytes.extend_from_slice(&data);
            progress.notify_one();
        }
        Ok(Response::from_parts(head, bytes.into()))
    }
}

async fn silence(progress: &Notify, limit: Duration) -> io::Error {
    while timeout(limit, progress.notified()).await.is_ok() {}
    io::Error::new(ErrorKind::TimedOut, format!("the server was silent for {limit:?}"))
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, reason)
}

/// Leaves out the layers of the HTTP library, and the advice that fits only registries.
fn explain(error: &(dyn Error + 'static)) -> io::Error {
    let root = innermost(error);
    let reason = match error.source().and_then(|cause| cause.downcast_ref::<RegistryConnectError>()) {
        None => return io::Error::other(format!("the connection broke: {root}")),
        Some(RegistryConnectError::NotTls(_)) => "the server does not use TLS; write http:// instead".to_owned(),
        Some(RegistryConnectError::UnknownIssuer(server)) => {
            format!("its certificate is not trusted; add its root certificate as /etc/skep/certs.d/{server}/ca.crt")
        }
        Some(cause) if cause.source().is_none() || matches!(cause, RegistryConnectError::Lookup(_)) => {
            cause.to_string()
        }
        Some(cause) => format!("{cause}: {root}"),
    };
    io::Error::new(ErrorKind::NotConnected, reason)
}

/// The body of a request. It reports each part that the connection takes.
struct WatchedBody {
    rest: Bytes,
    progress: Arc<Notify>,
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.progress.notify_one();
        let length = self.rest.len().min(PART_BYTES);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Sends a request to a server that writes `answer`, and then stays silent.
    async fn ask(answer: &'static str, options: WebOptions) -> io::Result<Response<Bytes>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = Request::get(format!("http://{}/", listener.local_addr().unwrap())).body(Bytes::new());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            stream.write_all(answer.as_bytes()).await.unwrap();
            drop(stream.read_to_end(&mut Vec::new()).await);
        });
        PooledWebClient::default().send(request.unwrap(), &options).await
    }

    #[tokio::test]
    async fn answer_is_read_only_up_to_its_limit() {
        let answer = "HTTP/1.1 404 Not Found\r\ncontent-length: 4\r\n\r\ngone";
        let limit = |answer_bytes_max| WebOptions { answer_bytes_max, ..WebOptions::default() };
        assert_eq!(ask(answer, limit(4)).await.unwrap().into_body(), "gone");
        assert_eq!(ask(answer, limit(3)).await.unwrap_err().kind(), ErrorKind::FileTooLarge);
    }

    #[tokio::test]
    async fn silence_ends_a_request() {
        for answer in ["", "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ngo"] {
            let options = WebOptions { silence_max: Duration::from_millis(50), ..WebOptions::default() };
            assert_eq!(ask(answer, options).await.unwrap_err().kind(), ErrorKind::TimedOut);
        }
    }

    #[tokio::test]
    async fn root_in_another_format_is_refused() {
        let options = WebOptions { extra_roots: "ca.crt".to_owned(), ..WebOptions::default() };
        assert_eq!(ask("", options).await.unwrap_err().kind(), ErrorKind::InvalidInput);
    }
}
