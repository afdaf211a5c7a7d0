//! The loop of the autoscaler. The measurements do not pass through the simulated sessions: the
//! simulator answers each request directly, and loses some of the answers.

use skep_manager::autoscaler::{Autoscaler, PERIOD, ScalePlan};
use skep_manager::store::Transaction;
use skep_proto::pb;

use super::super::context::SimContext;
use super::super::queue::{LeaderLoop, ProposalOwner};
use super::super::time::{SECOND, micros};
use super::SimManager;

impl SimManager {
    pub(super) fn run_autoscaler(&mut self, ctx: &mut SimContext) {
        let at = self.wall(ctx);
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = &mut daemon.term else { return };
        let (answers, mut plan) = (daemon.store.take_usage(), ScalePlan::default());
        let services = Autoscaler::services(&daemon.store.read());
        for service in services {
            term.autoscaler.plan_service(&daemon.store.read(), service, &answers, &mut plan);
        }
        term.autoscaler.end_round(answers, &plan);
        daemon.store.request_usage(plan.requests.clone(), plan.loads);
        for (node, request) in plan.requests {
            let tasks = request.tasks.into_iter().filter_map(|probe| measure(ctx, probe)).collect();
            daemon.store.record_usage(node, pb::UsageReport { tasks });
        }
        term.schedule(ctx, LeaderLoop::Autoscaler, ctx.now + micros(PERIOD));
        if !plan.changes.is_empty() {
            let transactions = plan.changes.into_iter().map(|change| Transaction { changes: vec![change], at });
            self.propose(ctx, ProposalOwner::Autoscaler, transactions.collect());
        }
    }
}

/// Returns a load that alternates between zero and three times the target. After the faults have
/// ended, the load equals the target, so that the cluster can converge.
fn measure(ctx: &mut SimContext, probe: pb::UsageProbe) -> Option<pb::TaskUsage> {
    let is_busy = (ctx.now / (15 * SECOND)).is_multiple_of(2);
    let millis = if ctx.faults.is_off { 1_000 } else { 3_000 * u64::from(is_busy) };
    ctx.rng.chance(900).then(|| pb::TaskUsage { task: probe.task, metric_millis: Some(millis), ..Default::default() })
}
