//! Work that meets a sleeping stack. Each action has a stack of its own, whose database also serves its rows
//! through a route.

use std::collections::BTreeSet;
use std::io::{Read, Write};

use serde_json::json;

use super::Outcome;
use crate::operator::knowledge::Operator;
use crate::operator::project::database_service;
use crate::operator::reports::problems;
use crate::operator::servers::Engine;
use crate::operator::site::Client::Skep;
use crate::operator::site::MANAGER;
use crate::support::{SOON, wait_for};

/// A stack that sleeps after a second.
struct Sleeper {
    name: String,
    /// The machine with the data.
    home: usize,
    rows: BTreeSet<u64>,
}

impl Operator {
    /// Returns the command that deploys a new revision.
    fn sleeper_deploy(&mut self, name: &str) -> String {
        // Each visit can add a row.
        let script = format!(
            r#"busybox mkdir -p /www/cgi-bin
printf '#!/bin/sh\n[ -z "$QUERY_STRING" ] || echo $QUERY_STRING >>/data/rows; echo; cat /data/rows' >/www/cgi-bin/rows
busybox chmod +x /www/cgi-bin/rows
: >>/data/rows
httpd -h /www
{}"#,
            Engine::File.script()
        );
        let mut database = database_service(&script, name, self.number());
        database["volumes"] = json!(["data:/data"]);
        database["x-skep"] = json!({"http": [{"host": format!("{name}.test"), "port": 80, "tls": "off"}]});
        let file = json!({"x-skep": {"sleep": "1s"}, "services": {"db": database}, "volumes": {"data": {}}});
        self.deploy_files(name, &[file], name)
    }

    /// Deploys a stack, stores a row, and waits until the stack sleeps.
    fn begin_sleeper(&mut self) -> Option<Sleeper> {
        let available = || self.site.hosts.iter().filter(|host| host.is_available());
        if available().count() < 2 || !available().all(|host| host.has_disk) {
            return None;
        }
        let name = format!("nap{}", self.number());
        let line = self.sleeper_deploy(&name);
        let home = self.new_home(None)?;
        self.with_only(&[home], || self.harmless(Skep, &line));
        let mut sleeper = Sleeper { name, home, rows: BTreeSet::new() };
        self.visit_sleeper(&mut sleeper);
        self.until_asleep(&sleeper);
        Some(sleeper)
    }

    fn until_asleep(&self, Sleeper { name, .. }: &Sleeper) {
        wait_for(&format!("the stack {name} to sleep"), SOON, || {
            let replicas = self.site.ask(&format!("stack services --format {{{{.Replicas}}}} {name}"));
            (replicas.contains("asleep") && self.servers(name).is_empty()).then_some(())
        });
    }

    /// Adds a row with one request, which must get all rows.
    fn visit_sleeper(&mut self, sleeper: &mut Sleeper) {
        let row = self.number();
        sleeper.rows.insert(row);
        let mut stream = self.site.connect(MANAGER, 80, SOON).unwrap();
        write!(stream, "GET /cgi-bin/rows?{row} HTTP/1.0\r\nHost: {}.test\r\n\r\n", sleeper.name).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let rows: BTreeSet<u64> = response.lines().filter_map(|line| line.parse().ok()).collect();
        assert_eq!(rows, sleeper.rows, "seed {}: {response}", self.seed);
    }

    fn end_sleeper(&mut self, mut sleeper: Sleeper) -> Outcome {
        self.visit_sleeper(&mut sleeper);
        self.remove_stack(&sleeper.name, &sleeper.name);
        self.has_leftovers = true;
        Some(true)
    }

    /// The stack cannot start without its node, so it must be a problem before the next visitor comes.
    pub(super) fn drain_sleeping_stack(&mut self) -> Outcome {
        let sleeper = self.begin_sleeper()?;
        let host = self.site.hostname(sleeper.home).to_owned();
        self.harmless(Skep, &format!("node update -d --availability drain {host}"));
        self.site.hosts[sleeper.home].is_drained = true;
        let id = format!("service/{}_db", sleeper.name);
        wait_for(&id, SOON, || problems(&self.site).remove(&id).filter(|reason| reason.contains("drained")));
        self.check();
        self.harmless(Skep, &format!("node update -d --availability active {host}"));
        self.site.hosts[sleeper.home].is_drained = false;
        self.end_sleeper(sleeper)
    }

    /// A prune must take nothing from it either.
    pub(super) fn move_sleeping_stack(&mut self) -> Outcome {
        let sleeper = self.begin_sleeper()?;
        let from = self.site.hostname(sleeper.home).to_owned();
        let target = self.node(|host| host.machine.hostname != from && host.is_available()).unwrap();
        let line = format!("volume move {}_data --from {from} --to {}", sleeper.name, self.site.hostname(target));
        self.harmless(Skep, &line);
        self.prune_on(target);
        self.end_sleeper(sleeper)
    }

    pub(super) fn restore_snapshot_of_sleeping_stack(&mut self) -> Outcome {
        let mut sleeper = self.begin_sleeper()?;
        let volume = format!("{}_data", sleeper.name);
        let line = format!("volume snapshot create -q --from {} {volume}", self.site.hostname(sleeper.home));
        // The managers learn of the first files with the next report of the node.
        let id = wait_for("a snapshot", SOON, || Some(self.run(Skep, &line)).filter(|result| result.code == 0)).out;
        let saved = sleeper.rows.clone();
        self.visit_sleeper(&mut sleeper);
        self.until_asleep(&sleeper);
        self.harmless(Skep, &format!("volume snapshot restore {volume} {id}"));
        self.end_sleeper(Sleeper { rows: saved, ..sleeper })
    }

    pub(super) fn restore_with_sleeping_stack(&mut self) -> Outcome {
        let sleeper = self.begin_sleeper()?;
        self.back_up();
        self.restore();
        self.end_sleeper(sleeper);
        self.check();
        // The earlier backup would bring the stack back.
        self.back_up()
    }

    /// Deploys new code, and takes it back.
    pub(super) fn upgrade_sleeping_stack(&mut self) -> Outcome {
        let mut sleeper = self.begin_sleeper()?;
        let line = self.sleeper_deploy(&sleeper.name);
        self.harmless(Skep, &line);
        self.visit_sleeper(&mut sleeper);
        self.until_asleep(&sleeper);
        self.harmless(Skep, &format!("stack rollback {}", sleeper.name));
        self.end_sleeper(sleeper)
    }
}
