//! Tests that interrupt the dispatcher's loops at every step (see [`crate::fixture::run::trial`]).

use parking_lot::Mutex;
use skep_proto::model::{NodeState, SessionId, Slot, TaskId, TaskState, TaskStatus};

use super::super::batch::ReportId;
use super::super::node_monitor::SessionEvent;
use super::*;
use crate::fixture::run::test_bed::{OWN, TestBed};
use crate::fixture::run::trial::Trial;
use crate::fixture::{node_id, replicated};
use skep_manager_state::store::ObservedStatus;

/// The agent of node 1, which runs one task. The agent reports this task in every session until the
/// report is acknowledged.
struct TrialAgent {
    dispatcher: Dispatcher,
    /// The open session, and the token that is cancelled at the end of the term.
    session: Option<(Arc<SessionHandle>, CancellationToken)>,
    task: TaskId,
}

impl TrialAgent {
    fn report(&self, session: SessionId) -> PendingWrite {
        let status = TaskStatus::new(TaskState::Running, Moment(1), "started");
        let reported = vec![ObservedStatus { task: self.task, node: Some(node_id(1)), status }];
        PendingWrite::Report { from: ReportId { node: node_id(1), session, seq: 1 }, reported }
    }

    fn act(&mut self) {
        let is_over = |(handle, stop): &(Arc<SessionHandle>, CancellationToken)| {
            stop.is_cancelled() || handle.end_message().is_some()
        };
        if let Some((handle, _)) = self.session.take_if(|session| is_over(session)) {
            self.dispatcher.registry.unregister(node_id(1), handle.session, self.dispatcher.clock.now());
        }
        let now = self.dispatcher.clock.now();
        if let Some((handle, _)) = &self.session {
            return handle.record_message(now);
        }
        let Some(channels) = self.dispatcher.channels.borrow().clone() else { return };
        let handle = Arc::new(SessionHandle::new(SessionId::new(sys::random_bits()), now));
        self.dispatcher.registry.register(node_id(1), Arc::clone(&handle));
        let started =
            SessionEvent::Started { node: node_id(1), address: "10.0.0.1".to_owned(), description: Box::default() };
        channels.events.try_send((started, CancellationToken::new().drop_guard())).unwrap();
        channels.writes.try_send(self.report(handle.session)).unwrap();
        self.session = Some((handle, channels.stop));
    }

    fn is_acknowledged(&self) -> bool {
        self.session.as_ref().is_some_and(|(handle, _)| *handle.commits().borrow() == 1)
    }
}

#[test]
fn acknowledged_reports_survive_any_interruption_of_the_dispatcher() {
    let agent = Arc::new(Mutex::new(None::<TrialAgent>));
    let (begun, acting, asked) = (Arc::clone(&agent), Arc::clone(&agent), agent);
    let start = move |bed: &TestBed| {
        let dispatcher = Dispatcher::new(bed.store.clone(), Default::default(), OWN, watch::channel(Some(OWN)).1);
        let task = bed.store.read().tasks().next().unwrap().id;
        *begun.lock() = Some(TrialAgent { dispatcher: dispatcher.clone(), session: None, task });
        let (serving, stop) = (dispatcher.in_term(*bed.leadership().borrow()), bed.stop());
        async move { serving.run(stop).await }
    };
    Trial::new("dispatcher", start)
        .given(|world| {
            world.create_cluster(5);
            let service = world.create(replicated(1));
            world.task(service, Slot::Replica(1));
            assert!(world.place());
        })
        .others(move |_| acting.lock().iter_mut().for_each(TrialAgent::act))
        .within(Duration::from_secs(60))
        .run(move |bed| {
            let state = bed.store.read();
            let is_acknowledged = asked.lock().as_ref().is_some_and(TrialAgent::is_acknowledged);
            let is_stored = state.tasks().all(|task| task.status.state == TaskState::Running);
            assert!(is_stored || !is_acknowledged, "an acknowledged report is lost");
            let is_down = |number| state.node(node_id(number)).unwrap().status.state == NodeState::Down;
            is_acknowledged && !is_down(1) && is_down(2) && is_down(3)
        });
}
