//! The developer's copy of the example, and the changes that each release makes to it.

use std::fs;
use std::process::{Command, Stdio};

use super::{Edition, Release};
use crate::support::swarm::Swarm;
use crate::support::{SKEP, SOON, wait_for};

pub(super) const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/examples/notes");

pub(super) struct Project {
    folder: tempfile::TempDir,
    token: String,
}

impl Project {
    /// Copies the example, and creates a token that may deploy only its stack.
    pub(super) fn new(swarm: &Swarm) -> Self {
        let folder = tempfile::tempdir().unwrap();
        assert!(Command::new("cp").args(["-rT", EXAMPLE]).arg(folder.path()).status().unwrap().success());
        let token = swarm.machines[0]
            .skep(&[
                "token",
                "create",
                "-q",
                "--role",
                "deployer",
                "--stack",
                "notes",
                "--allow=domain=notes.localhost",
                "ci",
            ])
            .ok();
        let project = Self { folder, token: token.trim().to_owned() };
        for server in 0..swarm.machines.len() {
            let is_known = || project.command(swarm, server, "version").output().unwrap().status.success();
            wait_for("the manager to know the token", SOON, || is_known().then_some(()));
        }
        project
    }

    pub(super) fn add_file(&self, name: &str, text: &str) {
        fs::write(self.folder.path().join(name), text).unwrap();
    }

    /// Returns a `skep` command that runs outside the swarm.
    pub(super) fn command(&self, swarm: &Swarm, server: usize, line: &str) -> Command {
        let mut command = swarm.network.command(&["timeout", "300", SKEP]);
        command.args(line.split(' ')).current_dir(self.folder.path()).stdin(Stdio::null());
        command.env("SKEP_HOST", format!("tcp://{}:2378", swarm.machines[server].address));
        command.env("SKEP_TOKEN", &self.token).env("SKEP_CONFIG", self.folder.path());
        command
    }

    /// Writes the files of a release. The fault of an earlier release is removed.
    pub(super) fn write(&self, release: Release, Edition { version, key }: Edition) {
        let write = |name: &str, text: &str| fs::write(self.folder.path().join(name), text).unwrap();
        let mut web = fs::read_to_string(format!("{EXAMPLE}/app/web.py")).unwrap();
        let mut edit = |old: &str, new: &str| {
            assert!(web.contains(old), "web.py has no {old}");
            web = web.replace(old, new);
        };
        edit("VERSION = 1", &format!("VERSION = {version}"));
        let broken = "app/migrations/9999_broken.sql";
        let _ = fs::remove_file(self.folder.path().join(broken));
        // The code of these releases fails each request unless their migration has succeeded.
        let with_column = format!("SELECT column_{version}, id,");
        match release {
            Release::SlowMigration | Release::LostLeader => {
                let change = format!("SELECT pg_sleep(4); ALTER TABLE notes ADD column_{version} text;");
                write(&format!("app/migrations/{version:04}_slow.sql"), &change);
                edit("SELECT id,", &with_column);
            }
            Release::FailingMigration => {
                write(broken, "SELECT pg_sleep(2); DROP TABLE missing_table;");
                edit("SELECT id,", &with_column);
            }
            Release::Crash => edit("import json", "import missing_module"),
            Release::NeverHealthy => edit("200 OK", "500 Internal Server Error"),
            Release::NewCode | Release::NewSecret | Release::Rollback => {}
        }
        write("app/web.py", &web);
        write(".env", &format!("DB_PASSWORD=password\nSIGNING_KEY=key-{key}\n"));
    }
}
