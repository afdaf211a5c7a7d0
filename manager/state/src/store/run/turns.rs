//! Lets the streams of the nodes compute their updates in turn.
//!
//! A route or a new leader concerns all nodes at once. Thousands of simultaneous updates would fill
//! the memory and delay the heartbeats, and each node that then counts as down would be a further
//! change for all others. So the runtime reads its sockets and does other work between two turns.
//! A stream that has waited longer sends more changes in one update, which lowers the load.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::StoreView;

/// The queue of all streams of a manager. The lock serves them in the order of their requests.
pub(super) type TurnQueue = Arc<Mutex<()>>;

/// The place of one stream in the queue.
#[derive(Debug)]
pub struct UpdateTurn {
    queue: TurnQueue,
    waiting: Option<AbortOnDropHandle<()>>,
}

impl StoreView {
    /// Returns the means by which the stream of a node waits for its turns.
    pub fn update_turn(&self) -> UpdateTurn {
        UpdateTurn { queue: Arc::clone(&self.inner.turns), waiting: None }
    }
}

impl UpdateTurn {
    /// Joins the queue, unless the stream already waits.
    #[expect(clippy::disallowed_methods, reason = "driver: the handle ends the task")]
    pub fn request(&mut self) {
        let queue = Arc::clone(&self.queue);
        // A separate task holds the lock, because nothing polls the stream of a node that does not read.
        let wait = async move {
            let _turn = queue.lock().await;
            tokio::task::yield_now().await;
        };
        self.waiting.get_or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(wait)));
    }

    /// Returns whether the stream has requested a turn that it has not taken yet.
    pub fn is_requested(&self) -> bool {
        self.waiting.is_some()
    }

    /// Waits for the requested turn, or forever if there is none. This method is cancel-safe.
    pub async fn take(&mut self) {
        let Some(waiting) = &mut self.waiting else { return std::future::pending().await };
        // The task fails only when the runtime ends.
        drop(waiting.await);
        self.waiting = None;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    fn requested(count: usize) -> Vec<UpdateTurn> {
        let queue = TurnQueue::default();
        let mut turns: Vec<_> = (0..count).map(|_| UpdateTurn { queue: Arc::clone(&queue), waiting: None }).collect();
        turns.iter_mut().for_each(UpdateTurn::request);
        turns
    }

    #[tokio::test]
    async fn other_work_runs_between_the_turns() {
        let mut turns = requested(20);
        turns[0].take().await;
        tokio::task::yield_now().await;
        assert_eq!(turns[19].take().now_or_never(), None);
    }

    #[tokio::test]
    async fn stream_that_hangs_or_ends_blocks_no_other_stream() {
        let mut turns = requested(3);
        turns.remove(1);
        assert!(tokio::time::timeout(Duration::from_secs(60), turns[1].take()).await.is_ok());
    }
}
