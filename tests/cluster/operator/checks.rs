//! The rules that must hold after each action. A broken rule that can never heal panics at once. The
//! others return an error, and get time.

use std::cell::LazyCell;
use std::time::{Duration, Instant};

use super::knowledge::{Database, Operator, SHOP};
use super::reports::{self, Service, mentions};
use super::servers::{self, Server};
use super::shop::{self, Page};
use super::site::{Host, MACHINES, Site};
use crate::support::{SOON, wait_for};

/// The time after which a visit is repeated while the swarm recovers.
const VISIT_TIMEOUT: Duration = Duration::from_secs(3);

impl Operator {
    /// Waits until each database runs with all its rows or waits with a true reason, the shop answers, and
    /// `skep problems` has all that does not work. Adds a row to each database that runs.
    ///
    /// # Panics
    /// At once if rows are missing or a second writer has run, and otherwise after a time limit.
    pub(super) fn check(&mut self) {
        let begun = Instant::now();
        let mut open: Vec<usize> = (0..self.databases.len()).collect();
        wait_for("the checks", SOON * 10, || {
            let services = reports::services(&self.site);
            let mut faults = Vec::new();
            open.retain(|index| self.check_database(*index, &services).map_err(|it| faults.push(it)).is_err());
            if faults.is_empty() {
                faults.extend(self.check_shop().and_then(|()| self.check_problems(&services)).err());
            }
            assert_eq!(self.second_writer.get(), None, "seed {}: a database has had two writers", self.seed);
            assert!(faults.is_empty() || begun.elapsed() < SOON * 2, "seed {}: {}", self.seed, faults.join("\n"));
            faults.is_empty().then_some(())
        });
    }

    /// Checks that the shop is right at the moment at which a waiting command has returned.
    pub(super) fn check_shop_at_once(&self) {
        for node in self.entrances() {
            // A database without a health check counts as running before it listens.
            let page = wait_for("the shop to reach its database", SOON, || {
                let page = shop::visit(&self.site, node, true, SOON);
                let page = page.unwrap_or_else(|error| panic!("seed {}: the shop does not answer: {error}", self.seed));
                (page.schema.is_some() || page.version != self.version).then_some(page)
            });
            assert_eq!(self.check_page(&page, true), Ok(()), "seed {}", self.seed);
        }
    }

    /// Returns the running servers of a database.
    pub(super) fn servers(&self, database: &str) -> Vec<Server> {
        let mut servers = servers::running(&self.site.cgroups());
        servers.retain(|server| server.database == database);
        servers
    }

    fn check_database(&mut self, index: usize, services: &[Service]) -> Result<(), String> {
        let name = self.databases[index].name;
        self.databases[index].runs = false;
        if self.databases[index].has_left {
            return Ok(());
        }
        let service = services.iter().find(|it| it.database == name).ok_or(format!("{name} has no service"))?;
        let (servers, database) = (self.servers(name), &self.databases[index]);
        let is_current = |server: &Server| server.revision == service.revision && server.belongs_to(&service.name);
        let is_blocked = database.is_blocked(&self.site);
        // A second replica can reach the node before the first one. It then serves the rows in its place.
        let has_rows = |server: &&Server| {
            database.home.map_or(service.replicas == 1, |home| home == server.node)
                && is_current(server)
                && service.source == database.source
                && !is_blocked
        };
        let first = servers.iter().find(|server| server.is_first()).or_else(|| servers.iter().find(has_rows));
        if let Some(server) = first {
            self.check_rows(index, server)?;
        }
        if servers.len() as u64 > service.replicas || !servers.iter().filter(|it| it.is_first()).all(is_current) {
            return Err(format!("{service:?} has the servers {servers:?}"));
        }
        let database = &mut self.databases[index];
        match first {
            _ if service.replicas == 0 => Ok(()),
            Some(server) if is_blocked => Err(format!("{server:?} still runs")),
            Some(_) => {
                database.is_home_forgotten = false;
                database.runs = true;
                database.written_later.clear();
                database.writer.clone_from(&service.name);
                database.source.clone_from(&service.source);
                Ok(())
            }
            None if is_blocked || (database.home.is_some() && service.source != database.source) => {
                check_reason(&self.site, database, service)
            }
            None => Err(format!("{} does not run, although nothing keeps it from its data", service.name)),
        }
    }

    /// Compares the rows of a server with the acknowledged ones, and adds one.
    fn check_rows(&mut self, index: usize, server: &Server) -> Result<(), String> {
        self.last_row += 1;
        let (row, seed, engine) = (self.last_row, self.seed, self.site.engine);
        let database = &mut self.databases[index];
        let rows = engine.rows(server).map_err(|error| format!("{server:?} does not answer: {error}"))?;
        let lost = database.rows.difference(&rows).count();
        assert_eq!(lost, 0, "seed {seed}: {server:?} lacks {lost} of {} rows", database.rows.len());
        assert!(rows.is_disjoint(&database.discarded), "seed {seed}: {server:?} has rows that were given up");
        assert_eq!(*database.home.get_or_insert(server.node), server.node, "seed {seed}: the node of {server:?}");
        engine.insert(server, row).map_err(|error| format!("{server:?} stores no row: {error}"))?;
        database.rows.insert(row);
        Ok(())
    }

    /// Returns the machines through which visitors must reach the shop.
    fn entrances(&self) -> impl Iterator<Item = usize> {
        let can_run = self.site.has_available_node();
        (0..MACHINES).filter(move |node| can_run && self.site.hosts[*node].is_connected())
    }

    fn check_shop(&self) -> Result<(), String> {
        let has_database = self.databases[SHOP].runs;
        self.entrances().try_for_each(|node| {
            let page = shop::visit(&self.site, node, has_database, VISIT_TIMEOUT);
            let page = page.map_err(|error| format!("the shop fails on {}: {error}", self.site.hostname(node)))?;
            self.check_page(&page, has_database)
        })
    }

    fn check_page(&self, page: &Page, has_database: bool) -> Result<(), String> {
        if page.version != self.version {
            return Err(format!("the shop must have version {}: {page:?}", self.version));
        }
        if has_database && !page.schema.as_ref().is_some_and(|schema| schema.is_superset(&self.migrations)) {
            return Err(format!("the shop must have the migrations {:?}: {page:?}", self.migrations));
        }
        Ok(())
    }

    /// Checks that `skep problems` has each node that is off, and each service that lacks a task.
    fn check_problems(&self, services: &[Service]) -> Result<(), String> {
        let problems = LazyCell::new(|| reports::problems(&self.site));
        let listed = |id: String| problems.get(&id).ok_or_else(|| format!("{id} is not in {:?}", *problems));
        for id in self.site.hosts.iter().filter(|host| !host.machine.runs()).filter_map(|host| host.id.as_ref()) {
            listed(format!("node/{id}"))?;
        }
        if !self.site.has_available_node() {
            listed("service/shop_web".to_owned())?;
        }
        for service in services.iter().filter(|service| !service.database.is_empty()) {
            let (own, rivals): (Vec<_>, Vec<_>) =
                self.servers(&service.database).into_iter().partition(|server| server.belongs_to(&service.name));
            if (own.len() as u64) < service.replicas {
                let reason = listed(format!("service/{}", service.name))?;
                // A task that only has not started yet is a problem too, but could become a second writer.
                if !rivals.is_empty() && !mentions(reason, &service.source) {
                    return Err(format!("the problem of {} must name its data: {reason:?}", service.name));
                }
            }
        }
        Ok(())
    }
}

/// Checks that the first replica says why it waits, and that this is true.
fn check_reason(site: &Site, database: &Database, service: &Service) -> Result<(), String> {
    let reason = reports::reason(site, service);
    let named: Vec<_> = (0..MACHINES).filter(|node| mentions(&reason, site.hostname(*node))).collect();
    let any = |holds: &dyn Fn(&Host) -> bool| named.iter().any(|node| holds(&site.hosts[*node]));
    let home = database.home.unwrap();
    let lacks_data = named != [home] || !site.hosts[home].has_disk || service.source != database.source;
    // The sentence gives its advice after the first semicolon.
    let facts = reason.split(';').next().unwrap_or_default();
    let states = [
        ("down", any(&|host| !host.machine.runs())),
        ("drained", any(&|host| host.is_drained)),
        ("removed", any(&|host| host.id.is_none()) || database.is_home_forgotten),
    ];
    let claimed: Vec<_> = states.iter().filter(|(state, _)| mentions(facts, state)).collect();
    let rules = [
        ("name the data", mentions(&reason, &database.source)),
        ("name the node with the data", named.contains(&home) || database.is_home_forgotten),
        ("be true", if claimed.is_empty() { lacks_data } else { claimed.iter().all(|(_, is_true)| *is_true) }),
        ("name the way out", reason.contains("`skep service ")),
    ];
    match rules.iter().find(|(_, holds)| !holds) {
        Some((rule, _)) => Err(format!("the reason of {} must {rule}: {reason:?}; {database:?}", service.name)),
        None => Ok(()),
    }
}
