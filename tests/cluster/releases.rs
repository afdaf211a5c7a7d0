//! Releases the application in `deploy/examples/notes` again and again, from another machine with a
//! token, while clients use it through all three nodes.
//!
//! With `--nocapture`, the tests print each release. `SKEP_TEST_RELEASES` sets the length of the
//! long test.

mod clients;
pub(crate) mod images;
mod judged;
mod losses;
mod project;
mod ring;
mod verdict_table;
mod verdicts;

use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use self::clients::Clients;
use self::project::Project;
use crate::support::swarm::{Swarm, join_as_manager, voters};
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// The daemon of a lost leader returns after this time, or at the end of the command. A release that
/// did not wait for its node would stop the old tasks in this time.
const ABSENCE: Duration = Duration::from_secs(15);

const ROLLED_BACK: i32 = 3;

#[derive(Clone, Copy, Debug)]
enum Release {
    NewCode,
    SlowMigration,
    FailingMigration,
    Crash,
    NeverHealthy,
    NewSecret,
    Rollback,
    LostLeader,
}

/// Each round takes these groups in another order. A rollback follows the release that it undoes.
const GROUPS: [&[Release]; 7] = [
    &[Release::NewCode, Release::Rollback],
    &[Release::FailingMigration],
    &[Release::SlowMigration],
    &[Release::Crash],
    &[Release::NewSecret],
    &[Release::NeverHealthy],
    &[Release::LostLeader],
];

fn releases() -> impl Iterator<Item = Release> {
    let round = |stride| (0..GROUPS.len()).flat_map(move |place| GROUPS[place * stride % GROUPS.len()]);
    (1..GROUPS.len()).cycle().flat_map(round).copied()
}

/// The values that differ between two good releases.
#[derive(Clone, Copy, Debug, Default)]
struct Edition {
    version: usize,
    key: usize,
}

struct Site {
    swarm: Swarm,
    project: Project,
    /// Index of the manager that gets the commands.
    server: usize,
    current: Edition,
    previous: Edition,
}

impl Site {
    fn deploy(swarm: Swarm) -> Self {
        images::load(&swarm.machines);
        let project = Project::new(&swarm);
        let mut site = Self { swarm, project, server: 1, current: Edition::default(), previous: Edition::default() };
        site.release(Release::NewCode, 0);
        site
    }

    /// Makes a release, and checks its exit code.
    fn release(&mut self, release: Release, number: usize) {
        let edition = match release {
            Release::NewSecret => Edition { key: number, ..self.current },
            Release::Rollback => self.previous,
            _ => Edition { version: number, ..self.current },
        };
        self.project.write(release, edition);
        let result = match release {
            Release::Rollback => self.skep("stack rollback notes"),
            Release::LostLeader => self.deploy_and_lose_leader(),
            _ => self.skep("stack deploy --build notes"),
        };
        let cause = match release {
            Release::FailingMigration => Some("notes_migrate"),
            // If both workers fail at once, gunicorn buries the module's name under a traceback of its own.
            Release::Crash if result.err.contains("HaltServer") => Some("Worker failed to boot"),
            Release::Crash => Some("missing_module"),
            Release::NeverHealthy => Some("unhealthy"),
            _ => None,
        };
        let is_true = cause.map_or(result.code == 0, |cause| result.code == ROLLED_BACK && result.err.contains(cause));
        assert!(is_true, "{release:?}: exit code {}\n{}\n{}\n{}", result.code, result.out, result.err, self.tasks());
        if cause.is_none() {
            self.previous = std::mem::replace(&mut self.current, edition);
        }
    }

    fn skep(&self, line: &str) -> CommandResult {
        CommandResult::of(self.project.command(&self.swarm, self.server, line).output().unwrap())
    }

    fn tasks(&self) -> String {
        self.skep("stack ps --no-trunc notes").out
    }

    /// Kills the daemon of the leader during the migration. Its containers keep running.
    fn deploy_and_lose_leader(&mut self) -> CommandResult {
        let leader = self.swarm.leader();
        if self.server == leader {
            self.server = (leader + 1) % self.swarm.machines.len();
        }
        let migrations = |machine: &Machine| machine.column(&["service", "ps", "notes_migrate"], "{{.ID}}");
        let mut command = self.project.command(&self.swarm, self.server, "stack deploy --build notes");
        let machine = &mut self.swarm.machines[leader];
        let earlier = migrations(machine);
        let (sender, ended) = channel();
        thread::spawn(move || sender.send(command.output().unwrap()));
        wait_for("the migration", SOON * 2, || migrations(machine).into_iter().find(|id| !earlier.contains(id)));
        machine.kill_daemon();
        let early = ended.recv_timeout(ABSENCE);
        machine.start();
        CommandResult::of(early.or_else(|_| ended.recv()).unwrap())
    }
}

fn release_under_load(swarm: Swarm, count: usize) {
    let mut site = Site::deploy(swarm);
    let clients = Clients::start(&site.swarm);
    for (number, release) in (1..=count).zip(releases()) {
        let begun = Instant::now();
        site.release(release, number);
        println!("release {number}: {release:?} in {:.1?}; {} requests so far", begun.elapsed(), clients.requests());
        assert_eq!(clients.failures(), [""; 0], "{release:?}\n{}", site.tasks());
        clients.check_edition(site.current);
    }
    let stored = clients.stop();
    assert_eq!(clients.failures(), [""; 0]);
    wait_for_value("the notes, and the words that the worker has counted", [stored, 2 * stored], || clients.totals());
}

fn serve_api(machine: &mut Machine) {
    machine.options.push("--api-addr=0.0.0.0:2378".to_owned());
}

#[test]
fn each_kind_of_release_fails_no_request() {
    if can_run() {
        images::prepare();
        release_under_load(Swarm::with(3, 0, serve_api), GROUPS.concat().len());
    }
}

#[test]
#[ignore = "takes about 20 minutes"]
fn hundred_releases_fail_no_request() {
    if !can_run() {
        return;
    }
    images::prepare();
    let network = TestNetwork::alone();
    let machines: Vec<Machine> = (0..3).map(|_| network.machine_with(serve_api)).collect();
    // `Machine::init` would choose longer timeouts than by default.
    let init = machines[0].skep_command(&[]).args(["swarm", "init", "--advertise-addr", &machines[0].address]).output();
    CommandResult::of(init.unwrap()).ok();
    for machine in &machines[1..] {
        join_as_manager(machine, &machines[0]).ok();
    }
    let swarm = Swarm { machines, network, hanging: None };
    swarm.wait_until("three voters", |lines| voters(lines) == 3);
    release_under_load(swarm, std::env::var("SKEP_TEST_RELEASES").map_or(100, |count| count.parse().unwrap()));
}
