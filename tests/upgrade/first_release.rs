//! Upgrades five nodes with running containers from the first release, which `build-release` builds
//! from the git history.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{RELEASES, build_release};
use crate::support::swarm::{Swarm, voters};
use crate::support::{Machine, SKEP, SOON, can_run, wait_for, wait_for_value};

/// Prints a line, serves the name of its task, and prints another line when it must stop.
const SERVER: &str = "trap 'echo stopped; exit 0' TERM; echo started; echo $SKEP_TASK >/tmp/index.html; \
                      httpd -h /tmp; while sleep 0.2; do :; done";

/// The command line of the release. It is also a gRPC client of that release.
struct OldClient(PathBuf);

impl OldClient {
    /// Runs a command that must succeed. `last` contains the words that have spaces.
    #[track_caller]
    fn run(&self, machine: &Machine, line: &str, last: &[&str]) -> String {
        let socket = format!("unix://{}", machine.run_dir().join("skep.sock").display());
        let output = Command::new(&self.0).args(["-H", &socket]).args(line.split(' ')).args(last).output().unwrap();
        assert!(output.status.success(), "skep {line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the name, the process id and the log of each running container.
    fn containers(&self, swarm: &Swarm) -> Vec<String> {
        let describe = |machine, id: &str| {
            self.run(machine, "container inspect --format", &["{{.Name}} {{.State.Pid}}", id])
                + &self.run(machine, "logs", &[id])
        };
        let on_machine =
            |machine| self.run(machine, "ps -q", &[]).lines().map(|id| describe(machine, id)).collect::<Vec<_>>();
        swarm.machines.iter().flat_map(on_machine).collect()
    }
}

/// Replaces the daemon. It is killed, because the old managers give a daemon that has stopped only
/// three seconds to return.
fn install(machine: &mut Machine, binary: &Path) {
    machine.kill();
    machine.binary = binary.into();
    machine.start();
}

/// Waits until the published port answers on each of the machines.
#[track_caller]
fn wait_for_port(swarm: &Swarm, machines: &[Machine]) {
    for machine in machines {
        let url = format!("http://{}:8080/", machine.address);
        let get = || swarm.network.run(&["curl", "-s", "--noproxy", "*", "--max-time", "2", &url]).stdout;
        wait_for(&url, SOON, || get().starts_with(b"web.").then_some(()));
    }
}

/// Upgrades one worker and then the managers. The last worker keeps the old version.
fn upgrade_managers(swarm: &mut Swarm, old: &OldClient) {
    let new = Path::new(SKEP);
    install(&mut swarm.machines[3], new);
    install(&mut swarm.machines[0], new);
    let advice = "install the newer version on all managers";
    wait_for("the advice of the upgraded manager", SOON, || {
        let machine = &swarm.machines[0];
        (machine.skep(&["node", "ls"]).err.contains(advice) && machine.log().contains(advice)).then_some(())
    });
    wait_for("the advice of the old leader", SOON, || {
        swarm.machines[1..3].iter().any(|machine| machine.log().contains(advice)).then_some(())
    });
    swarm.wait_until("an old leader", |lines| voters(lines) == 2);
    old.run(&swarm.machines[1], "service create -d --name meanwhile --replicas 0 box", &[]);
    install(&mut swarm.machines[1], new);
    install(&mut swarm.machines[2], new);
    swarm.wait_until("all nodes", |lines| voters(lines) == 3 && lines.iter().all(|line| line.contains(" Ready")));
}

#[test]
#[ignore = "builds a release; `tests/run --all` runs it"]
fn running_containers_survive_the_upgrade_from_the_first_release() {
    if !can_run() {
        return;
    }
    let old = OldClient(build_release(RELEASES[0]));
    let mut swarm = Swarm::with(3, 2, |machine| machine.binary.clone_from(&old.0));
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let first = &swarm.machines[0];
    old.run(first, "swarm update --dispatcher-heartbeat 20s", &[]);
    let on_workers = "--replicas 2 --constraint node.role==worker --publish 8080:80";
    old.run(first, &format!("service create --name web {on_workers} box sh -c"), &[SERVER]);
    old.run(first, "service create --name each --mode global --on-disconnect stop-after=5m box sh -c", &[SERVER]);
    let logs =
        |machine: &Machine, word: &str| machine.skep(&["service", "logs", "web", "each"]).out.matches(word).count();
    wait_for_value("the output of all tasks", 7, || logs(first, "started"));
    wait_for_port(&swarm, &swarm.machines[3..]);
    let before = old.containers(&swarm);
    assert_eq!(before.len(), 7);

    upgrade_managers(&mut swarm, &old);
    assert_eq!(old.containers(&swarm), before);
    assert_eq!(swarm.machines[0].column(&["service", "ls"], "{{.Name}}"), ["each", "meanwhile", "web"]);
    wait_for_port(&swarm, &swarm.machines[3..]);
    // The old worker still gets tasks.
    old.run(&swarm.machines[0], "service create --name late --constraint node.hostname==m5 box sh -c", &[SERVER]);
    old.run(&swarm.machines[0], "service rm late", &[]);
    // That worker would ignore newer settings, so they are refused until it is upgraded.
    let overlay = ["network", "create", "--driver", "overlay", "new"];
    let refusal = swarm.machines[0].skep(&overlay).refused(1);
    assert!(refusal.ends_with("on all managers and workers"), "{refusal}");

    install(&mut swarm.machines[4], Path::new(SKEP));
    wait_for("the newest feature level", SOON, || (swarm.machines[0].skep(&overlay).code == 0).then_some(()));
    wait_for_value("the same containers", before, || old.containers(&swarm));
    wait_for_port(&swarm, &swarm.machines);
    let first = &swarm.machines[0];
    wait_for_value("the logs of the old tasks", 7, || logs(first, "started"));

    // The old containers get their stop signal, and their port passes to their successors.
    for service in ["web", "each"] {
        first.skep(&["service", "update", "--force", "--update-monitor", "1ms", service]).ok();
    }
    wait_for_value("the last lines of the old tasks", 7, || logs(first, "stopped"));
    wait_for_port(&swarm, &swarm.machines);
    first.skep(&["service", "rm", "web", "each"]).ok();
    for machine in &swarm.machines {
        wait_for_value("the removal of all containers", "", || machine.skep(&["ps", "-aq"]).out);
    }
}
