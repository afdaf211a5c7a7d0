//! Damage in the backup target.

use std::fs;
use std::path::Path;

use super::Outcome;
use super::backups::TARGET;
use crate::operator::knowledge::{Operator, Storage};
use crate::operator::reports;
use crate::operator::site::Client::Skep;

impl Operator {
    /// Destroys the stored data of a database. A read must then fail, change nothing, and raise a problem. The
    /// next snapshot must be whole, and the problem must end with the removal of the older ones.
    pub(super) fn damage_target(&mut self) -> Outcome {
        let index = self.database(|database| database.storage == Storage::Volume && database.runs)?;
        self.snapshot_of(index);
        let source = self.databases[index].source.clone();
        let id = self.databases[index].snapshot.clone()?.0;
        let listing = self.site.ask(&format!(
            "volume snapshot ls --target {TARGET} --filter id={id} --format {{{{.Repository}}}} {source}"
        ));
        let repository = self.site.share().join(listing.trim());
        let problem = format!("check/{}/", repository.file_name()?.to_str()?);
        let has_problem = |operator: &Self| reports::problems(&operator.site).keys().any(|it| it.starts_with(&problem));
        assert!(!has_problem(self), "seed {}: {problem} is a problem without damage", self.seed);

        let deletes = self.dice.coin();
        self.note(&format!(
            "all data of {source} in the target is {}",
            if deletes { "deleted" } else { "overwritten" }
        ));
        destroy(&repository.join("data"), deletes);
        let export = format!("export -o {}/export.tar", self.site.share().display());
        let read = if self.dice.coin() { &export } else { "restore --as drill" };
        // Without a named target, the read would take the pieces from the other nodes, if they have them.
        let result = self.attempt(Skep, &format!("volume snapshot {read} --target {TARGET} {source} {id}"));
        assert!(result.code == 1 && result.err.contains("damaged"), "seed {}: {result:?}", self.seed);
        assert!(has_problem(self), "seed {}: the damage is no problem", self.seed);

        self.snapshot_of(index);
        let healed = self.databases[index].snapshot.clone()?.0;
        self.harmless(Skep, &format!("volume snapshot {export} {source} {healed}"));
        let all = self
            .site
            .ask(&format!("volume snapshot ls --target {TARGET} --format {{{{.ID}}}}|{{{{.Repository}}}} {source}"));
        let own = all.lines().filter_map(|line| line.strip_suffix(listing.trim())?.strip_suffix('|'));
        let older: Vec<&str> = own.filter(|it| *it != healed).collect();
        if !older.is_empty() {
            self.harmless(Skep, &format!("volume snapshot rm {source} {}", older.join(" ")));
        }
        assert!(!has_problem(self), "seed {}: the problem has outlived the damaged snapshots", self.seed);
        Some(true)
    }
}

/// Deletes each pack of a repository, or fills it with zeros.
fn destroy(data: &Path, deletes: bool) {
    let children = |folder: &Path| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    for pack in children(data).flat_map(|folder| children(&folder)) {
        if deletes {
            fs::remove_file(pack).unwrap();
        } else {
            let zeros = vec![0; fs::read(&pack).unwrap().len()];
            fs::write(pack, zeros).unwrap();
        }
    }
}
