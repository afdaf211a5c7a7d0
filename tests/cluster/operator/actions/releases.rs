//! Releases of the shop, and their rollbacks. Each command waits, so the shop must be right when it returns.

use std::fs;

use super::Outcome;
use crate::operator::knowledge::{Operator, SHOP};
use crate::operator::project::{FOLDERS, Project};
use crate::operator::reports::problems;
use crate::operator::shop::{BAD_MIGRATION, Release, ReleaseFault};
use crate::operator::site::Client::Skep;
use crate::operator::site::MANAGER;

fn migration_file(version: u64) -> String {
    format!("{}/shop/sql/{version}", FOLDERS[0])
}

impl Operator {
    /// Adds the migration of a new version to the project, and returns this version.
    pub(super) fn add_migration(&mut self) -> u64 {
        let version = self.number();
        self.write_file(&migration_file(version), "");
        // Older snapshots lack it.
        self.databases[SHOP].snapshot = None;
        version
    }

    /// Returns the project of the shop, if a release can succeed. Only the manager has the migrations.
    fn shop(&mut self) -> Option<Project> {
        (self.databases[SHOP].runs && self.site.hosts[MANAGER].is_available()).then(|| self.project_of(SHOP))
    }

    /// Returns the project of the next version, and this version. Some releases also replace the database's task.
    fn next_release(&mut self, fault: Option<ReleaseFault>) -> Option<(Project, u64)> {
        let mut project = self.shop()?;
        let version = self.add_migration();
        project.release = Some(Release { version, fault });
        if self.dice.coin() {
            project.revision = self.servers("shop").first()?.revision;
        }
        Some((project, version))
    }

    fn expect_version(&mut self, version: u64) {
        self.version = version;
        self.check_shop_at_once();
    }

    pub(super) fn release(&mut self) -> Outcome {
        let (project, version) = self.next_release(None)?;
        self.harmless(Skep, &self.deploy(&project, ""));
        self.migrations.insert(version);
        self.expect_version(version);
        Some(true)
    }

    pub(super) fn restart_site(&mut self) -> Outcome {
        self.shop()?;
        self.harmless(Skep, "service restart -q shop_web");
        self.check_shop_at_once();
        Some(true)
    }

    /// The code and the migrations stay the same, but the new volume has no schema.
    pub(super) fn release_on_new_volume(&mut self) -> Outcome {
        let project = self.shop()?;
        self.start_on_new_volume(project);
        Some(true)
    }

    pub(super) fn release_without_override_file(&mut self) -> Outcome {
        let (project, _) = self.next_release(None)?;
        self.must_be_refused(&self.deploy(&Project { has_override: false, ..project }, "-d"));
        self.check_shop_at_once();
        Some(true)
    }

    pub(super) fn release_crashing_code(&mut self) -> Outcome {
        let (project, _) = self.next_release(Some(ReleaseFault::Crash))?;
        self.must_be_rolled_back(&project);
        Some(true)
    }

    pub(super) fn release_failing_code(&mut self) -> Outcome {
        let (project, _) = self.next_release(Some(ReleaseFault::ServerError))?;
        self.must_be_rolled_back(&project);
        Some(true)
    }

    pub(super) fn release_wrong_protocol(&mut self) -> Outcome {
        let (project, _) = self.next_release(Some(ReleaseFault::WrongProtocol))?;
        self.must_be_rolled_back(&project);
        Some(true)
    }

    pub(super) fn release_bad_migration(&mut self) -> Outcome {
        let (project, version) = self.next_release(None)?;
        let file = self.write_file(&migration_file(version), BAD_MIGRATION);
        self.must_be_rolled_back(&project);
        fs::remove_file(file).unwrap();
        Some(true)
    }

    fn must_be_rolled_back(&self, project: &Project) {
        let result = self.run(Skep, &self.deploy(project, ""));
        assert_eq!(result.code, 3, "seed {}: the broken release is not rolled back: {result:?}", self.seed);
        self.check_shop_at_once();
        let problems = problems(&self.site);
        assert!(problems.keys().any(|id| id.starts_with("deploy/shop/")), "seed {}: {problems:?}", self.seed);
    }

    pub(super) fn roll_back_release(&mut self) -> Outcome {
        let previous = self.version;
        self.release()?;
        self.check();
        self.harmless(Skep, "stack rollback shop");
        self.expect_version(previous);
        Some(true)
    }

    /// Changes the code without a deploy, and takes the change back.
    pub(super) fn roll_back_hotfix(&mut self) -> Outcome {
        self.shop()?;
        let (previous, version, client) = (self.version, self.number(), self.client());
        self.harmless(client, &format!("service update -q --env-add REVISION={version} shop_web"));
        self.expect_version(version);
        let client = self.client();
        self.harmless(client, "service rollback -q shop_web");
        self.expect_version(previous);
        Some(true)
    }
}
