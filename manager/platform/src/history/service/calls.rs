//! The calls of the service `History`.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use skep_proto::model::Node;
use skep_proto::model::history::{MINUTE_MS, MS_NS, TAIL_MAX, time_text};
use skep_proto::pb::history_server::History;
use skep_proto::pb::{self, DiaryKind, HistoryTopic};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::lines::LineMerge;
use super::nodes::AnswerNotes;
use crate::guard::UserCall;
use crate::history::HistoryError;
use crate::history::selection::HistoryPlan;
use crate::history::timeline::MergedDiary;
use skep_manager_state::caller::Caller;
use skep_manager_state::limits::LOG_READERS_MAX;
use skep_manager_state::net::NodeLinks;
use skep_manager_state::store::StoreView;
use skep_manager_state::sys;

/// Further calls are refused. One token may have half of them.
const CALLS_MAX: usize = 128;

/// Number of requests or events in one page.
const ITEMS_PER_PAGE: usize = 500;

type Pages = BoxStream<'static, Result<pb::HistoryPage, Status>>;
type Query = Request<pb::HistoryQuery>;

/// Answers questions about the past.
#[derive(Clone, Debug)]
pub struct HistoryService {
    pub(super) store: StoreView,
    pub(super) links: NodeLinks,
    pub(super) stop: CancellationToken,
    permits: Arc<Semaphore>,
    pub(super) log_permits: Arc<Semaphore>,
}

/// Returns a page with the warnings, and then the other pages.
fn reply(notes: AnswerNotes, pages: impl Iterator<Item = pb::HistoryPage>) -> Response<Pages> {
    Response::new(stream::iter(Vec::from_iter([notes.page].into_iter().chain(pages).map(Ok))).boxed())
}

impl HistoryService {
    /// Creates the service. Its streams end with `stop`.
    pub fn new(store: StoreView, links: NodeLinks, stop: CancellationToken) -> Self {
        let [permits, log_permits] = [CALLS_MAX, LOG_READERS_MAX].map(|count| Arc::new(Semaphore::new(count)));
        Self { store, links, stop, permits, log_permits }
    }

    fn plan(&self, request: &Query, topic: HistoryTopic) -> Result<(HistoryPlan, OwnedSemaphorePermit), Status> {
        let state = self.store.read();
        Caller::of(request.extensions()).require_manager(&state)?;
        let plan = HistoryPlan::new(&state, request.get_ref(), (topic, UserCall::of(request).stacks()), sys::now())?;
        Ok((plan, Arc::clone(&self.permits).try_acquire_owned().map_err(|_| HistoryError::Busy)?))
    }

    /// Reads these kinds of entries from the diaries of all managers.
    async fn diary(&self, plan: &HistoryPlan, kinds: &[DiaryKind], notes: &mut AnswerNotes) -> MergedDiary {
        let kinds = kinds.iter().map(|kind| (*kind).into()).collect();
        let question = pb::HistoryQuestion { topic: HistoryTopic::Diary.into(), kinds, ..plan.question.clone() };
        let mut entries = Vec::new();
        self.collect(&question, |node| node.manager.is_some(), notes, |_, answer| entries.extend(answer.entries)).await;
        MergedDiary::new(entries)
    }

    /// Returns the samples of each service, with those of all nodes added.
    async fn samples(
        &self,
        plan: &HistoryPlan,
        question: &pb::HistoryQuestion,
        notes: &mut AnswerNotes,
    ) -> Vec<pb::SampleSeries> {
        let mut sums = BTreeMap::<(String, String), BTreeMap<u64, pb::SamplePoint>>::new();
        let add = |_: &str, answer: pb::HistoryAnswer| {
            for series in answer.page.unwrap_or_default().samples {
                if question.selects(&series.stack, |it| it.has_service(&series.stack, &series.service)) {
                    let points = sums.entry((series.stack, series.service)).or_default();
                    series.points.iter().for_each(|point| points.entry(point.at).or_default().add_beside(point));
                }
            }
        };
        self.collect(question, |node| plan.asks(node), notes, add).await;
        let series = |((stack, service), points): (_, BTreeMap<_, _>)| pb::SampleSeries {
            stack,
            service,
            step_ms: question.step_ms,
            points: points.into_values().collect(),
        };
        sums.into_iter().map(series).collect()
    }

    /// Returns the minutes that can be bad. Such a minute is bad on at least one node, so the others stay there.
    async fn doubtful_minutes(&self, plan: &HistoryPlan, notes: &mut AnswerNotes) -> Vec<pb::SampleSeries> {
        let topic = HistoryTopic::Samples.into();
        let mut question =
            pb::HistoryQuestion { topic, step_ms: MINUTE_MS, only_bad_minutes: true, ..plan.question.clone() };
        let bad = self.samples(plan, &question, notes).await;
        let minutes =
            bad.iter().flat_map(|series| &series.points).filter_map(|point| u32::try_from(point.at / MINUTE_MS).ok());
        question.minutes = minutes.collect::<std::collections::BTreeSet<_>>().into_iter().collect();
        question.only_bad_minutes = false;
        question.selectors = Vec::from_iter(bad.iter().map(|series| pb::HistorySelector {
            stack: series.stack.clone(),
            service: series.service.clone(),
            ..Default::default()
        }));
        // The positions of these selectors mean nothing to the plan.
        let mut own = AnswerNotes::default();
        let all = if bad.is_empty() { bad } else { self.samples(plan, &question, &mut own).await };
        own.page.warnings.into_iter().for_each(|text| notes.warn(text));
        all
    }
}

impl HistoryPlan {
    fn asks(&self, node: &Node) -> bool {
        self.node.is_none_or(|wanted| wanted == node.id)
    }
}

#[tonic::async_trait]
impl History for HistoryService {
    type ListPastLinesStream = Pages;
    type ListFailedRequestsStream = Pages;
    type ListSamplesStream = Pages;
    type ListTimelineStream = Pages;

    async fn list_past_lines(&self, request: Query) -> Result<Response<Pages>, Status> {
        let (mut plan, permit) = self.plan(&request, HistoryTopic::Lines)?;
        let query = request.into_inner();
        if query.revision != 0 {
            let diary =
                self.diary(&plan, &[DiaryKind::Revision, DiaryKind::Version], &mut AnswerNotes::default()).await;
            let of_service = plan
                .question
                .selectors
                .iter()
                .find_map(|it| diary.stack_of(&it.service).filter(|_| !it.service.is_empty()));
            let stack =
                Some(query.stack.as_str()).filter(|it| !it.is_empty()).or(of_service).filter(|it| !it.is_empty());
            let stack =
                stack.ok_or_else(|| HistoryError::Invalid("only a stack and its services have revisions".into()))?;
            let tasks = diary.tasks_of_revision(stack, query.revision, query.until);
            plan.question.revision =
                Some(tasks.ok_or_else(|| HistoryError::Revision { stack: stack.into(), number: query.revision })?);
        }
        let answers = self.ask(&plan.question, |node| plan.asks(node));
        let merge = LineMerge::open(plan, answers).await;
        let pages = stream::try_unfold((merge, permit), |(mut merge, permit)| async move {
            Ok::<_, Status>(merge.next_page().await?.map(|page| (page, (merge, permit))))
        });
        Ok(Response::new(pages.boxed()))
    }

    async fn list_failed_requests(&self, request: Query) -> Result<Response<Pages>, Status> {
        let (mut plan, _permit) = self.plan(&request, HistoryTopic::Requests)?;
        let (query, tail) = (request.get_ref(), request.get_ref().tail);
        if !query.has_valid_status() {
            let why = format!("{:?} is no status; write one such as 502, 5xx or 500,503", query.status);
            return Err(HistoryError::Invalid(why).into());
        }
        // A request enters at any node, and belongs to that of its task.
        let only = plan.node.and_then(|id| Some(self.store.read().node(id)?.description.hostname.clone()));
        let wanted = if tail == 0 || only.is_some() { TAIL_MAX } else { tail } as usize;
        plan.question.query.iter_mut().filter(|_| only.is_some()).for_each(|query| query.tail = TAIL_MAX);
        let mut notes = AnswerNotes::default();
        if query.selects_answered_requests() {
            notes.warn("a request with a status below 500 is stored only if it was slow".to_owned());
        }
        // By time, and by the order of arrival.
        let mut found = BTreeMap::new();
        let mut count = 0;
        let add = |node: &str, answer: pb::HistoryAnswer| {
            for mut request in answer.page.unwrap_or_default().requests {
                let Some(record) = request.record.as_mut().filter(|_| plan.question.permits(&request.stack)) else {
                    continue;
                };
                node.clone_into(&mut record.node);
                count += 1;
                found.insert((record.time_ns, count), request);
                if found.len() > wanted {
                    found.pop_first();
                }
            }
        };
        self.collect(&plan.question, |_| true, &mut notes, add).await;
        if let Some(((first_ns, _), _)) = found
            .first_key_value()
            .filter(|_| if only.is_some() { count >= wanted } else { tail == 0 && count > wanted })
        {
            let end = time_text(first_ns / MS_NS + 1_000);
            notes.warn(format!("only the newest {wanted} requests are shown; `--until {end}` shows earlier ones"));
        }
        let mut found: Vec<pb::FailedRequest> = found.into_values().collect();
        plan.mark_known(|_, selector| {
            found.iter().any(|it| it.record.iter().any(|record| selector.has_request(&it.stack, record)))
        });
        notes.check(&mut plan)?;
        if !found.is_empty() {
            let kinds = [DiaryKind::Revision, DiaryKind::Version, DiaryKind::RoutedTask];
            let diary = self.diary(&plan, &kinds, &mut AnswerNotes::default()).await;
            for request in &mut found {
                let task = request.record.as_ref().map_or("", |record| &record.task);
                (request.revision, request.task_node) =
                    (diary.revision_of_task(task), diary.node_of_task(task).to_owned());
            }
        }
        if let Some(name) = only {
            let has_entered =
                |it: &pb::FailedRequest| it.task_node.is_empty() && it.record.iter().any(|it| it.node == name);
            found.retain(|it| it.task_node == name || has_entered(it));
            found.drain(..found.len().saturating_sub(if tail == 0 { wanted } else { tail as usize }));
        }
        Ok(reply(
            notes,
            found.chunks(ITEMS_PER_PAGE).map(|part| pb::HistoryPage { requests: part.to_vec(), ..Default::default() }),
        ))
    }

    async fn list_samples(&self, request: Query) -> Result<Response<Pages>, Status> {
        let (mut plan, _permit) = self.plan(&request, HistoryTopic::Samples)?;
        let mut notes = AnswerNotes::default();
        let all = self.samples(&plan, &plan.question, &mut notes).await;
        notes.check(&mut plan)?;
        Ok(reply(notes, all.into_iter().map(|series| pb::HistoryPage { samples: vec![series], ..Default::default() })))
    }

    async fn list_timeline(&self, request: Query) -> Result<Response<Pages>, Status> {
        use DiaryKind::{Failure, OpenProblems, Outage, Problem, Removal, Revision, Version};
        let (mut plan, _permit) = self.plan(&request, HistoryTopic::Diary)?;
        let mut notes = AnswerNotes::default();
        let diary =
            self.diary(&plan, &[Revision, Version, Removal, Failure, Outage, Problem, OpenProblems], &mut notes).await;
        let minutes = self.doubtful_minutes(&plan, &mut notes).await;
        plan.mark_known(|_, selector| diary.knows(selector));
        notes.check(&mut plan)?;
        let services = plan.question.selectors.iter().filter(|selector| !selector.service.is_empty());
        let stacks: Vec<&str> =
            services.filter_map(|it| diary.stack_of(&it.service)).filter(|it| !it.is_empty()).collect();
        let node = plan.node.and_then(|id| Some(self.store.read().node(id)?.description.hostname.clone()));
        let mut events = diary.events();
        events.extend(minutes.iter().flat_map(MergedDiary::bad_minutes));
        events.retain(|event| plan.shows(event, &stacks, node.as_deref()));
        // The cause of a bad minute can lie within that minute.
        events.sort_by_key(|event| {
            event.at.saturating_add(if event.kind() == pb::TimelineKind::Requests { MINUTE_MS - 1 } else { 0 })
        });
        Ok(reply(
            notes,
            events.chunks(ITEMS_PER_PAGE).map(|part| pb::HistoryPage { events: part.to_vec(), ..Default::default() }),
        ))
    }

    async fn purge_history(&self, request: Query) -> Result<Response<pb::PurgedHistory>, Status> {
        let (mut plan, _permit) = self.plan(&request, HistoryTopic::Purge)?;
        let (call, query) = (UserCall::of(&request), request.into_inner());
        let object = match query.refs.is_empty() {
            true => format!("stack {}", query.stack),
            false => format!("service {}", query.refs.join(", ")),
        };
        call.record_order(pb::AuditRecord { object, stack: query.stack, ..Default::default() }).await?;
        let mut notes = AnswerNotes::default();
        let mut bytes = 0_u64;
        self.collect(
            &plan.question,
            |_| true,
            &mut notes,
            |_, answer| bytes = bytes.saturating_add(answer.purged_bytes),
        )
        .await;
        if !notes.absences.is_empty() {
            return Err(HistoryError::Unpurged(notes.absences[..notes.absences.len().min(10)].join(", ")).into());
        }
        notes.check(&mut plan)?;
        Ok(Response::new(pb::PurgedHistory { bytes }))
    }
}
