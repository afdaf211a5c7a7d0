//! Plays the table of verdicts of `tests/cluster/releases` against the judge, without daemons and without a clock.

use std::time::Duration;

use skep_proto::model::{DesiredState, ServiceId, TaskId, TaskState};

use super::site::{ModelSite, NEW, OLD, SiteShape};
use super::verdict_table::TABLE;
use super::{Shop, start_task};
use crate::fixture::node_id;
use crate::releases::Finding;
use crate::releases::Trials;
use crate::routes::judge::scope::ReleaseScope;
use crate::routes::judge::trial::TrialOrders;
use skep_manager_state::store::Release;

const STEP: Duration = Duration::from_millis(100);

/// The times that a task needs to become ready and to stop, and the default monitor time.
const START_TIME: Duration = Duration::from_secs(2);
const STOP_TIME: Duration = Duration::from_secs(3);
const MONITOR_TIME: Duration = Duration::from_secs(5);

/// A release that takes longer has no verdict.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(180);

/// One release, with the steps that the orchestrator would take. An error is the reason for a rollback.
struct PlayedRelease {
    shop: Shop,
    site: ModelSite,
    service: ServiceId,
    old: TaskId,
}

impl PlayedRelease {
    /// Lets the visitors use the old version.
    fn new(mut site: ModelSite, has_proxy: bool) -> Self {
        let mut shop = Shop::new();
        let service = if has_proxy { shop.api } else { shop.web };
        let old = shop.world.running(service)[0].id;
        shop.release = Release::Service { id: service, spec_version: NEW };
        site.tasks.running.insert(OLD, old.to_string());
        site.tasks.ready.push(OLD);
        while !site.awaits_release() {
            shop.world.wait(STEP);
            site.advance(shop.world.now);
        }
        Self { shop, site, service, old }
    }

    /// Lets one step pass, and answers the questions of the judge at once. Returns whether the stage has passed.
    fn step(&mut self) -> Result<bool, String> {
        let Shop { world, trial, release, .. } = &mut self.shop;
        world.wait(STEP);
        let now = world.now;
        self.site.advance(now);
        let stage = world.state.trials().into_iter().find(|it| it.release == *release).unwrap().stage;
        let (scope, mut orders) = (ReleaseScope::new(&world.state, release), TrialOrders::default());
        let finding = trial.step(&scope, stage, now, &mut orders);
        for order in orders.probes {
            trial.receive_probe(&order.check, Some(&self.site.probe(&order.probe)), now);
        }
        for (_, probe) in orders.starts {
            trial.receive_start(&probe.task, Some(&self.site.probe(&probe)), now);
        }
        for (service, ..) in orders.backends {
            trial.baseline.receive_backend(service, Some(true));
        }
        if let Some(order) = orders.log {
            let after_ns = order.positions.map_or(0, |positions| positions[&node_id(1)]);
            trial.receive_logs(&scope, &[(node_id(1), self.site.read_log(after_ns, now))], now);
        }
        match finding {
            Finding::Passed(_) => Ok(true),
            Finding::Waiting(_) => Ok(false),
            Finding::Failed(why) => Err(why),
        }
    }

    fn wait(&mut self, time: Duration) -> Result<(), String> {
        let end = self.shop.world.now + time;
        while self.shop.world.now < end {
            self.step()?;
        }
        Ok(())
    }

    fn await_pass(&mut self) -> Result<(), String> {
        let end = self.shop.world.now + RELEASE_TIME_MAX;
        while !self.step()? {
            assert!(self.shop.world.now < end, "the trial does not end");
        }
        Ok(())
    }

    fn start_new_task(&mut self) -> Result<(), String> {
        self.wait(START_TIME)?;
        let task = start_task(&mut self.shop.world, self.service);
        self.site.tasks.running.insert(NEW, task.to_string());
        self.site.tasks.ready.push(NEW);
        self.wait(MONITOR_TIME)
    }

    fn stop_old_task(&mut self) -> Result<(), String> {
        self.shop.world.set_desired(self.old, DesiredState::Shutdown);
        self.site.tasks.ready.retain(|version| *version != OLD);
        self.wait(STOP_TIME)?;
        self.shop.world.report(self.old, TaskState::Shutdown);
        self.site.tasks.running.remove(&OLD);
        Ok(())
    }

    /// Returns what a deploy prints after its success.
    fn play(mut self, starts_first: bool, has_proxy: bool) -> Result<String, String> {
        self.shop.world.update(self.service, |spec| spec.task.container.image = "new".into());
        self.site.tasks.has_versions = true;
        self.await_pass()?;
        if starts_first {
            self.start_new_task()?;
            // A deploy judges a backend only at its end.
            if !has_proxy {
                self.await_pass()?;
            }
            self.stop_old_task()?;
        } else {
            self.stop_old_task()?;
            self.start_new_task()?;
        }
        self.await_pass()?;
        let report = self.shop.trial.report(self.shop.world.now).0;
        Ok(format!("Judged by {}\n{}", report.judged, report.warnings.join("\n")))
    }
}

#[test]
fn bad_releases_are_rolled_back_or_named_and_good_ones_stay() {
    // Linux repeats the first packet of a connection after 1, 3, 7 and 15 seconds.
    let stalls = [3, 7, 15].map(|seconds| (true, Some(Duration::from_secs(seconds))));
    let fronts = [[(false, None), (true, None)].as_slice(), &stalls].concat();
    let shapes = Vec::from_iter(
        fronts
            .into_iter()
            .flat_map(|(has_proxy, stall)| [false, true].map(|is_remote| SiteShape { has_proxy, is_remote, stall })),
    );
    let mut wrong = Vec::new();
    for (bug, visitor, code, text) in TABLE {
        for &shape in &shapes {
            for starts_first in [true, false] {
                let has_proxy = shape.has_proxy;
                let release = PlayedRelease::new(ModelSite::new(shape, bug, visitor), has_proxy);
                let (found, output) = release.play(starts_first, has_proxy).map_or_else(|why| (3, why), |it| (0, it));
                if found != code || !output.contains(text) {
                    wrong.push(format!("{bug}, {visitor:?}, {shape:?}, start-first {starts_first}: {found} {output}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
