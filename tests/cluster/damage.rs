//! Tests damaged targets with real daemons: their problems, their healing, and restores in spite of them.

use std::fs;
use std::path::{Path, PathBuf};

use crate::disasters::{restore, skep};
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value, write_script};

/// A swarm of one node, whose service `pics` has a large and a small file in the volume `pics`.
struct Site<'a> {
    machine: Machine,
    dir: &'a Path,
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

impl<'a> Site<'a> {
    fn new(machine: Machine, dir: &'a Path, targets: &[&str]) -> Self {
        let site = Self { machine, dir };
        site.machine.init();
        site.machine.import_busybox("tools");
        fs::write(dir.join("key"), "the key of the tests").unwrap();
        for name in targets {
            site.ok(&format!("backup-target add {name} {}", site.access(name)));
        }
        let options = "--name pics --mount src=pics,dst=/d --stop-grace-period 1ms --update-monitor 1ms";
        let script = "[ -e /d/small ] || { head -c 900000 /dev/urandom >/d/large; echo ok >/d/small; }; exec sleep 999";
        let mut command = vec!["service", "create", "--label", "skep.backup=schedule=@yearly"];
        command.extend(options.split(' ').chain(["tools", "sh", "-c", script]));
        site.machine.skep(&command).ok();
        wait_for("the files", SOON, || site.file("pics", "small").exists().then_some(()));
        site.snapshot();
        site.snapshot();
        site
    }

    fn access(&self, target: &str) -> String {
        format!("{0}/{target} --key-file {0}/key", self.dir.display())
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        skep(&self.machine, line).ok()
    }

    /// Runs a script in the folder with the targets.
    #[track_caller]
    fn sh(&self, script: &str) -> String {
        let output = self.machine.run(&["sh", "-ec", &format!("cd {}; {script}", self.dir.display())]);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Changes some bytes of the file `large` in the newest pack that has it.
    fn rot(&self, target: &str) {
        let pack = format!("$(ls -t $(find {target}/*/volumes/*/data -type f -size +500k) | head -1)");
        self.sh(&format!("printf damage | dd of={pack} bs=1 seek=300000 conv=notrunc"));
    }

    fn file(&self, volume: &str, name: &str) -> PathBuf {
        self.machine.data_dir().join("volumes").join(volume).join("_data").join(name)
    }

    fn large(&self, volume: &str) -> Vec<u8> {
        fs::read(self.file(volume, "large")).unwrap()
    }

    /// Takes a snapshot, and returns the notices.
    fn snapshot(&self) -> String {
        let early = ["once a service has files in it", "no service has files", "try again"];
        wait_for("a snapshot", SOON, || {
            let result = skep(&self.machine, "volume snapshot create pics");
            let notices = result.err.clone();
            result.ok_unless(&early).map(|_| notices)
        })
    }

    /// Returns the kind and the target of each problem of a repository.
    fn problems(&self) -> String {
        let ids = skep(&self.machine, "problems -q").out;
        let parts = ids.lines().filter_map(|id| Some((id.split_once("/pics-")?.0, id.rsplit_once('/')?.1)));
        Vec::from_iter(parts.map(|(kind, target)| format!("{kind} {target}"))).join(", ")
    }

    fn restore_returns_the_intact_files(&self) {
        self.rot("a");
        let error = skep(&self.machine, "volume snapshot restore pics --as part").refused(1);
        assert_has(&error, "lost: \"large\" (");
        assert_eq!(["small", "large"].map(|name| self.file("part", name).exists()), [true, false]);
        assert_eq!(self.problems(), "check a");
    }

    fn export_fetches_a_file_beside_the_damage(&self) {
        let archive = self.dir.join("out.tar");
        let export = format!("volume snapshot export pics -o {}", archive.display());
        assert_has(&skep(&self.machine, &export).refused(1), "./large is lost");
        self.ok(&format!("{export} --path small"));
        assert_eq!(self.sh("tar xOf out.tar"), "ok");
    }

    fn next_snapshot_heals(&self, name: &str) {
        self.snapshot();
        assert_eq!(self.problems(), "");
        let oldest = self.machine.column(&["volume", "snapshot", "ls", "--target", "a"], "{{.ID}}").remove(0);
        self.ok(&format!("volume snapshot restore pics {oldest} --target a --as {name}"));
        assert!(self.large(name) == self.large("pics"));
    }

    fn incomplete_copy_replaces_no_files(&self) {
        let tasks = self.machine.container_pids();
        self.rot("a");
        assert_has(&skep(&self.machine, "volume snapshot restore pics").refused(1), "nothing was replaced");
        let aside = self.machine.column(&["volume", "ls", "-f", "name=pics-intact"], "{{.Name}}");
        assert!(self.file(&aside[0], "small").exists() && self.file("pics", "large").exists());
        assert_eq!(self.machine.container_pids(), tasks);
    }

    fn vanished_files_are_a_problem_until_the_next_snapshot(&self, files: &str, notice: &str) {
        self.sh(&format!("rm -r a/*/volumes/{files}"));
        assert_has(&self.snapshot(), notice);
        assert_eq!(self.problems(), "check a");
        self.snapshot();
        assert_eq!(self.problems(), "");
    }
}

#[test]
fn damage_is_a_problem_at_once_and_the_next_snapshot_heals_it() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let site = Site::new(network.machine(), dir.path(), &["a"]);
    site.restore_returns_the_intact_files();
    site.export_fetches_a_file_beside_the_damage();
    site.next_snapshot_heals("first");
    site.incomplete_copy_replaces_no_files();
    site.next_snapshot_heals("second");
    site.vanished_files_are_a_problem_until_the_next_snapshot("*/config", "config is damaged or missing");
    site.vanished_files_are_a_problem_until_the_next_snapshot("*", "earlier snapshots have vanished");
}

#[test]
fn restore_uses_the_other_target_if_one_is_damaged_or_silent() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let site = Site::new(network.machine(), dir.path(), &["a", "b"]);
    let id = site.machine.column(&["volume", "snapshot", "ls", "--target", "a"], "{{.ID}}").remove(0);
    site.rot("a");
    site.ok(&format!("volume snapshot export pics {id} -o {}/out.tar", dir.path().display()));
    assert_eq!(site.problems(), "check a");
    let result = skep(&site.machine, &format!("volume snapshot restore pics {id} --as whole"));
    assert_has(&result.err, "volume whole in target a: ");
    result.ok();
    assert!(site.large("whole") == site.large("pics"));

    // A read of a named pipe hangs, until the retries give up after 90 seconds.
    site.sh("cd a/*/volumes/*; rm config; mkfifo config");
    site.ok("volume snapshot restore pics --as quick --timeout 60s");
}

#[test]
fn lost_swarm_returns_from_a_damaged_target_with_the_help_of_the_other() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let mut old = Site::new(network.machine(), dir.path(), &["a", "b"]);
    let large = old.large("pics");
    old.machine.lose_power();
    let new = Site { machine: network.machine(), dir: dir.path() };
    new.rot("a");
    // The newest packs have the newest state, and the largest one has the image.
    new.sh("cd a/*/cluster; rm -r config keys $(ls -t data/*/* | head -2)");
    new.sh("printf damage | dd of=$(ls -S a/*/cluster/data/*/* | head -1) bs=1 seek=200000 conv=notrunc");
    let result = restore(&new.machine, &new.access("a"));
    assert_has(&result.err, "so this is the one of target b");
    assert_has(&result.err, "has damaged images");
    result.ok();
    assert!(new.large("pics") == large);
}

#[test]
fn lost_swarm_returns_with_its_intact_files_and_a_failure() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let dir = tempfile::tempdir().unwrap();
    let mut old = Site::new(network.machine(), dir.path(), &["a"]);
    old.machine.lose_power();
    let new = Site { machine: network.machine(), dir: dir.path() };
    new.rot("a");
    for _ in 0..2 {
        assert_has(&restore(&new.machine, &new.access("a")).refused(1), "lost: \"large\" (");
    }
    assert!(new.file("pics", "small").exists());
    assert_eq!(new.problems(), "check a");
}

#[test]
fn missed_write_is_an_error_until_its_note_is_deleted() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine_with(|machine| machine.use_tracked_disk(600));
    if !machine.can_track_writes() {
        return;
    }
    let dir = machine.scratch("");
    let site = Site::new(machine, &dir, &["a"]);
    let has_problem = || skep(&site.machine, "problems -q").out.contains("tracking/pics-");
    let large = site.file("pics", "large").display().to_string();
    let is_exported = |id: &str| {
        site.ok(&format!("volume snapshot export pics {id} -o {}", dir.join("out.tar").display()));
        site.sh(&format!("tar xOf out.tar ./large | cmp -s - {large} && echo same || true")) == "same"
    };
    site.sh(&format!("echo row | dd of={large} bs=8k seek=50 conv=notrunc"));
    let doubtful = site.ok("volume snapshot create -q pics").trim().to_owned();
    assert!(is_exported(&doubtful) && !has_problem());

    // A write to the file behind the loop device passes the trace by. The hourly check reads the changed files.
    site.sh(&format!(
        "sync -f {large}; image=$(losetup -nO BACK-FILE $(findmnt -no SOURCE -T {large}))
        echo missed | dd of=$image bs=4k seek=$(debugfs -R 'bmap volumes/pics/_data/large 9' $image) conv=notrunc
        dd if={large} iflag=nocache count=0"
    ));
    site.sh(&format!("touch {large}"));
    site.snapshot();
    wait_for("the check", SOON, || site.machine.data_dir().join("tracking-fault").exists().then_some(()));
    assert!(is_exported(site.ok("volume snapshot create -q pics").trim()) && has_problem());
    let restore = skep(&site.machine, &format!("volume snapshot restore pics {doubtful} --as old"));
    assert_has(&restore.err, "may have wrong bytes");

    let problems = skep(&site.machine, "problems --format {{.Advice}}").out;
    site.sh(problems.split('`').find(|part| part.starts_with("rm ")).unwrap());
    site.snapshot();
    assert!(!has_problem());
}

#[test]
fn scheduled_check_finds_damage_and_still_frees_space() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine_with(|machine| {
        let wrapper = machine.scratch("skep");
        write_script(&wrapper, &format!("#!/bin/sh\nSKEP_TEST_CHECK_SECONDS=2 exec {:?} \"$@\"\n", machine.binary));
        machine.binary = wrapper;
    });
    // This folder is in memory, so a failed test leaves no immutable file.
    let dir = machine.scratch("");
    let site = Site::new(machine, &dir, &["a"]);
    site.sh(&format!("head -c 900000 /dev/urandom >{}", site.file("pics", "large").display()));
    let pack = site.sh("find a/*/volumes/*/data -type f -size +500k");
    site.snapshot();
    site.sh(&format!("truncate -s 1000 {pack}"));
    wait_for_value("the finding of a check", "check a", || site.problems());

    // No snapshot needs this file, as if a writer had crashed.
    let unused = site.sh("cd a/*/volumes/*/data; mkdir -p 00; printf %s/00/%064d $PWD 0");
    fs::write(&unused, "unused").unwrap();
    site.sh(&format!("chattr +i {unused}"));
    wait_for_value("the failure of a prune", "check a, prune a", || site.problems());
    site.sh(&format!("chattr -i {unused}"));
    wait_for_value("the end of the prune", "check a", || site.problems());
    assert_eq!([unused, pack].map(|file| dir.join(file).exists()), [false, true]);
}

#[test]
fn failed_expiry_is_a_problem() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    // This folder is in memory, so a failed test leaves no immutable file.
    let dir = machine.scratch("");
    let site = Site::new(machine, &dir, &["a"]);
    let keep = |count: u32| {
        let label = format!("skep.backup=schedule=@every 1s; keep=last:{count}");
        site.machine.skep(&["service", "update", "--label-add", &label, "pics"]).ok();
    };
    // Only scheduled snapshots can expire so soon.
    keep(1_000);
    let find = "find a/*/volumes/*/snapshots -regextype egrep -regex '.*/[0-9a-f]{64}'";
    wait_for("scheduled snapshots", SOON, || (site.sh(find).lines().count() >= 4).then_some(()));
    site.sh(&format!("{find} -exec chattr +i {{}} +"));
    keep(1);
    wait_for_value("the problem", "expiry a", || site.problems());
    site.sh("chattr -i a/*/volumes/*/snapshots/* || true");
    wait_for_value("its end", "", || site.problems());
}
