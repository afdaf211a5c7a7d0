//! Collects the changes that apply the requested specs to the services of a stack.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::mem::discriminant;

pub(super) use skep_api::validate::keep_scaled_replicas;
use skep_manager_swarm::data::LastUses;
use skep_proto::chain::chain;
use skep_proto::model::stack::{StackContent, stack_of};
use skep_proto::model::{Moment, Object, ObjectId, Protocol, PublishMode, Seed, Service, ServiceId, ServiceSpec};
use skep_proto::pb::{self, StackAction, StackState};

use super::new_data::RepeatedSteps;
use super::order::changed_service;
use super::progress::pause_notice;
use super::revision::with_specs;
use super::volumes::changed_volumes;
use skep_manager_state::store::{Change, FileError, NetworkRefusal, Refusal, State};
use skep_manager_swarm::requests::network::refused_port;
use skep_manager_swarm::requests::service_progress::spec_warnings;

/// Maximum number of changes that are listed in the summary of a revision.
const SUMMARY_STEPS_MAX: usize = 8;

/// The changes of a stack, and their description.
#[derive(Debug)]
pub struct StackTransaction {
    /// The changes to propose. They must not be proposed if `plan` contains problems.
    pub changes: Vec<Change>,
    /// A description of the changes for the user.
    pub plan: pb::StackPlan,
}

impl StackTransaction {
    /// Names the author of the new revision.
    pub fn sign(&mut self, author: &str) {
        if let Some(Change::ChangeStack { change, .. }) = self.changes.last_mut()
            && let Some(revision) = change.added.last_mut()
        {
            author.clone_into(&mut revision.author);
        }
    }
}

/// Orders the changes in a transaction. Earlier stages free or create what later stages need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Networks whose subnets the user has chosen. These networks come first, so that the store
    /// does not give their subnets to other networks.
    FixedSubnets,
    Objects,
    Removals,
    Updates,
    /// Service updates that publish a port that another service of the stack used before.
    PortMoves,
    Creations,
    /// This stage and the next one need no new revision.
    Logins,
    FormerServices,
}

/// An unfinished plan to change a stack.
pub(super) struct StackDraft<'a> {
    pub(super) state: &'a State,
    pub(super) name: &'a str,
    pub(super) seed: Seed,
    /// The current services of the stack. The key is the name in lower case.
    pub(super) live: BTreeMap<String, &'a Service>,
    /// The services that the stack has after the change. The key is the name in lower case.
    pub(super) wanted: BTreeMap<String, (ServiceId, ServiceSpec)>,
    pub(super) rollout: pb::StackRollout,
    pub(super) changes: Vec<(Stage, Change)>,
    /// Changes that must wait for other services. This plan only validates them, and the stack loop
    /// applies them later.
    pub(super) deferred: Vec<(Stage, Change)>,
    pub(super) repeated_steps: RepeatedSteps,
    /// Existing services that wait for their dependencies as new ones do.
    pub(super) starts_anew: BTreeSet<ServiceId>,
    /// The notices that the plan leaves out. `None`: it has all.
    pub(super) known_notices: Option<BTreeSet<u64>>,
    pub(super) plan: pb::StackPlan,
}

/// Returns the services of a stack, including those that are being removed.
pub(super) fn services_of<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = &'a Service> {
    state.services_of_stack(name).map(|service| &**service)
}

pub(super) fn belongs_to(labels: &BTreeMap<String, String>, name: &str) -> bool {
    stack_of(labels).is_some_and(|stack| stack.eq_ignore_ascii_case(name))
}

/// Returns a change to the stack object. The store refuses it if the object was modified in the
/// meantime.
pub(super) fn change_of(object: &Object, change: pb::StackChange) -> Change {
    let change = Box::new(pb::StackChange { name: object.spec.name.clone(), ..change });
    Change::ChangeStack { id: object.id, if_version: object.meta.version, change }
}

pub(super) fn outcome(state: StackState, message: impl Into<String>) -> Option<pb::StackOutcome> {
    Some(pb::StackOutcome { state: state.into(), message: message.into() })
}

impl<'a> StackDraft<'a> {
    pub(super) fn new(state: &'a State, name: &'a str, seed: Seed) -> Self {
        let live = services_of(state, name).filter(|service| !service.removing);
        let live = live.map(|service| (service.spec.name.folded(), service)).collect();
        let (wanted, rollout, changes, deferred, repeated_steps, starts_anew, plan) = Default::default();
        Self {
            state,
            name,
            seed,
            live,
            wanted,
            rollout,
            changes,
            deferred,
            repeated_steps,
            starts_anew,
            known_notices: None,
            plan,
        }
    }

    /// Returns the stack's history, or `None` if the stack has no services. A history without
    /// services is stale: `docker stack rm` removes the services but leaves the history behind.
    pub(super) fn history(&self) -> Option<&'a StackContent> {
        if self.live.is_empty() { None } else { self.state.stack(self.name).map(|(_, stack)| stack) }
    }

    /// Returns the newest revision in the stack's history.
    pub(super) fn newest(&self) -> Option<&'a pb::StackRevision> {
        self.history()?.revisions.last()
    }

    pub(super) fn add(&mut self, stage: Stage, change: Change) {
        self.changes.push((stage, change));
    }

    pub(super) fn step(&mut self, kind: &str, name: &str, action: StackAction) {
        let (kind, name) = (kind.to_owned(), name.to_owned());
        self.plan.steps.push(pb::StackStep { kind, name, action: action.into(), ..Default::default() });
    }

    pub(super) fn has_step(&self, kind: &str, name: &str) -> bool {
        self.plan.steps.iter().any(|step| step.kind == kind && step.name.eq_ignore_ascii_case(name))
    }

    /// Adds a notice for the user to the last step.
    pub(super) fn notice(&mut self, text: String) {
        if let Some(step) = self.plan.steps.last_mut() {
            step.notice = if step.notice.is_empty() { text } else { format!("{}; {text}", step.notice) };
        }
    }

    /// Records a problem. `message` is shown after the words "failed to".
    pub(super) fn problem(&mut self, subject: &str, message: String, missing: bool) {
        self.plan.problems.push(pb::StackProblem {
            subject: subject.to_owned(),
            message,
            missing,
            ..Default::default()
        });
    }

    pub(super) fn refuse(&mut self, subject: &str, error: &(dyn Error + 'static)) {
        self.problem(subject, chain(error).to_string(), false);
        if let Some((problem, (protocol, port))) = self.plan.problems.last_mut().zip(refused_port(error)) {
            problem.port = port.into();
            problem.set_protocol(protocol.into());
        }
    }

    /// Plans to create or update the service that `spec` describes. Returns the id of the service.
    pub(super) fn put_service(&mut self, spec: ServiceSpec) -> ServiceId {
        let (key, name) = (spec.name.folded(), spec.name.to_string());
        let before = self.live.get(&key).copied();
        let is_same_kind =
            |live: &&Service| discriminant(&live.spec.mode) == discriminant(&spec.mode) && live.spec.name == spec.name;
        let (id, action) = match before.filter(is_same_kind) {
            Some(live) if live.spec == spec => (live.id, StackAction::Keep),
            Some(live) => {
                self.update_service(live, &spec);
                (live.id, StackAction::Update)
            }
            None => (self.create_service(before, &spec), before.map_or(StackAction::Create, |_| StackAction::Replace)),
        };
        self.step("service", &name, action);
        if let Some(step) = self.plan.steps.last_mut() {
            let paused = before.filter(|live| live.id == id).and_then(|live| pause_notice(live, &spec));
            let replaced = before
                .filter(|live| live.id != id)
                .map(|_| format!("service {name} is removed and created again, so all its tasks stop at once"));
            let volumes = before.into_iter().flat_map(|live| changed_volumes(&live.spec, &spec));
            step.notice = paused.into_iter().chain(replaced).chain(volumes).collect::<Vec<_>>().join("; ");
        }
        for port in spec.ports.iter().filter(|port| port.is_private && spec.is_inner_port(port)) {
            let target = port.target;
            let published = if port.published == 0 { target } else { port.published };
            let text = format!(
                "port {target} of service {name} admits only the nodes and private networks; \"0.0.0.0:{published}:{target}\" \
                 opens it to all"
            );
            self.notice_once(&name, &text, true);
        }
        for warning in spec_warnings(self.state, &spec).chain(spec.ineffective_warnings()) {
            self.notice_once(&name, &warning, true);
        }
        if let Some(step) = self.plan.steps.last_mut().filter(|_| action != StackAction::Keep) {
            (step.before, step.after) = (before.map(|live| (&live.spec).into()), Some((&spec).into()));
            self.rollout.watched.push(id.to_bytes());
        }
        if self.wanted.insert(key, (id, spec)).is_some() {
            self.problem(
                &name,
                format!("create service {name}: the stack has two services with this name; rename one"),
                false,
            );
        }
        id
    }

    fn update_service(&mut self, live: &Service, spec: &ServiceSpec) {
        let takes_port = port_owners(self.state, spec, live.id).next().is_some();
        let change =
            Change::UpdateService { service: live.id, if_version: live.meta.version, spec: Box::new(spec.clone()) };
        self.add(if takes_port { Stage::PortMoves } else { Stage::Updates }, change);
    }

    fn create_service(&mut self, replaced: Option<&Service>, spec: &ServiceSpec) -> ServiceId {
        let name = spec.name.as_str();
        match (replaced, self.state.service_by_name(name)) {
            (Some(old), _) => self.add(Stage::Removals, removal(old)),
            (None, Some(other)) => self.refuse(name, &Refusal::NameTaken { name: name.to_owned(), by: other.id }),
            (None, None) => {}
        }
        let service = ServiceId::new(self.seed.draw());
        self.add(Stage::Creations, Change::CreateService { service, spec: Box::new(spec.clone()) });
        service
    }

    /// Handles the existing services that are missing from the requested stack. Removes those whose name
    /// `is_pruned` accepts, and keeps the others.
    pub(super) fn handle_other_services(&mut self, is_pruned: impl Fn(&str) -> bool) {
        for (key, service) in self.live.clone() {
            let name = service.spec.name.as_str();
            if self.wanted.contains_key(&key) || self.plan.problems.iter().any(|problem| problem.subject == name) {
                continue;
            }
            let removes = is_pruned(name);
            self.step("service", name, if removes { StackAction::Remove } else { StackAction::Orphan });
            if removes {
                self.state.service_removal(service).into_iter().for_each(|change| self.add(Stage::Removals, change));
            } else {
                self.wanted.insert(key, (service.id, service.spec.clone()));
            }
        }
    }

    /// Tests the changes in a dry run. Each change that the store would refuse is recorded as a
    /// problem in the plan.
    fn check_changes(&mut self, changes: &[Change], now: Moment) {
        for (position, refusal) in self.state.dry_run(changes, now) {
            let subject = match &changes[position] {
                Change::CreateService { spec, .. } | Change::UpdateService { spec, .. } => spec.name.as_str(),
                Change::CreateObject { spec, .. } => spec.name.as_str(),
                _ => self.name,
            };
            let is_missing = matches!(
                refusal,
                Refusal::NoService(_)
                    | Refusal::File(FileError::Missing { .. })
                    | Refusal::Network(NetworkRefusal::Missing(_))
            );
            // Skip a "missing object" error if the plan already has a problem, which is its root
            // cause.
            let is_known = |problem: &pb::StackProblem| is_missing || (problem.subject == subject && !problem.missing);
            if !self.plan.problems.iter().any(is_known) {
                self.refuse(subject, &refusal);
            }
        }
    }

    /// Reports the ports that are already in use. The store's own port check is not enough, because
    /// the store reports only a service's first problem. So a missing secret would hide a port
    /// conflict.
    fn check_ports(&mut self) {
        let (mut refusals, mut published) = (Vec::<(String, Refusal)>::new(), BTreeMap::new());
        for (id, spec) in self.wanted.values() {
            let others = port_owners(self.state, spec, *id).filter(|(.., by)| !belongs_to(&by.spec.labels, self.name));
            let mut taken: Vec<_> =
                others.map(|(protocol, port, by)| (protocol, port, by.spec.name.to_string())).collect();
            for port in spec.ports.iter().filter(|port| port.published != 0 && port.mode == PublishMode::Ingress) {
                let by = published.insert((port.protocol, port.published), &spec.name).filter(|by| **by != spec.name);
                taken.extend(by.map(|by| (port.protocol, port.published, by.to_string())));
            }
            let refusal = |(protocol, port, by)| (spec.name.to_string(), Refusal::PortTaken { port, protocol, by });
            refusals.extend(taken.into_iter().map(refusal));
        }
        refusals.iter().for_each(|(name, refusal)| self.refuse_port(name, refusal));
    }

    /// Records a port conflict. If one of the two services is no longer in the files, as after a
    /// rename, reports the conflict for the other one, and suggests `--prune`.
    fn refuse_port(&mut self, name: &str, refusal: &Refusal) {
        let Refusal::PortTaken { port, protocol, by } = refusal else { return };
        let is_orphan =
            |name: &str| self.plan.steps.iter().any(|it| it.name == name && it.action() == StackAction::Orphan);
        let Some((subject, orphan)) = [(name, &**by), (by, name)].into_iter().find(|(_, other)| is_orphan(other))
        else {
            return self.refuse(name, refusal);
        };
        let advice = "deploy with --prune to remove it, or use another port";
        let why = format!("service {orphan} still publishes it, but is no longer in the files");
        let message = format!("publish port {port}/{protocol}: {why}; {advice}");
        let (subject, port) = (subject.to_owned(), (*port).into());
        let mut problem = pb::StackProblem { subject, message, port, ..Default::default() };
        problem.set_protocol((*protocol).into());
        self.plan.problems.push(problem);
    }

    /// Returns the transaction that stores `revision` as the stack's newest revision. The optional
    /// argument `ended` is the outcome to record for the previous revision.
    pub(super) fn finish(mut self, revision: pb::StackRevision, ended: Option<pb::StackOutcome>) -> StackTransaction {
        self.check_ports();
        self.announce_lost_rules();
        self.add_data_notices(revision.origin() == pb::StackOrigin::Rollback);
        self.put_in_order(&revision);
        let history = self.history();
        self.plan.revision = self.newest().map_or(0, |newest| newest.number);
        self.plan.changes = ended.is_some() || self.has_changes(&revision.dependencies);
        let now = Moment(revision.created_at);
        // Without a revision of its own, a later wait would report the outcome of the last deploy.
        let follows_failure = revision.origin() == pb::StackOrigin::Deploy
            && history.is_some_and(|stack| self.has_outdated_outcome(stack));
        let record = (self.plan.changes || follows_failure).then(|| self.record(revision, ended));
        self.changes.sort_by_key(|(stage, _)| *stage);
        if self.plan.changes && !self.deferred.is_empty() {
            let all: Vec<Change> = self.final_changes().into_iter().chain(record.clone()).collect();
            self.check_changes(&all, now);
        }
        let changes: Vec<Change> = self.changes.drain(..).map(|(_, change)| change).chain(record).collect();
        if self.plan.changes {
            self.check_changes(&changes, now);
        }
        StackTransaction { changes, plan: self.plan }
    }

    /// Returns whether the draft needs a new revision. It needs none if a running deploy has the same goal.
    fn has_changes(&self, graph: &[pb::ServiceDependencies]) -> bool {
        if self.changes.iter().any(|(stage, _)| *stage < Stage::Logins) {
            return true;
        }
        let waits = |rollout: &pb::StackRollout| -> BTreeSet<Vec<u8>> {
            rollout.waiting.iter().chain(&rollout.deferred).map(|it| it.id.clone()).collect()
        };
        let Some(stack) = self.history() else { return !waits(&self.rollout).is_empty() };
        let has_same_goal = |newest: &pb::StackRevision| {
            let own = with_specs(pb::StackRevision::default(), self.wanted.values().map(|(_, spec)| spec));
            newest.state() == StackState::Deploying && newest.snapshot == own.snapshot && newest.dependencies == graph
        };
        let earlier = waits(&stack.rollout);
        earlier != waits(&self.rollout) || !(earlier.is_empty() || stack.revisions.last().is_some_and(has_same_goal))
    }

    /// Returns the changes as they would be if none of them waited.
    fn final_changes(&self) -> Vec<Change> {
        let waiting: BTreeSet<ServiceId> = self.deferred.iter().filter_map(|(_, it)| changed_service(it)).collect();
        let at_once = self.changes.iter().filter(|(_, it)| changed_service(it).is_none_or(|id| !waiting.contains(&id)));
        let mut all: Vec<&(Stage, Change)> = at_once.chain(&self.deferred).collect();
        all.sort_by_key(|(stage, _)| *stage);
        all.into_iter().map(|(_, change)| change.clone()).collect()
    }

    fn record(&mut self, revision: pb::StackRevision, ended: Option<pb::StackOutcome>) -> Change {
        let history = self.history();
        let is_unfinished = history.and_then(StackContent::state) == Some(StackState::Deploying);
        // The repair of a user must still prove itself. But a deploy that changes nothing has nothing to undo.
        let is_unproved = !self.plan.changes && history.and_then(StackContent::state) == Some(StackState::Failed);
        self.rollout.rolls_back &= !is_unproved;
        if let Some(stack) = history.filter(|_| (is_unfinished || is_unproved) && ended.is_none()) {
            self.rollout.watched.extend(stack.rollout.watched.iter().cloned());
        }
        let orphans = self.plan.steps.iter().filter(|step| step.action() == StackAction::Orphan);
        let orphans: Vec<String> = orphans.map(|step| step.name.clone()).collect();
        let counts = |spec: &ServiceSpec| !is_unproved || !orphans.iter().any(|name| name == spec.name.as_str());
        let kept = self.wanted.values().filter(|(_, spec)| counts(spec));
        let kept: BTreeSet<Vec<u8>> = kept.map(|(id, _)| id.to_bytes()).collect();
        self.rollout.watched = kept.into_iter().filter(|id| self.rollout.watched.contains(id)).collect();
        let mut own = pb::StackRevision {
            summary: self.summary(),
            orphans,
            ..with_specs(revision, self.wanted.values().map(|(_, spec)| spec))
        };
        own.objects.extend(self.route_secrets().into_iter().map(|id| id.to_bytes()));
        let now = Moment(own.created_at);
        let crashed = history.and_then(|stack| self.crash_outcome(stack.revisions.last()?, now));
        let found =
            self.found(now).map(|it| pb::StackRevision { outcome: self.crash_outcome(&it, now).or(it.outcome), ..it });
        let mut added: Vec<pb::StackRevision> = found.into_iter().chain([own]).collect();
        for revision in &mut added {
            self.plan.revision += 1;
            revision.number = self.plan.revision;
        }
        let change = pb::StackChange {
            name: self.name.to_owned(),
            forgets_history: history.is_none(),
            outcome: ended.or(crashed).or_else(|| outcome(StackState::Replaced, "").filter(|_| is_unfinished)),
            added,
            rollout: Some(self.rollout.clone()),
            ..Default::default()
        };
        self.object_change(change)
    }

    /// Returns a change to the stack object. The change creates the object if necessary.
    pub(super) fn object_change(&mut self, change: pb::StackChange) -> Change {
        match self.state.stack(self.name) {
            Some((object, _)) => change_of(object, change),
            None => {
                Change::ChangeStack { id: ObjectId::new(self.seed.draw()), if_version: 0, change: Box::new(change) }
            }
        }
    }

    fn summary(&self) -> String {
        let verb = |step: &pb::StackStep| match step.action() {
            StackAction::Create => Some("created"),
            StackAction::Update | StackAction::Replace => Some("updated"),
            StackAction::Remove => Some("removed"),
            StackAction::Keep | StackAction::Orphan => None,
        };
        let services = self.plan.steps.iter().filter(|step| step.kind == "service");
        let mut parts: Vec<String> =
            services.filter_map(|step| Some(format!("{} {}", verb(step)?, step.name))).collect();
        if parts.len() > SUMMARY_STEPS_MAX {
            let more = parts.split_off(SUMMARY_STEPS_MAX).len();
            parts.push(format!("and {more} more"));
        }
        parts
            .extend(self.plan.undone.iter().take(SUMMARY_STEPS_MAX).map(|it| format!("undid a change by hand ({it})")));
        if self.plan.changes { parts.join(", ") } else { "no changes".to_owned() }
    }
}

pub(super) fn removal(service: &Service) -> Change {
    Change::RemoveService { service: service.id, if_version: service.meta.version }
}

/// Returns the ports that the spec wants to publish but that other services already use.
fn port_owners<'s>(
    state: &'s State,
    spec: &'s ServiceSpec,
    own: ServiceId,
) -> impl Iterator<Item = (Protocol, u16, &'s Service)> {
    spec.ports.iter().filter(|port| port.published != 0).filter_map(move |port| {
        let by = match port.mode {
            PublishMode::Ingress => state.port_taken_by(port.protocol, port.published, own),
            PublishMode::Host => state.published_by(port.protocol, port.published).filter(|by| *by != own),
        };
        Some((port.protocol, port.published, &**state.service(by?)?))
    })
}
