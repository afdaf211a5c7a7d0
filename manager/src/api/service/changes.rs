//! The RPC that watches the changes of the whole cluster.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use skep_proto::pb;

use super::control::ReplyStream;
use skep_manager_state::store::StoreView;
use skep_manager_state::sys;

/// Time for which changes are collected into one batch. It limits the load from each watcher.
const BATCH_TIME: Duration = Duration::from_millis(20);

/// Returns the batches of changes. A slow client fills no queue, because each batch is built when
/// the client reads it.
pub(super) fn watch(store: &StoreView, mut request: pb::WatchChangesRequest) -> ReplyStream<pb::ChangeBatch> {
    let (store, log) = (store.clone(), store.change_log());
    let wake_ups = stream::unfold(log.clone(), |mut log| async move {
        log.changed().await.ok()?;
        tokio::time::sleep(BATCH_TIME).await;
        log.mark_unchanged();
        Some((false, log))
    });
    Box::pin(stream::iter([true]).chain(wake_ups).filter_map(move |is_first| {
        let state = store.read();
        let batch = log.borrow().batch(&state, &request, sys::now());
        request.cursor.clone_from(&batch.cursor);
        std::future::ready((is_first || batch.gap || !batch.changes.is_empty()).then_some(Ok(batch)))
    }))
}
