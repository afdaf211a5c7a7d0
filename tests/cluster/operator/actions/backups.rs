//! Snapshots of volumes, backups of the manager's state, and their restores.

use std::fs;

use super::Outcome;
use crate::operator::knowledge::{BackupNotes, Database, Operator, Storage};
use crate::operator::reports::wanted_tasks;
use crate::operator::site::Client::Skep;
use crate::operator::site::{MACHINES, MANAGER};
use crate::support::{SOON, wait_for};

pub(super) const TARGET: &str = "vault";

impl Operator {
    pub(super) fn add_backup_target(&self) {
        self.command(MANAGER, &format!("backup-target add {TARGET} {}", self.target_access()));
    }

    /// Returns the location of the target, and the flag with its key.
    pub(super) fn target_access(&self) -> String {
        let key = self.site.hosts[MANAGER].machine.scratch("target-key");
        fs::write(&key, "the key of the target").unwrap();
        format!("{} --key-file {}", self.site.share().display(), key.display())
    }

    pub(super) fn take_snapshot(&mut self) -> Outcome {
        let index = self.database(|database| database.storage == Storage::Volume && database.runs)?;
        self.snapshot_of(index);
        Some(true)
    }

    pub(super) fn snapshot_of(&mut self, index: usize) {
        let Database { source, home, rows, .. } = &self.databases[index];
        let line = format!("volume snapshot create -q --from {} {source}", self.site.hostname(home.unwrap()));
        // The managers learn of the first files with the next report of the node.
        let result = wait_for("a snapshot", SOON, || Some(self.run(Skep, &line)).filter(|result| result.code == 0));
        self.databases[index].snapshot = Some((result.out.trim().to_owned(), rows.clone()));
    }

    pub(super) fn restore_snapshot(&mut self) -> Outcome {
        let project = self.any_project(|_, it, service| it.snapshot.is_some() && it.runs && service.replicas == 1)?;
        self.return_to_snapshot(project.database, self.databases[project.database].home?, "")
    }

    /// Switches the machine of a database off, unless it is lost already. Its copy must stay unused when it returns.
    pub(super) fn restore_snapshot_of_lost_node(&mut self) -> Outcome {
        let project = self.any_project(|_, database, service| {
            database.snapshot.is_some() && !database.is_home_forgotten && service.replicas == 1
        })?;
        let home = self.databases[project.database].home?;
        let lost = self.site.hostname(home).to_owned();
        let target = self.node(|host| host.machine.hostname != lost && host.has_disk && host.is_available())?;
        // The swarm does not survive the loss of its only manager.
        if home != MANAGER && self.site.hosts[home].machine.runs() {
            self.cut_power(home);
            self.check();
        }
        self.return_to_snapshot(project.database, target, &format!("--to {}", self.site.hostname(target)))
    }

    /// Loses the machine of a database, recovers it, and lets it return. Host paths keep waiting for it.
    pub(super) fn recover_node(&mut self) -> Outcome {
        let is_on_worker = |it: &Database| it.storage == Storage::Volume && it.runs && it.home != Some(MANAGER);
        let lost = self.databases[self.database(is_on_worker)?].home?;
        let name = self.site.hostname(lost).to_owned();
        let target = self.node(|host| host.machine.hostname != name && host.has_disk && host.is_available())?;
        let is_lost = |it: &Database| it.storage == Storage::Volume && it.home == Some(lost);
        let saved: Vec<usize> = (0..self.databases.len()).filter(|index| is_lost(&self.databases[*index])).collect();
        for index in &saved {
            self.any_project(|own, it, service| {
                own == *index && it.runs && !it.is_home_forgotten && service.replicas == 1
            })?;
        }
        saved.iter().for_each(|index| self.snapshot_of(*index));
        self.cut_power(lost);
        let line = format!("node recover {name}");
        let result = self.with_only(&[target], || {
            wait_for(&line, SOON, || Some(self.run(Skep, &line)).filter(|it| !it.err.contains("it is not down")))
        });
        assert!(result.code == 0 || result.err.contains("keeps waiting"), "seed {}: {result:?}", self.seed);
        let mut titles = Vec::new();
        for index in saved {
            let Database { source, home, .. } = &mut self.databases[index];
            let has_it =
                |node: &usize| result.out.contains(&format!("{source}: restored on {}", self.site.hostname(*node)));
            if let Some(node) = (0..MACHINES).find(has_it) {
                *home = Some(node);
                titles.push(format!("Node {name} has returned with its copy of volume {source}"));
            } else {
                // A restore must not replace the files of a second replica.
                assert!(result.err.contains("has other data with this name"), "seed {}: {result:?}", self.seed);
            }
        }
        self.check();
        self.boot(lost, true);
        for title in titles {
            wait_for(&title, SOON, || self.site.run(MANAGER, "problems").out.find(&title));
        }
        // Older backups lead to the replaced copy.
        self.back_up()
    }

    fn return_to_snapshot(&mut self, index: usize, node: usize, flags: &str) -> Outcome {
        let (id, rows) = self.databases[index].snapshot.clone().unwrap();
        let Database { source, scaled_source, home, .. } = &self.databases[index];
        let result = self.run(Skep, &format!("volume snapshot restore {flags} {source} {id}"));
        // A restore must not replace the files of a second replica.
        let may_meet_copy = scaled_source.as_ref() == Some(source) && *home != Some(node);
        if may_meet_copy && result.err.contains("has other data with this name") {
            return Some(false);
        }
        assert_eq!(result.code, 0, "seed {}: the harmless restore has failed: {result:?}", self.seed);
        self.databases[index].keep_only(rows);
        self.databases[index].home = Some(node);
        self.check();
        // Older backups lead to the replaced copy.
        self.back_up()
    }

    /// Returns the arguments with which `backup` and `restore` find the backup.
    fn backup_files(&self) -> String {
        let [key, file] = ["backup-key", "backup"].map(|name| self.site.hosts[MANAGER].machine.scratch(name));
        fs::write(&key, "the key of the operator").unwrap();
        format!("--key-file {} {}", key.display(), file.display())
    }

    pub(super) fn back_up(&mut self) -> Outcome {
        self.command(MANAGER, &format!("backup --force {}", self.backup_files()));
        let nodes = self.site.hosts.iter().map(|host| (host.id.clone(), host.is_drained)).collect();
        let homes = self.databases.iter().map(|database| database.home.filter(|_| !database.is_home_forgotten));
        let written_later = self.databases.iter().map(|database| database.written_later.clone()).collect();
        self.backup = BackupNotes { nodes, homes: homes.collect(), written_later, version: self.version };
        Some(true)
    }

    /// Replaces the state of the manager with the last backup. Then removes the nodes of the backup that
    /// no machine is any more. Machines that have joined since the backup are outside the swarm.
    pub(super) fn restore(&mut self) -> Outcome {
        let BackupNotes { nodes, homes, written_later, version } = self.backup.clone();
        self.command(MANAGER, "swarm leave --force");
        let address = &self.site.hosts[MANAGER].machine.address;
        self.command(MANAGER, &format!("restore --advertise-addr {address} {}", self.backup_files()));
        self.site.record_id(MANAGER);
        for (node, (id, is_drained)) in nodes.into_iter().enumerate() {
            if let Some(id) = id.as_ref().filter(|id| Some(*id) != self.site.hosts[node].id.as_ref()) {
                let remove = format!("node rm --force {id}");
                wait_for(&remove, SOON, || self.site.run(MANAGER, &remove).ok_unless(&["once the node is down"]));
            }
            let host = &mut self.site.hosts[node];
            if node != MANAGER {
                host.id = host.id.take().filter(|own| Some(own) == id.as_ref());
                host.is_drained = is_drained;
            }
            match (host.machine.runs(), host.id.is_some()) {
                (true, true) => self.site.wait_until_ready(node),
                (true, false) => self.site.leave(node),
                (false, _) => {}
            }
        }
        self.command(MANAGER, &format!("backup-target resume {TARGET}"));
        // A server that is younger than the backup can have the right revision, so the checks would accept it.
        wait_for("the servers that the manager does not want to end", SOON, || {
            let wanted = wanted_tasks(&self.site);
            let mut servers = self.databases.iter().flat_map(|database| self.servers(database.name));
            servers.all(|server| wanted.iter().any(|id| server.task.ends_with(id))).then_some(())
        });
        for ((database, home), sources) in self.databases.iter_mut().zip(homes).zip(written_later) {
            database.written_later.extend(sources);
            database.is_home_forgotten = database.home != home;
        }
        self.version = version;
        Some(true)
    }
}
