//! Lets a step of a task wait until the agent has sent a report on the present data.
//!
//! The result of the step then follows that report on the same stream. So the managers never learn of the end of
//! a task before they know its first file.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{DataKind, NodeData};
use tokio::sync::watch;

use super::Inventory;

/// A read takes this long only if a local disk hangs.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// Numbers the reads of the disk, and knows which of them the agent has passed on.
#[derive(Debug, Default)]
pub(super) struct Delivery {
    /// Without an agent, nobody sends reports.
    has_agent: AtomicBool,
    last_begun: AtomicU64,
    last_reported: AtomicU64,
    sent: watch::Sender<SentReport>,
}

#[derive(Debug, Default)]
struct SentReport {
    /// The last read that has found this data.
    read: u64,
    /// The sources on which a further file changes nothing for the managers.
    settled: BTreeSet<String>,
}

impl Delivery {
    /// Returns the number of a read that begins now.
    pub(super) fn begin_read(&self) -> u64 {
        self.last_begun.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Records that the next description has the result of this read.
    pub(super) fn set_reported(&self, read: u64) {
        self.last_reported.store(read, Ordering::SeqCst);
    }

    /// Records that the agent has sent the description with this data, or begins its next session with it.
    pub(super) fn set_sent(&self, data: &NodeData) {
        let has_files =
            |source: &str| data.marks.sources.get(source).is_some_and(|it| it.content != DataContent::Empty);
        let settled = data.sources().filter(|(source, kind)| *kind == DataKind::Shared || has_files(source));
        let settled = settled.map(|(source, _)| source.clone()).collect();
        self.sent.send_replace(SentReport { read: self.last_reported.load(Ordering::SeqCst), settled });
    }

    /// Records that a read has found the data that was sent.
    pub(super) fn set_unchanged(&self, read: u64) {
        self.sent.send_modify(|sent| sent.read = read);
    }

    /// Returns whether the managers may not know that a local source has files.
    pub(super) fn may_lack_files(&self, source: &str) -> bool {
        !self.sent.borrow().settled.contains(source)
    }

    /// Waits until a read that begins after this call is sent.
    fn next(&self) -> impl Future<Output = ()> + use<> {
        let begun = self.last_begun.load(Ordering::SeqCst);
        let mut sent = self.sent.subscribe();
        async move { drop(sent.wait_for(|sent| sent.read > begun).await) }
    }
}

impl Inventory {
    /// Records that an agent sends the reports from now on.
    pub(in crate::executor) fn expect_reports(&self) {
        self.0.delivery.has_agent.store(true, Ordering::SeqCst);
    }

    /// Waits until the agent has sent a report on the data that is on the disk now. This needs no session.
    pub(in crate::executor) async fn until_reported(&self) {
        if self.0.delivery.has_agent.load(Ordering::SeqCst) {
            let mut next = pin!(self.0.delivery.next());
            self.check_now();
            if tokio::time::timeout(WARN_AFTER, &mut next).await.is_err() {
                tracing::warn!("a local disk does not answer; a task waits for the report on its data");
                next.await;
            }
        }
    }

    /// Returns the sources that have files in the last report.
    pub(in crate::executor) fn filled_sources(&self) -> Vec<String> {
        let reported = self.0.reported.lock();
        let filled = reported.marks.sources.iter().filter(|(_, mark)| mark.content != DataContent::Empty);
        filled.map(|(source, _)| source.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn wait_ends_only_when_a_later_read_is_sent() {
        let delivery = Delivery::default();
        let earlier = delivery.begin_read();
        let mut wait = Box::pin(delivery.next());
        let mut has_ended = || (&mut wait).now_or_never().is_some();
        delivery.set_reported(earlier);
        delivery.set_sent(&NodeData::default());
        assert!(!has_ended());
        delivery.set_reported(delivery.begin_read());
        assert!(!has_ended());
        delivery.set_sent(&NodeData::default());
        assert!(has_ended());
    }
}
