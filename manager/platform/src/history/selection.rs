//! Turns the query of a user into a question for the nodes.

use skep_proto::model::stack::stack_of;
use std::ops::Range;

use skep_proto::model::history::{CONTEXT_MAX, DAY_MS, MINUTE_MS, TAIL_MAX};
use skep_proto::model::id::{ID_PREFIX_MIN, ID_TEXT_LEN};
use skep_proto::model::route::plain_host;
use skep_proto::model::{Moment, NodeId, ObjectKind, Service, Task};
use skep_proto::pb::{self, HistorySelector, HistoryTopic};

use skep_manager_state::caller::CallerStacks;
use skep_manager_state::store::State;
use skep_manager_swarm::requests::lookup::{self, LookupError};

/// A larger query is refused.
const REFS_MAX: usize = 1_000;
const TEXT_BYTES_MAX: usize = 4 << 10;

/// A series has at most so many points.
const POINTS_MAX: u64 = 500;

/// The reason why a question about the past has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    #[error("read the history: {0}")]
    Invalid(String),
    #[error(
        "use the pattern {pattern:?}: {reason}; it is a regular expression, so put a backslash before ( [ * + ? and ."
    )]
    Pattern { pattern: String, reason: String },
    #[error(transparent)]
    Node(#[from] LookupError),
    #[error("find {0:?}: nothing in the swarm or in its history has this name")]
    Unknown(String),
    #[error(
        "find revision {number} of stack {stack}: no manager remembers it; `skep timeline {stack} --since 30d` lists the revisions"
    )]
    Revision { stack: String, number: u64 },
    #[error("read logs or the history: too many users do so at the moment; try again later")]
    Busy,
    #[error(
        "erase all of the history: {0}; the other nodes have erased theirs, so repeat the command when all nodes answer"
    )]
    Unpurged(String),
}

/// A name that the user has given.
#[derive(Debug)]
pub(super) struct NamedRef {
    word: String,
    /// The positions of its selectors in the question.
    selectors: Range<usize>,
    /// Whether the swarm or a history has it.
    is_known: bool,
}

/// A query whose names are resolved.
#[derive(Debug)]
pub(super) struct HistoryPlan {
    pub question: pb::HistoryQuestion,
    pub node: Option<NodeId>,
    refs: Vec<NamedRef>,
}

fn check(query: &pb::HistoryQuery, topic: HistoryTopic) -> Result<(), HistoryError> {
    let texts = query.refs.iter().chain([&query.stack, &query.pattern]);
    let bare = pb::HistoryQuery { stack: query.stack.clone(), refs: query.refs.clone(), ..Default::default() };
    let fault = if query.refs.len() > REFS_MAX || texts.into_iter().any(|text| text.len() > TEXT_BYTES_MAX) {
        format!("give at most {REFS_MAX} names, and at most {TEXT_BYTES_MAX} bytes in a name or pattern")
    } else if query.refs.iter().any(String::is_empty) {
        "a name is empty".to_owned()
    } else if query.until != 0 && query.until < query.since {
        "the range ends before it begins; swap `since` and `until`".to_owned()
    } else if query.tail > TAIL_MAX || query.before.max(query.after) > CONTEXT_MAX {
        format!("ask for a tail of at most {TAIL_MAX}, and for at most {CONTEXT_MAX} lines of context")
    } else if topic == HistoryTopic::Purge && (*query != bare || bare == pb::HistoryQuery::default()) {
        "a purge needs a stack or services, and takes no other condition".to_owned()
    } else {
        return Ok(());
    };
    Err(HistoryError::Invalid(fault))
}

/// Returns the meanings of a word, and whether the swarm has one of them now.
fn meanings(
    state: &State,
    word: &str,
    stack: &str,
    topic: HistoryTopic,
    stacks: &CallerStacks,
) -> (Vec<HistorySelector>, bool) {
    let service =
        |name: &str| HistorySelector { stack: stack.to_owned(), service: name.to_owned(), ..Default::default() };
    let mut all = vec![service(word)];
    all.extend((!stack.is_empty()).then(|| service(&format!("{stack}_{word}"))));
    if !matches!(topic, HistoryTopic::Lines | HistoryTopic::Purge) && stack.is_empty() {
        all.push(HistorySelector { stack: word.to_owned(), ..Default::default() });
    }
    let mut exists = all.iter().any(|selector| exists(state, selector, stacks));
    if topic == HistoryTopic::Requests {
        let (host, path) = word.split_at(word.find('/').unwrap_or(word.len()));
        let host = plain_host(host);
        let path = path.trim_end_matches('/').to_owned();
        // A node names the gaps only of services that a selector names.
        let routes = state.routes().filter(|(owner, _)| stacks.cover(stack_of(&owner.spec.labels)));
        for (owner, _) in routes.filter(|(_, route)| route.hosts().any(|own| own == host)) {
            all.push(HistorySelector { host: host.clone(), path: path.clone(), ..service(owner.spec.name.as_str()) });
            exists = true;
        }
        all.extend((!host.is_empty()).then(|| HistorySelector { host, path, ..service("") }));
    }
    if exists || !stack.is_empty() {
        return (all, exists);
    }
    // A purge takes only names, because a name of the past can be the beginning of an id.
    let sees = |service: &Service| stacks.cover(stack_of(&service.spec.labels));
    if let Some(found) = lookup::service_among(state, word, sees).ok().filter(|_| topic != HistoryTopic::Purge) {
        return (vec![service(found.spec.name.as_str())], true);
    }
    if topic == HistoryTopic::Lines {
        let task = |id: &str| HistorySelector { task_prefix: id.to_owned(), ..Default::default() };
        let sees_task = |task: &Task| state.service(task.service).map_or(stacks.cover(None), |it| sees(it));
        let found = lookup::task_among(state, word, sees_task).ok();
        exists = found.is_some();
        match word.rsplit_once('.').map(|(name, end)| (name, end, end.parse())) {
            Some((name, _, Ok(slot @ 1..))) => all.push(HistorySelector { slot, ..service(name) }),
            end => {
                let id =
                    found.map_or_else(|| end.map_or(word, |(_, end, _)| end).to_owned(), |task| task.id.to_string());
                all.extend((ID_PREFIX_MIN..=ID_TEXT_LEN).contains(&id.len()).then(|| task(&id)));
            }
        }
    }
    (all, exists)
}

fn exists(state: &State, selector: &HistorySelector, stacks: &CallerStacks) -> bool {
    let HistorySelector { stack, service, .. } = selector;
    if service.is_empty() {
        let has_services = state.services_of_stack(stack).next().is_some();
        return stacks.cover(Some(stack)) && (has_services || state.object_by_name(ObjectKind::Stack, stack).is_some());
    }
    let own = state.service_by_name(service).map(|it| stack_of(&it.spec.labels)).filter(|own| stacks.cover(*own));
    own.is_some_and(|own| selector.has_service(own.unwrap_or_default(), service))
}

impl HistoryPlan {
    /// Plans a query of a caller who is limited to `stacks`, unless there are none.
    pub(super) fn new(
        state: &State,
        query: &pb::HistoryQuery,
        (topic, stacks): (HistoryTopic, &[String]),
        now: Moment,
    ) -> Result<Self, HistoryError> {
        check(query, topic)?;
        let mut question = pb::HistoryQuestion { topic: topic.into(), stacks: stacks.to_vec(), ..Default::default() };
        let mut refs = Vec::new();
        let mut add = |word: &str, (selectors, is_known): (Vec<HistorySelector>, bool)| {
            let start = question.selectors.len();
            question.selectors.extend(selectors);
            refs.push(NamedRef { word: word.to_owned(), selectors: start..question.selectors.len(), is_known });
        };
        // The name of another stack gets the same answer as an unknown one.
        let visible = CallerStacks(stacks.to_vec());
        for word in &query.refs {
            add(word, meanings(state, word, &query.stack, topic, &visible));
        }
        if query.refs.is_empty() && !query.stack.is_empty() {
            let whole = HistorySelector { stack: query.stack.clone(), ..Default::default() };
            add(&query.stack, (vec![whole.clone()], exists(state, &whole, &visible)));
        }
        let mut own = pb::HistoryQuery {
            stack: String::new(),
            refs: Vec::new(),
            node: String::new(),
            revision: 0,
            ..query.clone()
        };
        if matches!(topic, HistoryTopic::Samples | HistoryTopic::Diary) {
            // The clock of a node may be ahead.
            own.until = if query.until == 0 { now.0.max(query.since).saturating_add(MINUTE_MS) } else { query.until };
            own.since = if query.since == 0 { own.until.saturating_sub(DAY_MS) } else { query.since };
            question.step_ms = (own.until - own.since).div_ceil((POINTS_MAX - 2) * MINUTE_MS).max(1) * MINUTE_MS;
        }
        let node =
            Some(&query.node).filter(|word| !word.is_empty()).map(|word| lookup::node(state, word)).transpose()?;
        question.with_machine =
            topic == HistoryTopic::Samples && node.is_some() && stacks.is_empty() && refs.is_empty();
        question.query = Some(own);
        Ok(Self { question, node: node.map(|node| node.id), refs })
    }

    /// Plans a question that has no names of a user.
    pub(super) fn of(question: pb::HistoryQuestion) -> Self {
        Self { question, node: None, refs: Vec::new() }
    }

    /// Records that a history has something for the selectors that meet a condition.
    pub(super) fn mark_known(&mut self, is_found: impl Fn(usize, &HistorySelector) -> bool) {
        for named in &mut self.refs {
            named.is_known |= named.selectors.clone().any(|place| is_found(place, &self.question.selectors[place]));
        }
    }

    /// Fails if neither the swarm nor a history has one of the names.
    pub(super) fn require_known(&self) -> Result<(), HistoryError> {
        let unknown = self.refs.iter().find(|named| !named.is_known);
        unknown.map_or(Ok(()), |named| Err(HistoryError::Unknown(named.word.clone())))
    }

    /// Returns the range of a plan for samples or for the diary.
    pub(super) fn range(&self) -> (u64, u64) {
        self.question.query.as_ref().map_or((0, 0), |query| (query.since, query.until))
    }

    /// Returns whether a timeline shows an event. `stacks` are those of the selected services, whose releases
    /// concern them. The trouble of a node concerns all services.
    pub(super) fn shows(&self, event: &pb::TimelineEvent, stacks: &[&str], node: Option<&str>) -> bool {
        let (since, until) = self.range();
        let end = if event.is_open { u64::MAX } else { event.at.max(event.until) };
        let is_selected = if event.kind() == pb::TimelineKind::Node {
            true
        } else if event.stack.is_empty() && event.service.is_empty() && !event.node.is_empty() {
            self.question.stacks.is_empty()
        } else {
            let is_above = event.service.is_empty() && stacks.iter().any(|it| it.eq_ignore_ascii_case(&event.stack));
            let is_named = self.question.selects(&event.stack, |it| it.has_service(&event.stack, &event.service));
            is_named || (is_above && self.question.permits(&event.stack))
        };
        is_selected
            && event.at <= until
            && end >= since
            && node.is_none_or(|node| event.node.is_empty() || event.node == node)
    }
}
