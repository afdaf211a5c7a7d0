//! The loop that looks for problems, stores their events, and posts them.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_api::link::ApiLink;
use skep_common::delay::DoublingDelay;
use skep_manager::api::service::post_message;
use skep_manager::api::webhook::Webhook;
use skep_manager::guard::hide_values;
use skep_manager::history::problem_entry;
use skep_manager::store::{Change, StackMasks, Store, Transaction};
use skep_manager::{Manager, sys};
use skep_problems::{UNDELIVERED_ID, find_problems};
use skep_proto::pb::{NotifyState, ProblemSeverity, SwarmProblem};
use skep_proto::sys::essential;
use tokio_util::task::AbortOnDropHandle;

use super::kills::PostedKills;
use super::message::{MessageSource, compose};
use super::tracker::ProblemTracker;
use crate::grpc::router::Router;
use crate::leader_contact::LeaderContact;

/// The pause between two rounds. A round posts one message, which respects Slack's rate limit.
const PERIOD: Duration = Duration::from_secs(3);

/// The pause after a failed post.
const RETRY: DoublingDelay = DoublingDelay { first: PERIOD, max: Duration::from_secs(60) };

/// Starts the loop. It works only on a manager of a swarm that has a webhook.
pub(crate) fn start(router: Router) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(essential("the notifications", run(router))))
}

async fn run(router: Router) {
    let mut is_manager = router.gate.watch();
    let mut notifier: Option<Notifier> = None;
    while is_manager.wait_for(|is_manager| *is_manager).await.is_ok() {
        tokio::time::sleep(PERIOD).await;
        let read = |manager: &Manager| (manager.store().clone(), manager.leads().then(|| manager.term()));
        let Some((store, term)) = router.local.membership.read_manager(read).await else { continue };
        let url = store.read().notify().url.clone();
        notifier = notifier.filter(|it| it.own.url == url);
        if url.is_empty() {
            continue;
        }
        let notifier = notifier.get_or_insert_with(|| Notifier::new(url));
        let source = MessageSource {
            swarm: store.read().cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default(),
            manager: router.local.membership.config().hostname.clone(),
        };
        let is_lost = *router.gate.contact().borrow() == LeaderContact::Lost;
        notifier.announce_own(&store, &source, is_lost).await;
        if let Some(term) = term {
            notifier.announce_all(&router, &store.in_term(term), &source, term).await;
        }
    }
}

/// The memory of the loop for one URL.
struct Notifier {
    /// The events about this manager's contact with a leader.
    own: NotifyState,
    own_tracker: ProblemTracker,
    own_sender: EventSender,
    /// The term in which `tracker` has made its observations.
    term: u64,
    tracker: ProblemTracker,
    kills: PostedKills,
    sender: EventSender,
}

impl Notifier {
    fn new(url: String) -> Self {
        Self {
            own: NotifyState { url, ..Default::default() },
            own_tracker: ProblemTracker::new(Instant::now()),
            own_sender: EventSender::default(),
            term: 0,
            tracker: ProblemTracker::new(Instant::now()),
            kills: PostedKills::new(sys::now() - PERIOD),
            sender: EventSender::default(),
        }
    }

    async fn announce_own(&mut self, store: &Store, source: &MessageSource, is_lost: bool) {
        let found = is_lost.then(|| SwarmProblem {
            id: format!("leader/{}", source.manager),
            severity: ProblemSeverity::Error.into(),
            title: format!("Manager {} finds no leader", source.manager),
            reason: "without a majority of the managers, no task is replaced and no other problem is posted".to_owned(),
            advice: "start, unlock or reconnect the other managers; `skep info` names them".to_owned(),
            may_pass: false,
        });
        self.own_tracker.observe(&mut self.own, found.as_slice(), Instant::now(), sys::now().0);
        self.own_sender.deliver(store, source, &mut self.own).await;
    }

    async fn announce_all(&mut self, router: &Router, store: &Store, source: &MessageSource, term: u64) {
        if std::mem::replace(&mut self.term, term) != term {
            self.tracker = ProblemTracker::new(Instant::now());
        }
        let began = Instant::now();
        let found = examine(router, store).await;
        let effort = began.elapsed();
        let mut state = store.read().notify().clone();
        self.tracker.observe(&mut state, &found, Instant::now(), sys::now().0);
        let mut kills = self.kills.clone();
        kills.observe(&mut state, store.leader_state().kills_after(kills.until));
        if save(store, state).await {
            self.kills = kills;
            let mut state = store.read().notify().clone();
            self.sender.deliver(store, source, &mut state).await;
            save(store, state).await;
        }
        // In a large swarm, the search must take only a small share of the leader's time.
        tokio::time::sleep((effort * 10).min(Duration::from_secs(10))).await;
    }
}

/// Returns the problems as a viewer sees them. If they are unknown, no announced problem ends.
pub(crate) async fn examine(router: &Router, store: &Store) -> Vec<SwarmProblem> {
    let router = router.clone();
    let found = find_problems(ApiLink::Inside(Arc::new(move |request| router.gate.call(request)))).await;
    let mut found = found.unwrap_or_else(|status| {
        let unknown = SwarmProblem {
            id: "swarm/unknown".to_owned(),
            severity: ProblemSeverity::Warning.into(),
            title: "The leader cannot look for problems".to_owned(),
            reason: status.message().to_owned(),
            ..Default::default()
        };
        [vec![unknown], store.read().notify().open.clone()].concat()
    });
    found.retain(|problem| problem.id != UNDELIVERED_ID);
    let state = store.read();
    let mut masks = StackMasks::new(&state);
    for problem in &mut found {
        hide_values(&mut problem.reason);
        let stack = problem_entry(&state, problem).stack;
        for text in [&mut problem.title, &mut problem.reason, &mut problem.advice] {
            *text = masks.hide(&stack, text);
        }
    }
    found
}

/// Stores the state if it has changed. Returns whether it is current, and this manager still leads.
async fn save(store: &Store, state: NotifyState) -> bool {
    let is_stored = *store.read().notify() == state;
    if is_stored {
        return state.outbox.is_empty() || store.barrier().await.is_ok();
    }
    store.propose(Transaction { changes: vec![Change::notify(state)], at: sys::now() }).await.is_ok()
}

/// Posts the events of an outbox in their order.
#[derive(Default)]
struct EventSender {
    /// The number and the time of the last delivered event. Its removal may not be stored yet.
    delivered: (u64, u64),
    /// The time of the last failure, and the pause after it.
    failure: Option<(Instant, Duration)>,
    /// After a refusal, the next message has at most this many events.
    events_max: Option<usize>,
}

impl EventSender {
    /// Posts the next events, and records the result in `state`.
    ///
    /// A refused message is halved. If the receiver refuses one event again, but accepts a notice about
    /// that, the event was the cause, and is dropped. Otherwise the receiver is at fault, and all events wait.
    async fn deliver(&mut self, store: &Store, source: &MessageSource, state: &mut NotifyState) {
        self.remove_delivered(state);
        if state.outbox.is_empty() || self.failure.is_some_and(|(at, pause)| at.elapsed() < pause) {
            return;
        }
        let webhook = Webhook::new(&state.url);
        let events = &state.outbox[..self.events_max.unwrap_or(usize::MAX).min(state.outbox.len())];
        let (text, objects) = compose(source, events, webhook.text_bytes_max());
        let count = objects.len();
        let mut result = post_message(store, webhook.request(&text, &source.swarm, &objects)).await;
        if let Some(refusal) = result.as_ref().err().filter(|error| error.kind() == ErrorKind::InvalidData) {
            if self.events_max.replace(count.div_ceil(2)) != Some(1) {
                return;
            }
            let notice = format!("{}\n\nA message is missing, because {refusal}. See skep problems.", source.heading());
            if post_message(store, webhook.request(&notice, &source.swarm, &[])).await.is_ok() {
                tracing::warn!(%refusal, problem = %objects[0]["problem"], "a refused notification is dropped");
                result = Ok(());
            }
        }
        match result {
            Ok(()) => {
                let last = &state.outbox[count - 1];
                *self = Self { delivered: (last.number, last.at), failure: None, events_max: None };
                self.remove_delivered(state);
            }
            Err(error) => {
                if self.failure.is_none() {
                    tracing::warn!(%error, "a notification cannot be posted; it is tried again");
                }
                self.failure =
                    Some((Instant::now(), self.failure.map_or(RETRY.first, |(_, pause)| RETRY.after(pause))));
                state.error = error.to_string();
            }
        }
    }

    fn remove_delivered(&self, state: &mut NotifyState) {
        if let Some(place) = state.outbox.iter().position(|event| (event.number, event.at) == self.delivered) {
            state.outbox.drain(..=place);
            state.error.clear();
        }
    }
}
