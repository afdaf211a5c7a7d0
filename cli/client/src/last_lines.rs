//! Fetches the last log lines of failed tasks, so that a failed command can show their cause.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_common::terminal::is_control;
use skep_proto::pb;
use tokio::time::timeout;

use super::connect::Daemon;
use super::json::meta_id;
use super::list::collect;
use super::log::LineAssembler;
use super::output::print_to_stderr;

/// Maximum number of lines of one task. Earlier lines are left out.
const LINES_MAX: u8 = 10;
/// Maximum number of characters of one line. The rest is left out.
const WIDTH_MAX: usize = 400;
/// Maximum number of services whose lines are fetched at once.
const SERVICES_MAX: usize = 3;
/// After this time, the command goes on without the missing lines.
const FETCH_TIME_MAX: Duration = Duration::from_secs(5);

/// The last lines of one failed task for each service, by the name of the service.
#[derive(Debug, Default)]
pub(crate) struct LastLines(BTreeMap<String, String>);

impl LastLines {
    /// Fetches the lines of the requested tasks that `is_relevant` selects. Ignores errors, because
    /// they must not hide the failure of the command.
    pub(crate) async fn fetch(
        &mut self,
        daemon: &Daemon,
        request: pb::ListTasksRequest,
        is_relevant: impl Fn(&pb::TaskEntry, &pb::Task) -> bool,
    ) {
        let fetch = async {
            let request = pb::ListTasksRequest { with_spec: true, ..request };
            let mut entries = collect(daemon.control().list_tasks(request).await?.into_inner()).await?;
            entries.retain(|entry| entry.task.as_ref().is_some_and(|task| is_relevant(entry, task)));
            for (entry, task) in failed_tasks(&entries) {
                let lines = read(daemon, task).await.unwrap_or_default();
                if !lines.is_empty() {
                    self.0.insert(entry.service_name.clone(), excerpt(entry, task, &lines));
                }
            }
            anyhow::Ok(())
        };
        drop(timeout(FETCH_TIME_MAX, fetch).await);
    }

    /// Forgets the lines of the services that have recovered.
    pub(crate) fn forget(&mut self, has_recovered: impl Fn(&str) -> bool) {
        self.0.retain(|service, _| !has_recovered(service));
    }

    /// Prints the lines to standard error.
    ///
    /// # Errors
    /// If the output cannot be written.
    pub(crate) fn print(&self) -> anyhow::Result<()> {
        self.0.values().try_for_each(|excerpt| print_to_stderr(excerpt))
    }
}

async fn read(daemon: &Daemon, task: &pb::Task) -> anyhow::Result<Vec<Vec<u8>>> {
    let options = Some(pb::LogOptions { tail: LINES_MAX.into(), stdout: true, stderr: true, ..Default::default() });
    let request = pb::ServiceLogsRequest { refs: vec![meta_id(task.meta.as_ref())], options };
    let mut replies = daemon.control().service_logs(request).await?.into_inner();
    let (mut assembler, mut lines) = (LineAssembler::default(), Vec::new());
    while let Some(reply) = replies.message().await? {
        lines.extend(reply.lines.iter().filter_map(|piece| assembler.add(piece)));
    }
    lines.extend(assembler.rest().map(|line| line.data));
    Ok(lines)
}

/// Returns the newest task of each service whose program has ended although it should run. If there
/// is none, returns tasks that have not become healthy.
fn failed_tasks(entries: &[pb::TaskEntry]) -> Vec<(&pb::TaskEntry, &pb::Task)> {
    let state = |task: &pb::Task| task.status.as_ref().map(pb::TaskStatus::state);
    let has_ended = |(entry, task): &(&pb::TaskEntry, &pb::Task)| {
        let restart = entry.spec.as_ref().and_then(|spec| spec.restart.as_ref());
        let must_run = task.job_iteration == 0 && restart.is_some_and(|it| it.condition() == pb::RestartCondition::Any);
        state(task) == Some(pb::TaskState::Failed) || (must_run && state(task) == Some(pb::TaskState::Complete))
    };
    let all = || entries.iter().filter_map(|entry| Some((entry, entry.task.as_ref()?)));
    let mut tasks: Vec<_> = all().filter(has_ended).collect();
    if tasks.is_empty() {
        tasks = all().filter(|(_, task)| state(task) == Some(pb::TaskState::Starting)).collect();
    }
    tasks.sort_by_key(|(_, task)| std::cmp::Reverse(task.meta.as_ref().map(|meta| meta.created_at)));
    let mut services = std::collections::BTreeSet::new();
    tasks.into_iter().filter(|(entry, _)| services.insert(&entry.service_name)).take(SERVICES_MAX).collect()
}

fn excerpt(entry: &pb::TaskEntry, task: &pb::Task, lines: &[Vec<u8>]) -> String {
    let slot = if task.slot == 0 { String::new() } else { format!(".{}", task.slot) };
    let mut text = plain(&format!("Last log lines of task {}{slot} on node {}:", entry.service_name, entry.node_name));
    for line in &lines[lines.len().saturating_sub(LINES_MAX.into())..] {
        text += "\n  | ";
        text += &plain(String::from_utf8_lossy(line).trim_end());
    }
    if text.to_lowercase().contains("assign requested address") {
        text +=
            "\nNOTICE: a service's name is a virtual address; to listen on it, also set it as the service's `hostname`";
    }
    text
}

/// Shortens a line and escapes its control codes, so that a program cannot control the terminal.
fn plain(line: &str) -> String {
    let mut text = String::new();
    for letter in super::format::units::ellipsis(line, WIDTH_MAX).chars() {
        if is_control(letter) && letter != '\t' {
            text.extend(letter.escape_default());
        } else {
            text.push(letter);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(service: &str, created_at: u64, state: pb::TaskState) -> pb::TaskEntry {
        let meta = Some(pb::Meta { created_at, ..Default::default() });
        let status = Some(pb::TaskStatus { state: state.into(), ..Default::default() });
        let task = Some(pb::Task { meta, status, slot: 1, ..Default::default() });
        pb::TaskEntry { task, service_name: service.into(), node_name: "n1".into(), ..Default::default() }
    }

    #[test]
    fn newest_failed_task_of_each_service_is_chosen() {
        use pb::TaskState::{Complete, Failed, Running, Starting};
        let chosen = |tasks: &[(&str, pb::TaskState)]| {
            let entries: Vec<_> = tasks.iter().zip(0..).map(|((name, state), at)| entry(name, at, *state)).collect();
            failed_tasks(&entries).iter().map(|(_, task)| task.meta.as_ref().unwrap().created_at).collect::<Vec<_>>()
        };
        assert_eq!(chosen(&[("a", Failed), ("b", Failed), ("a", Failed), ("a", Starting), ("c", Complete)]), [2, 1]);
        assert_eq!(chosen(&[("a", Running), ("b", Starting)]), [1]);
    }

    #[test]
    fn log_lines_cannot_control_the_terminal() {
        let entry = entry("app", 0, pb::TaskState::Failed);
        let lines = [b"\x1b]0;T\x07 a\rb\r".to_vec(), "\u{9b}\u{202e}\u{e4}".into(), vec![0xff]];
        assert_eq!(
            excerpt(&entry, entry.task.as_ref().unwrap(), &lines),
            "Last log lines of task app.1 on node n1:\n  | \\u{1b}]0;T\\u{7} a\\rb\n  | \\u{9b}\\u{202e}\u{e4}\n  | \u{fffd}"
        );
    }
}
