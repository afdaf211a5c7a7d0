//! Runs the scripts in `scripts/`. Each shows all changes to claims and tasks, and all sentences for users.
//!
//! The cluster has the nodes `n1` to `n3`. [`DataScript::execute`] lists the commands, and [`with_options`] the options
//! of a service. In the output, `+` marks a new fact, `~` a changed one, and `-` one that has ended.

use skep_manager_swarm::data::LeftFiles;
use skep_proto::model::data::source_text;

use super::*;
use crate::fixture::run::script::check_script;
use skep_manager_state::store::DataClaim;
use skep_manager_swarm::requests::service_progress::service_warnings;

fn check(name: &str) {
    let mut script = DataScript::new();
    check_script(&format!("stack/tests/data/scripts/{name}.txt"), |words| script.run(words));
}

#[test]
fn slot_waits_for_its_lost_node_until_a_user_decides() {
    check("lost_node");
}

#[test]
fn slot_refuses_other_data_with_the_same_name() {
    check("missing_disk");
}

#[test]
fn deploy_needs_consent_to_leave_data() {
    check("changed_volume");
}

#[test]
fn renamed_service_takes_its_data_along() {
    check("renamed_service");
}

#[test]
fn second_writer_waits_until_a_user_declares_it() {
    check("second_writer");
}

#[test]
fn volume_of_an_image_counts_as_data() {
    check("image_volume");
}

#[test]
fn replicas_keep_their_copies() {
    check("replicas");
}

#[test]
fn copy_of_a_former_replica_does_not_outrank_a_choice() {
    check("former_replica");
}

#[test]
fn restored_managers_respect_a_later_choice() {
    check("restored_managers");
}

/// The lines that describe a cluster, each under a key that names its subject.
type ScriptFacts = BTreeMap<String, String>;

/// The state of a script between its commands.
struct DataScript {
    swarm: Swarm,
    /// The services of the next deploy.
    files: Vec<ServiceSpec>,
    unmounted: BTreeMap<u32, Disk>,
    backup: Option<State>,
    /// The tasks in the order of their creation. The output names a task by its position.
    tasks: Vec<TaskId>,
    shown: ScriptFacts,
    output: Vec<String>,
}

/// Returns a spec with the options of a script. `at=` and `readonly` apply to the last `mount=`.
fn with_options(mut spec: ServiceSpec, options: &[&str]) -> ServiceSpec {
    spec.task.container.mounts.clear();
    for option in options {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        match key {
            "mount" => spec.task.container.mounts.push(db(value).task.container.mounts[0].clone()),
            "at" => spec.task.container.mounts.last_mut().unwrap().target = value.into(),
            "readonly" => spec.task.container.mounts.last_mut().unwrap().read_only = true,
            "image" => spec.task.container.image = value.into(),
            "replicas" => spec.mode = replicas(value.parse().unwrap()),
            "global" => spec.mode = Mode::Global,
            "spread" => spec = spread(spec),
            "start-first" => spec.update.start_first = true,
            "move-after" => spec.task.placement.volume_move_after = Some(Duration::from_secs(value.parse().unwrap())),
            _ => panic!("unknown option {option}"),
        }
    }
    spec
}

fn node_number(hostname: &str) -> u32 {
    hostname.strip_prefix('n').unwrap().parse().unwrap()
}

fn slot_name(service: &str, slot: Slot) -> String {
    match slot {
        Slot::Replica(number) => format!("{service}.{number}"),
        Slot::Node(node) => format!("{service}.n{}", node.bits()),
    }
}

fn claim_line(claim: &DataClaim) -> String {
    let slot = slot_name(&claim.service, claim.slot);
    let mut parts = vec![format!("{:?}", claim.state())];
    if claim.place().is_some() {
        parts.push(format!("on {}", claim.hostname));
    }
    if let Some(id) = claim.mark.id {
        parts.push(format!("copy {}", id.get()));
    }
    parts.push(format!("{:?}", claim.mark.content));
    if let Some(id) = claim.replaces {
        parts.push(format!("replaces copy {}", id.get()));
    }
    if claim.is_abandoned() {
        parts.push(format!("turn {}", claim.abandoned_turn));
    }
    if claim.is_hold() {
        parts.push(format!("rival {}", claim.rival));
    }
    for partner in &claim.partners {
        parts.push(format!("partner {partner}"));
    }
    format!("claim of {slot} on {} at {}: {}", source_text(&claim.source), claim.target, parts.join(", "))
}

impl DataScript {
    fn new() -> Self {
        Self {
            swarm: Swarm::new(),
            files: Vec::new(),
            unmounted: BTreeMap::new(),
            backup: None,
            tasks: Vec::new(),
            shown: ScriptFacts::new(),
            output: Vec::new(),
        }
    }

    fn run(&mut self, words: &[&str]) -> String {
        self.execute(words);
        self.show_changes();
        std::mem::take(&mut self.output).join("\n")
    }

    fn execute(&mut self, words: &[&str]) {
        let Swarm { world, disks, .. } = &mut self.swarm;
        match *words {
            // The managers and the agents.
            ["plan"] => _ = self.swarm.plan(),
            ["settle"] => self.settle(),
            ["write", service] => self.write(service),
            // The requests of users. `send` is one service of `docker stack deploy`.
            ["service", name, ref options @ ..] => self.admit(with_options(spec(name, replicas(1), ""), options), None),
            ["send", stack, name, ref options @ ..] => {
                self.admit(with_options(in_stack(stack, name, ""), options), Some(&Default::default()));
            }
            ["file", stack, name, ref options @ ..] => {
                self.files.push(with_options(in_stack(stack, name, ""), options))
            }
            ["deploy", ref flags @ ..] => self.deploy(flags),
            ["rollback", stack, revision] => {
                let request = pb::RollbackStackRequest { name: stack.into(), revision: revision.parse().unwrap() };
                let seed = world.seed();
                let planned = rollback(&world.state, &request, world.now, seed).unwrap();
                self.apply_plan(planned);
            }
            ["remove", service] => world.apply(removal(&world.state, world.state.service_by_name(service).unwrap())),
            ["remove-stack", stack] => {
                let seed = world.seed();
                world.apply(crate::stack::deploy::remove(&world.state, stack, seed).unwrap());
            }
            ["use-copy", service, ref node @ ..] => self.choose(service, DataChoice::UseCopy, node.first().copied()),
            ["start-empty", service, ref node @ ..] => {
                self.choose(service, DataChoice::StartEmpty, node.first().copied())
            }
            ["backup"] => self.backup = Some(world.state.clone()),
            ["restore"] => self.swarm.restore(self.backup.clone().unwrap()),
            // The nodes and their disks.
            ["lose", node] => world.set_node_state(node_number(node), NodeState::Down),
            ["return", node] => world.set_node_state(node_number(node), NodeState::Ready),
            ["drain", node] => world.set_availability(node_number(node), Availability::Drain),
            ["activate", node] => world.set_availability(node_number(node), Availability::Active),
            ["unmount", node] => self.unmount(node_number(node)),
            ["mount", node] => _ = disks.insert(node_number(node), self.unmounted[&node_number(node)].clone()),
            ["put", node, source] => {
                self.swarm.put(node_number(node), source, DataContent::Filled);
                self.swarm.report();
            }
            _ => panic!("unknown command {words:?}"),
        }
    }

    /// Like [`Swarm::settle`], but tasks only create their mounts. They write no file until the script says so.
    fn settle(&mut self) {
        for _ in 0..12 {
            let services = self.swarm.plan();
            self.show_changes();
            for service in services {
                for (node, source) in self.swarm.uses(service) {
                    // A node reports the volume of an image only when it has files.
                    if image_volume_path(&source).is_none() && !self.swarm.disk(node).contains_key(&source) {
                        self.swarm.put(node, &source, DataContent::Empty);
                    }
                }
            }
            self.swarm.world.run_agents();
            self.show_changes();
            self.swarm.world.wait(Duration::from_secs(20));
        }
    }

    /// Lets each task of a service write a file to its first mount, or else to the volume of its image.
    fn write(&mut self, service: &str) {
        for (node, source) in self.swarm.uses(self.swarm.named(service)) {
            match self.swarm.disk(node).get_mut(&source) {
                Some((_, mark)) => mark.content = DataContent::Filled,
                None => _ = self.swarm.put(node, &source, DataContent::Filled),
            }
        }
        self.swarm.report();
    }

    /// Lets a node start again without its disk.
    fn unmount(&mut self, node: u32) {
        let tasks = self.swarm.world.state.tasks_on(node_id(node)).filter(|task| task.holds_resources());
        let ids: Vec<TaskId> = tasks.map(|task| task.id).collect();
        for id in ids {
            self.swarm.world.report(id, TaskState::Failed);
        }
        self.unmounted.insert(node, std::mem::take(self.swarm.disk(node)));
        self.swarm.report();
    }

    /// Creates or updates one service.
    fn admit(&mut self, spec: ServiceSpec, deployed: Option<&pb::DeployedServices>) {
        let world = &mut self.swarm.world;
        let live = world.state.service_by_name(spec.name.as_str()).map(|it| (it.id, it.meta.version));
        let service = live.map_or_else(|| ServiceId::new(world.seed.draw()), |(id, _)| id);
        let (claims, notices) = match admit_service(&world.state, (service, &spec), deployed, None) {
            Ok(admitted) => admitted,
            Err(error) => return self.output.push(format!("refused: {error}")),
        };
        let change = match live {
            Some((_, if_version)) => Change::UpdateService { service, if_version, spec: Box::new(spec) },
            None => crate::fixture::service(service, spec),
        };
        self.apply([change].into_iter().chain(claims).collect(), notices);
    }

    /// Deploys the services that `file` has added since the last deploy.
    fn deploy(&mut self, flags: &[&str]) {
        let mut request = pb::DeployStackRequest::default();
        for flag in flags {
            match *flag {
                "--prune" => request.prune = true,
                "--allow-new-data" => request.allow_new_data = true,
                "--allow-second-writer" => request.allow_second_writer = true,
                _ => panic!("unknown flag {flag}"),
            }
        }
        let files = std::mem::take(&mut self.files);
        let planned = self.swarm.plan_deploy(&files, request);
        self.apply_plan(planned);
    }

    fn apply_plan(&mut self, planned: StackTransaction) {
        let pb::StackPlan { problems, steps, .. } = planned.plan;
        if problems.is_empty() {
            let notices = steps.into_iter().map(|step| step.notice).filter(|notice| !notice.is_empty());
            self.apply(planned.changes, notices.collect());
        }
        for problem in problems {
            self.output.push(format!("refused: {}: {}", problem.subject, problem.message));
        }
    }

    fn choose(&mut self, service: &str, choice: DataChoice, node: Option<&str>) {
        let node = node.unwrap_or_default().into();
        let request = pb::RebindDataRequest { r#ref: service.into(), choice: choice.into(), node, slot: 0 };
        match rebind(&self.swarm.world.state, &request) {
            Ok((changes, sentences)) => self.apply(changes, sentences),
            Err(error) => self.output.push(format!("refused: {error}")),
        }
    }

    fn apply(&mut self, changes: Vec<Change>, notices: Vec<String>) {
        self.output.extend(notices.iter().map(|notice| format!("notice: {notice}")));
        self.swarm.world.apply(changes);
    }

    /// Adds the facts that have changed since the last call to the output.
    fn show_changes(&mut self) {
        let facts = self.facts();
        for (key, line) in &self.shown {
            if !facts.contains_key(key) {
                let subject = line.split_once(": ").map_or(line.as_str(), |(subject, _)| subject);
                self.output.push(format!("- {subject}"));
            }
        }
        for (key, line) in &facts {
            match self.shown.get(key) {
                None => self.output.push(format!("+ {line}")),
                Some(old) if old != line => self.output.push(format!("~ {line}")),
                Some(_) => {}
            }
        }
        self.shown = facts;
    }

    fn facts(&mut self) -> ScriptFacts {
        let state = &self.swarm.world.state;
        let mut facts = ScriptFacts::new();
        for claim in state.claims().iter() {
            facts.insert(format!("claim {:?}", claim.key()), claim_line(claim));
        }
        for service in state.services() {
            let service_name = service.spec.name.as_str();
            for task in state.tasks_of(service.id) {
                if !self.tasks.contains(&task.id) {
                    self.tasks.push(task.id);
                }
                let number = self.tasks.iter().position(|id| *id == task.id).unwrap() + 1;
                let name = format!("t{number} of {}", slot_name(service_name, task.slot));
                let place = task.node.map(|node| format!(" on n{}", node.bits())).unwrap_or_default();
                let line = format!("task {name}: {:?}{place}, desired {:?}", task.status.state, task.desired);
                facts.insert(format!("task {number:04}"), line);
                if task.is_live()
                    && let Some(reason) = placement_reason(state, task)
                {
                    facts.insert(format!("wait {number:04}"), format!("wait of {name}: {reason}"));
                }
            }
            if service.removing {
                continue;
            }
            let mut sentences = service_warnings(state, service);
            sentences.extend(state.left_files(service).into_iter().map(|(_, sentence)| sentence));
            for (number, sentence) in (1..).zip(sentences) {
                let subject = format!("warning {number} of {service_name}");
                facts.insert(subject.clone(), format!("{subject}: {sentence}"));
            }
        }
        facts
    }
}
