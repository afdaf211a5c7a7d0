//! The operator's own knowledge. Actions record in it what the operator has done or was told, and the
//! checks compare the swarm with it.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use super::dice::Dice;
use super::site::{Host, MACHINES, MANAGER, Site};

/// Index of the database that belongs to the [shop](super::shop).
pub(super) const SHOP: usize = 3;

/// How a Compose file names the data of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    Volume,
    /// An absolute path on the separate disk.
    Path,
    /// The path `./data`, which is not on the separate disk.
    ProjectPath,
}

#[derive(Debug)]
pub(super) struct Database {
    pub(super) name: &'static str,
    pub(super) storage: Storage,
    /// The volume or path with the rows.
    pub(super) source: String,
    /// The volume that it had before its last upgrade.
    pub(super) abandoned: Option<String>,
    /// The acknowledged rows.
    pub(super) rows: BTreeSet<u64>,
    /// The rows that the operator has given up. They must not return.
    pub(super) discarded: BTreeSet<u64>,
    /// The id of the last snapshot that the operator has taken, and its rows.
    pub(super) snapshot: Option<(String, BTreeSet<u64>)>,
    /// The machine with the data. Only a move changes it after the first start.
    pub(super) home: Option<usize>,
    /// Whether a restore has taken the managers back to a time when the data was elsewhere.
    pub(super) is_home_forgotten: bool,
    /// The service that has stored the last row.
    pub(super) writer: String,
    /// Whether a command has said that the service leaves the source.
    pub(super) has_left: bool,
    /// The other sources to which a command has sent the service since its last row. One of them may be
    /// the copy that it has written last.
    pub(super) written_later: BTreeSet<String>,
    /// The source of which a second replica may have filled a copy on another node.
    pub(super) scaled_source: Option<String>,
    /// Whether it has stored a row in the last check.
    pub(super) runs: bool,
}

impl Database {
    /// Returns whether the stack of a service has rows to lose. A new stack that has never had a task has none.
    pub(super) fn is_used_by(&self, service: &super::reports::Service) -> bool {
        service.replicas > 0 || self.writer.split('_').next() == service.name.split('_').next()
    }

    fn new((name, storage): (&'static str, Storage)) -> Self {
        Self {
            name,
            storage,
            source: String::new(),
            abandoned: None,
            rows: BTreeSet::new(),
            discarded: BTreeSet::new(),
            snapshot: None,
            home: None,
            is_home_forgotten: false,
            writer: String::new(),
            has_left: false,
            written_later: BTreeSet::new(),
            scaled_source: None,
            runs: false,
        }
    }

    /// Returns whether its machine is off, drained, outside the swarm, or without the disk.
    pub(super) fn is_blocked(&self, site: &Site) -> bool {
        let can_serve = |host: &Host| host.is_available() && (host.has_disk || self.storage == Storage::ProjectPath);
        self.home.is_some_and(|home| !can_serve(&site.hosts[home]))
    }

    /// Gives up all rows except these.
    pub(super) fn keep_only(&mut self, rows: BTreeSet<u64>) {
        self.discarded.extend(self.rows.difference(&rows));
        self.rows = rows;
    }
}

/// What the operator knew at the time of the last backup.
#[derive(Clone, Default)]
pub(super) struct BackupNotes {
    /// The id of each machine's node, and whether it was drained.
    pub(super) nodes: Vec<(Option<String>, bool)>,
    /// The home of each database, if the managers knew it.
    pub(super) homes: Vec<Option<usize>>,
    /// [`Database::written_later`] of each database.
    pub(super) written_later: Vec<BTreeSet<String>>,
    /// The version of the shop.
    pub(super) version: u64,
}

pub(super) struct Operator {
    pub(super) site: Site,
    pub(super) seed: u64,
    pub(super) dice: Dice,
    pub(super) databases: [Database; 4],
    /// The version with which the shop must answer.
    pub(super) version: u64,
    /// The migrations of all successful releases. A rollback undoes none.
    pub(super) migrations: BTreeSet<u64>,
    pub(super) backup: BackupNotes,
    /// Whether a removed, unrelated stack has left its volume behind.
    pub(super) has_leftovers: bool,
    pub(super) second_writer: Arc<OnceLock<String>>,
    /// The number of finished actions.
    pub(super) actions: u64,
    /// The checks count their rows apart from [`Self::number`], because they repeat themselves while they wait.
    pub(super) last_row: u64,
    last_number: u64,
    begun: Instant,
}

impl Operator {
    pub(super) fn new(site: Site, seed: u64) -> Self {
        let databases = [
            ("orders", Storage::Volume),
            ("users", Storage::Path),
            ("wiki", Storage::ProjectPath),
            ("shop", Storage::Volume),
        ];
        Self {
            site,
            seed,
            dice: Dice(seed),
            databases: databases.map(Database::new),
            version: 0,
            migrations: BTreeSet::new(),
            backup: BackupNotes::default(),
            has_leftovers: false,
            second_writer: Arc::default(),
            actions: 0,
            last_row: 0,
            last_number: 0,
            begun: Instant::now(),
        }
    }

    /// Returns a number that is higher than all earlier ones: for a row, a revision, a version or a name.
    pub(super) fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn note(&self, text: &str) {
        eprintln!("seed {} after {:.1} s: {text}", self.seed, self.begun.elapsed().as_secs_f32());
    }

    /// Chooses a database.
    pub(super) fn database(&mut self, fits: impl Fn(&Database) -> bool) -> Option<usize> {
        self.dice.pick((0..self.databases.len()).filter(|index| fits(&self.databases[*index])))
    }

    /// Chooses a machine. Machines with data are more likely.
    pub(super) fn node(&mut self, fits: impl Fn(&Host) -> bool) -> Option<usize> {
        let homes = self.databases.iter().filter_map(|database| database.home);
        let nodes = (0..MACHINES).chain(homes.clone()).chain(homes);
        self.dice.pick(nodes.filter(|node| fits(&self.site.hosts[*node])))
    }

    pub(super) fn worker(&mut self, fits: impl Fn(&Host) -> bool) -> Option<usize> {
        let manager = self.site.hostname(MANAGER).to_owned();
        self.node(|host| host.machine.hostname != manager && fits(host))
    }

    /// Returns whether a machine has a database whose storage fits.
    pub(super) fn is_home(&self, node: usize, fits: impl Fn(Storage) -> bool) -> bool {
        self.databases.iter().any(|database| database.home == Some(node) && fits(database.storage))
    }
}
