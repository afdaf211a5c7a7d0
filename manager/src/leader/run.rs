//! Runs the leader's loops while this manager is the leader.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::sys::end_process;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use skep_manager_platform::{stack, volumes};
use skep_manager_state::group::Leadership;
use skep_manager_state::net::{Dialer, NodeLinks};
use skep_manager_state::store::Store;
use skep_manager_state::sys::Consensus;
use skep_manager_swarm::dispatcher::Dispatcher;
use skep_manager_swarm::{allocator, ca, membership, orchestrator, scheduler};

/// Delay before the loops are restarted. It gives this manager time to notice if it has lost
/// leadership.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// Number of [`END_WAIT`] timeouts after which the leader stops waiting for its loops to end.
/// Normally they end within a second. A loop that still runs after ten seconds is stuck in a
/// computation. The process must then exit, because that is the only way to stop the loop.
const END_WAITS: u32 = 10;
const END_WAIT: Duration = Duration::from_secs(1);

/// The dependencies of the leader's loops.
#[derive(Clone, Debug)]
pub struct LeaderContext {
    /// The replicated state.
    pub store: Store,
    /// Serves the sessions of agents, but only while this manager is the leader.
    pub dispatcher: Dispatcher,
    /// The Raft group of the managers.
    pub consensus: Arc<dyn Consensus>,
    /// Connects to other managers.
    pub dialer: Dialer,
    /// Calls the nodes.
    pub links: NodeLinks,
}

/// Runs the leader's loops whenever this manager is the leader, until `stop` is cancelled.
pub async fn lead(context: LeaderContext, mut leadership: watch::Receiver<Leadership>, stop: CancellationToken) {
    loop {
        let won = tokio::select! {
            () = stop.cancelled() => return,
            won = leadership.wait_for(|now| now.is_leader) => match won {
                Ok(won) => *won,
                Err(_) => return,
            },
        };
        tracing::info!(raft.term = won.term, "this manager leads");
        run_term(&context, won, &mut leadership, &stop).await;
        context.store.clear_leader_state();
        tracing::info!(raft.term = won.term, "this manager does not lead any more");
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(RESTART_DELAY) => {}
        }
    }
}

/// Runs the loops during one term. Returns after all of them have ended.
async fn run_term(
    context: &LeaderContext,
    won: Leadership,
    leadership: &mut watch::Receiver<Leadership>,
    stop: &CancellationToken,
) {
    let token = stop.child_token();
    let (store, mut loops) = (context.store.in_term(won.term), JoinSet::new());
    loops.spawn(membership::run::feature_level::run(store.clone(), Arc::clone(&context.consensus), token.clone()));
    let work = async {
        tokio::select! {
            biased;
            () = store.until_risen() => start(context, won, &token, &mut loops),
            ended = loops.join_next() => return ended,
        }
        loops.join_next().await
    };
    tokio::select! {
        () = stop.cancelled() => {}
        _ = leadership.wait_for(|now| !now.is_leader || now.term != won.term) => {}
        ended = work => report(ended),
    }
    token.cancel();
    for _ in 0..END_WAITS {
        // Use several short timeouts instead of one long timeout. A freeze of the whole machine
        // could use up a long timeout before the loops get a chance to end. With short timeouts, a
        // freeze uses up only one of them.
        if timeout(END_WAIT, join_all(&mut loops)).await.is_ok() {
            return;
        }
    }
    end_process("a loop of the leader does not end, so the loops of the next term cannot start");
}

async fn join_all(loops: &mut JoinSet<()>) {
    while let Some(ended) = loops.join_next().await {
        report(Some(ended));
    }
}

/// Starts the other loops, in the order that [`super`] explains. The store accepts their proposals only
/// in this term. So a loop that ends late cannot interfere with the loops of the next term.
fn start(context: &LeaderContext, won: Leadership, token: &CancellationToken, loops: &mut JoinSet<()>) {
    let store = context.store.in_term(won.term);
    let (serving, stop) = (context.dispatcher.in_term(won), token.clone());
    loops.spawn(async move { serving.run(stop).await });
    loops.spawn(membership::run(store.clone(), Arc::clone(&context.consensus), token.clone()));
    let (dialer, own) = (context.dialer.clone(), context.consensus.own_id());
    loops.spawn(membership::run::former_managers::run(store.clone(), dialer, own, token.clone()));
    loops.spawn(membership::run::remove_unconnected_nodes(store.clone(), token.clone()));
    loops.spawn(membership::run::end_reboots(store.clone(), token.clone()));
    loops.spawn(ca::run::rotation::run(store.clone(), token.clone()));
    loops.spawn(skep_manager_platform::certificates::run(store.clone(), token.clone()));
    loops.spawn(stack::run::run(store.clone(), token.clone()));
    loops.spawn(skep_manager_platform::routes::run(store.clone(), token.clone()));
    loops.spawn(skep_manager_swarm::dispatcher::run::move_to_tunnel(store.clone(), token.clone()));
    loops.spawn(allocator::run(store.clone(), token.clone()));
    loops.spawn(skep_manager_swarm::autoscaler::run(store.clone(), token.clone()));
    loops.spawn(skep_manager_platform::images::prefetch::run(store.clone(), context.links.clone(), token.clone()));
    loops.spawn(volumes::run(store.clone(), token.clone()));
    loops.spawn(skep_manager_platform::backups::run(store.clone(), token.clone()));
    loops.spawn(scheduler::run(store.clone(), skep_manager_platform::answers::stored_rules(), token.clone()));
    loops.spawn(orchestrator::run(
        store.clone(),
        skep_manager_platform::routes::rule_changes(store.view()),
        token.clone(),
    ));
}

/// Logs the panic of a loop. The other loops must not continue without the failed loop, so all
/// loops are restarted.
fn report(ended: Option<Result<(), tokio::task::JoinError>>) {
    if let Some(Err(error)) = ended {
        tracing::error!(%error, "a leader loop has failed; all of them start again");
    }
}
