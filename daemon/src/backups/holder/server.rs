//! Answers the calls of other nodes about the repositories that this node keeps.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use nix::sys::statvfs::statvfs;
use skep_agent::executor::peer::{blocking_socket, secure_as_source};
use skep_backup::{ContentId, RepoErrorKind, Storage, TARGET_MARKER, is_object_name};
use skep_proto::model::NodeId;
use skep_proto::pb::{self, HolderRight, TargetMethod};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::{CONNECT_TIME_MAX, Holder, LINK_AGE_MAX, receive, send};
use crate::backups::{RepoResult, blocking, refused};

/// Maximum number of open connections. Further orders wait.
pub(super) const LINKS_MAX: usize = 32;

/// Returns how much of a disk must stay free. A prune needs its small files to make room, and the
/// snapshots of a former holder must leave room for new ones.
fn reserve_bytes(total_bytes: u64, right: HolderRight, name: &str) -> u64 {
    let reserve = pb::DiskSpace { total_bytes, available_bytes: 0 }.backup_reserve_bytes();
    match right {
        HolderRight::Add => reserve + reserve / 2,
        _ if name.contains("/data/") => reserve,
        _ => reserve / 16,
    }
}

fn is_allowed(order: &pb::HolderOrder, call: &pb::HolderCall) -> bool {
    let is_inside = call.name.strip_prefix(&order.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    let has_right = match (call.method(), order.right()) {
        (TargetMethod::Get | TargetMethod::List, _) | (_, HolderRight::Write) => true,
        (TargetMethod::Put, HolderRight::Add) => call.name.ends_with(&format!("/{}", ContentId::of(&call.data))),
        _ => false,
    };
    is_object_name(&call.name) && is_inside && has_right
}

pub(in crate::backups) fn measure_disk(dir: &Path) -> RepoResult<pb::DiskSpace> {
    let disk = statvfs(dir).map_err(|error| refused(format!("failed to measure its disk: {error}")))?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    Ok(pb::DiskSpace { total_bytes: bytes(disk.blocks()), available_bytes: bytes(disk.blocks_available()) })
}

impl Holder {
    /// Begins to serve a client. It gives up after a few seconds, so an order waits no longer for its turn.
    pub(crate) fn take(self: &Arc<Self>, order: pb::HolderOrder) {
        let holder = Arc::clone(self);
        tokio::spawn(async move {
            // The connection of a standby is always open, so it must not take a turn from the snapshots.
            let count = u32::from(order.right() != HolderRight::Standby);
            if let Ok(_turn) = timeout(CONNECT_TIME_MAX, holder.links.acquire_many(count)).await {
                let error = Arc::clone(&holder).serve(order).await.err();
                tracing::debug!(?error, "the connection for a backup has ended");
            }
        });
    }

    async fn serve(self: Arc<Self>, order: pb::HolderOrder) -> io::Result<()> {
        let client = NodeId::from_bytes(&order.client).map_err(io::Error::other)?;
        let address: SocketAddr = order.address.parse().map_err(io::Error::other)?;
        let socket = blocking_socket(timeout(CONNECT_TIME_MAX, TcpStream::connect(address)).await??, 2 * LINK_AGE_MAX)?;
        let answer_calls = move || -> io::Result<()> {
            let mut stream = secure_as_source(socket, &self.identity(), client)?;
            let opened = Instant::now();
            while opened.elapsed() < 2 * LINK_AGE_MAX {
                let call = receive(&mut stream)?;
                send(&mut stream, &Handle::current().block_on(self.answer(&order, call)))?;
            }
            Ok(())
        };
        tokio::task::spawn_blocking(answer_calls).await?
    }

    pub(super) async fn answer(&self, order: &pb::HolderOrder, call: pb::HolderCall) -> pb::HolderAnswer {
        self.execute(order, call).await.unwrap_or_else(|error| pb::HolderAnswer {
            error: format!("node {}: {error}", order.holder_name),
            is_missing: error.kind() == RepoErrorKind::NotFound,
            is_full: error.kind() == RepoErrorKind::HolderFull,
            ..Default::default()
        })
    }

    async fn execute(&self, order: &pb::HolderOrder, call: pb::HolderCall) -> RepoResult<pb::HolderAnswer> {
        if order.right() == HolderRight::Standby {
            return Ok(pb::HolderAnswer { data: self.standbys.answer(order, call.data).await?, ..Default::default() });
        }
        if !is_allowed(order, &call) {
            return Err(refused("the leader has not allowed this request"));
        }
        let _no_removal = self.removal.read().await;
        let folder = self.folder();
        let mut answer = pb::HolderAnswer::default();
        match call.method() {
            TargetMethod::Get => answer.data = folder.get(&call.name, call.end.map(|end| call.start..end)).await?,
            TargetMethod::List => {
                answer.objects = folder.list(&call.name).await?.into_iter().map(|it| (it.name, it.size)).collect();
                let disk = self.disk().await.ok();
                answer.room_bytes = disk.and_then(|it| {
                    it.available_bytes.checked_signed_diff(reserve_bytes(it.total_bytes, HolderRight::Write, "/data/"))
                });
            }
            TargetMethod::Delete => folder.delete(&call.name).await?,
            TargetMethod::Put => {
                // With the marker, `skep restore --from` accepts this folder.
                if folder.get(TARGET_MARKER, None).await.is_err() {
                    folder.put(TARGET_MARKER, Bytes::new()).await?;
                }
                self.check_room(order.right(), &call).await?;
                folder.put(&call.name, call.data).await?;
            }
        }
        Ok(answer)
    }

    async fn disk(&self) -> RepoResult<pb::DiskSpace> {
        let dir = self.dir.clone();
        blocking(move || measure_disk(&dir)).await
    }

    async fn check_room(&self, right: HolderRight, call: &pb::HolderCall) -> RepoResult<()> {
        let disk = self.disk().await?;
        let reserve = reserve_bytes(disk.total_bytes, right, &call.name);
        if disk.available_bytes.saturating_sub(call.data.len() as u64) < reserve {
            let message = format!(
                "its disk is too full, because backups leave {} MB to the applications; free space there, add a node, \
                 or give the volume `x-skep: {{backup: false}}`",
                reserve / 1_000_000
            );
            return Err(skep_backup::RepoError::new(RepoErrorKind::HolderFull, message));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_gets_only_what_the_leader_has_allowed() {
        use HolderRight::{Add, Read, Write};
        use TargetMethod::{Delete, Get, List, Put};
        let hashed = format!("c/db/index/{}", ContentId::of(b"x"));
        let table = [
            (Read, List, "c/db", true),
            (Read, Get, "c/db2/config", false),
            (Read, Put, hashed.as_str(), false),
            (Add, Put, hashed.as_str(), true),
            (Add, Put, "c/db/config", false),
            (Add, Delete, hashed.as_str(), false),
            (Write, Delete, "c/db/config", true),
            (Write, Put, "c/db/../db2/config", false),
        ];
        for (right, method, name, expected) in table {
            let order = pb::HolderOrder { path: "c/db".into(), right: right.into(), ..Default::default() };
            let call =
                pb::HolderCall { method: method.into(), name: name.into(), data: "x".into(), ..Default::default() };
            assert_eq!(is_allowed(&order, &call), expected, "{right:?} {method:?} {name}");
        }
    }
}
