//! The `stack ls`, `stack ps`, `stack services` and `stack history` commands.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail};
use clap::Args;
use serde_json::json;
use skep_proto::model::confine::stack_word;
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{Moment, RestartCondition, ServiceSpec};
use skep_proto::pb::{self, StackOrigin, StackState};

use super::follow;
use crate::connect::Daemon;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{ago, natural_cmp};
use crate::list::{ListFlags, collect};
use crate::output::{now, print_to_stderr};
use crate::service;
use crate::service::tasks::TasksFlags;

/// Flags of `stack ps`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StackTasksFlags {
    #[command(flatten)]
    tasks: TasksFlags,
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
}

/// Flags of `stack services`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StackServicesFlags {
    #[command(flatten)]
    list: ListFlags,
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
}

/// Flags of `stack history`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StackHistoryFlags {
    #[command(flatten)]
    list: ListFlags,
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
}

const STACK_COLUMNS: [Column; 10] = [
    Column { header: "NAME", field: "Name" },
    Column { header: "SERVICES", field: "Services" },
    Column { header: "STATE", field: "State" },
    Column { header: "RUNS", field: "Runs" },
    Column { header: "BRANCH", field: "Branch" },
    Column { header: "COMMIT", field: "Commit" },
    Column { header: "AUTHOR", field: "Author" },
    Column { header: "DEPLOY", field: "Deploy" },
    Column { header: "LAST LOOK", field: "LastLook" },
    Column { header: "CONFINED", field: "Confined" },
];

/// The columns if a stack is confined, and none follows a branch.
const CONFINED_COLUMNS: [Column; 4] = [STACK_COLUMNS[0], STACK_COLUMNS[1], STACK_COLUMNS[2], STACK_COLUMNS[9]];

const HISTORY_COLUMNS: [Column; 8] = [
    Column { header: "REVISION", field: "Revision" },
    Column { header: "CREATED", field: "CreatedSince" },
    Column { header: "STATE", field: "State" },
    Column { header: "CHANGES", field: "Changes" },
    Column { header: "AUTHOR", field: "Author" },
    Column { header: "COMMIT", field: "Commit" },
    Column { header: "MESSAGE", field: "Subject" },
    Column { header: "ERROR", field: "Error" },
];

pub(super) fn belongs_to(labels: &BTreeMap<String, String>, name: &str) -> bool {
    stack_of(labels).is_some_and(|stack| stack.eq_ignore_ascii_case(name))
}

/// Lists the services of a stack, or all services if its name is empty. An older leader always lists all.
async fn entries(daemon: &Daemon, stack: &str) -> anyhow::Result<Vec<pb::ServiceEntry>> {
    let request = pb::ListServicesRequest { stack: stack.to_owned(), ..Default::default() };
    Ok(collect(daemon.control().list_services(request).await?.into_inner()).await?)
}

pub(crate) async fn all_specs(daemon: &Daemon) -> anyhow::Result<impl Iterator<Item = pb::ServiceSpec>> {
    Ok(entries(daemon, "").await?.into_iter().filter_map(|entry| entry.service?.spec))
}

/// Returns the specs of the services of a stack.
pub(crate) async fn specs_of(daemon: &Daemon, name: &str) -> anyhow::Result<Vec<pb::ServiceSpec>> {
    let specs = entries(daemon, name).await?.into_iter().filter_map(|entry| entry.service?.spec);
    Ok(specs.filter(|spec| belongs_to(&spec.labels, name)).collect())
}

/// Does the same as [`specs_of`], but fails if the stack does not exist.
async fn existing_specs(daemon: &Daemon, name: &str) -> anyhow::Result<Vec<pb::ServiceSpec>> {
    let specs = specs_of(daemon, name).await?;
    if specs.is_empty() {
        bail!("find stack {name}; see `skep stack ls`");
    }
    Ok(specs)
}

/// Returns whether a service is neither a job nor a command that may end.
fn should_keep_running(spec: &pb::ServiceSpec) -> bool {
    ServiceSpec::try_from(spec.clone()).is_ok_and(|spec| {
        let has_clients = !(spec.ports.is_empty() && spec.routes.is_empty());
        !spec.mode.is_job() && (has_clients || spec.task.restart.condition == RestartCondition::Any)
    })
}

pub(super) async fn stacks(daemon: &Daemon, flags: &ListFlags) -> anyhow::Result<()> {
    let filters = flags.filters(&["name"])?;
    let mut counts = BTreeMap::<String, usize>::new();
    let (mut asleep, mut degraded) = (BTreeSet::new(), BTreeSet::new());
    let mut tasks = BTreeMap::<String, Vec<pb::TaskSpec>>::new();
    for entry in entries(daemon, "").await? {
        let Some(mut spec) = entry.service.and_then(|it| it.spec) else { continue };
        let Some(name) = spec.labels.remove(NAMESPACE_LABEL) else { continue };
        degraded.extend((entry.running < entry.desired && should_keep_running(&spec)).then(|| name.clone()));
        tasks.entry(name.clone()).or_default().extend(spec.task);
        asleep.extend(entry.is_asleep.then(|| name.clone()));
        *counts.entry(name).or_default() += 1;
    }
    let confined = BTreeMap::from_iter(tasks.into_iter().map(|(name, tasks)| (name, stack_word(tasks.into_iter()))));
    let followed: BTreeMap<_, _> = follow::followers(daemon).await?.iter().flat_map(follow::rows).collect();
    if !flags.is_quiet() {
        for name in followed.keys() {
            counts.entry(name.clone()).or_default();
        }
    }
    let mut shown: Vec<_> = counts.into_iter().filter(|(name, _)| filters.is_prefix("name", name)).collect();
    shown.sort_by(|(a, _), (b, _)| natural_cmp(a, b));
    let plain = follow::fields(&pb::Follower::default(), &pb::FollowedStack::default());
    let row = |(name, count): &(String, usize)| {
        let state = match (asleep.contains(name), degraded.contains(name)) {
            (true, _) => "asleep",
            (false, true) => "degraded",
            (false, false) => "running",
        };
        let mut fields = followed.get(name).unwrap_or(&plain).clone();
        fields["Name"] = json!(name);
        fields["Services"] = json!(count.to_string());
        fields["State"] = json!(if *count == 0 { "" } else { state });
        fields["Confined"] = json!(confined.get(name).unwrap_or(&""));
        Row::new(fields)
    };
    let rows = shown.iter().map(row).collect();
    // Docker has only the first two columns.
    let usual = if asleep.is_empty() && degraded.is_empty() { 2 } else { 3 };
    let columns = match (followed.is_empty(), confined.values().any(|word| *word != "no")) {
        (true, false) => &STACK_COLUMNS[..usual],
        (true, true) => &CONFINED_COLUMNS[..],
        (false, shows_mark) => &STACK_COLUMNS[..STACK_COLUMNS.len() - usize::from(!shows_mark)],
    };
    flags.show(&Listing { columns, rows, id_field: "Name" })
}

pub(super) async fn tasks(daemon: &Daemon, flags: &StackTasksFlags) -> anyhow::Result<()> {
    let services = existing_specs(daemon, &flags.stack).await?.into_iter().map(|spec| spec.name).collect();
    service::tasks::run(daemon, &flags.tasks, vec![Ok(pb::ListTasksRequest { services, ..Default::default() })]).await
}

pub(super) async fn services(daemon: &Daemon, flags: &StackServicesFlags) -> anyhow::Result<()> {
    let names = existing_specs(daemon, &flags.stack).await?.into_iter().map(|spec| spec.name).collect();
    service::list::run(daemon, &flags.list, names).await
}

/// Returns the history of a stack and the state of its services. Both are empty for an unknown stack.
pub(super) async fn progress(daemon: &Daemon, name: &str) -> anyhow::Result<pb::StackProgress> {
    let mut reports = daemon.control().watch_stack(pb::RefRequest { r#ref: name.to_owned() }).await?.into_inner();
    Ok(reports.message().await?.unwrap_or_default())
}

pub(super) async fn history(daemon: &Daemon, flags: &StackHistoryFlags) -> anyhow::Result<()> {
    flags.list.filters(&[])?;
    let name = &flags.stack;
    let stack = progress(daemon, name).await?.stack;
    // If the first deploy was rolled back, the stack has a history but no services.
    let newest = stack.as_ref().and_then(|stack| stack.revisions.last());
    if newest.is_none_or(|newest| newest.state() != StackState::RolledBack) {
        existing_specs(daemon, name).await?;
    }
    let stack =
        stack.with_context(|| format!("show the history of stack {name}: only `skep stack deploy` records one"))?;
    let rows = stack.revisions.iter().map(|revision| revision_row(revision, now())).collect();
    flags.list.show(&Listing { columns: &HISTORY_COLUMNS, rows, id_field: "Revision" })?;
    if flags.list.is_table() {
        follow::summary(&follow::followers(daemon).await?, name).map_or(Ok(()), |text| print_to_stderr(&text))?;
    }
    Ok(())
}

fn revision_row(revision: &pb::StackRevision, now: Moment) -> Row {
    let state = match revision.shown_state() {
        StackState::Deploying => "deploying",
        StackState::Completed => "completed",
        StackState::Failed => "failed",
        StackState::RolledBack => "rolled back",
        StackState::Replaced => "replaced",
    };
    let changes = match revision.origin() {
        StackOrigin::Deploy => revision.summary.clone(),
        StackOrigin::Rollback => format!("rollback to revision {}", revision.restores),
        StackOrigin::Found => "made by other commands".to_owned(),
    };
    Row::new(json!({
        "Revision": revision.number.to_string(),
        "CreatedSince": ago(now.since(Moment(revision.created_at))),
        "State": state,
        "Changes": changes,
        "Author": revision.author,
        "Commit": revision.commit,
        "Subject": revision.note.lines().next().unwrap_or_default(),
        "Message": revision.note,
        "Error": revision.message(),
    }))
}
