//! Commands that would take a database from its data, or give the data a second writer: wrong files, and
//! rollbacks that reach too far.

use super::Outcome;
use crate::operator::knowledge::Operator;
use crate::operator::project::Project;
use crate::operator::reports::{mentions, problems, services};
use crate::operator::servers::Server;
use crate::operator::site::Client::{self, Docker, Skep};
use crate::support::{CommandResult, SOON, wait_for};

/// Returns the arguments of the command that a refused rollback has printed.
pub(super) fn advised_rollback(refusal: &CommandResult) -> Option<&str> {
    let (before, _) = refusal.err.split_once("` returns to the release before")?;
    Some(before.rsplit_once("`skep ")?.1)
}

impl Operator {
    /// Runs a deploy that would take a database from its data.
    pub(super) fn must_be_refused(&mut self, line: &str) {
        if self.attempt(Skep, line).code == 0 {
            // The checks name the harm, if there is one already.
            self.check();
            panic!("seed {}: `{line}` is not refused", self.seed);
        }
    }

    pub(super) fn forget_override_file(&mut self) -> Outcome {
        let project =
            Project { has_override: false, ..self.project(|database, service| database.is_used_by(service))? };
        self.must_be_refused(&self.deploy(&project, "-d"));
        Some(true)
    }

    pub(super) fn remove_mount(&mut self) -> Outcome {
        let (project, client) = (self.project(|_, _| true)?, self.client());
        let flags = format!("--mount-rm /data --env-add REVISION={}", project.revision);
        let result = self.attempt(client, &format!("service update -d {flags} {}", project.service()));
        self.return_to_data(project.database, &result);
        Some(true)
    }

    /// Returns a colleague's checkout from before an upgrade.
    fn old_file(&mut self) -> Option<Project> {
        let project = self.project(|database, service| database.abandoned.is_some() && database.is_used_by(service))?;
        Some(Project { volume: self.databases[project.database].abandoned.clone()?, ..project })
    }

    pub(super) fn deploy_old_file(&mut self) -> Outcome {
        let project = self.old_file()?;
        let line = self.deploy(&project, "-d");
        if self.databases[project.database].written_later.contains(&project.volume) {
            let result = self.attempt(Skep, &line);
            self.return_to_data(project.database, &result);
            return Some(false);
        }
        self.must_be_refused(&line);
        Some(true)
    }

    /// This client updates single services, and has no flag that allows other data.
    pub(super) fn deploy_old_file_with_docker(&mut self) -> Outcome {
        let project = self.old_file()?;
        let result = self.attempt(Docker, &self.deploy(&project, "-d"));
        self.return_to_data(project.database, &result);
        Some(true)
    }

    /// Returns to the previous revision, or to any other.
    pub(super) fn roll_back_stack(&mut self) -> Outcome {
        let Project { database, stack, .. } = self.project(|_, _| true)?;
        let history = self.run(Skep, &format!("stack history -q {stack}")).out;
        let target = self.dice.pick(history.lines()).filter(|_| self.dice.coin());
        let flag = target.map(|revision| format!("--to {revision}")).unwrap_or_default();
        Some(self.roll_back(database, Skep, &format!("stack rollback -d {flag} {stack}")))
    }

    pub(super) fn roll_back_service(&mut self) -> Outcome {
        let (project, client) = (self.project(|_, _| true)?, self.client());
        Some(self.roll_back(project.database, client, &format!("service rollback -d {}", project.service())))
    }

    /// Tries each way back to the time before an upgrade.
    pub(super) fn roll_back_upgrade(&mut self) -> Outcome {
        let project = self.upgradable()?;
        self.harmless(Skep, &self.deploy(&project, ""));
        let history = self.harmless(Skep, &format!("stack history -q {}", project.stack)).out;
        let before = history.lines().map(|line| line.parse::<u64>().unwrap()).max().unwrap();
        self.start_on_new_volume(project.clone());
        let service = format!("service rollback -d {}", project.service());
        let stack = format!("stack rollback -d --to {before} {}", project.stack);
        for (client, line) in self.dice.shuffled([(Skep, &stack), (Skep, &service), (Docker, &service)]) {
            self.roll_back(project.database, client, line);
            self.check();
        }
        Some(true)
    }

    fn roll_back(&mut self, database: usize, client: Client, line: &str) -> bool {
        let result = self.await_restart(database, || {
            let first = self.attempt(client, line);
            advised_rollback(&first).map(|line| self.attempt(Skep, &format!("{line} -d"))).unwrap_or(first)
        });
        self.return_to_data(database, &result);
        result.code == 0
    }

    /// Corrects the service after a command that may have given it other data. Until then, the service may
    /// run on that data only if the command has named the data that it leaves, or if it has written that data last.
    fn return_to_data(&mut self, index: usize, result: &CommandResult) {
        let database = &mut self.databases[index];
        let name = database.name;
        let mut own = services(&self.site);
        own.retain(|service| service.database == name);
        if matches!(&own[..], [service] if service.source == database.source) {
            return;
        }
        let is_told = mentions(&result.err, &database.source);
        let has_left = own.iter().all(|it| it.source != database.source)
            && (is_told || own.iter().any(|it| database.written_later.contains(&it.source)));
        database.has_left = has_left;
        if has_left {
            database.written_later.extend(own.into_iter().map(|it| it.source).filter(|source| !source.is_empty()));
        }
        self.check();
        let project = self.project_of(index);
        // The service may still be replacing its task, so a refusal can seem to have changed something.
        let first = self.run(Skep, &self.deploy(&project, "-d --prune"));
        if first.code != 0 {
            let later = &self.databases[index].written_later;
            let is_right = first.code == 1
                && first.err.contains("--allow-new-data")
                && later.iter().any(|source| mentions(&first.err, source));
            assert!(is_right, "seed {}: only data in {later:?} is a reason for a refusal: {first:?}", self.seed);
            self.harmless(Skep, &self.deploy(&project, "-d --prune --allow-new-data"));
        }
        if project.replicas > 1 && !self.databases[index].is_blocked(&self.site) {
            self.drop_stranded_replica(&project);
        }
        // The update does not reach a second replica while the first one waits for its node.
        let is_held = project.replicas > 1 && self.databases[index].is_blocked(&self.site);
        let may_stay = |server: &Server| server.revision == project.revision || (is_held && !server.is_first());
        // That server may be about to start, so only its successor shows that it has ended.
        let gets_server = project.replicas > 0 && !self.databases[index].is_blocked(&self.site);
        wait_for("the server on the other data to end", SOON, || {
            let servers = self.servers(name);
            (servers.iter().all(may_stay) && !(gets_server && servers.is_empty())).then_some(())
        });
        self.databases[index].has_left = false;
    }

    /// Gives a database a stack of its own. Then the former stack asks for the database again, in each way.
    pub(super) fn move_to_another_stack(&mut self) -> Outcome {
        let old = self.project(|database, service| database.runs && service.replicas == 1)?;
        let rest = Project { has_database: false, ..old.clone() };
        let revision = self.number();
        let new =
            Project { stack: format!("{}{revision}", self.databases[old.database].name), revision, ..old.clone() };
        self.harmless(Skep, &self.deploy(&old, ""));
        self.harmless(Skep, &self.deploy(&rest, "--prune"));
        self.harmless(Skep, &self.deploy(&new, ""));
        self.check();
        for (client, is_rollback) in [(Skep, true), (Skep, false), (Docker, false)] {
            let line = if is_rollback { format!("stack rollback -d {}", old.stack) } else { self.deploy(&old, "-d") };
            if self.attempt(client, &line).code == 0 {
                self.check();
                self.harmless(Skep, &self.deploy(&rest, "--prune"));
            }
        }
        if self.dice.coin() {
            self.harmless(Skep, &format!("stack rm {}", old.stack));
        } else {
            // The volume with the rows can have the label of this stack. The command then fails.
            self.run(Skep, &format!("stack rm --volumes {}", old.stack));
        }
        Some(true)
    }

    /// A second replica has run on the other data, and may now wait for a copy that is out of reach. The update
    /// then spares the last running replica, so the operator gives up the second one.
    fn drop_stranded_replica(&self, project: &Project) {
        let service = project.service();
        let is_stranded = wait_for("the second replica to run or to wait", SOON, || {
            let reason = problems(&self.site).remove(&format!("service/{service}")).unwrap_or_default();
            let servers = self.servers(self.databases[project.database].name);
            let runs = servers.iter().filter(|server| server.revision == project.revision).count() > 1;
            (runs || mentions(&reason, &project.volume) || reason.contains("no suitable node")).then_some(!runs)
        });
        if is_stranded {
            self.harmless(Skep, &format!("service scale -d {service}=1"));
        }
    }
}
