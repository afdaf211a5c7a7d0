//! Mistakes that destroy data, and their repair with the command that Skep has printed.

use super::Outcome;
use crate::operator::knowledge::{Operator, Storage};
use crate::operator::reports::mentions;
use crate::operator::site::Client::Skep;
use crate::operator::site::MANAGER;

/// Returns the printed commands that bring a volume back, without the name of the program.
fn undo_commands<'a>(printed: &'a str, volume: &'a str) -> impl Iterator<Item = &'a str> {
    let notices = printed.lines().filter(move |line| line.contains("back as before") && mentions(line, volume));
    notices.filter_map(|line| line.split('`').nth(1)?.strip_prefix("skep "))
}

impl Operator {
    /// Removes a stack and every copy of its volume. No row may be missing afterwards.
    pub(super) fn undo_removal(&mut self) -> Outcome {
        let is_whole = self.site.hosts.iter().all(|host| host.is_available() && host.has_disk);
        let project = self.project(|database, service| {
            is_whole && database.storage == Storage::Volume && database.runs && service.replicas == 1
        })?;
        let home = self.site.hostname(self.databases[project.database].home?).to_owned();
        let volume = &project.volume;
        let mut printed = self.harmless(Skep, &format!("stack rm --volumes {}", project.stack)).err;
        // After a rename of the stack, the volume has the label of the earlier one.
        let copies = self.site.ask("volume ls --cluster --format {{.Name}}={{.NodeID}}");
        for node in copies.lines().filter_map(|line| line.strip_prefix(&format!("{volume}="))) {
            printed += &self.harmless(Skep, &format!("volume rm --node {node} {volume}")).err;
        }
        // One command can bring several volumes of a node back. It names only the first one.
        let is_own = |line: &&str| {
            let named = line.rsplit(' ').nth(1).unwrap();
            let own = self.site.run(MANAGER, &format!("volume snapshot ls -q --from {home} {named}")).out;
            own.lines().any(|id| line.ends_with(id))
        };
        let command = undo_commands(&printed, volume).find(is_own);
        self.harmless(Skep, command.unwrap_or_else(|| panic!("seed {}: no way back in: {printed}", self.seed)));
        self.harmless(Skep, &self.deploy(&project, "-d"));
        self.databases[project.database].abandoned = None;
        self.settle_after_undo()
    }

    /// Returns to an old snapshot by mistake. No row may be missing afterwards.
    pub(super) fn undo_restore(&mut self) -> Outcome {
        let project = self.project(|it, service| it.snapshot.is_some() && it.runs && service.replicas == 1)?;
        let (id, _) = self.databases[project.database].snapshot.clone()?;
        let printed = self.harmless(Skep, &format!("volume snapshot restore {} {id}", project.volume)).err;
        let command = undo_commands(&printed, &project.volume).next();
        self.harmless(Skep, command.unwrap_or_else(|| panic!("seed {}: no way back in: {printed}", self.seed)));
        self.settle_after_undo()
    }

    fn settle_after_undo(&mut self) -> Outcome {
        self.check();
        // Older backups lead to the replaced copy.
        self.back_up()
    }
}
