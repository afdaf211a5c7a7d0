//! Tests snapshots of volumes and their restores with real daemons, and with folders as targets.

mod defaults;
mod handover;
mod pace;
mod room;
mod undo;

use std::fs;
use std::path::PathBuf;

use crate::support::disk::Disk;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, busybox_tar, can_run, wait_for, wait_for_value};

/// Writes a file at its first start, and copies it at each start.
const DATABASE: &str = "[ -e /d/rows ] || echo new >/d/rows; cp /d/rows /d/seen; exec sleep 999";

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

fn add_target(machine: &Machine, name: &str) -> CommandResult {
    skep(machine, &format!("backup-target add {name} {}", machine.scratch(name).display()))
}

/// Deploys the service `shop_db`. Its volumes have a policy with these further keys.
fn deploy(machine: &Machine, script: &str, mounts: &str, keys: &str) -> CommandResult {
    let policy = format!("{{x-skep: {{backup: {{schedule: '@yearly', {keys}}}}}}}");
    let text = format!(
        "services:\n  db:\n    image: tools\n    command: [sh, -c, {:?}]\n    volumes: [{mounts}]\n    \
         stop_grace_period: 1ms\n    deploy: {{update_config: {{monitor: 1ms}}, restart_policy: {{delay: 1ms}}}}\n\
         volumes: {{data: {policy}, wal: {policy}, cache: {{x-skep: {{backup: false}}}}}}\n",
        script.replace('$', "$$")
    );
    fs::write(machine.scratch("compose.yaml"), text).unwrap();
    skep(machine, &format!("stack deploy -c {} shop", machine.scratch("compose.yaml").display()))
}

/// Returns a swarm of one node with the target `safe`.
fn single(network: &TestNetwork) -> Machine {
    let machine = network.machine();
    machine.init();
    machine.import_busybox("tools");
    add_target(&machine, "safe").ok();
    machine
}

fn file(machine: &Machine, volume: &str, name: &str) -> PathBuf {
    machine.data_dir().join("volumes").join(volume).join("_data").join(name)
}

fn read(machine: &Machine, volume: &str, name: &str) -> String {
    fs::read_to_string(file(machine, volume, name)).unwrap_or_default().trim().to_owned()
}

fn wait_for_start(machine: &Machine, rows: &str) {
    wait_for_value("the rows at the start", rows, || read(machine, "shop_data", "seen"));
}

/// Takes a snapshot, and returns its id.
fn snapshot(manager: &Machine, volume: &str) -> String {
    // The automatic target comes a moment after the second node.
    let early = ["the swarm has none", "once a service has files in it", "no service has files"];
    let create = format!("volume snapshot create -q {volume}");
    wait_for("a snapshot", SOON, || skep(manager, &create).ok_unless(&early)).trim().to_owned()
}

/// Gives the new database on `machine` the rows `good`, and takes a snapshot.
fn save_good_rows(manager: &Machine, machine: &Machine) -> String {
    wait_for_start(machine, "new");
    // The first scheduled snapshot may be queued behind this one, but not behind the next.
    snapshot(manager, "shop_data");
    fs::write(file(machine, "shop_data", "rows"), "good").unwrap();
    snapshot(manager, "shop_data")
}

#[test]
fn restore_in_place_keeps_the_replaced_copy() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    let notices = deploy(&machine, DATABASE, "'data:/d'", "").err;
    assert!(!notices.contains("shop_data"), "{notices}");
    save_good_rows(&machine, &machine);
    fs::write(file(&machine, "shop_data", "rows"), "bad").unwrap();

    skep(&machine, "run -d --name plain -v shop_data:/d tools sleep 999").ok();
    assert_has(&skep(&machine, "volume snapshot restore shop_data").refused(1), "container plain uses");
    skep(&machine, "stop -t 0 plain").ok();
    skep(&machine, "volume snapshot restore shop_data").ok();
    wait_for_start(&machine, "good");
    let kept = machine.column(&["volume", "ls", "-f", "name=replaced"], "{{.Name}}");
    assert_eq!(read(&machine, &kept[0], "rows"), "bad");
}

#[test]
fn slot_of_a_lost_node_starts_on_the_restored_data_and_stays_there() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    [&manager, &worker].iter().for_each(|machine| machine.import_busybox("tools"));
    add_target(manager, "safe").ok();
    skep(manager, "node update --availability drain m1").ok();
    deploy(manager, &format!("touch /c/x; {DATABASE}"), "'data:/d', 'wal:/empty', 'cache:/c'", "").ok();
    save_good_rows(manager, worker);
    skep(manager, "node update --availability active m1").ok();

    worker.kill();
    let recover = format!("node recover {}", worker.hostname);
    let advice = &format!("old when the node was lost) with `skep {recover}`");
    wait_for("the advice", SOON, || skep(manager, "service ps --no-trunc shop_db").ok().contains(advice).then_some(()));
    fs::write(file(worker, "shop_data", "rows"), "newest").unwrap();
    skep(manager, &recover).ok();
    wait_for_start(manager, "good");

    worker.start();
    let problem = wait_for("the problem of the copy", SOON, || {
        skep(manager, "problems").out.split('`').find(|it| it.contains("restore shop_data")).map(str::to_owned)
    });
    skep(manager, &problem.replace("skep ", "").replace("NAME", "found --to m1")).ok();
    assert_eq!(read(manager, "found", "rows"), "newest");
    wait_for_value("the end of the old task", 0, || worker.column(&["ps"], "{{.ID}}").len());
    skep(manager, "service update --force shop_db").ok();
    assert!(worker.column(&["ps"], "{{.ID}}").is_empty());
    snapshot(manager, "shop_data");
    let listed = manager.column(&["volume", "snapshot", "ls", "shop_data"], "{{.Reason}} {{.Node}}");
    assert!(listed.contains(&"manual m1".to_owned()), "{listed:?}");
}

#[test]
fn new_volume_with_the_same_name_displaces_no_snapshot() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d'", "keep: {last: 1}").ok();
    let good = save_good_rows(&machine, &machine);
    skep(&machine, "stack rm --volumes shop").ok();
    deploy(&machine, DATABASE, "'data:/d'", "keep: {last: 1}").ok();
    let first = snapshot(&machine, "shop_data");
    let second = snapshot(&machine, "shop_data");
    let listed = machine.column(&["volume", "snapshot", "ls"], "{{.ID}}");
    assert_eq!([&good, &first, &second].map(|id| listed.contains(id)), [true; 3]);

    assert_has(&skep(&machine, "volume snapshot restore shop_data").refused(1), "is the newest of an earlier copy");
    skep(&machine, &format!("volume snapshot restore shop_data {good}")).ok();
    wait_for_start(&machine, "good");
}

#[test]
fn scheduled_snapshots_displace_none_of_a_user() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d'", "").ok();
    let good = save_good_rows(&machine, &machine);
    machine
        .skep(&["service", "update", "--label-add", "skep.backup./d=schedule=@every 1s; keep=last:1", "shop_db"])
        .ok();
    let list = || skep(&machine, "volume snapshot ls -q").out;
    let later =
        wait_for("a later snapshot", SOON, || list().lines().last().filter(|id| *id != good).map(str::to_owned));
    let left = wait_for("its expiry", SOON, || Some(list()).filter(|ids| !ids.is_empty() && !ids.contains(&later)));
    assert_has(&left, &good);
}

#[test]
fn absolute_path_of_several_replicas_is_a_problem_until_it_is_excluded() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    let rows = machine.scratch("rows").display().to_string();
    let deploy = |keys: &str| {
        let text = format!(
            "services:\n  db: {{image: tools, command: [sh, -c, {DATABASE:?}], stop_grace_period: 1ms, volumes: \
             [{{type: bind, source: {rows}, target: /d, bind: {{create_host_path: true}}, {keys}}}], \
             deploy: {{replicas: 2, update_config: {{monitor: 1ms}}}}}}\n"
        );
        fs::write(machine.scratch("compose.yaml"), text).unwrap();
        skep(&machine, &format!("stack deploy -c {} shop", machine.scratch("compose.yaml").display()))
    };
    assert_has(&deploy("").err, "gets NO snapshots, because it is a host path");
    let is_named = || skep(&machine, "problems -q").out.contains("unprotected/");
    wait_for_value("the problem", true, is_named);
    deploy("x-skep: {backup: false}").ok();
    assert!(!is_named());
}

#[test]
fn lost_node_returns_its_volume_and_its_paths_without_any_setting() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    for machine in [&*manager, &*worker] {
        machine.import_busybox("tools");
    }
    skep(manager, "node update --availability pause m1").ok();
    let [folder, word] = ["uploads", "word"].map(|name| manager.scratch(name));
    fs::write(&word, "good").unwrap();
    let script = "[ -e /d/rows ] || echo new | tee /d/rows >/u/rows; echo $$(cat /d/rows /u/rows /word) >/d/seen; exec sleep 999";
    let text = format!(
        "services:\n  db: {{image: tools, command: [sh, -c, {script:?}], stop_grace_period: 1ms, \
         volumes: ['data:/d', '{}:/u', './word:/word'], deploy: {{update_config: {{monitor: 1ms}}}}}}\n\
         volumes: {{data: {{}}}}\n",
        folder.display()
    );
    fs::write(manager.scratch("compose.yaml"), text).unwrap();
    skep(manager, &format!("stack deploy -c {} shop", manager.scratch("compose.yaml").display())).ok();
    let status = || manager.column(&["backup-target", "ls"], "{{.Name}} {{.Status}} {{.Volumes}}");
    wait_for_value("the first snapshots", ["nodes ok 3/3"], status);
    assert_eq!(skep(manager, "problems -q").out, "key/nodes\n");
    skep(manager, "backup-target key nodes").ok();
    assert_eq!(skep(manager, "problems").ok(), "No problems.\n");

    worker.lose_power();
    // The machines of a test share their files.
    fs::remove_dir_all(&folder).and_then(|()| fs::remove_file(&word)).unwrap();
    skep(manager, "node update --availability active m1").ok();
    wait_for("the recovery", SOON, || skep(manager, "node recover m2").ok_unless(&["it is not down"]));
    wait_for_start(manager, "new new good");
    skep(manager, "node rm m2").ok();
    wait_for_value("the rest", ["nodes resting 0/0"], status);
    assert_eq!(skep(manager, "problems").ok(), "No problems.\n");
}

#[test]
fn volumes_of_a_task_show_one_moment() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    let script = "while :; do echo x >>/w/rows; echo x >>/d/rows; usleep 2000; done";
    deploy(&machine, script, "'data:/d', 'wal:/w'", "").ok();
    wait_for_value("the first rows", false, || read(&machine, "shop_data", "rows").is_empty());
    assert_eq!(snapshot(&machine, "shop_wal").lines().count(), 2);
    skep(&machine, "stack rm --volumes shop").ok();
    skep(&machine, "volume snapshot restore shop_data").ok();
    let [wal, data] = ["shop_wal", "shop_data"].map(|volume| read(&machine, volume, "rows").lines().count());
    assert!(data > 0 && (data..=data + 1).contains(&wal), "{wal} and {data}");
}

#[test]
fn mount_point_keeps_its_files_while_another_volume_of_its_task_is_restored() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let point = tempfile::tempdir().unwrap();
    let _disk = Disk::small(point.path(), 8);
    let machine = single(&network);
    let (uploads, source) = (point.path().join("rows"), point.path().display());
    fs::write(&uploads, "early").unwrap();
    // The folder of a database gets snapshots at any path.
    deploy(&machine, DATABASE, &format!("'data:/d', '{source}:/var/lib/mysql'"), "").ok();
    assert_eq!(save_good_rows(&machine, &machine).lines().count(), 2);
    fs::write(file(&machine, "shop_data", "rows"), "bad").and_then(|()| fs::write(&uploads, "late")).unwrap();
    assert_has(&skep(&machine, &format!("volume snapshot restore {source}")).refused(1), "is a mount point");
    let restored = skep(&machine, "volume snapshot restore shop_data");
    assert_has(&restored.err, "is a mount point, so it keeps its present files");
    restored.ok();
    wait_for_start(&machine, "good");
    assert_eq!(fs::read_to_string(&uploads).unwrap(), "late");
}

#[test]
fn volume_that_binds_a_host_path_is_paused_and_restored() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    let folder = machine.scratch("pg");
    fs::create_dir(&folder).unwrap();
    let script = "cd /d; cat rows >seen; echo new >rows; while :; do echo x >>a; echo x >>b; done";
    let text = format!(
        "services:\n  db: {{image: tools, command: [sh, -c, {script:?}], stop_grace_period: 1ms, volumes: ['data:/d'], \
         deploy: {{update_config: {{monitor: 1ms}}}}}}\nvolumes: {{data: {{x-skep: {{backup: true}}, \
         driver_opts: {{type: none, o: bind, device: {}}}}}}}\n",
        folder.display()
    );
    fs::write(machine.scratch("compose.yaml"), text).unwrap();
    skep(&machine, &format!("stack deploy -c {} shop", machine.scratch("compose.yaml").display())).ok();
    wait_for_value("the first rows", true, || folder.join("b").exists());
    fs::write(folder.join("rows"), "good").unwrap();
    let source = folder.display().to_string();
    let id = snapshot(&machine, &source);
    let listed = machine.column(&["volume", "ls", "--cluster", "-f", "state=path"], "{{.Name}} {{.Pace}}");
    assert_has(&listed.concat(), &format!("{source} every"));
    skep(&machine, &format!("volume snapshot restore {source} {id} --as drill")).ok();
    let [first, second] = ["a", "b"].map(|name| read(&machine, "drill", name).lines().count());
    assert!((second..=second + 1).contains(&first), "{first} and {second}");
    fs::write(folder.join("rows"), "bad").unwrap();
    skep(&machine, &format!("volume snapshot restore {source}/ {id}")).ok();
    wait_for_value("the rows at the start", "good", || fs::read_to_string(folder.join("seen")).unwrap_or_default());
}

#[test]
fn snapshot_includes_a_volume_that_has_just_got_its_first_file() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d', 'wal:/w'", "").ok();
    save_good_rows(&machine, &machine);
    fs::write(file(&machine, "shop_wal", "rows"), "first").unwrap();
    assert_has(&skep(&machine, "volume snapshot create shop_data").ok(), "shop_wal: snapshot");
}

#[test]
fn unmounted_target_fails_loudly_and_catches_up() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d'", "").ok();
    save_good_rows(&machine, &machine);
    assert_has(&skep(&machine, "backup-target rm safe").refused(1), "in no other target");
    add_target(&machine, "second").ok();
    let tasks = machine.container_pids();

    fs::rename(machine.scratch("safe"), machine.scratch("away")).unwrap();
    fs::create_dir(machine.scratch("safe")).unwrap();
    let result = skep(&machine, "volume snapshot create shop_data");
    assert_has(&result.out, "in second has");
    assert_has(&result.refused(1), "target safe");
    assert_has(&skep(&machine, "volume ls --cluster").ok(), "(failing)");
    assert_eq!(machine.container_pids(), tasks);

    // The rename fails if anything was written to the mount point.
    fs::rename(machine.scratch("away"), machine.scratch("safe")).unwrap();
    wait_for_value("the retry", ["1/1", "1/1"], || machine.column(&["backup-target", "ls"], "{{.Volumes}}"));
}

#[test]
fn damaged_data_is_found_and_never_restored() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d'", "").ok();
    save_good_rows(&machine, &machine);
    skep(&machine, "volume snapshot check shop_data").ok();
    let tasks = machine.container_pids();

    let packs = format!("{}/*/volumes/*/data/*/*", machine.scratch("safe").display());
    let script = format!("for pack in {packs}; do printf damage | dd of=$pack conv=notrunc || exit; done");
    assert!(machine.run(&["sh", "-c", &script]).status.success());
    let archive = machine.scratch("data.tar");
    for verb in ["check", "restore", &format!("export -o {}", archive.display())] {
        assert_has(&skep(&machine, &format!("volume snapshot {verb} shop_data")).refused(1), "damaged");
    }
    assert!(!archive.exists());
    assert_eq!(machine.container_pids(), tasks);

    let damaged = machine.column(&["volume", "snapshot", "ls"], "{{.ID}}");
    fs::write(file(&machine, "shop_data", "rows"), "later").unwrap();
    snapshot(&machine, "shop_data");
    skep(&machine, &format!("volume snapshot rm shop_data {}", damaged.join(" "))).ok();
    skep(&machine, "volume snapshot check shop_data").ok();
}

#[test]
fn archive_of_a_command_counts_only_if_the_command_succeeds() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d'", "tar_command: 'cd /d; tar c rows; ! grep bad rows >&2'").ok();
    save_good_rows(&machine, &machine);
    fs::write(file(&machine, "shop_data", "rows"), "bad").unwrap();
    assert_has(&skep(&machine, "volume snapshot create shop_data").refused(1), "exit code 1: bad");
    skep(&machine, "volume snapshot restore shop_data --as copy").ok();
    assert_eq!(["rows", "seen"].map(|name| read(&machine, "copy", name)), ["good", ""]);
}

#[test]
fn restore_replaces_a_copy_only_on_request() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d'", "").ok();
    save_good_rows(&machine, &machine);
    let restore = "volume snapshot restore shop_data --as copy";
    skep(&machine, restore).ok();
    skep(&machine, "service create --name staging --stop-signal KILL --mount src=copy,dst=/d tools sleep 999").ok();
    fs::write(file(&machine, "copy", "rows"), "trial").unwrap();
    wait_for("the report on the copy", SOON, || skep(&machine, restore).err.find("add --replace"));
    assert_eq!(read(&machine, "copy", "rows"), "trial");
    wait_for("the refresh", SOON, || skep(&machine, &format!("{restore} --replace")).ok_unless(&["add --replace"]));
    assert_eq!(read(&machine, "copy", "rows"), "good");
}

#[test]
fn corrected_command_ends_the_one_that_hangs() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d'", "tar_command: 'echo yes >/d/hangs; exec sleep 999'").ok();
    wait_for("a job", SOON, || (skep(&machine, "volume snapshot create -d shop_data").code == 0).then_some(()));
    wait_for_value("the command", "yes", || read(&machine, "shop_data", "hangs"));
    deploy(&machine, DATABASE, "'data:/d'", "tar_command: 'tar -C /d -c .'").ok();
    skep(&machine, "volume snapshot create --timeout 60s shop_data").ok();
}

#[test]
fn cancelled_restore_leaves_the_volume_as_it_is() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    let command = "tar_command: 'while [ -e /d/hang ]; do sleep 0.1; done; tar -C /d -c .'";
    deploy(&machine, DATABASE, "'data:/d'", command).ok();
    save_good_rows(&machine, &machine);
    // The restore must wait for this snapshot.
    fs::write(file(&machine, "shop_data", "hang"), "").unwrap();
    fs::write(file(&machine, "shop_data", "rows"), "later").unwrap();
    for verb in ["create -d", "restore -d", "restore --cancel"] {
        skep(&machine, &format!("volume snapshot {verb} shop_data")).ok();
    }
    fs::remove_file(file(&machine, "shop_data", "hang")).unwrap();
    snapshot(&machine, "shop_data");
    assert_eq!(read(&machine, "shop_data", "rows"), "later");
}

#[test]
fn settings_without_a_target_are_a_problem() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    skep(&machine, "backup-target rm safe").ok();
    assert_has(&deploy(&machine, DATABASE, "'data:/d'", "").err, "it has no target");
    wait_for_value("the problem", true, || skep(&machine, "problems").out.contains("the swarm has no target"));
}

#[test]
fn two_swarms_in_one_target_keep_their_own_snapshots() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let first = single(&network);
    deploy(&first, DATABASE, "'data:/d'", "keep: 1").ok();
    let good = save_good_rows(&first, &first);
    let second = network.machine();
    second.init();
    second.import_busybox("tools");
    skep(&second, &format!("backup-target add safe {}", first.scratch("safe").display())).ok();
    deploy(&second, DATABASE, "'data:/d'", "keep: 1").ok();
    snapshot(&second, "shop_data");
    assert!(!skep(&second, "volume snapshot ls").ok().contains(&good));
    assert_has(&skep(&first, &format!("volume snapshot export shop_data {good}")).ok(), "good");
}

#[test]
fn volume_of_the_image_is_restored_for_its_slot() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    busybox_tar(&machine.scratch("image.tar"));
    machine
        .skep(&["import", "--change", "VOLUME /d", &machine.scratch("image.tar").display().to_string(), "tools"])
        .ok();
    deploy(&machine, DATABASE, "", "").ok();
    let run = |script: &str| machine.skep(&["exec", &machine.column(&["ps"], "{{.ID}}")[0], "sh", "-c", script]).out;
    wait_for_value("the first start", "new\n", || run("cat /d/seen"));
    run("echo good >/d/rows");
    let good = snapshot(&machine, "shop_db:/d");
    run("echo bad >/d/rows");
    skep(&machine, &format!("volume snapshot restore shop_db:/d {good}")).ok();
    wait_for_value("the second start", "good\n", || run("cat /d/seen"));
}

#[test]
fn deployer_reaches_only_the_snapshots_of_its_stacks() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d'", "").ok();
    save_good_rows(&machine, &machine);
    let token = |stack: &str| skep(&machine, &format!("token create -q {stack} --role deployer --stack {stack}")).ok();
    let [own, other] = ["shop", "blog"].map(token);
    let run = |token: &str, line: &str| {
        let mut command = machine.skep_command(&["volume", "snapshot"]);
        CommandResult::of(command.args(line.split(' ')).env("SKEP_TOKEN", token.trim()).output().unwrap())
    };
    assert_eq!(run(&other, "ls -q").ok(), "");
    for verb in ["ls", "check", "export", "restore", "restore --as blog_copy"] {
        assert_has(&run(&other, &format!("{verb} shop_data")).refused(1), "find snapshots");
    }
    assert_has(&run(&own, "restore shop_data --as blog_copy").refused(1), "blog");
    fs::write(file(&machine, "shop_data", "rows"), "bad").unwrap();
    run(&own, "restore shop_data").ok();
    assert_has(&run(&own, "export shop_data").ok(), "good");
    assert_has(&skep(&machine, "audit").ok(), "export of snapshot");
}

#[test]
fn swarm_does_not_write_to_a_target_that_another_one_has_taken_over() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single(&network);
    deploy(&machine, DATABASE, "'data:/d'", "").ok();
    save_good_rows(&machine, &machine);
    let folder = machine.scratch("safe").join(&machine.column(&["backup-target", "ls"], "{{.Folder}}")[0]);
    fs::write(folder.join("writer"), "another").unwrap();
    assert_has(&skep(&machine, "volume snapshot create shop_data").refused(1), "has taken it over");
    skep(&machine, "backup-target resume safe").ok();
    snapshot(&machine, "shop_data");
}
