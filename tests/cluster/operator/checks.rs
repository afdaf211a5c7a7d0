//! The rules that must hold after each action.

use std::collections::BTreeSet;
use std::time::Instant;

use serde_json::Value;

use super::actions::Operator;
use super::servers::{self, Server};
use super::site::{Host, MACHINES, MANAGER, Site};
use crate::support::{SOON, wait_for};

/// How a Compose file names the data of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    Volume,
    /// An absolute path on the separate disk.
    Path,
    /// The path `./data`, which is not on the separate disk.
    ProjectPath,
}

/// The operator's own knowledge about a database.
#[derive(Debug)]
pub(super) struct Database {
    pub(super) name: &'static str,
    pub(super) storage: Storage,
    /// The volume or path on which it has last run.
    pub(super) source: String,
    /// The acknowledged rows.
    pub(super) rows: BTreeSet<u64>,
    /// The machine with the data. Only a move changes it after the first start.
    pub(super) home: Option<usize>,
    /// Whether a restore has taken the managers back to a time when the data was elsewhere.
    pub(super) is_home_forgotten: bool,
}

/// The service of a database, as the managers have it. They can change it, too: by a rollback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Service {
    pub(super) database: String,
    /// The full name, as `STACK_KEY`.
    pub(super) name: String,
    pub(super) revision: String,
    pub(super) replicas: u64,
    /// The volume or path.
    pub(super) source: String,
}

/// Returns all services, with the last deployed one first.
pub(super) fn services(site: &Site) -> Vec<Service> {
    let ids = site.ask("service ls -q");
    if ids.is_empty() {
        return Vec::new();
    }
    let listed: Vec<Value> =
        serde_json::from_str(&site.run(MANAGER, &format!("service inspect {ids}")).out).unwrap_or_default();
    let service = |service: &Value| {
        let (spec, container) = (&service["Spec"], &service["Spec"]["TaskTemplate"]["ContainerSpec"]);
        let variables = container["Env"].as_array().unwrap();
        let variable = |name| variables.iter().find_map(|it| it.as_str()?.strip_prefix(name)).unwrap().to_owned();
        Service {
            database: variable("DATABASE="),
            name: spec["Name"].as_str().unwrap().to_owned(),
            revision: variable("REVISION="),
            replicas: spec["Mode"]["Replicated"]["Replicas"].as_u64().unwrap(),
            source: container["Mounts"][0]["Source"].as_str().unwrap().to_owned(),
        }
    };
    let mut services: Vec<_> = listed.iter().map(service).collect();
    services.sort_by(|one, other| other.revision.cmp(&one.revision));
    services
}

/// Returns all that a refused command must leave as it is.
pub(super) fn snapshot(site: &Site) -> (Vec<Service>, String, BTreeSet<String>) {
    let tasks = servers::running(&site.cgroups()).into_iter().filter(Server::is_first).map(|server| server.task);
    (services(site), site.ask("node ls --format {{.ID}}={{.Availability}}"), tasks.collect())
}

impl Operator {
    /// Waits until each database runs with all its rows, or waits with a true reason. Adds a row to each
    /// one that runs.
    ///
    /// # Panics
    /// At once if rows are missing or a second writer has run, and otherwise after a time limit.
    pub(super) fn check(&mut self) {
        let begun = Instant::now();
        let mut open: Vec<usize> = (0..self.databases.len()).collect();
        wait_for("the databases", SOON * 10, || {
            let services = services(&self.site);
            let mut problems = Vec::new();
            open.retain(|index| self.check_database(*index, &services).map_err(|it| problems.push(it)).is_err());
            assert_eq!(self.second_writer.get(), None, "seed {}: a database has had two writers", self.seed);
            assert!(open.is_empty() || begun.elapsed() < SOON * 2, "seed {}: {}", self.seed, problems.join("\n"));
            open.is_empty().then_some(())
        });
    }

    fn check_database(&mut self, index: usize, services: &[Service]) -> Result<(), String> {
        let Self { site, databases, seed, .. } = self;
        let database = &mut databases[index];
        let name = database.name;
        let service = services.iter().find(|it| it.database == name).ok_or(format!("{name} has no service"))?;
        let mut servers = servers::running(&site.cgroups());
        servers.retain(|server| server.database == name);
        let is_current = |server: &Server| {
            server.revision == service.revision && server.task.starts_with(&format!("{}.", service.name))
        };
        let is_blocked = database.home.is_some_and(|home| !can_serve(&site.hosts[home], database));
        // A second replica can reach the node before the first one. It then serves the rows in its place.
        let has_rows = |server: &&Server| {
            Some(server.node) == database.home && is_current(server) && service.source == database.source && !is_blocked
        };
        let first = servers.iter().find(|server| server.is_first()).or_else(|| servers.iter().find(has_rows));
        if let Some(server) = first {
            let rows = site.engine.rows(server).map_err(|error| format!("{server:?} does not answer: {error}"))?;
            let lost = database.rows.difference(&rows).count();
            assert_eq!(lost, 0, "seed {seed}: {server:?} lacks {lost} of {} rows", database.rows.len());
            assert_eq!(*database.home.get_or_insert(server.node), server.node, "seed {seed}: the node of {name}");
            let row = rows.last().map_or(1, |last| last + 1);
            site.engine.insert(server, row).map_err(|error| format!("{server:?} stores no row: {error}"))?;
            database.rows.insert(row);
        }
        if servers.len() as u64 > service.replicas || !servers.iter().filter(|it| it.is_first()).all(is_current) {
            return Err(format!("{service:?} has the servers {servers:?}"));
        }
        match first {
            _ if service.replicas == 0 => Ok(()),
            Some(server) if is_blocked => Err(format!("{server:?} still runs")),
            Some(_) => {
                database.is_home_forgotten = false;
                database.source.clone_from(&service.source);
                Ok(())
            }
            None if is_blocked || (database.home.is_some() && service.source != database.source) => {
                check_reason(site, database, service)
            }
            None => Err(format!("{} does not run, although nothing keeps it from its data", service.name)),
        }
    }
}

fn can_serve(host: &Host, database: &Database) -> bool {
    host.is_available() && (host.has_disk || database.storage == Storage::ProjectPath)
}

/// Checks that the first replica says why it waits, and that this is true.
fn check_reason(site: &Site, database: &Database, service: &Service) -> Result<(), String> {
    let format = "{{.Name}}|{{.DesiredState}}|{{.Error}}";
    let tasks = site.run(MANAGER, &format!("service ps --no-trunc --format {format} {}", service.name)).out;
    let mut first =
        tasks.lines().filter_map(|line| line.strip_prefix(&format!("{}.1|", service.name))?.split_once('|'));
    let (_, reason) = first.find(|(desired, _)| *desired != "Shutdown").unwrap_or_default();
    let reason = reason.trim_matches('"');
    let words: Vec<_> = reason.split([' ', ',', ';', ':']).collect();
    let named: Vec<_> = (0..MACHINES).filter(|node| words.contains(&site.hostname(*node))).collect();
    let any = |holds: &dyn Fn(&Host) -> bool| named.iter().any(|node| holds(&site.hosts[*node]));
    let home = database.home.unwrap();
    let lacks_data = named != [home] || !site.hosts[home].has_disk || service.source != database.source;
    // The sentence gives its advice after the first semicolon.
    let facts = reason.split(';').next().unwrap_or_default();
    let states = [
        ("is down", any(&|host| !host.machine.runs())),
        ("drained", any(&|host| host.is_drained)),
        ("removed", any(&|host| host.id.is_none()) || database.is_home_forgotten),
    ];
    let claimed: Vec<_> = states.iter().filter(|(state, _)| facts.contains(state)).collect();
    let rules = [
        ("begin with \"waits for\"", reason.starts_with("waits for")),
        ("name the data", reason.contains(&database.source)),
        ("name the node with the data", named.contains(&home) || database.is_home_forgotten),
        ("be true", if claimed.is_empty() { lacks_data } else { claimed.iter().all(|(_, is_true)| *is_true) }),
        ("name the way out", reason.contains("start without this data with `skep service ")),
    ];
    match rules.iter().find(|(_, holds)| !holds) {
        Some((rule, _)) => Err(format!("the reason of {} must {rule}: {reason:?}; {database:?}", service.name)),
        None => Ok(()),
    }
}
