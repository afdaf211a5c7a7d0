//! Work on the machines: drains, moves of volumes, prunes, removals, power losses and boots.

use std::collections::BTreeSet;

use super::Outcome;
use crate::operator::commands::is_interrupted;
use crate::operator::knowledge::{Operator, Storage};
use crate::operator::reports::current_copies;
use crate::operator::site::Client::Skep;
use crate::operator::site::{Host, MACHINES, MANAGER};

impl Operator {
    pub(super) fn drain(&mut self) -> Outcome {
        let node = self.node(|host| host.id.is_some() && !host.is_drained)?;
        self.harmless(Skep, &format!("node update -d --availability drain {}", self.site.hostname(node)));
        self.site.hosts[node].is_drained = true;
        Some(self.is_home(node, |_| true))
    }

    /// Repairs the available machines without a disk. A volume that is created in the bare directory of such a
    /// machine would be hidden after its next boot.
    pub(super) fn mount_missing_disks(&mut self, except: Option<usize>) {
        for node in (0..MACHINES).filter(|node| Some(*node) != except) {
            if self.site.hosts[node].is_available() && !self.site.hosts[node].has_disk {
                self.boot(node, true);
                self.check();
            }
        }
    }

    /// A refusal counts if a volume shares its node with a path, which cannot move. The manager has the path
    /// of the migrations.
    pub(super) fn drain_with_volumes(&mut self) -> Outcome {
        let fits = |host: &Host| host.id.is_some() && !host.is_drained;
        let database = self.database(|database| database.storage == Storage::Volume)?;
        let home = self.databases[database].home?;
        let node = if fits(&self.site.hosts[home]) && self.dice.coin() { home } else { self.node(fits)? };
        self.mount_missing_disks(Some(node));
        let before = self.copies_from(node);
        let line = format!("node update --availability drain --move-volumes {}", self.site.hostname(node));
        let open = [node, self.new_home(Some(node)).unwrap_or(node)];
        let is_drained = self.with_only(&open, || self.attempt(Skep, &line)).code == 0;
        self.site.hosts[node].is_drained = is_drained;
        // The next start of the database proves each move.
        for ((index, before), (_, after)) in before.into_iter().zip(self.copies_from(node)) {
            if let Some(target) = after.difference(&before).next().filter(|_| !after.contains(&node)) {
                self.databases[index].home = Some(*target);
            }
        }
        Some(node == home && (is_drained || node == MANAGER || self.is_home(node, |it| it != Storage::Volume)))
    }

    /// Returns the databases on the volumes of a machine, each with all machines that have a current copy.
    fn copies_from(&self, node: usize) -> Vec<(usize, BTreeSet<usize>)> {
        let own = self.databases.iter().enumerate();
        let own = own.filter(|(_, database)| database.storage == Storage::Volume && database.home == Some(node));
        own.map(|(index, database)| (index, current_copies(&self.site, &database.source))).collect()
    }

    pub(super) fn activate(&mut self) -> Outcome {
        let node = self.node(|host| host.id.is_some() && host.is_drained)?;
        self.harmless(Skep, &format!("node update -d --availability active {}", self.site.hostname(node)));
        self.site.hosts[node].is_drained = false;
        Some(true)
    }

    pub(super) fn move_volume(&mut self) -> Outcome {
        let project = self.any_project(|_, database, _| database.storage == Storage::Volume)?;
        let (index, volume) = (project.database, &project.volume);
        let from = self.site.hostname(self.databases[index].home?).to_owned();
        let target = self.node(|host| host.machine.hostname != from && host.has_disk && host.is_available())?;
        let is_free = !current_copies(&self.site, volume).contains(&target);
        let is_harmless = self.databases[index].runs && project.replicas == 1 && is_free;
        let line = format!("volume move {volume} --from {from} --to {}", self.site.hostname(target));
        let result = self.attempt(Skep, &line);
        if result.code == 0 {
            self.databases[index].home = Some(target);
        } else {
            assert!(!is_harmless || is_interrupted(&result), "seed {}: a harmless move is refused", self.seed);
        }
        Some(result.code == 0)
    }

    pub(super) fn prune(&mut self) -> Outcome {
        let node = self.node(|host| host.machine.runs())?;
        self.prune_on(node);
        Some(true)
    }

    pub(super) fn prune_on(&self, node: usize) {
        self.command(node, "system prune -f");
        self.command(node, "volume prune -af");
    }

    /// Removes a worker that has left, is off, or still runs.
    pub(super) fn remove_node(&mut self) -> Outcome {
        let node = self.worker(|host| host.id.is_some())?;
        let is_on = self.site.hosts[node].machine.runs();
        if is_on && self.dice.coin() {
            self.command(node, "swarm leave --force");
        }
        self.command(MANAGER, &format!("node rm --force {}", self.site.hostname(node)));
        self.site.hosts[node].id = None;
        if is_on {
            self.site.leave(node);
        }
        Some(self.is_home(node, |_| true))
    }

    pub(super) fn join(&mut self) -> Outcome {
        let node = self.node(|host| host.machine.runs() && host.id.is_none())?;
        self.note(&format!("{} joins", self.site.hostname(node)));
        self.site.join(node);
        Some(true)
    }

    pub(super) fn power_off(&mut self) -> Outcome {
        let node = self.worker(|host| host.machine.runs())?;
        self.cut_power(node);
        Some(self.is_home(node, |_| true))
    }

    pub(super) fn cut_power(&mut self, node: usize) {
        self.note(&format!("{} loses power", self.site.hostname(node)));
        self.site.hosts[node].machine.lose_power();
    }

    pub(super) fn boot_without_disk(&mut self) -> Outcome {
        let node = self.node(|_| true)?;
        self.boot(node, false);
        Some(self.is_home(node, |storage| storage != Storage::ProjectPath))
    }

    pub(super) fn boot_with_disk(&mut self) -> Outcome {
        let node = self.node(|host| !host.machine.runs() || !host.has_disk)?;
        self.boot(node, true);
        Some(true)
    }

    pub(super) fn boot(&mut self, node: usize, has_disk: bool) {
        let how = if has_disk { "with" } else { "without" };
        self.note(&format!("{} boots {how} its disk", self.site.hostname(node)));
        self.site.boot(node, has_disk);
    }
}
