//! gRPC on an upgraded connection, in both directions.
//!
//! Every call is a pair of message streams, for the caller as for the server. The generated servers
//! are not used, because they need a method for each of the many calls that Skep does not serve.

use std::convert::Infallible;
use std::fmt;
use std::io::{self, Write};

use bytes::{Buf, BufMut, Bytes};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codec::{DecodeBuf, Decoder, EncodeBody, EncodeBuf, Encoder};
use tonic::{Code, Status, Streaming};

/// Size of the pieces in which files and streams are sent.
pub const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of queued messages of a call. The sender waits while the queue is full.
const QUEUED_MAX: usize = 64;
/// Maximum size of a message, and of the metadata of a call, as in BuildKit. A larger one fails.
const MESSAGE_BYTES_MAX: u32 = 16 << 20;
/// Maximum number of unread bytes of a call. The sender waits at this limit.
const CALL_WINDOW_BYTES: u32 = 2 << 20;
/// The same for a connection. It is far larger, so that waiting calls do not block the others.
const CONNECTION_WINDOW_BYTES: u32 = 128 << 20;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// A connection of any type.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// One side of a call. [`Bytes`] has the encoding of BuildKit's `BytesMessage`.
#[derive(Debug)]
pub struct Rpc {
    /// The messages from the other side.
    pub input: RpcInput,
    /// The messages to the other side.
    pub output: RpcOutput,
}

/// The name and the metadata of a received call.
#[derive(Debug)]
pub struct RpcHead {
    /// The name, such as `/moby.buildkit.v1.Control/Solve`.
    pub path: String,
    metadata: HeaderMap,
}

impl RpcHead {
    /// Returns all values of a key.
    #[must_use]
    pub fn values(&self, key: &str) -> Vec<String> {
        let is_encoded = self.metadata.contains_key(format!("{key}-encoded"));
        let texts = self.metadata.get_all(key).into_iter().filter_map(|value| value.to_str().ok());
        texts
            .map(|text| if is_encoded { percent_decode_str(text).decode_utf8_lossy().into() } else { text.into() })
            .collect()
    }

    /// Returns the value of a key, or an empty text.
    #[must_use]
    pub fn value(&self, key: &str) -> String {
        self.values(key).pop().unwrap_or_default()
    }
}

/// Receives the messages of a call.
pub struct RpcInput(BoxStream<'static, Result<Bytes, Status>>);

impl fmt::Debug for RpcInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RpcInput")
    }
}

impl RpcInput {
    /// Returns the next message, or `None` after the last one.
    ///
    /// # Errors
    /// If the call has failed, or if the message has another type.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        self.0.try_next().await?.map(decode).transpose()
    }

    /// Returns the next message.
    ///
    /// # Errors
    /// Same as [`Self::next`], or if there is none.
    pub async fn one<M: Message + Default>(&mut self) -> Result<M, Status> {
        self.next().await?.ok_or_else(disconnected)
    }

    /// Returns the content of a stream of `BytesMessage`s.
    pub fn into_bytes(self) -> BoxStream<'static, Result<Bytes, Status>> {
        self.0.map(|message| message.and_then(decode)).boxed()
    }
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn disconnected() -> Status {
    Status::unavailable("the connection of the build has ended")
}

/// Sends the messages of a call. The stream ends when all clones are dropped.
#[derive(Clone, Debug)]
pub struct RpcOutput(mpsc::Sender<Result<Bytes, Status>>);

impl RpcOutput {
    /// Sends a message.
    ///
    /// # Errors
    /// If the call has ended.
    pub async fn send(&self, message: &impl Message) -> Result<(), Status> {
        self.0.send(Ok(message.encode_to_vec().into())).await.map_err(|_| disconnected())
    }

    /// Like [`Self::send`], for a blocking thread.
    ///
    /// # Errors
    /// If the call has ended.
    pub(crate) fn send_blocking(&self, message: &impl Message) -> io::Result<()> {
        self.0.blocking_send(Ok(message.encode_to_vec().into())).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Sends everything from `source` as `BytesMessage`s.
    ///
    /// # Errors
    /// If the source cannot be read, or if the call has ended.
    pub async fn send_all(self, mut source: impl AsyncRead + Unpin) -> Result<(), Status> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        while source.read_buf(&mut chunk).await? > 0 {
            self.send(&chunk).await?;
            chunk.clear();
        }
        Ok(())
    }

    /// Returns whether the call has ended.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Aborts the call, so that the other side cannot take a part for the whole.
    pub async fn fail(&self, status: Status) {
        // This fails only if the call has already ended.
        let _ = self.0.send(Err(status)).await;
    }
}

/// Lets a blocking thread send `BytesMessage`s.
impl Write for RpcOutput {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let chunk = data[..data.len().min(CHUNK_BYTES)].to_vec();
        self.send_blocking(&chunk).map(|()| chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Rpc {
    /// Returns a call whose other side sends these messages, and ignores all answers.
    pub fn recorded(messages: Vec<Bytes>) -> Self {
        let (output, answers) = channel();
        tokio::spawn(answers.count());
        Self { input: RpcInput(stream::iter(messages).map(Ok).boxed()), output }
    }

    /// Copies bytes between the call and a connection until both directions have ended.
    ///
    /// # Errors
    /// If the call or the connection fails.
    pub async fn bridge(self, connection: Box<dyn Transport>) -> Result<(), Status> {
        let (Self { mut input, output }, (reader, mut writer)) = (self, tokio::io::split(connection));
        let receive = async {
            while let Some(data) = input.next::<Bytes>().await? {
                writer.write_all(&data).await?;
            }
            Ok(writer.shutdown().await?)
        };
        tokio::try_join!(receive, output.send_all(reader)).map(drop)
    }

    /// Ends the output, and waits until the server has ended the call.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn finish(self) -> Result<(), Status> {
        let Self { mut input, output } = self;
        drop(output);
        while input.next::<()>().await?.is_some() {}
        Ok(())
    }
}

/// Answers a call. The future is dropped if the caller cancels the call.
pub type RpcHandler = Box<dyn Fn(RpcHead, Rpc) -> BoxFuture<'static, Result<(), Status>> + Send + Sync>;

/// Answers calls until the connection ends.
pub async fn serve(connection: Box<dyn Transport>, handler: RpcHandler) {
    let service = service_fn(move |request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let input = RpcInput(Streaming::new_request(Unparsed, body, None, Some(MESSAGE_BYTES_MAX as usize)).boxed());
        let (output, messages) = channel();
        let head = RpcHead { path: head.uri.path().to_owned(), metadata: head.headers };
        let work = handler(head, Rpc { input, output: output.clone() });
        tokio::spawn(async move {
            tokio::select! {
                result = work => if let Err(status) = result { output.fail(status).await },
                () = output.0.closed() => {}
            }
        });
        let body = EncodeBody::new_server(Unparsed, messages, None, Default::default(), None);
        let mut response = Response::new(Body::new(body));
        response.headers_mut().insert(CONTENT_TYPE, GRPC);
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    server.max_concurrent_streams(None).max_header_list_size(MESSAGE_BYTES_MAX);
    server.initial_stream_window_size(CALL_WINDOW_BYTES).initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    if let Err(error) = server.serve_connection(TokioIo::new(connection), service).await {
        tracing::debug!(%error, "the connection of a build ended");
    }
}

fn channel() -> (RpcOutput, ReceiverStream<Result<Bytes, Status>>) {
    let (sender, receiver) = mpsc::channel(QUEUED_MAX);
    (RpcOutput(sender), ReceiverStream::new(receiver))
}

/// Makes calls on a connection.
#[derive(Clone, Debug)]
pub struct RpcCaller {
    sender: SendRequest<Body>,
    /// The shared key of the session, with which a Docker client names its project.
    pub project: String,
}

impl RpcCaller {
    /// Returns the caller, and a future that must run until the connection ends.
    pub async fn connect(connection: Box<dyn Transport>) -> Option<(Self, BoxFuture<'static, hyper::Result<()>>)> {
        let mut client = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
        client.initial_stream_window_size(CALL_WINDOW_BYTES).initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (sender, driver) = client.handshake(TokioIo::new(connection)).await.ok()?;
        Some((Self { sender, project: String::new() }, Box::pin(driver)))
    }

    /// Begins a call. Does not wait for the server, which may need a message before it answers.
    pub fn call(&self, path: &str, metadata: &[(&str, &[String])]) -> Rpc {
        let mut request =
            Request::post(format!("http://session{path}")).header(CONTENT_TYPE, GRPC).header(TE, "trailers");
        for &(key, values) in metadata {
            let is_plain = values.iter().flat_map(|value| value.bytes()).all(|byte| byte.is_ascii_graphic());
            if !is_plain {
                request = request.header(format!("{key}-encoded"), "1");
            }
            for value in values {
                let value =
                    if is_plain { value.clone() } else { utf8_percent_encode(value, NON_ALPHANUMERIC).to_string() };
                request = request.header(key, value);
            }
        }
        let (output, messages) = channel();
        let request = request.body(Body::new(EncodeBody::new_client(Unparsed, messages, None, None)));
        let response = request.map(|request| self.sender.clone().send_request(request));
        let input = stream::once(async move {
            let response = response.map_err(|error| Status::invalid_argument(error.to_string()))?;
            let (head, body) = response.await.map_err(|_| disconnected())?.into_parts();
            match Status::from_header_map(&head.headers) {
                None => {
                    Ok(Streaming::new_response(Unparsed, body, head.status, None, Some(MESSAGE_BYTES_MAX as usize)))
                }
                Some(status) if status.code() == Code::Ok => Ok(Streaming::new_empty(Unparsed, body)),
                Some(status) => Err(status),
            }
        });
        Rpc { input: RpcInput(input.try_flatten().boxed()), output }
    }

    /// Makes a call with one message in each direction.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn ask<M: Message + Default>(&self, path: &str, question: &impl Message) -> Result<M, Status> {
        let Rpc { mut input, output } = self.call(path, &[]);
        // If the server has already refused the call, the input has the reason.
        let _ = output.send(question).await;
        drop(output);
        input.one().await
    }
}

/// The codec that passes encoded messages through.
struct Unparsed;

impl Encoder for Unparsed {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Unparsed {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Converts the failure of a call for the builder.
pub fn io_error(status: Status) -> io::Error {
    io::Error::other(status.message())
}
