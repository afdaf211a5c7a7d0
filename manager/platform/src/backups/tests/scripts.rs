//! Plays the scripts in the folder `scripts` against the leader's planners.
//!
//! The output of a command is the change of the jobs, the repositories, the claims and the notes for users.
//!
//! | command | effect |
//! |---|---|
//! | `target NAME` | Adds a target. Without one, the leader adds `nodes`. |
//! | `service NAME [LABEL=VALUE]` | Runs a service of the stack `shop` on n1, with a volume of the same name. |
//! | `wait SECONDS`, `elect` | Lets time pass, or begins the term of another leader. |
//! | `lose NODE`, `return NODE`, `drain NODE`, `activate NODE` | Changes a node. |
//! | `fence` | Ends the tasks of the lost nodes, as their watchdogs do. |
//! | `stop` | Lets the nodes stop the tasks that the leader has told to. |
//! | `plan` | Lets the leader decide until it rests. |
//! | `work [VOLUME] [damaged \| full]` | Lets the nodes end the phase of each active job, or of one. |
//! | `restore VOLUME`, `cancel VOLUME`, `recover NODE` | Does the request of a user. |
//! | `wipe NODE VOLUME` | Gives a node other data under this name. |
//! | `standbys` | Lets the leader choose the standbys. |
//! | `feed [full]` | Lets the ends of each standby that are up report a round, or a full disk. |

use std::fmt::Write;

use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{Availability, NodeId, OnDisconnect};
use skep_proto::pb::standby_report::End;
use skep_proto::pb::{BackupFailure, BackupJobPhase as Phase};

use super::*;
use crate::backups::recovery::{LostNode, RecoveryDraft};
use crate::backups::standbys::{self, may_feed};
use crate::backups::{
    RecoveryWatch, RestoreFacts, StandbyFacts, StandbyReports, automatic, cancel_restores, plan_restore, plan_standbys,
};
use crate::fixture::run::script::check_script;
use skep_manager_state::store::TaskPlacement;

const NODES: u32 = 3;

struct ScriptedSwarm {
    world: World,
    watch: RecoveryWatch,
    /// The snapshots that the targets have.
    found: pb::VolumeSnapshots,
    standbys: StandbyReports,
    has_standbys: bool,
    /// The last id of a copy.
    data_id: u64,
}

fn number_of(node: &str) -> u32 {
    node.trim_start_matches('n').parse().unwrap()
}

impl ScriptedSwarm {
    fn new() -> Self {
        let mut world = World::new(NODES);
        world.create_cluster(2);
        let (found, standbys) = Default::default();
        Self { watch: RecoveryWatch::new(world.now), world, found, standbys, has_standbys: false, data_id: 0 }
    }

    fn run(&mut self, words: &[&str]) -> String {
        let before = self.facts();
        let mut output = self.execute(words).err().map(|error| format!("refused: {error}\n")).unwrap_or_default();
        for fact in self.facts().into_iter().filter(|fact| !before.contains(fact)) {
            writeln!(output, "{fact}").unwrap();
        }
        output
    }

    fn execute(&mut self, words: &[&str]) -> Result<(), String> {
        let world = &mut self.world;
        match *words {
            ["target", name] => {
                let target = pb::BackupTarget { name: name.into(), location: format!("/{name}"), ..Default::default() };
                world.apply(vec![Change::put_backup(Record::Target(target))]);
            }
            ["service", name, ref labels @ ..] => self.add_service(name, labels),
            ["wait", seconds] => world.wait(Duration::from_secs(seconds.parse().unwrap())),
            ["elect"] => (self.watch, self.standbys) = (RecoveryWatch::new(world.now), StandbyReports::default()),
            ["lose", node] => world.set_node_state(number_of(node), NodeState::Down),
            ["return", node] => world.set_node_state(number_of(node), NodeState::Ready),
            ["drain", node] => world.edit_node(number_of(node), |it| it.spec.availability = Availability::Drain),
            ["activate", node] => world.edit_node(number_of(node), |it| it.spec.availability = Availability::Active),
            ["standbys"] => {
                self.has_standbys = true;
                let (seed, facts) =
                    (world.seed(), StandbyFacts { reports: &self.standbys, room: Default::default(), now: world.now });
                plan_standbys(&world.state, facts, seed).into_iter().for_each(|changes| world.apply(changes));
            }
            ["feed", ref failure @ ..] => self.feed(failure == ["full"]),
            ["recover", node] => self.recover_for_user(node),
            ["wipe", node, volume] => {
                self.data_id += 1;
                report_volume(world, number_of(node), volume, self.data_id);
            }
            ["fence"] => self.fence(),
            ["stop"] => assert!(world.run_agents(), "no task stops"),
            ["plan"] => return self.plan(),
            ["work", ref words @ ..] => self.work(words),
            ["restore", volume] => return self.restore(volume),
            ["cancel", volume] => {
                let changes = cancel_restores(&self.world.state, &self.records(volume), self.world.now);
                self.world.apply(changes.map_err(|error| error.to_string())?);
            }
            _ => panic!("there is no command {words:?}"),
        }
        Ok(())
    }

    fn add_service(&mut self, name: &str, labels: &[&str]) {
        let mut spec = replicated(1);
        spec.name = ServiceName::new(name).unwrap();
        let labels = labels.iter().map(|label| label.split_once('=').unwrap()).chain([(NAMESPACE_LABEL, "shop")]);
        spec.labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        if let Some(after) = spec.settings().recover_after() {
            spec.task.on_disconnect = OnDisconnect::StopAfter(after);
        }
        spec.task.container.mounts = vec![Mount { source: name.into(), target: "/d".into(), ..Mount::default() }];
        self.data_id += 1;
        let world = &mut self.world;
        let service = world.create(spec.clone());
        let mark = report_volume(world, 1, name, self.data_id);
        let claim = DataView::of_spec(&world.state, service, &spec).new_claim(name, "/d", Slot::Replica(1), node_id(1));
        world.apply(vec![Change::SetDataClaims(vec![DataClaim { mark, ..claim }])]);
        let task = world.task(service, Slot::Replica(1));
        let if_version = world.state.task(task).unwrap().meta.version;
        world.apply(vec![Change::Assign(vec![TaskPlacement { task, if_version, node: node_id(1) }])]);
        world.report(task, TaskState::Running);
    }

    fn fence(&mut self) {
        let state = &self.world.state;
        let lost = state.nodes().filter(|node| node.status.state == NodeState::Down);
        let tasks = Vec::from_iter(lost.flat_map(|node| state.tasks_on(node.id)).map(|task| task.id));
        for task in tasks {
            self.world.report_by_manager(task, TaskState::Orphaned);
        }
    }

    fn records(&self, volume: &str) -> Vec<String> {
        self.world.state.volume_backups().filter(|it| it.volume == volume).map(|it| it.name.clone()).collect()
    }

    fn plan(&mut self) -> Result<(), String> {
        let world = &mut self.world;
        if world.state.backup_targets().next().is_none() {
            let [seed, secret] = [world.seed(), world.seed()];
            world.apply(automatic::plan(&world.state, world.now, seed, secret));
        }
        let started = self.recover();
        lead(&mut self.world);
        started
    }

    /// Starts the recoveries that are due.
    fn recover(&mut self) -> Result<(), String> {
        let (_, due) = self.watch.review(&self.world.state, &self.standbys, |_| 0, self.world.now);
        for data in due {
            let seed = self.world.seed();
            let names = data.records(&self.world.state, &self.standbys);
            let facts = RestoreFacts::new(names, self.found.clone(), self.standbys.clone(), self.world.now);
            if let Some(step) = self.watch.plan(&self.world.state, &data, &facts, seed)? {
                self.world.apply(step.jobs.into_iter().flat_map(jobs::put).collect());
            }
        }
        Ok(())
    }

    fn recover_for_user(&mut self, node: &str) {
        let (seed, World { state, now, .. }) = (self.world.seed(), &self.world);
        let (node, disks) = (&LostNode::find(state, node).unwrap(), &Default::default());
        let plan =
            RecoveryDraft { state, node, found: &self.found, disks, standbys: &self.standbys, now: *now }.plan(seed);
        self.world.apply(plan.reply.jobs.into_iter().filter(|job| job.version == 0).flat_map(jobs::put).collect());
    }

    fn feed(&mut self, is_full: bool) {
        let World { state, now, .. } = &self.world;
        let is_up = |id: &NodeId| state.node(*id).is_some_and(|node| node.has_contact());
        for (record, standby) in state.volume_backups().filter_map(|it| Some((it, it.standby.as_ref()?))) {
            let [primary, node] = [&record.node, &standby.node].map(|id| NodeId::from_bytes(id).unwrap());
            let mut report = |node, end| {
                self.standbys.note(state, node, pb::StandbyReport { id: standby.id.clone(), end: Some(end) }, *now)
            };
            if is_up(&primary) && is_up(&node) && may_feed(state, primary, node, &standby.id) {
                let mut progress = pb::StandbyProgress::default();
                if is_full {
                    (progress.error, progress.failure) =
                        ("its disk is full".to_owned(), pb::StandbyFailure::Full.into());
                } else {
                    let data_ids = [(record.name.clone(), record.data_id)].into();
                    report(
                        node,
                        End::Copy(pb::StandbyCopy { saved_at: now.0, data_ids, size_bytes: 1, ..Default::default() }),
                    );
                }
                report(primary, End::Progress(progress));
            }
        }
    }

    fn restore(&mut self, volume: &str) -> Result<(), String> {
        let (seed, facts) = (
            self.world.seed(),
            RestoreFacts::new(self.records(volume), self.found.clone(), self.standbys.clone(), self.world.now),
        );
        let snapshot = Some(pb::SnapshotSelector { volume: volume.into(), ..Default::default() });
        let request = pb::RestoreSnapshotRequest { snapshot, ..Default::default() };
        let job = plan_restore(&self.world.state, &request, facts, seed);
        self.world.apply(jobs::put(job.map_err(|error| error.to_string())?));
        Ok(())
    }

    fn work(&mut self, words: &[&str]) {
        let (volume, failure) = match *words {
            [ref volume @ .., "damaged"] => (volume, Some(BackupFailure::DamagedSnapshot)),
            [ref volume @ .., "full"] => (volume, Some(BackupFailure::HolderFull)),
            _ => (words, None),
        };
        let is_meant = |job: &&pb::BackupJob| volume.iter().all(|name| job.volumes[0].volume == *name);
        let is_at_node = |job: &&pb::BackupJob| matches!(job.phase(), Phase::Running | Phase::Installing);
        for mut job in Vec::from_iter(self.world.state.backup_jobs().filter(is_at_node).filter(is_meant).cloned()) {
            match (failure, job.kind(), job.phase()) {
                (Some(failure), ..) => (job.error, job.failure) = ("any sentence".to_owned(), failure.into()),
                (None, Kind::Snapshot, _) => self.store_snapshots(&mut job),
                (None, Kind::Restore, Phase::Installing) => self.install(&mut job),
                _ => {}
            }
            finish(&mut self.world, job);
        }
    }

    fn store_snapshots(&mut self, job: &mut pb::BackupJob) {
        let cause = job.cause;
        for volume in &mut job.volumes {
            for place in &mut volume.repositories {
                place.snapshot = format!("s{}", self.found.snapshots.len() + 1);
                self.found.snapshots.push(pb::VolumeSnapshot {
                    id: place.snapshot.clone(),
                    backup: volume.backup.clone(),
                    target: place.target_name().to_owned(),
                    created_at: job.started_at,
                    epoch: job.epoch,
                    counter: job.counter,
                    files: 1,
                    cause,
                    ..Default::default()
                });
            }
        }
    }

    fn install(&mut self, job: &mut pb::BackupJob) {
        let node = number_of(&job.node_name);
        for volume in &mut job.volumes {
            self.data_id += 1;
            volume.data_id = self.data_id;
            report_volume(&mut self.world, node, &volume.source, self.data_id);
        }
    }

    /// Returns one line for each thing that the scripts show.
    fn facts(&mut self) -> Vec<String> {
        let World { state, now, .. } = &self.world;
        let mut facts = Vec::new();
        let mut all = Vec::from_iter(state.backup_jobs());
        all.sort_by_key(|job| (job.started_at, &job.volumes[0].volume, job.kind));
        for job in all {
            let (kind, volume, node) = (job.kind(), &job.volumes[0].volume, &job.node_name);
            let subject = format!("job {} ({kind:?} of {volume} on {node})", &job.id[..4]);
            facts.push(format!("{subject}: {:?} {}", job.phase(), job.error).trim_end().to_owned());
            facts.extend(job.notices.iter().map(|notice| format!("{subject} says: {notice}")));
        }
        for record in state.volume_backups() {
            facts.extend(record.repositories.iter().filter_map(|status| self.repository_fact(record, status)));
            if let Some(standby) = record.lost_copy.as_ref().map(|_| &record.standby) {
                let node = standby.as_ref().map_or("no node", |it| &it.node_name);
                facts
                    .extend(self.has_standbys.then(|| format!("{node} keeps a standby of the lost {}", record.volume)));
                facts.push(format!("{} keeps a lost copy of {}", record.node_name, record.volume));
            }
        }
        let known = StandbyFacts { reports: &self.standbys, room: Default::default(), now: *now };
        let shown = standbys::shown(state, &coverage::covered(state), &known);
        for (record, it) in state.volume_backups().filter_map(|record| Some((record, shown.get(record.name.as_str())?)))
        {
            let line =
                format!("standby {:.4} of {} on {}: {:?} {}", it.id, record.volume, it.node_name, it.state(), it.cause);
            facts.push(line.trim_end().to_owned());
        }
        for claim in state.claims().iter() {
            let copy = claim.mark.id.map_or(0, DataId::get);
            facts.push(format!("service {} uses copy {copy} on {}", claim.service, claim.hostname));
        }
        let (notes, _) = self.watch.review(state, &self.standbys, |_| 0, *now);
        facts.extend(notes.iter().map(|note| format!("note ({:?}): {}; {}", note.stage(), note.text, note.advice)));
        facts
    }

    fn repository_fact(&self, record: &pb::VolumeBackup, status: &pb::RepositoryStatus) -> Option<String> {
        let holder = NodeId::from_bytes(&status.holder).ok().and_then(|id| self.world.state.node(id));
        let place = holder.map_or(&status.target, |node| &node.description.hostname);
        let volume = &record.volume;
        if status.has_failures() {
            Some(format!("{volume} has failed {} times for {place}: {:?}", status.failures, status.failure()))
        } else {
            status.has_snapshot().then(|| format!("{place} has snapshot {} of {volume}", status.snapshot))
        }
    }
}

fn play(name: &str) {
    let mut swarm = ScriptedSwarm::new();
    check_script(&format!("backups/tests/scripts/{name}.txt"), |words| swarm.run(words));
}

#[test]
fn holder_changes_only_after_a_long_outage() {
    play("lost-holder");
}

#[test]
fn volume_that_fits_nowhere_rests() {
    play("full-holder");
}

#[test]
fn next_node_gets_a_try_at_once_if_the_holder_is_full() {
    play("next-holder");
}

#[test]
fn restore_in_place_first_takes_a_snapshot() {
    play("restore");
}

#[test]
fn leader_recovers_a_stack_after_its_writers_have_stopped() {
    play("recovery");
}

#[test]
fn veto_outlasts_the_leader() {
    play("veto");
}

#[test]
fn damaged_snapshot_ends_the_recovery_of_the_whole_stack() {
    play("damaged");
}

#[test]
fn volumes_of_a_recovery_install_together() {
    play("together");
}

#[test]
fn recovery_takes_the_standby_and_a_new_one_follows() {
    play("standby");
}

#[test]
fn standby_leaves_a_lost_or_full_node_and_never_while_it_is_the_last_copy() {
    play("standby-nodes");
}

#[test]
fn recovery_takes_the_newest_copy_and_passes_over_no_standby() {
    play("standby-choice");
}
