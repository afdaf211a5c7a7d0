//! Tests the data in a `VOLUME` of an image at which a service mounts nothing.

use std::fs;

use crate::support::{CommandResult, Machine, TestNetwork, busybox_tar, can_run, wait_for_value};

/// Adds one row at each start.
const DATABASE: &str = "echo r >>/pg/data/rows; exec sleep 999";

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

fn with_image(network: &TestNetwork) -> Machine {
    let machine = network.machine();
    machine.init();
    let tar = machine.scratch("busybox.tar");
    busybox_tar(&tar);
    machine.skep(&["image", "import", "--change", "VOLUME /pg/data", &tar.display().to_string(), "pg"]).ok();
    machine
}

fn create(machine: &Machine, flags: &str, script: &str) -> CommandResult {
    let line = format!("service create --name db --stop-grace-period 0s --update-monitor 1ms {flags} pg sh -c");
    machine.skep(&line.split_whitespace().chain([script]).collect::<Vec<_>>())
}

/// Returns the number of rows in each volume, sorted.
fn rows(machine: &Machine) -> Vec<usize> {
    let read = |path: String| fs::read_to_string(format!("{path}/rows")).unwrap_or_default().lines().count();
    let mut rows: Vec<_> = machine.column(&["volume", "ls"], "{{.Mountpoint}}").into_iter().map(read).collect();
    rows.sort_unstable();
    rows
}

#[test]
fn lasting_notices_appear_once() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = with_image(&network);
    let warning = create(&machine, "-d --mount src=pg,dst=/pg", DATABASE).err;
    assert!(
        warning.contains("at /pg does not cover") && warning.contains("--mount src=db-data,dst=/pg/data"),
        "{warning}"
    );
    assert_eq!(skep(&machine, "service update -d --env-add A=1 db").err, "");
    assert!(!skep(&machine, "service update -d --mount-add src=db-data,dst=/pg/data db").err.contains("VOLUME"));
    let file = machine.scratch("compose.yaml");
    fs::write(&file, "services: {db: {image: pg, command: [sleep, '999']}}").unwrap();
    for verb in ["plan", "deploy -d"] {
        let warning = skep(&machine, &format!("stack {verb} -c {} shop", file.display())).err;
        assert!(warning.contains("add `- db-data:/pg/data`"), "{warning}");
    }
    let deploy = || skep(&machine, &format!("stack deploy -d -c {} shop", file.display())).err;
    assert_eq!(deploy(), "");
    fs::write(&file, "services: {web: {image: pg, command: [sleep, '999'], tmpfs: /pg/data, annotations: [a=b]}}")
        .unwrap();
    let notices = deploy();
    assert!(notices.contains("shop_db is not in the files") && notices.contains("has no effect"), "{notices}");
    assert_eq!(deploy(), "");
}

#[test]
fn successor_gets_the_data_in_a_volume_of_the_image() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = with_image(&network);
    create(&machine, "--restart-delay 0s", DATABASE).ok();
    wait_for_value("the first row", [1], || rows(&machine));
    machine.lose_power();
    machine.start();
    wait_for_value("the row after a reboot", [2], || rows(&machine));
    skep(&machine, "service update --force db").ok();
    wait_for_value("the row after an update", [3], || rows(&machine));
    skep(&machine, "service update --force --update-order start-first db").ok();
    wait_for_value("the row after an update that starts first", [4], || rows(&machine));
    machine.skep(&["image", "import", &machine.scratch("busybox.tar").display().to_string(), "plain"]).ok();
    let update = skep(&machine, "service update --image plain db");
    assert!(update.err.contains("the new image has no VOLUME there"), "{update:?}");
    wait_for_value("the row of an image without the VOLUME", [5], || rows(&machine));
    skep(&machine, "service rm db").ok();
    wait_for_value("the removal of the containers", "", || skep(&machine, "ps -aq").ok());
    skep(&machine, "volume prune -af").ok();
    assert_eq!(rows(&machine), [5]);
}

#[test]
fn volume_of_the_image_survives_an_upgrade_by_a_reboot() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = with_image(&network);
    create(&machine, "--restart-delay 0s --mount dst=/scratch", DATABASE).ok();
    wait_for_value("the first row", [0, 1], || rows(&machine));
    let volumes = machine.column(&["volume", "ls"], "{{.Mountpoint}}");
    machine.lose_power();
    // Earlier versions have no claim on the scratch volume, so the node must not see its file in time to report it.
    volumes.iter().for_each(|data| fs::write(format!("{data}/a"), "").unwrap());
    // They do not label the volumes either.
    for record in volumes.iter().map(|data| format!("{data}/../volume.json")) {
        fs::write(&record, fs::read_to_string(&record).unwrap().replace("skep.kept.", "other.")).unwrap();
    }
    machine.start();
    wait_for_value("the second row", [0, 2], || rows(&machine));
}

#[test]
fn successor_returns_to_the_node_with_the_volume_of_its_image() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let manager = with_image(&network);
    create(&manager, "--restart-delay 0s", DATABASE).ok();
    // Without its data, the successor would go to the node that has fewer tasks.
    skep(&manager, "service create -d --name filler --stop-grace-period 0s pg sleep 999").ok();
    wait_for_value("the filler", 2, || manager.container_pids().len());
    let worker = network.machine();
    worker.join(&manager);
    worker.wait_until_ready(&manager);
    skep(&manager, "service update --force db").ok();
    wait_for_value("the second row", Some(2), || rows(&manager).pop());
}

#[test]
fn unwritten_volume_of_the_image_goes_with_its_task() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = with_image(&network);
    create(&machine, "", "exec sleep 999").ok();
    assert_eq!(rows(&machine), [0]);
    skep(&machine, "service rm db").ok();
    wait_for_value("the removal of the volume", 0, || rows(&machine).len());
}

#[test]
fn written_anonymous_volume_of_the_file_is_data_for_a_single_replica() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = with_image(&network);
    let file = machine.scratch("compose.yaml");
    let deploy = |name: &str, replicas: u32, version: u32| {
        let text = format!(
            "services: {{app: {{image: pg, command: [sh, -c, 'echo r >>/app/rows; exec sleep 999'], tmpfs: /pg/data, \
             volumes: [/app], environment: [V={version}], stop_grace_period: 1ms, \
             deploy: {{replicas: {replicas}, update_config: {{monitor: 1ms}}}}}}}}"
        );
        fs::write(&file, text).unwrap();
        skep(&machine, &format!("stack deploy -c {} {name}", file.display()))
    };
    for version in 1..=2 {
        deploy("one", 1, version).ok();
        wait_for_value("the rows of the single replica", [version as usize], || rows(&machine));
    }
    let refusal = deploy("one", 2, 2).refused(1);
    assert!(refusal.contains("anonymous volume /app") && refusal.contains("--allow-new-data=app"), "{refusal}");
    skep(&machine, "service scale one_app=2").refused(1);

    for (version, expected) in [(1, &[1, 1, 2][..]), (2, &[1, 1, 1, 1, 2])] {
        deploy("two", 2, version).ok();
        wait_for_value("a new volume for each replica", expected, || rows(&machine));
    }
    skep(&machine, "stack rm one two").ok();
    wait_for_value("the removal of the replicas' volumes", [2], || rows(&machine));
}
