//! Sends the audit records that only this node sees to the managers, in the background.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use skep_agent::network::NodeNetworks;
use skep_docker::{NodeInfo, SwarmState};
use skep_proto::model::rights::{PEER_HEADER, USER_HEADER};
use skep_proto::pb::audit_intake_client::AuditIntakeClient;
use skep_proto::pb::{AuditKind, AuditRecord, AuditReport};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of waiting records of each kind. One further record counts the others.
const RECORDS_MAX: usize = 2_048;
/// The same limit for refusals. It is lower, because strangers can cause them.
const REFUSALS_MAX: usize = 32;
/// Maximum number of records of each kind in a report. The others wait for the next report.
const BATCH_MAX: usize = 64;
/// Maximum length of a text in characters. The rest is cut off.
const TEXT_LEN_MAX: usize = 256;
/// Time between two reports.
const INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a report counts as failed, and is repeated.
const REPORT_TIME_MAX: Duration = Duration::from_secs(5);

/// The records that wait for a report. All clones use the same queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditQueue(Arc<SharedQueue>);

#[derive(Debug, Default)]
struct SharedQueue {
    /// Execs, changes and refusals, so that a flood of one kind cannot displace another kind.
    waiting: Mutex<[VecDeque<AuditRecord>; 3]>,
    /// The report that the managers have not acknowledged.
    sending: tokio::sync::Mutex<Vec<AuditRecord>>,
    added: Notify,
}

/// Begins the record of a request that has the label of its origin.
pub(crate) fn record(kind: AuditKind, action: &str, headers: &HeaderMap) -> AuditRecord {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    AuditRecord {
        at: skep_manager::sys::now().0,
        kind: kind.into(),
        actor: text(USER_HEADER).unwrap_or("anonymous").to_owned(),
        peer: text(PEER_HEADER).unwrap_or_default().to_owned(),
        action: action.to_owned(),
        ..Default::default()
    }
}

impl AuditQueue {
    pub(crate) fn add(&self, mut record: AuditRecord) {
        for text in [&mut record.actor, &mut record.action, &mut record.object, &mut record.stack, &mut record.detail] {
            *text = text.chars().take(TEXT_LEN_MAX).collect();
        }
        let [execs, changes, refusals] = &mut *self.0.waiting.lock();
        match record.kind() {
            AuditKind::Exec => push(execs, record, RECORDS_MAX),
            AuditKind::Refusal => match refusals.iter_mut().find(|known| is_repeat(known, &record)) {
                Some(known) => known.repeats = known.repeats.saturating_add(1),
                None => push(refusals, record, REFUSALS_MAX),
            },
            _ => push(changes, record, RECORDS_MAX),
        }
        self.0.added.notify_one();
    }

    /// Begins to send the records. Outside a swarm, the records are dropped.
    pub(crate) fn start(&self, networks: NodeNetworks, node: Arc<dyn NodeInfo>) -> AuditReporter {
        let _task = AbortOnDropHandle::new(tokio::spawn(self.clone().run(networks.clone(), node)));
        AuditReporter { queue: self.clone(), networks, _task }
    }

    async fn run(self, networks: NodeNetworks, node: Arc<dyn NodeInfo>) {
        loop {
            self.0.added.notified().await;
            if networks.manager_channel().is_none() && node.swarm().state == SwarmState::Inactive {
                self.0.sending.lock().await.clear();
                *self.0.waiting.lock() = Default::default();
            } else if self.report(&networks).await != Some(0) {
                self.0.added.notify_one();
                sleep(INTERVAL).await;
            }
        }
    }

    /// Sends one report, and returns the number of its records. Returns `None` after a failure.
    async fn report(&self, networks: &NodeNetworks) -> Option<usize> {
        let mut sending = self.0.sending.lock().await;
        if sending.is_empty() {
            for queue in self.0.waiting.lock().iter_mut() {
                sending.extend(queue.drain(..queue.len().min(BATCH_MAX)));
            }
            sending.sort_by_key(|record| record.at);
        }
        if !sending.is_empty() {
            let mut managers = AuditIntakeClient::new(networks.manager_channel()?);
            timeout(REPORT_TIME_MAX, managers.report_audit(AuditReport { records: sending.clone() }))
                .await
                .ok()?
                .ok()?;
        }
        Some(std::mem::take(&mut *sending).len())
    }
}

/// The task that sends the records.
pub(crate) struct AuditReporter {
    queue: AuditQueue,
    networks: NodeNetworks,
    _task: AbortOnDropHandle<()>,
}

impl AuditReporter {
    /// Tries for a moment to send the remaining records.
    pub(crate) async fn finish(self) {
        let _ = timeout(4 * INTERVAL, async { while self.queue.report(&self.networks).await > Some(0) {} }).await;
    }
}

fn is_repeat(a: &AuditRecord, b: &AuditRecord) -> bool {
    (&a.actor, &a.peer, &a.action, &a.object, &a.detail) == (&b.actor, &b.peer, &b.action, &b.object, &b.detail)
}

fn push(queue: &mut VecDeque<AuditRecord>, record: AuditRecord, max: usize) {
    if queue.len() < max {
        queue.push_back(record);
    } else if let Some(counter) = queue.get_mut(max) {
        counter.repeats = counter.repeats.saturating_add(1);
    } else {
        let (action, detail) = ("overflow".to_owned(), "the node had too many events to list them".to_owned());
        queue.push_back(AuditRecord { at: record.at, kind: record.kind, action, detail, ..Default::default() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_refusals_is_counted_and_displaces_no_exec() {
        let queue = AuditQueue::default();
        (0..1_000).for_each(|at| queue.add(record(AuditKind::Refusal, &(at % 100).to_string(), &HeaderMap::new())));
        queue.add(record(AuditKind::Exec, "exec", &HeaderMap::new()));
        let [execs, _, refusals] = &*queue.0.waiting.lock();
        assert_eq!((execs[0].action.as_str(), refusals.len()), ("exec", REFUSALS_MAX + 1));
        assert_eq!(refusals.iter().map(|record| record.repeats + 1).sum::<u32>(), 1_000);
    }
}
