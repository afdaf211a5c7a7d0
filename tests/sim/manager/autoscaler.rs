//! The loop of the autoscaler. The simulator answers each request for task usage directly, without
//! going through the simulated agent sessions. It drops some answers to simulate message loss.

use skep_manager::autoscaler::{Autoscaler, PERIOD, ScalePlan};
use skep_manager::store::{Change, Transaction};
use skep_proto::model::Mode;
use skep_proto::pb;

use super::super::check;
use super::super::context::SimContext;
use super::super::queue::{LeaderLoop, ProposalOwner};
use super::super::time::{SECOND, micros, monotonic};
use super::SimManager;

impl SimManager {
    pub(super) fn run_autoscaler(&mut self, ctx: &mut SimContext) {
        let at = self.wall(ctx);
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = &mut daemon.term else { return };
        let (answers, mut plan) = (daemon.store.take_usage(), ScalePlan::default());
        let services = Autoscaler::services(&daemon.store.read());
        for id in services {
            let (state, planned) = (daemon.store.read(), plan.changes.len());
            term.autoscaler.plan_service(&state, id, &answers, &mut plan);
            let Some(service) = state.service(id) else { continue };
            let seen = term.replicas_seen.entry(id).or_insert((service.spec.mode, ctx.now));
            if seen.0 != service.spec.mode {
                *seen = (service.spec.mode, ctx.now);
            }
            if let Some(&Change::ScaleService { replicas, .. }) = plan.changes.get(planned) {
                let is_down = matches!(seen.0, Mode::Replicated { replicas: had } if replicas < had);
                ctx.scenarios.count_if(is_down, "autoscaler steps down");
                let span = monotonic(ctx.now - seen.1);
                ctx.record_verdict(check::invariant_autoscaler_scales_down_only_after_the_quiet_period(
                    service, replicas, span,
                ));
            }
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
