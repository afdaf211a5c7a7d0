//! The problems of services, jobs and deploys.

use futures_util::future::join_all;
use skep_proto::model::settings::ServiceSettings;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::pb::{self, RunState, StackState, SymptomKind, TaskState};

use super::{Finding, Offer};
use crate::summary::{ServiceSummary, TaskSummary, id_text};
use crate::view::ClusterView;
use crate::words::{Tone, now_ms, quote, url};

/// Number of the newest failed tasks that are searched for the cause of a failed deploy.
const FAILURES_MAX: u32 = 200;

/// A deploy that was rolled back stays a problem for this time, or until the next deploy.
const ROLLBACK_SHOWN_MS: u64 = 3_600_000;

/// A run of this age blocks its schedule from the first skip on.
const BLOCKED_MS_MAX: u64 = 3_600_000;

/// Returns the problem of a stack whose last deploy has failed, or was rolled back recently.
pub async fn of_stack(view: &ClusterView<'_>, name: &str, revisions: &[pb::StackRevision]) -> Option<Finding> {
    let (revision, what) = match revisions {
        [.., last] if last.state() == StackState::Failed => (last, "failed"),
        [.., undone, last]
            if undone.state() == StackState::RolledBack && now_ms() < last.created_at + ROLLBACK_SHOWN_MS =>
        {
            (undone, "was rolled back")
        }
        _ => return None,
    };
    let id = format!("deploy/{name}/{}", revision.number);
    let problem =
        Finding::new(id, Tone::Warning, format!("The deploy of {name} {what}"), url("stacks", name) + "/history");
    let service_labels = vec![format!("{NAMESPACE_LABEL}={name}")];
    let request = pb::ListTasksRequest { service_labels, only_failed: true, limit: FAILURES_MAX, ..Default::default() };
    let failed = view.tasks(request).await.unwrap_or_default();
    let is_named = |task: &TaskSummary| revision.message().split(' ').any(|word| word == task.entry.service_name);
    let logs = last_logs(failed.iter().find(|task| task.changed_at() >= revision.created_at && is_named(task)));
    Some(
        Finding { offers: Vec::from_iter(logs), ..problem }
            .because(revision.message(), "remove the cause, and run `skep stack deploy` again"),
    )
}

fn last_logs(cause: Option<&TaskSummary>) -> Option<Offer> {
    let failed = cause.filter(|task| matches!(task.status.state(), TaskState::Failed | TaskState::Complete));
    failed.map(|task| Offer::LastLogs { url: task.url() })
}

/// Returns the problems of these services.
pub async fn of_services(view: &ClusterView<'_>, services: &[ServiceSummary], explained_max: usize) -> Vec<Finding> {
    let (mut explained, mut others) = (Vec::new(), Vec::new());
    for service in services {
        match symptom(service) {
            Some(problem) if explained.len() < explained_max => explained.push(explain(view, service, problem)),
            Some(problem) if problem.tone.is_problem() => {
                let advice = format!("see `skep service ps {}`", quote(&service.spec.name));
                others.push(problem.because("", &advice).passing(true));
            }
            _ => {}
        }
    }
    others.extend(services.iter().filter_map(of_left_files));
    others.extend(services.iter().filter_map(of_old_files));
    others.extend(services.iter().filter_map(of_kept_image));
    others.extend(services.iter().filter_map(of_memory_kills));
    others.extend(services.iter().filter_map(of_blocked_schedule));
    join_all(explained).await.into_iter().flatten().chain(others).collect()
}

fn of_memory_kills(service: &ServiceSummary) -> Option<Finding> {
    let (name, kills) = (&service.spec.name, service.symptom(SymptomKind::MemoryKills)?);
    let count = if kills.count == 1 { "a process".to_owned() } else { format!("{} processes", kills.count) };
    let reason = format!("the kernel has killed {count} in its running tasks");
    let title = format!("Processes of {name} are killed for lack of memory");
    let problem = Finding::new(format!("memory/{name}"), Tone::Warning, title, url("services", name));
    Some(problem.because(&reason, "raise its memory limit, or mend the leak").with_undo(&kills.undo))
}

/// Returns a problem if a run has made its schedule skip twice, or after an hour. A job that usually takes so long is well.
fn of_blocked_schedule(service: &ServiceSummary) -> Option<Finding> {
    let (name, job, run) = (&service.spec.name, service.job.as_ref()?, service.blocking_run()?);
    let completed = job.runs.iter().filter(|it| it.state() == RunState::Complete);
    let usual = completed.map(|it| it.ended_at.saturating_sub(it.started_at)).max().unwrap_or(0);
    let allowed = (job.next_run_at.saturating_sub(job.last_skip_at) * 3 / 2).min(BLOCKED_MS_MAX).max(2 * usual);
    (job.last_skip_at > run.started_at + allowed).then(|| {
        let title = format!("The schedule of {name} is blocked");
        let reason = format!("run {} has not ended, so the later ones are skipped", run.iteration);
        let name_word = quote(name);
        let advice = format!(
            "see `skep service logs {name_word}`; `skep service update --concurrency-policy replace {name_word}` lets the next run stop it"
        );
        Finding::new(format!("schedule/{name}"), Tone::Warning, title, url("services", name)).because(&reason, &advice)
    })
}

fn of_left_files(service: &ServiceSummary) -> Option<Finding> {
    let name = &service.spec.name;
    let (reason, advice) = service.left_files.first()?.rsplit_once("; ")?;
    let reason = &match service.left_files.len() - 1 {
        0 => reason.to_owned(),
        more => format!("{reason} (and {more} more)"),
    };
    let title = format!("{name} runs without files that it has written");
    Some(Finding::new(format!("files/{name}"), Tone::Warning, title, url("services", name)).because(reason, advice))
}

fn of_old_files(service: &ServiceSummary) -> Option<Finding> {
    let (name, (reason, advice)) = (&service.spec.name, service.old_files.first()?.rsplit_once("; ")?);
    let title = format!("{name} runs with old files");
    Some(Finding::new(format!("stale/{name}"), Tone::Warning, title, url("services", name)).because(reason, advice))
}

fn of_kept_image(service: &ServiceSummary) -> Option<Finding> {
    let (name, container) = (&service.spec.name, &service.container);
    let kept = ServiceSettings::of(&service.spec.labels).kept_image()?;
    [&container.image, &container.image_digest].iter().any(|it| it.ends_with(kept)).then(|| {
        let title = format!("{name} runs an older image than its tag has");
        let advice = format!(
            "take the new one with `skep service update --image {} {}`; with `pull_policy: always`, each deploy does",
            quote(service.image()),
            quote(name)
        );
        Finding::new(format!("image/{name}"), Tone::Warning, title, url("services", name)).because(
            "a deploy does not replace the image of a database, because no rollback undoes its changes",
            &advice,
        )
    })
}

fn symptom(service: &ServiceSummary) -> Option<Finding> {
    let is_unstable = service.symptom(SymptomKind::Crashes).is_some();
    let (name, ready, desired, tone) = (&service.spec.name, service.ready, service.desired, service.state().0);
    let is_global = matches!(service.spec.mode, Some(pb::service_spec::Mode::Global(_)));
    let (tone, title) = match service.last_run().map(pb::JobRun::state) {
        Some(RunState::Failed) => (tone, format!("Job {name} failed")),
        Some(RunState::Running) if has_failed_before(service) => {
            (Tone::Warning, format!("Job {name} failed, and runs again"))
        }
        Some(RunState::Running) => (tone, format!("Job {name} has completed {ready} of {desired} tasks")),
        Some(_) => return None,
        None if service.is_done || service.is_asleep => return None,
        None if service.is_paused() => (tone, format!("The update of {name} is paused")),
        None if ready < desired => (tone, format!("{name} runs {ready} of {desired} replicas")),
        None if is_unstable => (Tone::Warning, format!("Tasks of {name} have failed repeatedly")),
        None if is_global && desired == 0 && !service.warnings.is_empty() => {
            (Tone::Warning, format!("{name} runs on no node"))
        }
        None if service.is_updating() => (tone, format!("The update of {name} is not finished")),
        None => return None,
    };
    Some(Finding::new(format!("service/{name}"), tone, title, url("services", name)))
}

/// The failure of a job ends with a success, and not with the start of the next run.
fn has_failed_before(service: &ServiceSummary) -> bool {
    let mut states = service.job.iter().flat_map(|job| &job.runs).map(pb::JobRun::state);
    states.rfind(|state| matches!(state, RunState::Complete | RunState::Failed)) == Some(RunState::Failed)
}

/// Adds the reason and the advice. Returns `None` if the tasks show that nothing is wrong.
async fn explain(view: &ClusterView<'_>, service: &ServiceSummary, problem: Finding) -> Option<Finding> {
    let name = &service.spec.name;
    let request = pb::ListTasksRequest { services: vec![name.clone()], limit: 1, ..Default::default() };
    let reads = tokio::try_join!(
        view.tasks(pb::ListTasksRequest { only_live: true, limit: 10, ..request.clone() }),
        view.tasks(pb::ListTasksRequest { only_failed: true, only_current: true, ..request }),
        view.progress(name),
    );
    let Ok((live, failed, progress)) = reads else { return problem.tone.is_problem().then_some(problem) };

    let (lost, live): (Vec<_>, Vec<_>) = live.into_iter().partition(|task| task.entry.node_down);
    let waiting = match live.iter().find(|task| !task.runs() && !task.status.error.is_empty()) {
        Some(task) if service.is_updating() && waits_for_stop(view, task).await => None,
        waiting => waiting,
    };
    // An old failure does not explain why another task is still starting.
    let starting = live.iter().find(|task| !task.runs());
    let failed = failed.first().filter(|failed| {
        starting.is_none() || live.iter().any(|task| !task.runs() && task.task.slot == failed.task.slot)
    });
    let completed = completed_predecessor(view, starting.filter(|_| service.job.is_none())).await;
    let cause = waiting
        .or(completed.as_ref())
        .or(failed)
        .or(lost.first().filter(|_| starting.is_none() && service.ready < service.desired));
    let held = progress.slots.iter().map(|slot| &slot.error).find(|error| !error.is_empty());
    let mut problem = match (cause, held, starting) {
        (Some(task), ..) => Finding { tone: problem.tone.min(Tone::Warning), ..of_task(task, problem) },
        _ if service.is_paused() => problem.because(&service.update.message, ""),
        _ if !problem.tone.is_problem() || is_in_deploy(view, service).await => return None,
        (_, Some(reason), _) => problem.because(reason, ""),
        (.., Some(task)) => {
            let reason = format!("task {} is {}", task.name(), task.state().1.to_lowercase());
            problem.because(&reason, "a task counts after its image is pulled and its health check has passed")
        }
        _ => {
            let reason = service.last_run().map(|run| &run.message).or(service.warnings.first());
            problem.because(reason.map_or("", String::as_str), &format!("see `skep service ps {}`", quote(name)))
        }
    };
    let waits_for_data = progress.slots.iter().any(|slot| slot.data_wait.is_some());
    problem.may_pass = match cause {
        _ if service.is_paused() || waits_for_data || has_failed_before(service) => false,
        // In an update, a new task may wait for the place of an old one.
        Some(task) => service.is_updating() && task.status.state() < TaskState::Running,
        None => true,
    };
    if service.is_paused() {
        problem.advice = "roll back, or remove the cause and resume the update".to_owned();
    }
    problem = problem.with_undo(service.symptom(SymptomKind::Crashes).map_or("", |it| &it.undo));
    problem.offers.extend(last_logs(cause));
    if waits_for_data {
        problem.offers.extend(data_offers(view, name, &progress).await);
    }
    if service.is_paused() {
        problem.offers.extend([Offer::Resume(name.to_owned()), Offer::Abort(name.to_owned())]);
    }
    if service.job.is_some() && problem.tone == Tone::Bad {
        problem.offers.push(Offer::Run(name.to_owned()));
    }
    Some(problem)
}

/// Returns whether a deploy is bringing up a service that has not run yet. A deploy without progress fails by itself.
async fn is_in_deploy(view: &ClusterView<'_>, service: &ServiceSummary) -> bool {
    let (Some(stack), true) = (service.stack(), service.update.state() != pb::UpdateState::Completed) else {
        return false;
    };
    let revisions = view.revisions().await.unwrap_or_default().remove(stack).unwrap_or_default();
    revisions.last().is_some_and(|newest| newest.state() == StackState::Deploying)
}

/// Offers the ways out that the managers name for a service that waits for its data.
async fn data_offers(view: &ClusterView<'_>, name: &str, progress: &pb::ServiceProgress) -> Vec<Offer> {
    let waits = || progress.slots.iter().filter_map(|slot| slot.data_wait.as_ref());
    let nodes = view.nodes().await.unwrap_or_default();
    let lost = nodes.iter().filter(|node| waits().any(|wait| wait.lost_node == node.name()));
    let mut offers: Vec<Offer> = lost.map(|node| Offer::Recover(node.id.clone())).collect();
    offers.extend(waits().any(|wait| wait.has_copy).then(|| Offer::UseCopy(name.to_owned())));
    offers.push(Offer::StartEmpty(name.to_owned()));
    offers
}

/// Returns whether a task has no node while its predecessor is stopping, which may have the port or the room.
async fn waits_for_stop(view: &ClusterView<'_>, next: &TaskSummary) -> bool {
    let is_stopping = |last: TaskSummary| last.runs() && last.task.desired() == pb::DesiredState::Shutdown;
    next.status.state() == TaskState::Pending
        && !next.task.replaces.is_empty()
        && view.task(&id_text(&next.task.replaces)).await.is_ok_and(is_stopping)
}

/// Returns the task that `next` replaces because its program has ended without an error.
async fn completed_predecessor(view: &ClusterView<'_>, next: Option<&TaskSummary>) -> Option<TaskSummary> {
    let next = &next.filter(|next| !next.task.replaces.is_empty())?.task;
    let last = view.task(&id_text(&next.replaces)).await.ok()?;
    (last.status.state() == TaskState::Complete && last.task.spec_version == next.spec_version).then_some(last)
}

fn of_task(task: &TaskSummary, problem: Finding) -> Finding {
    let (name, node, reason) = (task.name(), &task.entry.node_name, task.reason());
    let (what, advice) = match task.status.state() {
        TaskState::Complete => {
            let advice =
                "keep the program in the foreground, or set the restart condition `on-failure` if it should end";
            return problem.because(&format!("task {name} ended on {node} with exit code 0, and is restarted"), advice);
        }
        TaskState::Failed => {
            (format!(" failed on {node}"), "read its last log lines, then correct the program or its settings")
        }
        TaskState::Rejected => {
            (format!(" cannot start on {node}"), "correct the service, or give the node what is missing")
        }
        // The scheduler's reasons end with their own advice.
        TaskState::Pending => {
            let (reason, advice) = reason.rsplit_once("; ").unwrap_or((&reason, ""));
            return problem.because(&format!("task {name}: {reason}"), advice);
        }
        _ => (format!(" waits on {node}"), "check this node"),
    };
    problem.because(&format!("task {name}{what}: {reason}"), advice)
}
