//! Opens the data directories and backups that the releases wrote.
//!
//! A data directory is in the state after a reboot: the task list names tasks whose containers are
//! gone. It has a Raft snapshot and a log, and is locked with autolock.

use serde_json::Value;
use skep_manager::feature::NEWEST;

use super::claims::wait_for_claimed_data;
use super::machine::{open, unlock, unpack_data_directory};
use super::routes::wait_for_routes;
use super::{RELEASES, SINCE_0_2, fixture, fixture_text};
use crate::feature_levels::feature_level;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// Repeats the commands in a fixture, and compares their output with that of the release.
pub(super) fn assert_same_answers(machine: &Machine, release: &str, file: &str) {
    compare_answers(machine, release, file, |_| false);
}

/// Like [`assert_same_answers`] for a restored swarm, which has new join tokens.
pub(super) fn assert_restored_answers(machine: &Machine, release: &str) {
    compare_answers(machine, release, "swarm.txt", |command| command.starts_with("swarm join-token"));
}

fn compare_answers(machine: &Machine, release: &str, file: &str, must_differ: fn(&str) -> bool) {
    let text = format!("\n{}", fixture_text(release, file));
    let questions: Vec<&str> = text.split("\n$ ").skip(1).collect();
    assert!(!questions.is_empty());
    for question in questions {
        let (command, expected) = question.split_once('\n').unwrap();
        let result = machine.skep_during_election(&words(command));
        // The fixtures have only one of their nodes, so a search prints its part and fails.
        let lacks_node =
            command.contains(" logs ") && result.err.contains("node m2 is down, so its history is missing");
        assert_eq!(result.code, i32::from(lacks_node), "{result:?}");
        let found = result.out;
        // The leader adds this target at the rise of the level.
        let is_added = |line: &str| {
            command.starts_with("backup-target ls") && line.starts_with("nodes ") && !expected.contains(line)
        };
        let (old, new) = (expected.trim().lines(), found.trim().lines().filter(|line| !is_added(line)));
        let is_same =
            old.clone().count() == new.clone().count() && old.zip(new).all(|(old, new)| is_same_line(old, new));
        assert!(
            is_same != must_differ(command),
            "skep {command}\n{release} printed:\n{expected}\nthis version prints:\n{found}"
        );
    }
}

fn is_same_line(old: &str, new: &str) -> bool {
    match (serde_json::from_str(old), serde_json::from_str(new)) {
        (Ok(old), Ok(new)) => is_part_of(&old, &new),
        _ => old == new,
    }
}

/// Splits a command into its words. A template is one word.
fn words(command: &str) -> Vec<&str> {
    let Some((start, end)) = command.find("{{").zip(command.rfind("}}")) else { return command.split(' ').collect() };
    let (before, template, after) = (&command[..start], &command[start..end + 2], &command[end + 2..]);
    before.split_whitespace().chain([template]).chain(after.split_whitespace()).collect()
}

/// Returns whether `new` contains all values of `old`. A later version may print more fields.
fn is_part_of(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Object(old), Value::Object(_)) => old.iter().all(|(key, value)| is_part_of(value, &new[key])),
        (Value::Array(old), Value::Array(new)) => {
            old.len() == new.len() && old.iter().zip(new).all(|(old, new)| is_part_of(old, new))
        }
        _ => old.is_null() || old == new,
    }
}

/// Waits until a new task of the service has printed this line.
fn wait_for_output(machine: &Machine, service: &str, line: &str) {
    wait_for(line, SOON, || {
        let tasks = machine.column(&["service", "ps", service, "--no-trunc"], "{{.ID}} {{.CurrentState}}");
        let (task, _) = tasks.iter().find_map(|task| task.split_once(" Running"))?;
        machine.skep(&["service", "logs", "--raw", task]).out.contains(line).then_some(())
    });
}

/// Checks the data that the releases have stored since they can move volumes and build images.
fn check_moves_and_builds(machine: &Machine, release: &str) {
    wait_for_output(machine, "arrived", "the rows of arrived");
    wait_for_output(machine, "site_page", "the sent page");
    // This node has only the old copy, and the other node never returns.
    wait_for("the service to wait for its volume", SOON, || {
        let tasks = machine.column(&["service", "ps", "departed", "--no-trunc"], "{{.Error}}");
        tasks.iter().any(|error| error.contains("waits for") && error.contains("m2")).then_some(())
    });
    // Without the cache, the step would run again, and the image would get another id.
    let built = machine.skep_with(&["build", "-q", "-"], fixture_text(release, "Dockerfile").as_bytes()).ok();
    assert_eq!(built, fixture_text(release, "built-image"));
}

/// Checks that the token of the release is valid, and that it is still limited to its stack.
fn check_token(machine: &Machine, release: &str) {
    let mut list = machine.skep_command(&["service", "ls", "--format", "{{.Name}}"]);
    list.env("SKEP_TOKEN", fixture_text(release, "token").trim());
    assert_eq!(CommandResult::of(list.output().unwrap()).ok(), "shop_db\n");
}

fn open_data_directory(release: &str) {
    let network = TestNetwork::new();
    let Some(mut machine) = open(&network, release) else { return };
    assert_same_answers(&machine, release, "swarm.txt");
    assert_same_answers(&machine, release, "node.txt");

    // The agent knows from its task list that the old task has run, so it must not start it again.
    let task = fixture_text(release, "task");
    wait_for("the end of the old task", SOON, || {
        let state = machine.skep(&["inspect", "--format", "{{.Status.State}}", task.trim()]).out;
        ["shutdown", "failed"].contains(&state.trim()).then_some(())
    });
    wait_for_output(&machine, "web", &format!("hello from {release}"));
    if release != RELEASES[0] {
        wait_for("the secret in a new task", SOON, || {
            let shown = machine.skep(&["exec", "reader.1", "/show", "/run/secrets/password"]).out;
            shown.contains("the password").then_some(())
        });
    }
    if RELEASES[2..].contains(&release) {
        check_moves_and_builds(&machine, release);
        check_token(&machine, release);
    }
    if SINCE_0_2.contains(&release) {
        wait_for_claimed_data(&machine, release);
        wait_for_routes(&machine, release);
    }

    // The newest features work, and the directory opens again after this version has written to it.
    wait_for_value("the feature level", NEWEST.0, || feature_level(&machine));
    machine.skep(&["network", "create", "--driver", "overlay", "new"]).ok();
    machine.stop();
    machine.start();
    unlock(&machine, release);
    assert_same_answers(&machine, release, "swarm.txt");
}

#[test]
fn data_directory_of_each_release_opens_whole() {
    if can_run() {
        RELEASES.into_iter().for_each(open_data_directory);
    }
}

#[test]
fn prune_keeps_the_files_that_a_release_has_stored() {
    if !can_run() {
        return;
    }
    // Later releases record which volumes services have written.
    for release in &RELEASES[1..3] {
        let network = TestNetwork::new();
        // The manager stays locked, so the node gets no list of the data of services.
        let machine = network.machine_with(|machine| unpack_data_directory(machine, release));
        machine.skep(&["rm", "once"]).ok();
        let pruned = machine.skep(&["volume", "prune", "-af"]);
        assert!(pruned.err.contains("Kept volume notes: it may hold the data of a service"), "{pruned:?}");
        assert!(machine.data_dir().join("volumes/notes/_data/note").exists());
    }
}

#[test]
fn backup_of_each_release_is_restored_whole() {
    if !can_run() {
        return;
    }
    for release in RELEASES {
        let network = TestNetwork::new();
        let machine = network.machine();
        let [backup, key] = ["backup", "backup-key"].map(|name| fixture(release, name).display().to_string());
        machine.skep(&["restore", "--advertise-addr", &machine.address, "--key-file", &key, &backup]).ok();
        assert_restored_answers(&machine, release);
        if RELEASES[2..].contains(&release) {
            check_token(&machine, release);
        }
    }
}
