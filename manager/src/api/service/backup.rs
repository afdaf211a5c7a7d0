//! Sends a backup in parts. The backup contains the whole state at one index of the Raft log,
//! although the store continues to change while the parts are sent.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::pb;
use skep_proto::pb::backup_part::Part;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::control::{ControlService, ReplyStream};
use crate::api::ApiError;
use crate::store::Store;

/// Maximum number of simultaneous backups. Each backup keeps a copy of all objects that change
/// while it runs.
pub(super) const BACKUPS_MAX: usize = 2;

/// Maximum number of parts that wait to be sent to the client. Each part has a few hundred
/// kilobytes.
const PARTS_MAX: usize = 4;

/// Time after which an unfinished backup is cancelled. A manager can send a million tasks (110 to
/// 200 MB) in a few seconds. To finish in time, a client must read only a third of a megabyte per
/// second.
///
/// A running backup keeps a copy of each object that changes. In the worst case, these copies need
/// as much memory as the state itself. So a client that has stopped reading must not keep a backup
/// running forever.
const TIME_MAX: Duration = Duration::from_secs(600);

type Out = mpsc::Sender<Result<pb::BackupPart, Status>>;

impl ControlService {
    pub(super) fn back_up(&self) -> Result<ReplyStream<pb::BackupPart>, ApiError> {
        let place = Arc::clone(&self.backups).try_acquire_owned().map_err(|_| ApiError::Backups)?;
        let (out, parts) = mpsc::channel(PARTS_MAX);
        let (store, deadline) = (self.store.clone(), Instant::now() + TIME_MAX);
        tokio::task::spawn_blocking(move || {
            // Ignore the result. A backup fails if the client has disconnected or is too slow, and
            // such a client would not receive an error.
            let _ = write(&store, &out, deadline);
            drop(place);
        });
        Ok(Box::pin(ReceiverStream::new(parts)))
    }
}

/// Sends all parts of the backup. Returns `None` if a part could not be sent. The client then does
/// not get the part that marks the end.
fn write(store: &Store, out: &Out, deadline: Instant) -> Option<()> {
    let send = |part| {
        let sending = out.send(Ok(pb::BackupPart { part: Some(part) }));
        Handle::current().block_on(timeout_at(deadline, sending)).ok()?.ok()
    };
    let snapshot = store.snapshot();
    let cluster_id = store.read().cluster().map(|cluster| cluster.id.to_bytes()).unwrap_or_default();
    send(Part::Header(pb::BackupHeader { cluster_id, index: snapshot.index() }))?;
    let mut end = pb::BackupEnd::default();
    for chunk in snapshot {
        // If a chunk fails, the part that marks the end is not sent. So the client knows that the
        // backup is incomplete.
        let chunk = chunk.ok()?;
        end.nodes += chunk.nodes.len() as u64;
        end.services += chunk.services.len() as u64;
        end.tasks += chunk.tasks.len() as u64;
        end.objects += chunk.objects.len() as u64;
        send(Part::Chunk(Box::new(chunk)))?;
    }
    send(Part::End(end))
}
