//! Tests the two promises to the users of a release: its stored data opens whole, and programs that
//! use its commands and its gRPC API keep working.
//!
//! `releases/COMMIT` contains what the binary of that commit wrote. The last one also has its
//! interfaces. `make-fixtures` creates such a folder. So only [`running`] needs the git history
//! and the old binary.
//!
//! # Stored formats
//! A new version reads each old format, with defaults for missing fields. It creates missing files.
//! An old version treats new data as follows. The paths are in the data directory.
//!
//! - **It refuses a newer format or feature level:** `manager/`, `agent/`, `images/`, `swarm.json`,
//!   `join.json`, `lock.json`, backups, and `PREFIX/cluster/` in a target. The first release must
//!   not open newer Raft files. The agent reads the formats 1 to 3, and writes format 3.
//! - **It skips a record of a newer format, and keeps it:** `engine/containers/`, `volumes/`,
//!   `networks/` and `history/`. `agent/history/formats` in the sources has files of each format.
//! - **It ignores** unknown tags of snapshots (restic's format 2), `volumes/.restoring/`,
//!   `volumes/.snapshots/`, `followed/`, `images/task-images.json` and `address.json`.
//! - **It ignores these files, with an effect.** Without `engine/data-salt` and
//!   `engine/bound-data.json`, a prune removes the data of services. Without
//!   `engine/literal-paths.json`, no path of Docker is redirected. Without `bridges.json`, the
//!   bridges use 172.30.0.1/16 and 172.29.0.1/16. Without `builder/`, its layers are removed.
//! - **Logs** in `containers/`: it reads up to the first new record, and removes JSON logs.
//!
//! Caches (`builder/`, the `catalog` of a volume's snapshots) start empty if they cannot be read.
//! A daemon can only start and stop a container whose shim has another version of the protocol.

mod calls;
mod claims;
mod commands;
mod followers;
mod history;
mod machine;
mod outage;
mod rights;
mod routes;
pub(crate) mod running;
mod snapshots;
mod stored;
mod wire;

use std::fs;
use std::path::{Path, PathBuf};

/// The commits of all releases, oldest first.
const RELEASES: [&str; 7] = ["3c3fbbc6", "d8809833", "1bdd662d", "d2af7d78", "093c22df", "a79e906f", LAST_RELEASE];

/// The release whose commands, gRPC API and running nodes this version supports.
const LAST_RELEASE: &str = "900ca7db";

/// The names of the last release that this version has removed on purpose. The changelog has the
/// upgrade step for each. The forms are a line of `commands.txt`, `Service/Call`, `Message.field`
/// and `Enum.VALUE`. The number of a removed field must be reserved.
const REMOVED: &[&str] = &[
    "ServiceEntry.left_image_files",
    "ShareImageReply.is_decided",
    // Only nodes have sent these.
    "BranchListing.is_concurrent",
    "EdgeReport.has_site_options",
    "Hello.measures_usage",
];

/// The releases with claims, routes and snapshots.
const SINCE_0_2: &[&str] = RELEASES.split_at(3).1;

/// The releases with followers, sleeping stacks and paused routes, whose leader decides the claims.
const SINCE_0_3: &[&str] = RELEASES.split_at(4).1;

/// The releases with history, logins, confined stacks, wildcards and lost copies. They also have
/// the files of their worker, in the folder `worker`.
const SINCE_0_4: &[&str] = RELEASES.split_at(5).1;

/// The releases with snapshots on nodes, recoveries, pauses of followers and private ports. The folder
/// `outage` has a swarm with these.
const SINCE_0_5: &[&str] = RELEASES.split_at(6).1;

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
