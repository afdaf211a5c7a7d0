//! Tests the two promises to the users of a release: its stored data opens whole, and programs that
//! use its commands and its gRPC API keep working.
//!
//! `releases/COMMIT` contains what the binary of that commit wrote, and its interfaces.
//! `make-fixtures` creates such a folder. So these tests need neither the git history nor the old
//! binary. Only `first_release.rs` needs both.

mod calls;
mod commands;
mod first_release;
mod rust_paths;
mod stored;
mod wire;

use std::fs;
use std::path::{Path, PathBuf};

/// The commits of all releases, oldest first.
const RELEASES: [&str; 3] = ["3c3fbbc6", "d8809833", "1bdd662d"];

/// Returns the path of a fixture.
fn fixture(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/upgrade/releases").join(release).join(name)
}

/// Returns the text of a fixture.
fn fixture_text(release: &str, name: &str) -> String {
    fs::read_to_string(fixture(release, name)).unwrap()
}
