//! Tests the two promises to the users of a release: its stored data opens whole, and programs that
//! use its commands and its gRPC API keep working.
//!
//! `releases/COMMIT` contains what the binary of that commit wrote, and its interfaces.
//! `make-fixtures` creates such a folder. So these tests need neither the git history nor the old
//! binary. Only the callers of [`build_release`] need both.

mod calls;
mod claims;
mod commands;
mod followers;
mod machine;
mod routes;
mod running;
mod snapshots;
mod stored;
mod wire;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The commits of all releases, oldest first.
const RELEASES: [&str; 5] = ["3c3fbbc6", "d8809833", RELEASE_0_1, "d2af7d78", "093c22df"];

/// The release 0.1.0, with feature level 4. Its nodes know no identities of data, and no `swarm upgrade`.
pub(crate) const RELEASE_0_1: &str = "1bdd662d";

/// The releases with claims, routes and snapshots.
const SINCE_0_2: &[&str] = RELEASES.split_at(3).1;

/// The releases with followers, sleeping stacks and paused routes, whose leader decides the claims.
const SINCE_0_3: &[&str] = RELEASES.split_at(4).1;

/// Builds a release from the git history, and returns the path of its binary.
pub(crate) fn build_release(commit: &str) -> PathBuf {
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrade/build-release"));
    let output = script.arg(commit).stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "the release cannot be built");
    String::from_utf8(output.stdout).unwrap().trim().into()
}

/// Returns the binary of the last release, if `SKEP_TEST_OLD_BINARY` names it.
pub(crate) fn last_release() -> Option<PathBuf> {
    std::env::var_os("SKEP_TEST_OLD_BINARY").map(PathBuf::from)
}

/// Returns the path of a fixture.
fn fixture(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/upgrade/releases").join(release).join(name)
}

/// Returns the text of a fixture.
fn fixture_text(release: &str, name: &str) -> String {
    fs::read_to_string(fixture(release, name)).unwrap()
}
