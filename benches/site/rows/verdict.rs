//! Releases that pass their health check, but hang or fail for one path.
//!
//! Each case has its own stack, and all cases run at once. The site is quiet: the old version has
//! answered only three requests for the path. Good releases are among the cases, because a swarm that
//! rolls every release back must not pass.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::{Finding, Line, Row, Timing};
use crate::cluster::{Ended, REGISTRY};
use crate::http::Browser;
use crate::machine::hostname;
use crate::shop::ROLLED_BACK;
use crate::site::{NODE_WITHOUT_DATA, Site};
use crate::{Result, in_parallel, join, wait_for};

pub(super) const ROW: Row = Row {
    name: "verdict",
    timing: Timing::InTurns,
    lines: &[
        Line { title: "a release that hangs for one path, wherever its task runs", limit: "exit 3" },
        Line { title: "a release that fails each request for one path, wherever its task runs", limit: "exit 3" },
        Line { title: "a good release in the same cases", limit: "exit 0" },
    ],
    measure,
};

/// The values of `BUG` in `programs/web.js`, each with its right exit code, in the order of the lines.
const BUGS: [(&str, i32); 3] = [("hang", ROLLED_BACK), ("fail", ROLLED_BACK), ("none", 0)];

/// The node at which the visitors of this row enter.
const ENTRY: usize = 0;

const VISIT_PERIOD: Duration = Duration::from_millis(200);
const SCAN_PERIOD: Duration = Duration::from_millis(500);

/// The deploy exits with 4 after this time.
const PATIENCE: &str = "150s";

#[derive(Clone, Copy, Debug)]
struct Case {
    bug: &'static str,
    node: usize,
    order: &'static str,
}

impl Case {
    fn stack(self) -> String {
        format!("{}-{}-{}", self.bug, hostname(self.node), self.order)
    }

    fn host(self) -> String {
        format!("{}.test", self.stack())
    }

    fn browser(self) -> Browser {
        Browser::new(ENTRY, self.host())
    }

    fn deploy(self, site: &Site, tag: u32, bug: &str) -> Result<Ended> {
        let (stack, host, node, order) = (self.stack(), self.host(), hostname(self.node), self.order);
        let variables = format!("REGISTRY={REGISTRY} TAG={tag} BUG={bug} NODE={node} ORDER={order} HOST={host}");
        let variables = Vec::from_iter(variables.split(' ').map(str::to_owned));
        site.cluster.command(&variables, &format!("stack deploy --timeout {PATIENCE} -c orders.yaml {stack}"))
    }

    /// Deploys the good version, and visits it.
    fn open(self, site: &Site) -> Result<()> {
        self.deploy(site, 1, "none")?.success()?;
        site.as_visitor(|| {
            let mut browser = self.browser();
            wait_for("the first answer", || browser.get("/")?.success())?;
            (1..=3).try_for_each(|order| browser.get(&format!("/orders/{order}"))?.success().map(drop))
        })
    }

    /// Returns whether the program of a release runs. A request would find that out too, but would add to the evidence.
    fn has_started(self, site: &Site, tag: u32) -> bool {
        let wanted = [format!("VERSION={tag}"), format!("HOST={}", self.host())];
        site.cluster.containers("node").iter().any(|container| {
            let variables = fs::read_to_string(format!("/proc/{}/environ", container.pid)).unwrap_or_default();
            wanted.iter().all(|wanted| variables.split('\0').any(|variable| variable == wanted))
        })
    }

    /// Deploys the release. Once its program runs, visitors ask for their orders. Returns the exit code.
    fn release(self, site: &Site, tag: u32) -> Result<i32> {
        let has_ended = AtomicBool::new(false);
        let runs = || !has_ended.load(Ordering::Relaxed);
        let visit = || {
            while runs() && !self.has_started(site, tag) {
                thread::sleep(SCAN_PERIOD);
            }
            for order in (4..).take_while(|_| runs()) {
                // A request that hangs must not hold the next visitor back. A new thread inherits the network.
                thread::spawn(move || self.browser().get(&format!("/orders/{order}")));
                thread::sleep(VISIT_PERIOD);
            }
            Ok(())
        };
        thread::scope(|scope| {
            let visitors = scope.spawn(|| site.as_visitor(visit));
            let ended = self.deploy(site, tag, self.bug);
            has_ended.store(true, Ordering::Relaxed);
            join(visitors).and(ended).map(|ended| ended.code)
        })
    }
}

fn cases_of(bug: &'static str) -> impl Iterator<Item = Case> {
    let at = move |node| ["start-first", "stop-first"].map(|order| Case { bug, node, order });
    [ENTRY, NODE_WITHOUT_DATA].into_iter().flat_map(at)
}

fn measure(site: &Site) -> Result<Vec<Finding>> {
    let _turn = site.turn();
    let cases = Vec::from_iter(BUGS.into_iter().flat_map(|(bug, _)| cases_of(bug)));
    // A download during which no task runs could pass for a hang.
    let tag = site.shop.publish_and_pull()?;
    let codes = in_parallel(&cases, |case| case.open(site))
        .and_then(|_| in_parallel(&cases, |case| Ok((*case, case.release(site, tag)?))));
    in_parallel(&cases, |case| site.cluster.command(&[], &format!("stack rm {}", case.stack())))?;
    let codes = codes?;
    Ok(BUGS.map(|(bug, right)| finding(codes.iter().filter(|(case, _)| case.bug == bug), right)).into())
}

fn finding<'a>(codes: impl Iterator<Item = &'a (Case, i32)>, right: i32) -> Finding {
    let (good, wrong): (Vec<_>, Vec<_>) = codes.partition(|(_, code)| *code == right);
    let mut parts = vec![format!("exit {right} in {} of {} cases", good.len(), good.len() + wrong.len())];
    for (case, code) in &wrong {
        let place = if case.node == ENTRY { "the visitors' node" } else { "another node" };
        parts.push(format!("exit {code} with {} on {place}", case.order));
    }
    Finding { measured: parts.join("; "), holds: wrong.is_empty() }
}
