//! Finds the facts of the state that a diary keeps. The times come from the state, so all managers agree.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use skep_proto::model::history::DAY_MS;
use skep_proto::model::stack::stack_of;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::model::{
    Moment, MovePhase, Node, NodeState, Object, ObjectContent, ObjectKind, Service, Slot, TaskState, VolumeMove,
};
use skep_proto::pb::{self, DiaryEntry, DiaryKind, StackOrigin, StackState};

use skep_manager_state::store::{ChangedObjects, State};

/// The facts that the state still has are written again after this time, so that they do not expire.
const REPEAT_MS: u64 = 7 * DAY_MS;

/// The subject of the entry for a drain begins with this. The entry has no end.
pub(super) const DRAIN_PREFIX: &str = "drain/";

/// The subject of the entries for a move begins with this. The state has only the time of the last step of a move, so
/// the times of these entries differ between managers, and the earliest one counts.
pub(super) const MOVE_PREFIX: &str = "move/";

/// Remembers which facts a manager has already written. After a restart it writes them again, and readers drop them.
#[derive(Debug, Default)]
pub struct DiaryKeeper {
    /// By the id of a service, stack or node: the entry for its removal, and the digests of its facts.
    written: BTreeMap<u128, (Option<DiaryEntry>, BTreeSet<u64>)>,
    /// The time at which all facts were last written.
    repeated_ms: Option<u64>,
}

impl DiaryKeeper {
    /// Returns the new facts of the changed objects.
    pub fn news(&mut self, state: &State, changed: &ChangedObjects, now: Moment) -> Vec<DiaryEntry> {
        let repeats = now.0.abs_diff(*self.repeated_ms.get_or_insert(now.0)) >= REPEAT_MS;
        if repeats {
            self.repeated_ms = Some(now.0);
            self.written.values_mut().for_each(|(_, digests)| digests.clear());
        }
        let is_all = changed.all || repeats;
        let mut news = Vec::new();
        let services = changed.services.iter().copied().chain(state.services().take_while(|_| is_all).map(|it| it.id));
        for id in services {
            let service = state.service(id);
            // A stack tells of its own services.
            let own = service.filter(|it| stack_of(&it.spec.labels).is_none());
            let removal =
                own.map(|it| DiaryEntry { text: "the service was removed".into(), ..about(it, DiaryKind::Removal) });
            self.compare(id.bits(), service.map(|it| (removal, of_service(state, it))), now, &mut news);
        }
        let stacks = changed.objects.iter().filter(|(kind, _)| *kind == ObjectKind::Stack).map(|(_, id)| *id);
        for id in stacks.chain(state.objects(ObjectKind::Stack).take_while(|_| is_all).map(|it| it.id)) {
            let facts = state.object(ObjectKind::Stack, id).map(|stack| {
                let (kind, text) = (DiaryKind::Removal.into(), "the stack was removed".to_owned());
                let removal = DiaryEntry {
                    kind,
                    subject: id.to_string(),
                    stack: stack.spec.name.to_string(),
                    text,
                    ..Default::default()
                };
                (Some(removal), of_stack(stack, now))
            });
            self.compare(id.bits(), facts, now, &mut news);
        }
        for id in changed.nodes.iter().copied().chain(state.nodes().take_while(|_| is_all).map(|it| it.id)) {
            let facts = state.node(id).map(|node| {
                let removal = DiaryEntry {
                    kind: DiaryKind::Outage.into(),
                    subject: id.to_string(),
                    is_end: true,
                    ..Default::default()
                };
                let moves = node.status.volume_moves.iter().flat_map(|it| of_move(state, it));
                (Some(removal), Vec::from_iter(of_node(node).into_iter().chain(of_drain(node)).chain(moves)))
            });
            self.compare(id.bits(), facts, now, &mut news);
        }
        news.into_iter().map(|entry| DiaryEntry { index: state.index(), ..entry }).collect()
    }

    fn compare(
        &mut self,
        id: u128,
        facts: Option<(Option<DiaryEntry>, Vec<DiaryEntry>)>,
        now: Moment,
        news: &mut Vec<DiaryEntry>,
    ) {
        let (earlier_removal, known) = self.written.remove(&id).unwrap_or_default();
        let Some((removal, facts)) = facts else {
            return news.extend(earlier_removal.map(|entry| DiaryEntry { at: now.0, ..entry }));
        };
        let digest = |entry: &DiaryEntry| {
            let mut hasher = DefaultHasher::new();
            let at = if entry.subject.starts_with(MOVE_PREFIX) { 0 } else { entry.at };
            (entry.kind, &entry.subject, at, &entry.text).hash(&mut hasher);
            hasher.finish()
        };
        self.written.insert(id, (removal, facts.iter().map(digest).collect()));
        news.extend(facts.into_iter().filter(|entry| !known.contains(&digest(entry))));
    }
}

fn about(service: &Service, kind: DiaryKind) -> DiaryEntry {
    DiaryEntry {
        kind: kind.into(),
        subject: service.id.to_string(),
        stack: stack_of(&service.spec.labels).unwrap_or_default().to_owned(),
        service: service.spec.name.to_string(),
        service_id: service.id.to_string(),
        ..Default::default()
    }
}

fn of_service(state: &State, service: &Service) -> Vec<DiaryEntry> {
    let mut facts = Vec::new();
    let past = service.history.past.iter().map(|it| (it.spec_version, &it.spec, it.created_at));
    let newest = (service.spec_version, &service.spec, service.history.changed_at);
    let mut previous = None;
    for (spec_version, spec, at) in past.chain([newest]) {
        let replaces = previous.is_some_and(|(version, task)| version + 1 == spec_version && task != &spec.task);
        let at = if spec_version <= 1 { Some(service.meta.created_at) } else { at.filter(|_| replaces) };
        previous = Some((spec_version, &spec.task));
        if let Some(at) = at {
            let image = spec.task.container.image.split('@').next().unwrap_or_default();
            let text = format!("version {spec_version} with the image {}", shorten(image, REASON_BYTES_MAX));
            facts.push(DiaryEntry { at: at.0, spec_version, text, ..about(service, DiaryKind::Version) });
        }
    }
    for task in state.tasks_of(service.id) {
        let of_task = |kind, at: Moment| DiaryEntry {
            subject: task.id.to_string(),
            at: at.0,
            spec_version: task.spec_version,
            ..about(service, kind)
        };
        if let Some(node) = task.node.and_then(|id| state.node(id)).filter(|_| !service.spec.routes.is_empty()) {
            let node = node.description.hostname.clone();
            facts.push(DiaryEntry { node, ..of_task(DiaryKind::RoutedTask, task.meta.created_at) });
        }
        if matches!(task.status.state, TaskState::Failed | TaskState::Rejected) {
            let slot = if let Slot::Replica(number) = task.slot { format!(".{number}") } else { String::new() };
            let reason = shorten(task.status.error.trim_start_matches("task: "), REASON_BYTES_MAX);
            facts.push(DiaryEntry {
                node: task
                    .node
                    .and_then(|id| state.node(id))
                    .map(|it| it.description.hostname.clone())
                    .unwrap_or_default(),
                text: format!("{}{slot} failed: {reason}", service.spec.name),
                ..of_task(DiaryKind::Failure, task.status.applied_at)
            });
        }
    }
    facts
}

fn of_stack(stack: &Object, now: Moment) -> Vec<DiaryEntry> {
    let ObjectContent::Stack(content) = &stack.spec.content else { return Vec::new() };
    let entry = |revision: &pb::StackRevision| DiaryEntry {
        kind: DiaryKind::Revision.into(),
        subject: format!("{}/{}", stack.spec.name, revision.number),
        at: revision.created_at,
        stack: stack.spec.name.to_string(),
        revision: revision.number,
        text: revision_text(revision),
        finished_at: if revision.state() == StackState::Deploying { 0 } else { now.0 },
        ..Default::default()
    };
    content.revisions.iter().map(entry).collect()
}

fn revision_text(revision: &pb::StackRevision) -> String {
    let part =
        |word: &str, text: &str| (!text.is_empty()).then(|| format!("{word}{}", shorten(text, REASON_BYTES_MAX)));
    let origin = match revision.origin() {
        StackOrigin::Deploy => None,
        StackOrigin::Rollback => Some(format!("back to revision {}", revision.restores)),
        StackOrigin::Found => Some("changes outside a deploy".to_owned()),
    };
    let outcome = match revision.shown_state() {
        StackState::Completed => None,
        StackState::Deploying => Some("unfinished".to_owned()),
        StackState::Replaced => Some("replaced before its end".to_owned()),
        StackState::Failed => Some(format!("failed{}", part(": ", revision.message()).unwrap_or_default())),
        StackState::RolledBack => Some(format!("rolled back{}", part(": ", revision.message()).unwrap_or_default())),
    };
    let parts = [
        origin,
        part("", &revision.note),
        part("", &revision.summary),
        part("commit ", &revision.commit),
        part("by ", &revision.author),
        outcome,
    ];
    Vec::from_iter(parts.into_iter().flatten()).join("; ")
}

fn of_node(node: &Node) -> Option<DiaryEntry> {
    let name = &node.description.hostname;
    matches!(node.status.state, NodeState::Down | NodeState::Ready).then(|| DiaryEntry {
        kind: DiaryKind::Outage.into(),
        subject: node.id.to_string(),
        at: node.status.since.0,
        node: name.clone(),
        text: format!("node {name} is down"),
        is_end: node.status.state == NodeState::Ready,
        ..Default::default()
    })
}

fn of_drain(node: &Node) -> Option<DiaryEntry> {
    let name = &node.description.hostname;
    node.status.drained_since.map(|since| DiaryEntry {
        kind: DiaryKind::Outage.into(),
        subject: format!("{DRAIN_PREFIX}{}", node.id),
        at: since.0,
        node: name.clone(),
        text: format!("node {name} was drained"),
        ..Default::default()
    })
}

/// Returns the beginning of a move, and its end. All stacks see the events of nodes, so the text names no volume.
fn of_move(state: &State, it: &VolumeMove) -> Vec<DiaryEntry> {
    let name = |id| state.node(id).map_or_else(|| format!("{id}"), |node| node.description.hostname.clone());
    let (source, target) = (name(it.source), name(it.target));
    let volumes = if it.volumes.len() == 1 { "a volume".to_owned() } else { format!("{} volumes", it.volumes.len()) };
    let verb = match it.phase {
        MovePhase::Committed if it.error.is_empty() => "has moved",
        MovePhase::Committed | MovePhase::Failed => "has failed to move",
        _ => "is moving",
    };
    let mut entries = vec![DiaryEntry {
        kind: DiaryKind::Outage.into(),
        subject: format!("{MOVE_PREFIX}{}", it.id),
        at: it.updated_at.0,
        node: source.clone(),
        text: format!("node {source} {verb} {volumes} to node {target}"),
        ..Default::default()
    }];
    if it.has_ended() {
        entries.push(DiaryEntry { text: String::new(), is_end: true, ..entries[0].clone() });
    }
    entries
}

/// Returns the entry for a problem, without its time. The second part of its id names its stack, service, volume or node.
#[must_use]
pub fn problem_entry(state: &State, problem: &pb::SwarmProblem) -> DiaryEntry {
    let mut parts = problem.id.split('/');
    let (kind, name) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let service = match kind {
        "route" | "certificate" => {
            let mut owners =
                state.routes().filter(|(_, route)| route.hosts().any(|host| name.split('%').next() == Some(host)));
            // Routes of several stacks can share a host.
            let first = owners.next().map(|(service, _)| service);
            first.filter(|first| owners.all(|(it, _)| stack_of(&it.spec.labels) == stack_of(&first.spec.labels)))
        }
        "service" | "files" | "memory" => state.service_by_name(name).map(AsRef::as_ref),
        _ => None,
    };
    let mut entry = service.map(|service| about(service, DiaryKind::Problem)).unwrap_or_default();
    match kind {
        "deploy" | "commit" | "stale" | "follow" | "paused" | "release" | "unprotected" | "recovery" | "recovered"
        | "unrecovered" => name.clone_into(&mut entry.stack),
        "snapshot" | "check" | "expiry" | "prune" | "pause" | "inside" | "copy" | "standby" => {
            entry.stack = state.volume_backup(name).map(|volume| volume.stack.clone()).unwrap_or_default();
        }
        _ => {}
    }
    if let Some(node) = name.parse().ok().and_then(|id| state.node(id)).filter(|_| kind == "node") {
        entry.node.clone_from(&node.description.hostname);
    }
    let reason = if problem.reason.is_empty() {
        String::new()
    } else {
        format!(": {}", shorten(&problem.reason, REASON_BYTES_MAX))
    };
    DiaryEntry {
        kind: DiaryKind::Problem.into(),
        subject: problem.id.clone(),
        text: format!("{}{reason}", problem.title),
        ..entry
    }
}
