//! The RPCs about backups: `calls.rs` for users, and `nodes.rs` for the nodes.

mod calls;
mod holders;
pub(super) mod link;
mod nodes;
mod reads;
mod recovery;
mod removal;
mod reports;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

pub use self::holders::HolderService;
pub use self::nodes::BackupAgentService;
pub use self::removal::snapshot_before_removal;
use super::SnapshotError;
use super::TargetAccess;
use crate::backups::BackupAccess;
use skep_manager_state::net::NodeLinks;
use skep_manager_state::store::{Change, State, Store, StoreView};

type RpcResult<T> = Result<Response<T>, Status>;

/// The gRPC service `Backups`.
#[derive(Clone, Debug)]
pub struct BackupService {
    store: StoreView,
    stop: CancellationToken,
    /// Only the instance that answers users calls nodes.
    links: Option<NodeLinks>,
    /// Held from the check of a change of targets to its proposal, so that two requests cannot both pass.
    claiming: Arc<tokio::sync::Mutex<()>>,
}

impl BackupService {
    /// Creates the service. Its streams end when `stop` is cancelled.
    pub fn new(store: StoreView, stop: CancellationToken) -> Self {
        Self { store, stop, links: None, claiming: Arc::default() }
    }

    /// Lets the service call nodes.
    pub fn with_links(self, links: NodeLinks) -> Self {
        Self { links: Some(links), ..self }
    }
}

fn target_access(store: &StoreView) -> Result<Arc<dyn TargetAccess>, Status> {
    let access = store.backup_link().access.lock().clone();
    access.ok_or_else(|| Status::unavailable("failed to reach the backup targets: the manager is starting; try again"))
}

/// Stores the changes that `plan` returns. Plans again if a record has changed meanwhile.
async fn write(
    store: &Store,
    plan: impl Fn(&State) -> Result<Vec<Change>, SnapshotError>,
) -> Result<(), SnapshotError> {
    let mut has_changes = false;
    let written =
        store.write(|state| Ok((plan(state).inspect(|changes| has_changes |= !changes.is_empty())?, ()))).await;
    if has_changes {
        store.backup_link().news.notify_one();
    }
    written
}
