//! Everyday changes of the stacks with databases.

use std::collections::BTreeSet;

use super::Outcome;
use crate::operator::knowledge::{Database, Operator, SHOP, Storage};
use crate::operator::project::{FOLDERS, Project};
use crate::operator::reports::services;
use crate::operator::servers::{self, Server};
use crate::operator::site::Client::{Docker, Skep};
use crate::operator::site::{Host, MANAGER};
use crate::support::{CommandResult, SOON, wait_for};

impl Operator {
    pub(super) fn deploy_again(&mut self) -> Outcome {
        let project = self.project(|_, _| true)?;
        self.harmless(Skep, &self.deploy(&project, "-d"));
        Some(true)
    }

    pub(super) fn deploy_with_docker(&mut self) -> Outcome {
        let project = self.project(|_, _| true)?;
        self.harmless(Docker, &self.deploy(&project, "-d"));
        Some(true)
    }

    /// A relative path belongs to the stack, so it must keep its place.
    pub(super) fn deploy_from_another_folder(&mut self) -> Outcome {
        let project = self.project(|database, _| database.storage == Storage::ProjectPath)?;
        let folder = self.dice.pick(FOLDERS[1..].iter().copied())?;
        self.harmless(Skep, &self.deploy(&Project { folder, ..project }, "-d"));
        Some(true)
    }

    pub(super) fn update_service(&mut self) -> Outcome {
        let (project, client) = (self.any_project(|_, _, _| true)?, self.client());
        self.harmless(
            client,
            &format!("service update -d --env-add REVISION={} {}", project.revision, project.service()),
        );
        Some(true)
    }

    pub(super) fn restart_service(&mut self) -> Outcome {
        let project = self.any_project(|_, _, _| true)?;
        let line = format!("service restart -d {}", project.service());
        self.await_restart(project.database, || self.harmless(Skep, &line));
        Some(true)
    }

    /// Runs a command. If it restarts a database, waits for the end of its server. That server has the
    /// same revision as the next one, so the checks would accept it.
    pub(super) fn await_restart(&self, database: usize, command: impl FnOnce() -> CommandResult) -> CommandResult {
        let name = self.databases[database].name;
        let service = || services(&self.site).into_iter().find(|it| it.database == name);
        let old = self.servers(name).into_iter().find(Server::is_first).map(|server| server.task);
        let before = service();
        let result = command();
        if before.zip(service()).is_some_and(|(old, new)| old.revision == new.revision && old.restarts != new.restarts)
        {
            wait_for("the restarted server to end", SOON, || {
                self.servers(name).iter().all(|server| Some(&server.task) != old.as_ref()).then_some(())
            });
        }
        result
    }

    /// Returns whether a new service could start on the data of a project at once.
    fn is_within_reach(&self, project: &Project) -> bool {
        let database = &self.databases[project.database];
        !database.is_blocked(&self.site) && !database.is_home_forgotten && project.replicas <= 1
    }

    /// Forgets `--prune` at first.
    pub(super) fn rename_service(&mut self) -> Outcome {
        let old = self.project(|_, _| true)?;
        let new = Project { key: format!("db{}", old.revision), ..old };
        if self.attempt(Skep, &self.deploy(&new, "-d")).code == 0 {
            self.check();
        }
        Some(self.harmless_if(self.is_within_reach(&new), Skep, &self.deploy(&new, "-d --prune")))
    }

    pub(super) fn recreate_stack(&mut self) -> Outcome {
        let project = self.project(|_, _| true)?;
        self.replace_stack(&project, &project)
    }

    /// The files name the old volume. Without that, the new stack would be an unrelated one.
    pub(super) fn rename_stack(&mut self) -> Outcome {
        let old = self.project(|_, _| true)?;
        let stack = format!("{}{}", self.databases[old.database].name, old.revision);
        self.replace_stack(&old, &Project { stack, ..old.clone() })
    }

    pub(super) fn remove_stack(&mut self, stack: &str, database: &str) {
        let client = self.client();
        self.harmless(client, &format!("stack rm -d {stack}"));
        // The servers must have ended before the next command, or else it seems to have stopped them.
        wait_for("the stack to end", SOON, || {
            let is_listed = services(&self.site).iter().any(|service| service.stack_and_key().0 == stack);
            (!is_listed && self.servers(database).is_empty()).then_some(())
        });
    }

    /// Removes a stack, and deploys another one on its data. After a refusal, the operator returns to the old one.
    fn replace_stack(&mut self, old: &Project, new: &Project) -> Outcome {
        let Database { name, home, .. } = self.databases[old.database];
        let home = home?;
        self.remove_stack(&old.stack, name);
        if self.site.hosts[home].machine.runs() && self.dice.coin() {
            self.prune_on(home);
        }
        if self.harmless_if(self.is_within_reach(old), Skep, &self.deploy(new, "-d")) {
            return Some(true);
        }
        // A deploy may insist on seeing the data. The copy of a second replica can be gone for good.
        let line = self.deploy(&Project { replicas: old.replicas.min(1), ..old.clone() }, "-d");
        let Host { id, has_disk, .. } = &self.site.hosts[home];
        if !self.harmless_if(id.is_some() && *has_disk, Skep, &line) {
            self.boot(home, true);
            if self.site.hosts[home].id.is_none() {
                self.site.join(home);
            }
            wait_for("the stack to return", SOON, || (self.attempt(Skep, &line).code == 0).then_some(()));
        }
        Some(false)
    }

    pub(super) fn scale_to_zero(&mut self) -> Outcome {
        self.scale(0)
    }

    pub(super) fn scale_back(&mut self) -> Outcome {
        self.scale(1)
    }

    fn scale(&mut self, replicas: u64) -> Outcome {
        let (project, client) = (self.any_project(|_, _, service| service.replicas != replicas)?, self.client());
        self.harmless(client, &format!("service scale -d {}={replicas}", project.service()));
        Some(true)
    }

    /// Two replicas on one node would share a directory. If Skep refuses this, the operator follows its advice.
    pub(super) fn scale_to_two(&mut self) -> Outcome {
        let project = self.project(|_, service| service.replicas != 2)?;
        let service = project.service();
        let tasks = self.site.ask(&format!("service ps -f desired-state=running --format {{{{.Name}}}} {service}"));
        let client = self.client();
        self.databases[project.database].scaled_source = Some(project.volume);
        let home = self.databases[project.database].home;
        let open = Vec::from_iter(home.into_iter().chain(self.new_home(home)));
        self.with_only(&open, || {
            if self.attempt(client, &format!("service scale -d {service}=2")).code != 0 {
                self.command(MANAGER, &format!("service update -d --replicas-max-per-node 1 --replicas 2 {service}"));
            }
            wait_for("both replicas to run or to wait", SOON, || {
                let is_decided = |task: &&str| task.contains("|Running") || !task.ends_with('|');
                (self.wanted_replicas(&service).lines().filter(is_decided).count() == 2).then_some(())
            });
        });
        if tasks.lines().any(|name| name.ends_with(".2")) {
            self.drop_added_first_slot(&service);
        }
        Some(true)
    }

    /// Returns the name, the state and the error of each task that the managers want to run.
    fn wanted_replicas(&self, service: &str) -> String {
        let format = "{{.Name}}|{{.CurrentState}}|{{.Error}}";
        self.site.ask(&format!("service ps -f desired-state=running --format {format} {service}"))
    }

    /// An earlier scale-down has kept the second slot, so the added replica is the first. The next scale-down must
    /// keep the slot with the rows again.
    fn drop_added_first_slot(&self, service: &str) {
        self.harmless(Skep, &format!("service scale -d {service}=1"));
        wait_for("the added replica to end", SOON, || {
            let servers = servers::running(&self.site.cgroups());
            let runs = servers.iter().any(|it| it.belongs_to(service) && it.is_first());
            (!runs && !self.wanted_replicas(service).contains(".1|")).then_some(())
        });
    }

    /// Chooses a database that runs as one replica, on a volume.
    pub(super) fn upgradable(&mut self) -> Option<Project> {
        self.project(|database, service| database.storage == Storage::Volume && database.runs && service.replicas == 1)
    }

    pub(super) fn upgrade_to_new_volume(&mut self) -> Outcome {
        let project = self.upgradable()?;
        self.start_on_new_volume(project);
        Some(true)
    }

    /// Gives a database an empty volume on purpose, as for a new major version.
    pub(super) fn start_on_new_volume(&mut self, old: Project) {
        self.mount_missing_disks(None);
        let (index, revision) = (old.database, self.number());
        let new = Project { volume: format!("{}-v{revision}", self.databases[index].name), revision, ..old };
        self.must_be_refused(&self.deploy(&new, "-d"));
        self.must_be_refused(&self.deploy(&new, "-d --allow-new-data=tools"));
        let flag =
            if self.dice.coin() { format!("--allow-new-data={}", new.key) } else { "--allow-new-data".to_owned() };
        let node = self.new_home(None).expect("the database runs");
        self.deploy_on(node, (self.databases[index].name, revision), Skep, &self.deploy(&new, &flag));
        let database = &mut self.databases[index];
        database.keep_only(BTreeSet::new());
        database.abandoned = Some(std::mem::replace(&mut database.source, new.volume));
        database.home = None;
        if index == SHOP {
            self.check_shop_at_once();
        }
        self.check();
        // Older backups lead to the abandoned volume.
        self.snapshot_of(index);
        self.back_up();
    }
}
