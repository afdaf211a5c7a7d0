//! Checks that every command and flag of the last release still exists.

use std::collections::BTreeSet;
use std::process::Command;

use super::{LAST_RELEASE, REMOVED, fixture_text};
use crate::support::SKEP;

/// Returns the lines that the binary does not accept. They have the format of `list-commands`.
fn missing<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrade/list-commands");
    let output = Command::new(script).arg(SKEP).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let listed: BTreeSet<&str> = str::from_utf8(&output.stdout).unwrap().lines().collect();
    // A flag that has gained or lost its value breaks scripts, too.
    let is_changed = |line: &str| listed.contains(line.strip_suffix('=').unwrap_or(&format!("{line}=")));
    lines.filter(|line| !listed.contains(line) && (is_changed(line) || !is_accepted(line))).collect()
}

/// Returns whether the binary knows a command or flag, even if no help page shows it.
fn is_accepted(line: &str) -> bool {
    let line = line.replace('=', "=1");
    // The second `--help` keeps the command from running if the flag takes the first one as its value.
    let output = Command::new(SKEP).args(line.split(' ')).args(["--help", "--help"]).output().unwrap();
    output.status.success() || output.stderr.starts_with(b"skep: failed to set ")
}

#[test]
fn commands_and_flags_of_the_last_release_exist() {
    let released = fixture_text(LAST_RELEASE, "commands.txt");
    let kept = released.lines().filter(|line| !REMOVED.contains(line));
    let unknown = ["service nothing", "service create --nothing=", "service ls --quiet=", "service create --name"];
    assert_eq!(missing(kept.chain(unknown)), unknown.into(), "only the invented lines may be missing");
}
