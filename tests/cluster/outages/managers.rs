//! Tests managers that die, leave, are replaced, and start in any order.

use crate::support::swarm::{Swarm, change, join_as_manager, statuses, voters};
use crate::support::{Machine, SOON, can_run, wait_for, wait_for_value};

fn pids(swarm: &Swarm) -> Vec<Vec<(String, String)>> {
    swarm.machines.iter().map(Machine::container_pids).collect()
}

/// Two of three managers are dead, and the user adds a new manager. In other orchestrators, the new
/// manager counts for the quorum immediately, and the cluster is lost forever. In Skep, the join
/// must fail with an explanation. The join must succeed as soon as a majority of the managers is
/// running again.
#[test]
fn new_manager_is_refused_without_a_quorum() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(3, 0);
    let late = swarm.network.machine();
    let token = swarm.machines[0].skep(&["swarm", "join-token", "-q", "manager"]).ok();
    swarm.machines[1].kill();
    swarm.machines[2].kill();
    wait_for("the survivor to know that it is alone", SOON, || {
        swarm.machines[0].skep(&["node", "ls"]).err.contains("2 of its 3 managers do not answer").then_some(())
    });
    let remote = format!("{}:2377", swarm.machines[0].address);
    let sentence = late.skep(&["swarm", "join", "--token", token.trim(), &remote]).refused(1);
    assert!(sentence.contains("2 of its 3 managers do not answer"), "{sentence}");
    assert_eq!(late.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim(), "inactive");
    swarm.machines[1].start();
    swarm.wait_until("two of three managers to regain a quorum", |lines| lines.len() == 3 && voters(lines) == 2);
    late.skep(&["swarm", "join", "--token", token.trim(), &remote]).ok();
    swarm.machines[0].skep_during_election(&["node", "demote", "m3"]).ok();
    swarm.wait_for_line("m3 Down");
    swarm.machines[0].skep(&["node", "rm", "m3"]).ok();
    swarm.machines.push(late);
    swarm.wait_until("three again", |lines| lines.len() == 3 && voters(lines) == 3);
}

/// The leader is demoted while another node is promoted. In other orchestrators, this can leave the
/// cluster without a leader.
#[test]
fn leader_can_be_demoted_while_a_worker_is_being_promoted() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(2, 2);
    for _ in 0..2 {
        let leader = swarm.leader();
        let lines = wait_for("a second manager that is ready", SOON, || {
            let lines = statuses(&swarm.machines[leader]);
            let is_settled = lines.iter().all(|line| line.contains(" Ready")) && voters(&lines) == 2;
            is_settled.then_some(lines)
        });
        let workers: Vec<&str> =
            lines.iter().filter_map(|line| line.strip_suffix(" Ready")).filter(|name| !name.contains(' ')).collect();
        let (promoted, demoted) = (workers[0].to_owned(), swarm.machines[leader].hostname.clone());
        // Send the commands to a follower, because the leader refuses commands once it is demoted.
        let other = lines.iter().find_map(|line| line.strip_suffix(" Ready Reachable")).unwrap();
        let at = swarm.machines.iter().find(|machine| machine.hostname == other).unwrap();
        wait_for("this manager to answer", SOON, || (!statuses(at).is_empty()).then_some(()));
        std::thread::scope(|scope| {
            let promoting = scope.spawn(|| at.skep(&["node", "promote", "-d", &promoted]));
            let demoting = scope.spawn(|| at.skep(&["node", "demote", "-d", &demoted]));
            promoting.join().unwrap().ok();
            demoting.join().unwrap().ok();
        });
        swarm.wait_until("two managers without the old leader", |lines| {
            let voters: Vec<&String> =
                lines.iter().filter(|line| line.ends_with("Leader") || line.ends_with("Reachable")).collect();
            let is = |name: &str| voters.iter().any(|line| line.starts_with(&format!("{name} ")));
            voters.len() == 2 && is(&promoted) && !is(&demoted)
        });
        swarm.change(swarm.leader(), &format!("after-{demoted}"));
    }
}

/// Two of five managers, including the leader, run `swarm leave --force`. Then a third manager
/// dies. The remaining two managers must still have a quorum. In other orchestrators they lose the
/// quorum, because the managers that left still count as voters.
#[test]
fn quorum_excludes_managers_that_have_left() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(5, 0);
    for remaining in [4, 3] {
        let leader = swarm.leader();
        let leaving =
            if remaining == 4 { leader } else { (0..5).find(|i| *i != leader && in_swarm(&swarm, *i)).unwrap() };
        swarm.machines[leaving].skep(&["swarm", "leave", "--force"]).ok();
        swarm.wait_until("its vote to be removed", |lines| voters(lines) == remaining);
    }
    let leader = swarm.leader();
    swarm.machines[leader].kill();
    let next = swarm.leader();
    swarm.change(next, "after");
    let last = (0..5).find(|i| *i != next && swarm.machines[*i].runs() && in_swarm(&swarm, *i)).unwrap();
    let hostname = swarm.machines[last].hostname.clone();
    let sentence = swarm.machines[next].skep(&["node", "demote", &hostname]).refused(1);
    let arithmetic = "2 of the managers remain, of which 2 must be reachable and only 1 is";
    assert!(sentence.contains(arithmetic), "{sentence}");
}

fn in_swarm(swarm: &Swarm, place: usize) -> bool {
    swarm.machines[place].skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim() == "active"
}

/// Managers are replaced one by one, as in a cloud auto-scaling group. In other orchestrators, dead
/// managers remain members until they are the majority.
#[test]
fn managers_can_be_replaced_one_by_one() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(3, 0);
    swarm.change(0, "first");
    for round in 0..2 {
        let new = swarm.network.machine();
        join_as_manager(&new, &swarm.machines[0]).ok();
        let mut old = swarm.machines.remove(0);
        swarm.machines.push(new);
        old.kill();
        let at = &swarm.machines[swarm.leader()];
        at.skep(&["node", "demote", &old.hostname]).ok();
        swarm.wait_for_line(&format!("{} Down", old.hostname));
        at.skep(&["node", "rm", &old.hostname]).ok();
        swarm.wait_until("exactly three managers", |lines| lines.len() == 3 && voters(lines) == 3);
        swarm.change(0, &format!("round-{round}"));
    }
    let names = swarm.machines[2].column(&["service", "ls"], "{{.Name}}");
    assert_eq!(names, ["first", "round-0", "round-1"]);
}

/// All machines lose power or are stopped, and start again in any order.
#[test]
fn whole_swarm_can_restart_in_any_order() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(3, 2);
    // A stopped node counts as down after a few seconds. To keep its tasks from moving, fill every
    // node up to its replica limit.
    let full = ["--replicas", "10", "--replicas-max-per-node", "2", "skep/hello"];
    swarm.machines[0].skep(&[&["service", "create", "--name", "web"], &full[..]].concat()).ok();
    // With a long heartbeat period, no node is reported as lost while the machines start.
    swarm.machines[0].skep(&["swarm", "update", "--dispatcher-heartbeat", "20s"]).ok();
    let before = pids(&swarm);
    assert_eq!(before.iter().flatten().count(), 10);
    let orders: [[usize; 5]; 4] = [[0, 1, 2, 3, 4], [4, 3, 2, 1, 0], [2, 0, 3, 1, 4], [4, 1, 3, 0, 2]];
    for (round, order) in orders.iter().enumerate() {
        for machine in &mut swarm.machines {
            if round % 2 == 0 { machine.kill() } else { machine.stop() }
        }
        order.iter().for_each(|place| swarm.machines[*place].start());
        swarm.wait_until("all to be ready", |lines| {
            lines.iter().filter(|line| line.contains(" Ready")).count() == 5 && voters(lines) == 3
        });
        wait_for("all ten to be seen running", SOON, || {
            let result =
                swarm.machines[0].skep(&["service", "ls", "--filter", "name=web", "--format", "{{.Replicas}}"]);
            (result.code == 0 && result.out.trim() == "10/10 (max 2 per node)").then_some(())
        });
        wait_for_value(&format!("the containers after the order {order:?}"), before.clone(), || pids(&swarm));
        swarm.change(order[0].min(2), &format!("round-{round}"));
    }
}

/// Two managers seem safer than one, but the swarm loses its quorum if either of them fails. The
/// command that adds the second manager and `skep info` must both print a warning.
#[test]
fn swarm_with_two_managers_causes_a_warning() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 2);
    let warning = "two managers has no fault tolerance";
    let (manager, second, third) = (&swarm.machines[0], &swarm.machines[1], &swarm.machines[2]);
    assert!(!manager.skep(&["info"]).err.contains(warning));
    let result = manager.skep(&["node", "promote", "m2"]);
    assert!(result.err.contains(warning), "{result:?}");
    // The new manager counts for the quorum at once, but it may get the cluster state a moment
    // later.
    wait_for("the new manager to show the warning", SOON, || {
        second.skep(&["info"]).err.contains(warning).then_some(())
    });
    let result = manager.skep(&["node", "promote", "m3"]);
    assert!(!result.err.contains(warning), "{result:?}");
    let result = manager.skep(&["node", "demote", "m3"]);
    assert!(result.err.contains(warning), "{result:?}");
    // The demoted manager learns a moment later that it is no longer a voter.
    wait_for("the demoted manager to leave", SOON, || third.skep(&["swarm", "leave"]).ok_unless(&["demote it first"]));
    let sentence = second.skep(&["swarm", "leave"]).refused(1);
    assert!(sentence.contains("1 of them remain, of which 1 must be reachable"), "{sentence}");
    second.skep(&["swarm", "leave", "--force"]).ok();
    wait_for("one manager", SOON, || (voters(&statuses(manager)) == 1).then_some(()));
    let result = join_as_manager(third, manager);
    assert!(result.code == 0 && result.err.contains(warning), "{result:?}");
    change(manager, "after").ok();
}
