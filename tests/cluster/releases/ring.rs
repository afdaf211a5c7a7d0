//! Kills or cuts off the machine of the database again and again, while clients write and nobody recovers anything.
//!
//! With `--nocapture`, the test prints each outage. `SKEP_TEST_LOSSES` sets their number, and `SKEP_TEST_MEGABYTES`
//! the size of the uploads.

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use super::clients::Clients;
use super::losses::{PRINT_IDS, task_of};
use super::{Site, images, serve_api};
use crate::disasters::skep;
use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for};

const UPLOADS: &str = "x-skep: {recover_after: 30s}
services:
  db: {volumes: ['uploads:/uploads']}
volumes: {uploads: }
";

const SERVER: &str = "postgres:17-alpine";

/// Fails if a table or an index is damaged.
const AMCHECK: &str = "PGPASSWORD=$(cat /run/secrets/db_password) $(find /usr/lib/postgresql -name pg_amcheck) \
                       -h /tmp -U postgres --all --install-missing --heapallindexed --parent-check";

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn in_database(swarm: &Swarm, script: &str) -> String {
    let (index, id) = task_of(swarm, "notes_db");
    swarm.machines[index].skep(&["exec", &id, "sh", "-c", script]).ok()
}

fn numbers(text: &str) -> BTreeSet<u64> {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Returns the notes in the copy that a returned machine has kept.
fn notes_in_kept_copy(machine: &Machine) -> BTreeSet<u64> {
    let script = "cp -a /kept /tmp/d && rm -f /tmp/d/postmaster.pid && echo \"COPY (SELECT id FROM notes) TO '/tmp/ids'\" | \
                  $(find /usr/lib/postgresql -name postgres) --single -D /tmp/d postgres >&2 && cat /tmp/ids";
    let run =
        ["run", "--rm", "--user=postgres", "-v", "notes_db-data:/kept:ro", "--entrypoint=sh", SERVER, "-c", script];
    numbers(&machine.skep(&run).ok())
}

/// Loses the machine of the database once, and lets it return.
fn outage(site: &mut Site, round: usize) {
    let clients = Clients::start(&site.swarm);
    let saved = wait_for("some notes", SOON * 2, || Some(clients.acknowledged()).filter(|notes| notes.len() >= 20));
    in_database(&site.swarm, &format!("touch /uploads/{round}"));
    let (lost, _) = task_of(&site.swarm, "notes_db");
    let other = (lost + 1) % 3;
    let has_mark = |machine: &Machine| {
        let standbys = fs::read_dir(machine.data_dir().join("volumes/.standbys")).into_iter().flatten().flatten();
        let mut trees = standbys.flat_map(|it| fs::read_dir(it.path().join("trees"))).flatten().flatten();
        trees.any(|tree| tree.path().join(round.to_string()).exists())
    };
    wait_for("the standby", SOON * 3, || site.swarm.machines.iter().position(has_mark));
    let all = wait_for("later notes", SOON, || Some(clients.acknowledged()).filter(|it| it.len() > saved.len() + 20));
    drop(clients);

    let (began, is_killed) = (Instant::now(), round.is_multiple_of(2));
    if is_killed {
        site.swarm.machines[lost].lose_power()
    } else {
        site.swarm.network.cable(&site.swarm.machines[lost], false)
    }
    let runs = |machine: &Machine| !machine.column(&["ps", "--filter", "name=notes_db"], "{{.ID}}").is_empty();
    let clients = Clients::start(&site.swarm);
    let machines = &site.swarm.machines;
    wait_for("the database", SOON * 5, || (0..3).find(|index| *index != lost && runs(&machines[*index])));
    assert!(is_killed || !runs(&machines[lost]), "two writers");
    // The ids of the lost notes are given again, so only their number tells of new ones.
    let before = clients.acknowledged().len();
    wait_for("new notes", SOON * 3, || (clients.acknowledged().len() > before).then_some(()));
    println!("outage {round}, killed: {is_killed}; clients write again after {:.1?}", began.elapsed());
    clients.stop();

    if is_killed {
        site.swarm.machines[lost].start()
    } else {
        site.swarm.network.cable(&site.swarm.machines[lost], true)
    }
    let (manager, old) = (&site.swarm.machines[other], &site.swarm.machines[lost]);
    wait_for("the copy", SOON * 3, || skep(manager, "problems").out.find(&format!("{} has returned", old.hostname)));
    assert!(!runs(old), "two writers");
    // The returned machine may just be stopping its old task.
    let stored = numbers(&wait_for("a task of the web service", SOON, || {
        let (index, web) = task_of(&site.swarm, "notes_web");
        site.swarm.machines[index].skep(&["exec", &web, "python", "-c", PRINT_IDS]).ok_unless(&["is not running"])
    }));
    assert!(saved.is_subset(&stored) && all.is_subset(&notes_in_kept_copy(old)));
    assert_eq!(numbers(&in_database(&site.swarm, "ls /uploads")).len(), round + 1);
    let notes =
        wait_for("the note", SOON, || Some(skep(manager, "problems").out).filter(|it| it.contains("was recovered")));
    assert!(notes.contains("with its standby") && !notes.contains("with snapshot"), "{notes}");
    in_database(&site.swarm, AMCHECK);
}

#[test]
#[ignore = "takes 20 minutes; disasters/unattended.rs has a short form"]
fn database_outlives_its_machines_in_a_ring() {
    if !can_run() {
        return;
    }
    images::prepare();
    let mut site = Site::deploy(Swarm::with(3, 0, serve_api));
    site.project.add_file("compose.override.yaml", UPLOADS);
    site.skep("stack deploy -c compose.yaml -c compose.override.yaml notes").ok();
    let megabytes = setting("SKEP_TEST_MEGABYTES", 10);
    in_database(&site.swarm, &format!("dd if=/dev/urandom of=/uploads/large bs=1048576 count={megabytes}"));
    (0..setting("SKEP_TEST_LOSSES", 10)).for_each(|round| outage(&mut site, round));

    let home = task_of(&site.swarm, "notes_db").0;
    site.swarm.machines.iter_mut().for_each(Machine::lose_power);
    let others = [(home + 1) % 3, (home + 2) % 3];
    others.into_iter().for_each(|index| site.swarm.machines[index].start());
    let problems = || site.swarm.machines[others[0]].skep(&["problems"]).out;
    wait_for("the countdown", SOON * 3, || problems().find("prevents this"));
    site.swarm.machines[home].start();
    let clients = Clients::start(&site.swarm);
    wait_for("notes after the reboot", SOON * 3, || (!clients.acknowledged().is_empty()).then_some(()));
    assert_eq!(task_of(&site.swarm, "notes_db").0, home, "a reboot of all machines causes no recovery");
}
