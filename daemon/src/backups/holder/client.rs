//! Uses a repository that a holder keeps.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use skep_agent::executor::peer::{blocking_socket, listen, secure_as_target};
use skep_backup::{RepoError, RepoErrorKind, Storage, StoredObject};
use skep_proto::model::NodeId;
use skep_proto::pb::{self, TargetMethod};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::Code;

use super::{CONNECT_TIME_MAX, Holder, LINK_AGE_MAX, receive, send};
use crate::backups::{RepoResult, blocking, refused};

trait PeerStream: Read + Write + Send {}

impl<T: Read + Write + Send> PeerStream for T {}

struct HolderLink {
    stream: Box<dyn PeerStream>,
    holder_name: String,
    opened: Instant,
}

/// One repository on its holder, or one standby.
pub(in crate::backups) struct HeldStorage {
    own: Arc<Holder>,
    holder: NodeId,
    path: String,
    /// A call takes the link out, so a cancelled call leaves no unread answer behind.
    link: Mutex<Option<HolderLink>>,
}

fn unreachable(holder_name: &str, error: &io::Error) -> RepoError {
    RepoError::new(RepoErrorKind::Unreachable, format!("the connection with node {holder_name} failed: {error}"))
}

impl Holder {
    /// Returns the storage for the repository at `path` on the node `holder`.
    pub(in crate::backups) fn storage(self: &Arc<Self>, holder: &[u8], path: &str) -> RepoResult<Arc<dyn Storage>> {
        Ok(Arc::new(self.held_storage(holder, path)?))
    }

    /// Asks a holder how many bytes it still accepts. A holder of the last release does not tell.
    pub(in crate::backups) async fn room_bytes(self: &Arc<Self>, holder: &[u8], path: &str) -> RepoResult<Option<i64>> {
        let (storage, folder) = (self.held_storage(holder, path)?, format!("{path}/locks"));
        Ok(storage.call(TargetMethod::List, &folder, pb::HolderCall::default()).await?.room_bytes)
    }

    pub(in crate::backups) fn held_storage(self: &Arc<Self>, holder: &[u8], path: &str) -> RepoResult<HeldStorage> {
        let holder = NodeId::from_bytes(holder).map_err(|_| refused("no other node has a copy yet"))?;
        Ok(HeldStorage { own: Arc::clone(self), holder, path: path.to_owned(), link: Mutex::default() })
    }
}

impl HeldStorage {
    async fn order(&self, port: u16) -> RepoResult<pb::HolderOrder> {
        let request = pb::HolderRequest { path: self.path.clone(), holder: self.holder.to_bytes(), port: port.into() };
        match async { self.own.leader()?.request_holder(request).await }.await {
            Ok(order) => Ok(order.into_inner()),
            Err(status) if status.code() == Code::FailedPrecondition => Err(refused(status.message())),
            Err(status) => Err(RepoError::new(RepoErrorKind::Unreachable, status.message())),
        }
    }

    async fn connect(&self) -> RepoResult<HolderLink> {
        let pb::HolderOrder { address, holder_name, .. } = self.order(0).await?;
        let socket = {
            let failed = |error| unreachable(&holder_name, &error);
            let _port = self.own.port.lock().await;
            let address = address.parse::<SocketAddr>().map_err(io::Error::other);
            let listener = address.and_then(|it| listen(it.ip())).and_then(TcpListener::from_std).map_err(failed)?;
            let port = listener.local_addr().map_err(failed)?.port();
            self.order(port).await?;
            let silent =
                |_| Err(io::Error::other(format!("it does not reach port {port}/tcp here; check the firewall")));
            let accepted = timeout(CONNECT_TIME_MAX, listener.accept()).await.unwrap_or_else(silent);
            accepted.and_then(|(socket, _)| blocking_socket(socket, 2 * LINK_AGE_MAX)).map_err(failed)?
        };
        let own = self.own.identity();
        let holder = self.holder;
        blocking(move || {
            let stream = secure_as_target(socket, &own, holder).map_err(|error| unreachable(&holder_name, &error))?;
            Ok(HolderLink { stream: Box::new(stream), holder_name, opened: Instant::now() })
        })
        .await
    }

    async fn exchange(&self, call: pb::HolderCall) -> RepoResult<pb::HolderAnswer> {
        if self.holder == self.own.identity().node {
            return Ok(self.own.answer(&self.order(0).await?, call).await);
        }
        let mut place = self.link.lock().await;
        let mut link = match place.take().filter(|link| link.opened.elapsed() < LINK_AGE_MAX) {
            Some(link) => link,
            None => self.connect().await?,
        };
        let exchange = move || {
            let answer = send(&mut link.stream, &call).and_then(|()| receive::<pb::HolderAnswer>(&mut link.stream));
            Ok((answer.map_err(|error| unreachable(&link.holder_name, &error))?, link))
        };
        let (answer, link) = blocking(exchange).await?;
        *place = Some(link);
        Ok(answer)
    }

    async fn call(&self, method: TargetMethod, name: &str, rest: pb::HolderCall) -> RepoResult<pb::HolderAnswer> {
        checked(self.exchange(pb::HolderCall { method: method.into(), name: name.to_owned(), ..rest }).await?)
    }

    /// Returns the answer of a standby, or its error. The outer error means that it was not reached.
    pub(in crate::backups) async fn call_standby(&self, data: Bytes) -> RepoResult<RepoResult<Bytes>> {
        let answer = self.exchange(pb::HolderCall { data, ..Default::default() }).await?;
        Ok(checked(answer).map(|answer| answer.data))
    }
}

fn checked(answer: pb::HolderAnswer) -> RepoResult<pb::HolderAnswer> {
    if answer.error.is_empty() {
        return Ok(answer);
    }
    let kind = match answer {
        pb::HolderAnswer { is_missing: true, .. } => RepoErrorKind::NotFound,
        pb::HolderAnswer { is_full: true, .. } => RepoErrorKind::HolderFull,
        _ => RepoErrorKind::Refused,
    };
    Err(RepoError::new(kind, format!("{:.600}", answer.error)))
}

#[tonic::async_trait]
impl Storage for HeldStorage {
    async fn put(&self, name: &str, data: Bytes) -> RepoResult<()> {
        self.call(TargetMethod::Put, name, pb::HolderCall { data, ..Default::default() }).await.map(drop)
    }

    /// TLS checks each byte on its way. To read it back would double the traffic, and only reach the holder's cache.
    async fn put_confirmed(&self, name: &str, data: Bytes) -> RepoResult<bool> {
        self.put(name, data).await.map(|()| true)
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> RepoResult<Bytes> {
        let part = range.map(|range| pb::HolderCall { start: range.start, end: Some(range.end), ..Default::default() });
        Ok(self.call(TargetMethod::Get, name, part.unwrap_or_default()).await?.data)
    }

    async fn list(&self, folder: &str) -> RepoResult<Vec<StoredObject>> {
        let objects = self.call(TargetMethod::List, folder, pb::HolderCall::default()).await?.objects;
        Ok(objects.into_iter().map(|(name, size)| StoredObject { name, size }).collect())
    }

    async fn delete(&self, name: &str) -> RepoResult<()> {
        self.call(TargetMethod::Delete, name, pb::HolderCall::default()).await.map(drop)
    }
}
