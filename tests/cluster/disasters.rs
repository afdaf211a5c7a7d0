//! Tests `skep restore --from`. `releases/losses.rs` does so with a real application under load.

pub(crate) mod bucket;
mod holders;
mod moments;
mod pauses;
mod standbys;
mod unattended;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use self::bucket::Bucket;
use crate::support::swarm::{Swarm, statuses};
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// The keys of a service that notes the rows, the secret and the sent file with which it starts.
const DATABASE: &str = "image: tools, stop_grace_period: 1ms, command: [sh, -c, \
    '[ -e /d/rows ] || echo new >/d/rows; echo $$(cat /d/rows /run/secrets/word /sent) >>/d/starts; exec sleep 999']";

const QUICK: &str = "update_config: {monitor: 1ms}, restart_policy: {delay: 1ms}";

pub(crate) fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split_whitespace().collect::<Vec<_>>())
}

pub(crate) fn restore(machine: &Machine, access: &str) -> CommandResult {
    let line = format!("restore --timeout 3m --advertise-addr {} --from {access}", machine.address);
    let result = CommandResult::of(machine.skep_command(&[]).args(line.split(' ')).output().unwrap());
    println!("{}{}", result.out, result.err);
    result
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

/// Deploys the stack `shop`. Each service has a name, the source of its data, and keys for `deploy`.
fn deploy(machine: &Machine, services: &[(&str, &str, &str)]) {
    let mut text = "secrets: {word: {file: word}}\nx-rare: &rare {x-skep: {backup: {schedule: '@yearly'}}}\n\
                    volumes: {data: *rare, each: *rare, cache: {x-skep: {backup: false}}}\nservices:\n"
        .to_owned();
    for (name, source, keys) in services {
        let mounts = format!("secrets: [word], volumes: ['{source}:/d', './sent:/sent:ro']");
        text += &format!("  {name}: {{{DATABASE}, {mounts}, deploy: {{{QUICK}, {keys}}}}}\n");
    }
    for (name, content) in [("compose.yaml", text.as_str()), ("word", "secret\n"), ("sent", "file\n")] {
        fs::write(machine.scratch(name), content).unwrap();
    }
    machine.import_busybox("tools");
    skep(machine, &format!("stack deploy -c {} shop", machine.scratch("compose.yaml").display())).ok();
}

fn file(machine: &Machine, volume: &str, name: &str) -> PathBuf {
    machine.data_dir().join("volumes").join(volume).join("_data").join(name)
}

fn starts(machine: &Machine, volume: &str) -> String {
    fs::read_to_string(file(machine, volume, "starts")).unwrap_or_default()
}

/// Returns the index of a machine on which a service has started with the volume.
fn home(machines: &[Machine], volume: &str) -> usize {
    wait_for("a start", SOON, || machines.iter().position(|it| !starts(it, volume).is_empty()))
}

/// Gives a volume these rows, and takes a snapshot of it. Returns its id.
fn save(manager: &Machine, machine: &Machine, volume: &str, rows: &str) -> String {
    home(std::slice::from_ref(machine), volume);
    fs::write(file(machine, volume, "rows"), format!("{rows}\n")).unwrap();
    let early = ["once a service has files in it", "no service has files", "try again"];
    let create = format!("volume snapshot create -q {volume}");
    wait_for("a snapshot", SOON, || skep(manager, &create).ok_unless(&early)).trim().to_owned()
}

#[track_caller]
fn wait_for_rows(machine: &Machine, volume: &str, rows: &str) {
    let last = || starts(machine, volume).lines().last().map(str::to_owned);
    wait_for_value("the last start", Some(format!("{rows} secret file")), last);
}

/// Returns a swarm of one node with a target in `dir`, and the arguments that give access to it.
fn single(network: &TestNetwork, dir: &Path) -> (Machine, String) {
    let machine = network.machine();
    machine.init();
    fs::write(dir.join("key"), "the key of the tests").unwrap();
    let access = format!("{0}/target --key-file {0}/key", dir.display());
    skep(&machine, &format!("backup-target add safe {access}")).ok();
    (machine, access)
}

#[test]
fn one_command_brings_a_lost_swarm_back_from_a_bucket() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    let Some(bucket) = Bucket::start(&swarm.network) else { return };
    let manager = &swarm.machines[0];
    skep(manager, &format!("backup-target add safe {}", bucket.access())).ok();
    skep(manager, "swarm update --autolock").ok();
    deploy(manager, &[("db", "data", "")]);
    save(manager, &swarm.machines[home(&swarm.machines, "shop_data")], "shop_data", "good");
    swarm.machines.iter_mut().for_each(Machine::lose_power);
    swarm.machines.clear();

    let new = swarm.network.machine();
    let result = restore(&new, &bucket.access());
    assert_has(&result.err, "skep swarm unlock-key");
    result.ok();
    assert_eq!(starts(&new, "shop_data"), "new secret file\ngood secret file\n");
    assert_has(&skep(&new, "problems").out, "backup-target resume safe");
    assert_has(&skep(&new, "volume snapshot create shop_data").refused(1), "read-only");
    skep(&new, "backup-target resume safe").ok();
    save(&new, &new, "shop_data", "later");
}

#[test]
fn restore_names_what_it_lacks_and_can_be_repeated() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let (mut old, access) = single(&network, dir.path());
    skep(&old, "node update --label-add disk=ssd m1").ok();
    let bound = "placement: {constraints: [node.labels.disk==ssd]}";
    deploy(&old, &[("cache", "cache", ""), ("db", "data", bound), ("agent", "each", "mode: global")]);
    home(std::slice::from_ref(&old), "shop_cache");
    save(&old, &old, "shop_each", "global");
    save(&old, &old, "shop_data", "good");
    old.lose_power();
    drop(old);

    let mut new = network.machine();
    skep(&new, "volume create shop_cache").ok();
    fs::write(file(&new, "shop_cache", "rows"), "of a trial").unwrap();
    assert_has(&restore(&new, &access).refused(1), "skep volume rm shop_cache");
    skep(&new, "volume rm shop_cache").ok();
    let line = format!("restore --advertise-addr {} --from {access}", new.address);
    let mut interrupted =
        new.skep_command(&[]).args(line.split(' ')).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_for("the restored state", SOON, || statuses(&new).pop());
    new.kill_daemon();
    assert!(!interrupted.wait().unwrap().success());
    new.start();
    let result = restore(&new, &access);
    assert_eq!(result.code, 1);
    assert_has(&result.err, "service shop_db needs a node like m1");
    assert_has(&result.err, "skep service start-empty shop_cache");
    assert_eq!(starts(&new, "shop_cache"), "");

    fs::write(file(&new, "shop_data", "rows"), "newer\n").unwrap();
    skep(&new, "node update --label-add disk=ssd m2").ok();
    skep(&new, "service start-empty shop_cache").ok();
    restore(&new, &access).ok();
    wait_for_rows(&new, "shop_data", "newer");
    wait_for_rows(&new, "shop_each", "global");
}

#[test]
fn trial_leaves_the_living_swarm_and_its_target_alone() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let (living, access) = single(&network, dir.path());
    deploy(&living, &[("db", "data", "")]);
    skep(&living, "service create --name idle --mount source=unused,target=/d tools sleep 999").ok();
    let job = ["--name", "bill", "--mode", "replicated-job", "--schedule", "@every 3s", "tools", "true"];
    living.skep(&[&["service", "create", "-d"][..], &job].concat()).ok();
    save(&living, &living, "shop_data", "good");
    let new = network.machine();
    assert_has(&restore(&new, &access).err, "--trial");

    // The living swarm writes to the original, so only a copy can show the writes of the trial.
    let run =
        |script: &str| CommandResult::of(Command::new("sh").args(["-c", script]).current_dir(&dir).output().unwrap());
    wait_for("a copy", SOON, || (run("rm -rf copy; cp -a target copy && diff -r target copy").code == 0).then_some(()));
    let listing = || run("find copy -printf '%p %T@\\n' | sort").ok();
    let before = listing();
    let reach = format!("--reach {}:2377", living.address);
    restore(&new, &format!("{0}/copy --key-file {0}/key --trial {reach}", dir.path().display())).ok();
    wait_for_rows(&new, "shop_data", "good");
    let reaches = |machine: &Machine, command: &str| {
        let script = format!("busybox {command} </dev/null").replace("HOST", &living.address.to_string());
        machine.skep(&["exec", "shop_db.1", "sh", "-c", &script]).code == 0
    };
    let ping = "ping -c 1 -W 5 HOST";
    assert_eq!([reaches(&living, ping), reaches(&new, ping), reaches(&new, "nc HOST 2377")], [true, false, true]);
    wait_for("a skipped run", SOON, || {
        let runs = skep(&new, "service runs bill");
        (runs.out + &runs.err).find("paused in a trial")
    });
    assert_has(&skep(&new, "backup-target resume safe").refused(1), "trial");
    skep(&new, "volume snapshot check").ok();
    assert_eq!(listing(), before);
    assert_ne!(skep(&new, "swarm ca").ok(), skep(&living, "swarm ca").ok());
    assert_eq!(living.column(&["node", "ls"], "{{.Hostname}} {{.ManagerStatus}}"), ["m1 Leader"]);
    assert_eq!(starts(&living, "shop_data"), "new secret file\n");

    // The machine must not remember that its trial has given up the living data.
    skep(&new, "swarm leave --force").ok();
    let file = dir.path().join("state.skepbak");
    let arguments = format!("--key-file {}/key {}", dir.path().display(), file.display());
    skep(&living, &format!("backup {arguments}")).ok();
    skep(&new, &format!("restore --force --advertise-addr {} {arguments}", new.address)).ok();
    living.wait_until_ready(&new);
    skep(&new, "service update --force --timeout 1m shop_db").ok();
    wait_for_rows(&living, "shop_data", "good");
}

#[test]
fn restore_does_not_guess_between_swarms_in_one_target() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let (first, access) = single(&network, dir.path());
    let (second, _) = single(&network, dir.path());
    for machine in [&first, &second] {
        let saved = || machine.column(&["backup-target", "ls"], "{{.StateSaved}}").pop().filter(|it| it != "never");
        wait_for("the saved state", SOON, saved);
    }
    let new = network.machine();
    let refusal = restore(&new, &format!("{access} --trial")).refused(1);
    let id = refusal.split(" (saved by m2").next().unwrap().rsplit(' ').next().unwrap();
    restore(&new, &format!("{access} --trial --swarm {id}")).ok();
    assert_eq!(new.column(&["node", "ls"], "{{.Hostname}}"), ["m2", "m3"]);
}

#[test]
fn restore_does_not_pass_over_newer_data_in_another_target() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let (mut old, access) = single(&network, dir.path());
    skep(&old, &format!("backup-target add second {}/second", dir.path().display())).ok();
    deploy(&old, &[("db", "data", "")]);
    save(&old, &old, "shop_data", "early");
    fs::write(file(&old, "shop_data", "rows"), "late\n").unwrap();
    skep(&old, "volume snapshot create --target second").ok();
    old.lose_power();

    let mut new = network.machine();
    restore(&new, &access).ok();
    wait_for_rows(&new, "shop_data", "late");
    skep(&new, "backup-target resume second").ok();
    skep(&new, "volume snapshot create --target second").ok();
    new.lose_power();
    assert_has(&restore(&network.machine(), &access).refused(1), "target second has a newer state");
}

#[test]
fn restore_to_an_earlier_time_holds_for_each_volume_and_revives_no_token() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let (old, access) = single(&network, dir.path());
    old.import_busybox("tools");
    let mounts = "--mount source=rows,target=/a --mount source=media,target=/b --label skep.backup./b=mode=live";
    skep(&old, &format!("service create --name db {mounts} tools sleep 999")).ok();
    let save_all = |rows: &str| {
        for volume in ["rows", "media"] {
            fs::write(file(&old, volume, "starts"), "once").unwrap();
            save(&old, &old, volume, rows);
        }
    };
    for name in ["kept", "stolen"] {
        skep(&old, &format!("token create {name} --role viewer")).ok();
    }
    let join_token = skep(&old, "swarm join-token -q worker").ok();
    save_all("good");
    let now = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let limit = now() + 1;
    wait_for("a later second", SOON, || (now() > limit).then_some(()));
    skep(&old, "token rm stolen").ok();
    save_all("damaged");
    let new = network.machine();
    restore(&new, &format!("{access} --trial --before {limit}")).ok();
    let tokens = skep(&new, "token ls").ok();
    assert!(tokens.contains("kept") && !tokens.contains("stolen"), "{tokens}");
    assert_ne!(skep(&new, "swarm join-token -q worker").ok(), join_token);
    assert_eq!(["rows", "media"].map(|volume| fs::read_to_string(file(&new, volume, "rows")).unwrap()), ["good\n"; 2]);
}
