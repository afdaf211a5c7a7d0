//! What the parts of the platform share in the memory of one manager, and its way to other servers.
//!
//! Each part has a handle of the store, so the store keeps this value for them. It knows nothing of its content.
#![expect(async_fn_in_trait, reason = "each trait has one implementation, so callers see that its futures are Send")]

use std::sync::Arc;

use easy_ext::ext;
use skep_common::web::WebClient;
use tokio::sync::watch;

use crate::backups::BackupLink;
use crate::routes::EdgeBoard;
use crate::sleep::StackUses;
use skep_manager_state::store::StoreView;

/// The facts that are not stored in the Raft log.
#[derive(Debug, Default)]
pub(crate) struct PlatformMemory {
    pub(crate) backups: BackupLink,
    pub(crate) edges: EdgeBoard,
    pub(crate) uses: StackUses,
    web: watch::Sender<Option<Arc<dyn WebClient>>>,
}

impl PlatformMemory {
    pub(crate) fn of(store: &StoreView) -> &Self {
        store.attached()
    }
}

/// The way from a store to other servers.
#[ext(WebAccess)]
pub impl StoreView {
    /// Gives the components of this manager their way to other servers.
    fn set_web(&self, web: Arc<dyn WebClient>) {
        PlatformMemory::of(self).web.send_replace(Some(web));
    }

    /// Waits until the daemon has called [`Self::set_web`], and returns that client.
    async fn web(&self) -> Arc<dyn WebClient> {
        let mut changes = PlatformMemory::of(self).web.subscribe();
        loop {
            let web = changes.borrow_and_update().clone();
            match web {
                Some(web) => return web,
                // The store holds the sender, so the wait cannot fail.
                None => changes.changed().await.unwrap_or_default(),
            }
        }
    }
}
