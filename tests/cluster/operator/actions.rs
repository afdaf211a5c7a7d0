//! The work of the operator. The operator uses no flag that allows the loss of data, and accepts each
//! refusal.

use std::collections::BTreeSet;
use std::fs;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use serde_json::json;

use super::checks::{Database, Service, Storage, services, snapshot};
use super::site::{Host, MACHINES, MANAGER, Site};
use crate::support::{CommandResult, SOON, wait_for};

/// The folders with a checkout of the projects. The first deploy comes from the first one.
const FOLDERS: [&str; 3] = ["ann", "bob", "pipeline"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Deploy,
    DeployFromAnotherFolder,
    RenameService,
    RenameStack,
    ScaleToZero,
    ScaleToTwo,
    ScaleBack,
    Drain,
    DrainWithVolumes,
    Activate,
    MoveVolume,
    Prune,
    RemoveNode,
    Join,
    Backup,
    Restore,
    PowerOff,
    BootWithoutDisk,
    Boot,
    /// Corrects a Compose file that names other data. A deploy accepts such a file at 0 replicas.
    MountAgain,
}

impl Action {
    /// The actions that apply sooner or later in each run.
    pub(super) const ALL: [Self; 19] = [
        Self::Deploy,
        Self::DeployFromAnotherFolder,
        Self::RenameService,
        Self::RenameStack,
        Self::ScaleToZero,
        Self::ScaleToTwo,
        Self::ScaleBack,
        Self::Drain,
        Self::DrainWithVolumes,
        Self::Activate,
        Self::MoveVolume,
        Self::Prune,
        Self::RemoveNode,
        Self::Join,
        Self::Backup,
        Self::Restore,
        Self::PowerOff,
        Self::BootWithoutDisk,
        Self::Boot,
    ];

    /// The actions that remove obstacles, in an order that removes all of them.
    pub(super) const REPAIRS: [Self; 5] = [Self::Boot, Self::Join, Self::Activate, Self::MountAgain, Self::ScaleBack];

    /// Returns an action that gives this repair something to do.
    pub(super) fn cause(self) -> Option<Self> {
        match self {
            Self::Boot => Some(Self::PowerOff),
            Self::Join => Some(Self::RemoveNode),
            Self::Activate => Some(Self::Drain),
            Self::ScaleBack => Some(Self::ScaleToZero),
            _ => None,
        }
    }
}

/// Random numbers from a seed. *Source:* SplitMix64.
pub(super) struct Dice(u64);

impl Dice {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 16
    }

    fn coin(&mut self) -> bool {
        self.next().is_multiple_of(2)
    }

    pub(super) fn shuffled<T>(&mut self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut items = Vec::from_iter(items);
        items.sort_by_cached_key(|_| self.next());
        items
    }

    fn pick<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        self.shuffled(items).pop()
    }
}

/// A Compose file, and the place and name from which the operator deploys it.
#[derive(Clone, Debug)]
struct Project {
    database: usize,
    folder: &'static str,
    stack: String,
    key: String,
    replicas: u64,
    /// The value of `name` for the volume, if it is not named after the stack.
    volume: Option<String>,
}

/// What the operator knew at the time of the last backup.
struct BackupNotes {
    /// The id of each machine's node, and whether it was drained.
    nodes: Vec<(Option<String>, bool)>,
    /// The home of each database, if the managers knew it.
    homes: Vec<Option<usize>>,
}

pub(super) struct Operator {
    pub(super) site: Site,
    pub(super) databases: Vec<Database>,
    pub(super) seed: u64,
    pub(super) dice: Dice,
    pub(super) second_writer: Arc<OnceLock<String>>,
    backup: Option<BackupNotes>,
    /// Counts the deploys. It also makes new names.
    revision: u32,
    actions: u32,
    begun: Instant,
}

impl Operator {
    pub(super) fn new(site: Site, seed: u64) -> Self {
        let kinds = [("orders", Storage::Volume), ("users", Storage::Path), ("wiki", Storage::ProjectPath)];
        let database = |(name, storage)| Database {
            name,
            storage,
            source: String::new(),
            rows: BTreeSet::new(),
            home: None,
            is_home_forgotten: false,
        };
        let (databases, dice, second_writer) = (kinds.map(database).into(), Dice(seed), Arc::default());
        Self {
            site,
            databases,
            seed,
            dice,
            second_writer,
            backup: None,
            revision: 0,
            actions: 0,
            begun: Instant::now(),
        }
    }

    /// Deploys each database as a stack of its own, and takes the first backup.
    pub(super) fn deploy_databases(&mut self) {
        for database in 0..self.databases.len() {
            let (stack, key) = (self.databases[database].name.to_owned(), "db".to_owned());
            let project = Project { database, folder: FOLDERS[0], stack, key, replicas: 1, volume: None };
            assert!(self.deploy(&project, ""), "the first deploy is refused");
        }
        self.check();
        self.back_up();
    }

    /// Does an action, and checks the databases. Returns `None` if there is nothing to which the action
    /// applies. Returns false if it was refused, or if it has missed all data by chance.
    pub(super) fn act(&mut self, action: Action) -> Option<bool> {
        let counts = match action {
            Action::Deploy => self.project(|_| true).map(|project| self.deploy(&project, ""))?,
            Action::DeployFromAnotherFolder => self.deploy_from_another_folder()?,
            Action::RenameService => self.rename_service()?,
            Action::RenameStack => self.rename_stack()?,
            Action::ScaleToZero => self.scale(|replicas| replicas != 0, 0)?,
            Action::ScaleToTwo => self.scale(|replicas| replicas != 2, 2)?,
            Action::ScaleBack => self.scale(|replicas| replicas != 1, 1)?,
            Action::Drain => self.drain_and_wait()?,
            Action::DrainWithVolumes => self.drain_with_volumes()?,
            Action::Activate => self.activate()?,
            Action::MoveVolume => self.move_volume()?,
            Action::Prune => self.node(|host| host.machine.runs()).map(|node| self.prune(node))?,
            Action::RemoveNode => self.remove_node()?,
            Action::Join => self.join()?,
            Action::Backup => self.back_up(),
            Action::Restore => self.restore()?,
            Action::PowerOff => self.power_off()?,
            Action::BootWithoutDisk => self.node(|_| true).map(|node| self.boot(node, false))?,
            Action::Boot => self.node(|host| !host.machine.runs() || !host.has_disk).map(|it| self.boot(it, true))?,
            Action::MountAgain => self.mount_again()?,
        };
        self.check();
        self.actions += 1;
        self.note(&format!("action {} is done: {action:?}", self.actions));
        Some(counts)
    }

    fn note(&self, text: &str) {
        eprintln!("seed {} after {:.1} s: {text}", self.seed, self.begun.elapsed().as_secs_f32());
    }

    /// Runs a command that must succeed.
    #[track_caller]
    fn command(&self, node: usize, line: &str) -> String {
        self.note(&format!("{}: skep {line}", self.site.hostname(node)));
        if node == MANAGER { self.site.ask(line) } else { self.site.run(node, line).ok() }
    }

    /// Runs a command on the manager that may be refused. Checks that a refusal has changed nothing.
    fn attempt(&self, line: &str) -> CommandResult {
        let before = snapshot(&self.site);
        self.note(&format!("{}: skep {line}", self.site.hostname(MANAGER)));
        let result = self.site.run(MANAGER, line);
        self.note(&format!("exit code {}: {}", result.code, result.err.lines().last().unwrap_or_default()));
        if result.code != 0 {
            assert_eq!(result.code, 1, "seed {}: {result:?}", self.seed);
            // On a busy machine, a node can miss its heartbeats in the middle of a move.
            if !(result.err.contains("is down") && format!("{result:?}").contains(": stopping ")) {
                assert_eq!(snapshot(&self.site), before, "seed {}: the refusal has changed this", self.seed);
            }
        }
        result
    }

    /// Chooses a machine. Machines with data are more likely.
    fn node(&mut self, fits: impl Fn(&Host) -> bool) -> Option<usize> {
        let homes = self.databases.iter().filter_map(|database| database.home);
        let nodes = (0..MACHINES).chain(homes.clone()).chain(homes);
        self.dice.pick(nodes.filter(|node| fits(&self.site.hosts[*node])))
    }

    fn worker(&mut self, fits: impl Fn(&Host) -> bool) -> Option<usize> {
        let manager = self.site.hostname(MANAGER).to_owned();
        self.node(|host| host.machine.hostname != manager && fits(host))
    }

    /// Chooses a database, and returns the project that describes its service and its data.
    fn project(&mut self, fits: impl Fn(&Service) -> bool) -> Option<Project> {
        let service = self.dice.pick(services(&self.site).into_iter().filter(fits))?;
        let database = self.databases.iter().position(|database| database.name == service.database)?;
        let (stack, key) = service.name.split_once('_').map(|(stack, key)| (stack.to_owned(), key.to_owned()))?;
        let Database { storage, source, .. } = &self.databases[database];
        let volume = (*storage == Storage::Volume && *source != format!("{stack}_data")).then(|| source.clone());
        Some(Project { database, folder: FOLDERS[0], stack, key, replicas: service.replicas, volume })
    }

    /// Writes the Compose file with a change that replaces the tasks, and deploys it.
    fn deploy(&mut self, project: &Project, flags: &str) -> bool {
        self.revision += 1;
        let Database { name, storage, .. } = self.databases[project.database];
        let source = match storage {
            Storage::Volume => "data".to_owned(),
            Storage::Path => format!("{}/disk/{name}", self.site.srv().display()),
            Storage::ProjectPath => "./data".to_owned(),
        };
        let mut compose = json!({"services": {&project.key: {
            "image": "database",
            "command": ["sh", "-ec", self.site.engine.script().replace('$', "$$")],
            "environment": {"PGDATA": "/data/main", "DATABASE": name, "REVISION": format!("{:06}", self.revision)},
            "volumes": [format!("{source}:/data")],
            "deploy": {"replicas": project.replicas},
        }}});
        if project.replicas > 1 {
            compose["services"][&project.key]["deploy"]["placement"] = json!({"max_replicas_per_node": 1});
        }
        if storage == Storage::Volume {
            compose["volumes"]["data"] = project.volume.as_ref().map_or(json!({}), |name| json!({"name": name}));
        }
        let file = format!("{}/{name}/compose.yaml", project.folder);
        let path = self.site.hosts[MANAGER].machine.scratch("srv").join(&file);
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(&path, compose.to_string())).unwrap();
        self.note(&format!("{project:?}"));
        let (file, stack) = (self.site.srv().join(file), &project.stack);
        self.attempt(&format!("stack deploy -d --resolve-image never {flags} -c {} {stack}", file.display())).code == 0
    }

    /// A refusal counts as success, because the relative path would mean other data.
    fn deploy_from_another_folder(&mut self) -> Option<bool> {
        let project = self.project(|service| service.database == "wiki")?;
        let folder = self.dice.pick(FOLDERS[1..].iter().copied())?;
        self.deploy(&Project { folder, ..project }, "");
        Some(true)
    }

    /// Returns the volumes and paths with the rows.
    fn sources(&self) -> Vec<String> {
        self.databases.iter().map(|database| database.source.clone()).collect()
    }

    fn mount_again(&mut self) -> Option<bool> {
        let sources = self.sources();
        let project = self.project(|service| !sources.contains(&service.source))?;
        Some(self.deploy(&project, ""))
    }

    /// Forgets `--prune` at first.
    fn rename_service(&mut self) -> Option<bool> {
        let sources = self.sources();
        let old = self.project(|service| sources.contains(&service.source))?;
        let project = Project { key: format!("db{}", self.revision), ..old };
        if self.deploy(&project, "") {
            self.check();
        }
        Some(self.deploy(&project, "--prune"))
    }

    /// Removes a stack, and deploys its file under another name. After a refusal, the operator names the
    /// old volume in the file, or returns to the old name.
    fn rename_stack(&mut self) -> Option<bool> {
        let old = self.project(|_| true)?;
        let Database { name, storage, home, .. } = self.databases[old.database];
        self.command(MANAGER, &format!("stack rm -d {}", old.stack));
        // The servers must have ended before the next command, or else it seems to have stopped them.
        wait_for("the stack to end", SOON, || {
            let (services, _, tasks) = snapshot(&self.site);
            let is_left = services.iter().any(|it| it.database == name) || tasks.iter().any(|it| it.starts_with(name));
            (!is_left).then_some(())
        });
        if self.site.hosts[home?].machine.runs() && self.dice.coin() {
            self.prune(home?);
        }
        let new = Project { stack: format!("{name}{}", self.revision), ..old.clone() };
        if self.deploy(&new, "") {
            return Some(true);
        }
        let volume = Some(self.databases[old.database].source.clone());
        if storage == Storage::Volume && self.dice.coin() && self.deploy(&Project { volume, ..new }, "") {
            return Some(true);
        }
        // A deploy may insist on seeing the data. The copy of a second replica can be gone for good.
        let old = Project { replicas: old.replicas.min(1), ..old };
        if !self.deploy(&old, "") {
            let Host { id, has_disk, .. } = &self.site.hosts[home?];
            assert!(id.is_none() || !has_disk, "seed {}: the stack cannot return", self.seed);
            self.boot(home?, true);
            if self.site.hosts[home?].id.is_none() {
                self.site.join(home?);
            }
            wait_for("the stack to return", SOON, || self.deploy(&old, "").then_some(()));
        }
        Some(false)
    }

    /// Two replicas on one node would share a directory. If Skep refuses this, the operator follows its advice.
    fn scale(&mut self, fits: impl Fn(u64) -> bool, replicas: u64) -> Option<bool> {
        let Project { stack, key, .. } = self.project(|service| fits(service.replicas))?;
        if self.attempt(&format!("service scale -d {stack}_{key}={replicas}")).code != 0 {
            assert!(replicas > 1, "seed {}: the service cannot be scaled to {replicas}", self.seed);
            self.command(MANAGER, &format!("service update -d --replicas-max-per-node 1 --replicas 2 {stack}_{key}"));
        }
        Some(true)
    }

    /// Returns whether a machine has a database whose storage fits.
    fn is_home(&self, node: usize, fits: impl Fn(Storage) -> bool) -> bool {
        self.databases.iter().any(|database| database.home == Some(node) && fits(database.storage))
    }

    fn drain_and_wait(&mut self) -> Option<bool> {
        let node = self.node(|host| host.id.is_some() && !host.is_drained)?;
        Some(self.drain(node, "-d") && self.is_home(node, |_| true))
    }

    fn drain(&mut self, node: usize, flag: &str) -> bool {
        let result = self.attempt(&format!("node update --availability drain {flag} {}", self.site.hostname(node)));
        self.follow_moves(&result);
        self.site.hosts[node].is_drained = result.code == 0;
        result.code == 0
    }

    /// The operator first repairs the other machines without a disk. A volume that moves to the bare
    /// directory of such a machine would be hidden after its next boot. A refusal counts if the volume
    /// shares its node with a path, which cannot move.
    fn drain_with_volumes(&mut self) -> Option<bool> {
        let fits = |host: &Host| host.id.is_some() && !host.is_drained;
        let home = self.databases.iter().find(|database| database.storage == Storage::Volume)?.home?;
        let node = if fits(&self.site.hosts[home]) && self.dice.coin() { home } else { self.node(fits)? };
        for other in (0..MACHINES).filter(|other| *other != node) {
            if self.site.hosts[other].is_available() && !self.site.hosts[other].has_disk {
                self.boot(other, true);
                self.check();
            }
        }
        let is_expected = self.drain(node, "--move-volumes") || self.is_home(node, |it| it != Storage::Volume);
        Some(is_expected && node == home)
    }

    fn activate(&mut self) -> Option<bool> {
        let node = self.node(|host| host.id.is_some() && host.is_drained)?;
        self.command(MANAGER, &format!("node update -d --availability active {}", self.site.hostname(node)));
        self.site.hosts[node].is_drained = false;
        Some(true)
    }

    fn move_volume(&mut self) -> Option<bool> {
        let database = self.databases.iter().find(|database| database.storage == Storage::Volume)?;
        let volume = database.source.clone();
        let from = self.site.hostname(database.home?).to_owned();
        let target = self.node(|host| host.machine.hostname != from && host.has_disk && host.is_available())?;
        let to = self.site.hostname(target);
        let result = self.attempt(&format!("volume move {volume} --from {from} --to {to}"));
        self.follow_moves(&result);
        Some(result.code == 0)
    }

    /// Notes the moves that a command has reported. The next start of the database proves them.
    fn follow_moves(&mut self, result: &CommandResult) {
        let output = format!("{}{}", result.out, result.err);
        for database in &mut self.databases {
            let from = self.site.hostname(database.home.unwrap());
            let report = |to| format!("volume {}: moved to {}; {from} keeps", database.source, self.site.hostname(to));
            if let Some(target) = (0..MACHINES).find(|to| output.contains(&report(*to))) {
                database.home = Some(target);
            }
        }
    }

    fn prune(&self, node: usize) -> bool {
        self.command(node, "system prune -f");
        self.command(node, "volume prune -af");
        true
    }

    /// Removes a worker that has left, is off, or still runs.
    fn remove_node(&mut self) -> Option<bool> {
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

    fn join(&mut self) -> Option<bool> {
        let node = self.node(|host| host.machine.runs() && host.id.is_none())?;
        self.note(&format!("{} joins", self.site.hostname(node)));
        self.site.join(node);
        Some(true)
    }

    /// Returns the arguments with which `backup` and `restore` find the backup.
    fn backup_files(&self) -> String {
        let [key, file] = ["backup-key", "backup"].map(|name| self.site.hosts[MANAGER].machine.scratch(name));
        fs::write(&key, "the key of the operator").unwrap();
        format!("--key-file {} {}", key.display(), file.display())
    }

    fn back_up(&mut self) -> bool {
        self.command(MANAGER, &format!("backup --force {}", self.backup_files()));
        let nodes = self.site.hosts.iter().map(|host| (host.id.clone(), host.is_drained)).collect();
        let homes = self.databases.iter().map(|database| database.home.filter(|_| !database.is_home_forgotten));
        self.backup = Some(BackupNotes { nodes, homes: homes.collect() });
        true
    }

    /// Replaces the state of the manager with the last backup. Then removes the nodes of the backup that
    /// no machine is any more. Machines that have joined since the backup are outside the swarm.
    fn restore(&mut self) -> Option<bool> {
        let BackupNotes { nodes, homes } = self.backup.as_ref()?;
        let (nodes, homes) = (nodes.clone(), homes.clone());
        self.command(MANAGER, "swarm leave --force");
        let address = &self.site.hosts[MANAGER].machine.address;
        self.command(MANAGER, &format!("restore --advertise-addr {address} {}", self.backup_files()));
        self.site.record_id(MANAGER);
        for (node, (id, is_drained)) in nodes.into_iter().enumerate() {
            if let Some(id) = id.as_ref().filter(|id| Some(*id) != self.site.hosts[node].id.as_ref()) {
                let remove = format!("node rm --force {id}");
                wait_for(&remove, SOON, || self.site.run(MANAGER, &remove).ok_unless(&["wait until it is down"]));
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
        for (database, home) in self.databases.iter_mut().zip(homes) {
            database.is_home_forgotten = database.home != home;
        }
        Some(true)
    }

    fn power_off(&mut self) -> Option<bool> {
        let node = self.worker(|host| host.machine.runs())?;
        self.note(&format!("{} loses power", self.site.hostname(node)));
        self.site.hosts[node].machine.lose_power();
        Some(self.is_home(node, |_| true))
    }

    fn boot(&mut self, node: usize, has_disk: bool) -> bool {
        self.note(&format!(
            "{} boots {} its disk",
            self.site.hostname(node),
            if has_disk { "with" } else { "without" }
        ));
        self.site.boot(node, has_disk);
        has_disk || self.is_home(node, |storage| storage != Storage::ProjectPath)
    }
}
