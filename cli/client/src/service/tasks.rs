//! The `service ps` and `node ps` commands. Older tasks of a slot are listed below its newest task.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::json;
use skep_proto::model::{Moment, PortConfig, PublishMode};
use skep_proto::pb;

use crate::connect::{Daemon, resolve_self};
use crate::error::all;
use crate::format::filter::ListFilters;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{natural_cmp, short_id};
use crate::format::words::{current_state, ports, state, task_error, task_name, without_digest};
use crate::json::spec::ports_with_mode;
use crate::json::task::{desired_word, displayed_state};
use crate::json::{id_text, meta_id};
use crate::list::{ListFlags, collect};
use crate::output::now;

/// Flags of `service ps`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServiceTasksFlags {
    #[command(flatten)]
    tasks: TasksFlags,
    /// Names or ids of services
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Flags that both `service ps` and `node ps` have.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct TasksFlags {
    #[command(flatten)]
    list: ListFlags,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Do not map ids to names
    #[arg(long)]
    no_resolve: bool,
}

/// Names of the filters. `state` filters by the current state. The other filters are the same as in
/// Docker.
const FILTERS: [&str; 5] = ["id", "name", "node", "desired-state", "state"];

/// Values of the filter `state`: all states that the column `CURRENT STATE` can show.
const STATES: [&str; 14] = [
    "new",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
    "shutdown",
    "failed",
    "rejected",
    "orphaned",
    "unknown",
];

const COLUMNS: [Column; 8] = [
    Column { header: "ID", field: "ID" },
    Column { header: "NAME", field: "Name" },
    Column { header: "IMAGE", field: "Image" },
    Column { header: "NODE", field: "Node" },
    Column { header: "DESIRED STATE", field: "DesiredState" },
    Column { header: "CURRENT STATE", field: "CurrentState" },
    Column { header: "ERROR", field: "Error" },
    Column { header: "PORTS", field: "Ports" },
];

/// Options for displaying tasks: whether values are truncated, and whether ids replace names.
#[derive(Clone, Copy, Debug, Default)]
struct TaskDisplay {
    now: Moment,
    whole: bool,
    ids_for_names: bool,
}

/// Lists the tasks of services.
///
/// # Errors
/// If a service does not exist or a flag is invalid.
pub(super) async fn run_for_services(daemon: &Daemon, flags: ServiceTasksFlags) -> anyhow::Result<()> {
    let of = |service| pb::ListTasksRequest { services: vec![service], ..Default::default() };
    run(daemon, &flags.tasks, flags.services.iter().cloned().map(of).map(Ok).collect()).await?;
    if flags.tasks.list.is_table() {
        let services = daemon
            .control()
            .list_services(pb::ListServicesRequest { refs: flags.services, ..Default::default() })
            .await?;
        let entries = collect(services.into_inner()).await?.into_iter();
        let mut notes = entries.flat_map(|entry| scale_note(&entry, now()).into_iter().chain(entry.warnings));
        notes.try_for_each(|note| crate::output::print_to_stderr(&note))?;
    }
    Ok(())
}

/// Describes the load of an autoscaled service, and the last change in its number of replicas.
fn scale_note(entry: &pb::ServiceEntry, now: Moment) -> Option<String> {
    let service = entry.service.as_ref()?;
    let settings = service.spec.as_ref()?.autoscale.as_ref()?;
    let (name, min, max) = (super::name(service), settings.min_replicas, settings.max_replicas);
    let load = if entry.load.is_empty() { "the load is not known yet" } else { &entry.load };
    let last = service.last_scale.as_ref().map(|last| {
        let when = crate::format::units::ago(now.since(Moment(last.at))).to_lowercase();
        format!("; scaled from {} to {} replicas {when}: {}", last.from, last.to, last.reason)
    });
    Some(format!("{name} scales between {min} and {max} replicas: {load}{}", last.unwrap_or_default()))
}

/// Prints the tasks from all successful requests, then returns the errors from the failed requests.
///
/// # Errors
/// If a flag is invalid or the daemon returns an error.
pub(crate) async fn run(
    daemon: &Daemon,
    flags: &TasksFlags,
    requests: Vec<anyhow::Result<pb::ListTasksRequest>>,
) -> anyhow::Result<()> {
    let mut filters = flags.list.filters(&FILTERS)?;
    filters.expect_words("desired-state", &["running", "shutdown", "accepted", "ready", "remove"])?;
    filters.expect_words("state", &STATES)?;
    if filters.values("node").iter().any(|word| word == "self") {
        filters.replace("node", "self", &resolve_self(daemon, "self").await?);
    }
    let (mut entries, mut errors) = (BTreeMap::new(), Vec::new());
    for request in requests {
        match entries_of(daemon, request).await {
            Ok(found) => entries.extend(found.into_iter().map(|entry| (task_id(&entry), entry))),
            Err(error) => errors.push(error),
        }
    }
    // If every request has failed, prints no table.
    if errors.is_empty() || !entries.is_empty() {
        let display = TaskDisplay { now: now(), whole: flags.no_trunc, ids_for_names: flags.no_resolve };
        let listing = listing(entries.into_values().collect(), &filters, display);
        if flags.no_trunc { flags.list.show_whole(&listing)? } else { flags.list.show(&listing)? }
    }
    all(errors)
}

async fn entries_of(
    daemon: &Daemon,
    request: anyhow::Result<pb::ListTasksRequest>,
) -> anyhow::Result<Vec<pb::TaskEntry>> {
    Ok(collect(daemon.control().list_tasks(request?).await?.into_inner()).await?)
}

/// Returns the id of a task. The caller uses it to list each task only once, even if several
/// requests return the same task.
fn task_id(entry: &pb::TaskEntry) -> String {
    meta_id(entry.task.as_ref().and_then(|task| task.meta.as_ref()))
}

/// Returns the matching tasks, grouped by slot.
fn listing(entries: Vec<pb::TaskEntry>, filters: &ListFilters, display: TaskDisplay) -> Listing {
    let mut shown: Vec<DisplayedTask> = entries.into_iter().map(|entry| DisplayedTask::new(entry, display)).collect();
    shown.retain(|task| task.fits(filters));
    shown.sort_by(|a, b| natural_cmp(&a.name, &b.name).then_with(|| b.created().cmp(&a.created())));
    let before = std::iter::once(None).chain(shown.iter().map(|task| Some(task.name.clone()))).collect::<Vec<_>>();
    let rows = shown.iter().zip(&before).map(|(task, before)| task.row(before.as_ref() == Some(&task.name), display));
    Listing { columns: &COLUMNS, rows: rows.collect(), id_field: "ID" }
}

/// A task, with the names of its service and node for the display.
struct DisplayedTask {
    entry: pb::TaskEntry,
    task: pb::Task,
    name: String,
    node: String,
}

impl DisplayedTask {
    fn new(entry: pb::TaskEntry, display: TaskDisplay) -> Self {
        let task = entry.task.clone().unwrap_or_default();
        let by_id = display.ids_for_names;
        // A removed service or node has no name, so its id is shown.
        let named = |name: &str, id: &[u8]| if by_id || name.is_empty() { id_text(id) } else { name.to_owned() };
        let service = named(&entry.service_name, &task.service_id);
        let slot = if task.slot == 0 { id_text(&task.slot_node) } else { task.slot.to_string() };
        let node = named(&entry.node_name, &task.node_id);
        Self { name: format!("{service}.{slot}"), node, task, entry }
    }

    fn id(&self) -> String {
        meta_id(self.task.meta.as_ref())
    }

    /// Returns the key for sorting tasks by age. Tasks that were created at the same time are
    /// sorted by id.
    fn created(&self) -> (u64, String) {
        (self.task.meta.as_ref().map_or(0, |meta| meta.created_at), self.id())
    }

    fn fits(&self, filters: &ListFilters) -> bool {
        let desired = desired_word(self.task.desired);
        // Docker calls a task `accepted` if it has not started yet. For compatibility, the filter
        // `desired-state=accepted` also matches the desired state `ready`.
        let desired =
            if desired == "ready" && filters.is_exact("desired-state", "accepted") { "accepted" } else { desired };
        filters.is_prefix("id", &self.id())
            && filters.is_prefix("name", &format!("{}.{}", self.name, self.id()))
            && (filters.is_exact("node", &self.node) || filters.is_prefix("node", &id_text(&self.task.node_id)))
            && filters.is_exact("desired-state", desired)
            && filters.is_exact("state", displayed_state(&self.entry).word)
    }

    /// Returns the host-mode ports of a running task. These are the ports with a fixed number in
    /// the spec, plus the ports whose number the node has chosen.
    fn host_ports(&self, status: &pb::TaskStatus) -> Vec<PortConfig> {
        if status.state != i32::from(pb::TaskState::Running) {
            return Vec::new();
        }
        let named =
            ports_with_mode(&self.entry.ports, PublishMode::Host).into_iter().filter(|port| port.published != 0);
        named.chain(ports_with_mode(&status.ports, PublishMode::Host)).collect()
    }

    fn row(&self, is_history: bool, display: TaskDisplay) -> Row {
        let id = self.id();
        let (status, displayed_state) = (self.task.status.clone().unwrap_or_default(), displayed_state(&self.entry));
        let image = if display.whole { &self.entry.image } else { without_digest(&self.entry.image) };
        Row::new(json!({
            "ID": if display.whole { &id } else { short_id(&id) },
            "Name": task_name(&self.name, is_history),
            "Image": image,
            "Node": self.node,
            "DesiredState": state(desired_word(self.task.desired)),
            "CurrentState": current_state(displayed_state.word, display.now.since(Moment(displayed_state.at))),
            "Error": task_error(&displayed_state.error, &self.entry.next_step, !display.whole),
            "Ports": ports(&self.host_ports(&status)),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::table::Format;

    const NOW: Moment = Moment(1_000_000);

    fn entry(slot: u32, created: u64, state: pb::TaskState) -> pb::TaskEntry {
        let desired =
            if state == pb::TaskState::Running { pb::DesiredState::Running } else { pb::DesiredState::Shutdown };
        let error = if state == pb::TaskState::Failed { "task: non-zero exit (1) and much more" } else { "" };
        let status = pb::TaskStatus { state: state.into(), at: 700_000, error: error.into(), ..Default::default() };
        let id = u128::from(created).to_be_bytes().to_vec();
        let task = pb::Task {
            meta: Some(pb::Meta { id, created_at: created, ..Default::default() }),
            slot,
            node_id: vec![0; 16],
            desired: desired.into(),
            status: Some(status),
            ..Default::default()
        };
        pb::TaskEntry {
            task: Some(task),
            service_name: "web".into(),
            node_name: "one".into(),
            image: "busybox:1@sha256:00".into(),
            ..Default::default()
        }
    }

    fn shown(entries: Vec<pb::TaskEntry>, filters: &[&str], display: TaskDisplay, format: &str) -> String {
        let filters = ListFilters::parse(filters, &FILTERS).unwrap();
        listing(entries, &filters, display).render(&Format::parse(Some(format)).unwrap(), false).unwrap()
    }

    fn short() -> TaskDisplay {
        TaskDisplay { now: NOW, ..TaskDisplay::default() }
    }

    #[test]
    fn older_tasks_of_a_slot_are_listed_below_its_newest_task() {
        let entries = vec![
            entry(10, 5, pb::TaskState::Running),
            entry(2, 3, pb::TaskState::Failed),
            entry(2, 4, pb::TaskState::Running),
            entry(2, 1, pb::TaskState::Failed),
        ];
        let text = shown(entries, &[], short(), "{{.Name}}|{{.CurrentState}}|{{.Error}}");
        let wanted = "web.2|Running 5 minutes ago|\n \
                      \\_ web.2|Failed 5 minutes ago|\"task: non-zero exit (1) and m…\"\n \
                      \\_ web.2|Failed 5 minutes ago|\"task: non-zero exit (1) and m…\"\n\
                      web.10|Running 5 minutes ago|\n";
        assert_eq!(text, wanted);
    }

    #[test]
    fn running_task_has_an_unknown_state_if_its_node_is_down() {
        let mut lost = entry(1, 1, pb::TaskState::Running);
        (lost.node_down, lost.node_down_since) = (true, 988_000);
        lost.node_down_reason = "no heartbeat for 2.9 s".into();
        let text = shown(vec![lost], &[], TaskDisplay { whole: true, ..short() }, "{{.CurrentState}}|{{.Error}}");
        assert_eq!(text, "Unknown 12 seconds ago|\"no contact with node one: no heartbeat for 2.9 s\"\n");
        let mut ended = entry(1, 1, pb::TaskState::Failed);
        ended.node_down = true;
        assert_eq!(shown(vec![ended], &[], short(), "{{.CurrentState}}"), "Failed 5 minutes ago\n");
    }

    #[test]
    fn task_table_can_show_untruncated_values() {
        let display = TaskDisplay { whole: true, ids_for_names: true, ..short() };
        let text =
            shown(vec![entry(1, 1, pb::TaskState::Failed)], &[], display, "{{.ID}} {{.Node}} {{.Image}} {{.Error}}");
        let zeros = "0".repeat(24);
        let wanted = format!("{zeros}1 {zeros}0 busybox:1@sha256:00 \"task: non-zero exit (1) and much more\"\n");
        assert_eq!(text, wanted);
    }

    #[test]
    fn running_task_shows_its_host_mode_ports() {
        let port = |published, mode: pb::PublishMode| pb::PortConfig {
            protocol: pb::Protocol::Tcp.into(),
            target: 80,
            published,
            mode: mode.into(),
            ..Default::default()
        };
        for (state, shown_ports) in
            [(pb::TaskState::Running, "*:443->80/tcp, *:40000->80/tcp\n"), (pb::TaskState::Failed, "\n")]
        {
            let mut entry = entry(1, 1, state);
            entry.ports = vec![
                port(8080, pb::PublishMode::Ingress),
                port(443, pb::PublishMode::Host),
                port(0, pb::PublishMode::Host),
            ];
            if let Some(status) = entry.task.as_mut().and_then(|task| task.status.as_mut()) {
                status.ports = vec![port(40_000, pb::PublishMode::Host)];
            }
            assert_eq!(shown(vec![entry], &[], short(), "{{.Ports}}"), shown_ports);
        }
    }

    #[test]
    fn task_list_can_be_filtered() {
        let entries = || vec![entry(1, 1, pb::TaskState::Running), entry(2, 2, pb::TaskState::Failed)];
        let names = |filters: &[&str]| shown(entries(), filters, short(), "{{.Name}}");
        assert_eq!(names(&["desired-state=running"]), "web.1\n");
        assert_eq!(names(&["name=web.2"]), "web.2\n");
        assert_eq!(names(&["name=WEB.2."]), "web.2\n");
        assert_eq!(names(&["node=one", "desired-state=shutdown"]), "web.2\n");
        assert_eq!(names(&["node=two"]), "");
        assert_eq!(names(&["state=running"]), "web.1\n");
        assert_eq!(names(&["state=failed", "state=rejected"]), "web.2\n");
    }

    #[test]
    fn every_task_state_is_a_valid_filter_value() {
        for state in 0..1_000 {
            assert!(STATES.contains(&crate::json::task::state_word(state)), "{state}");
        }
    }

    #[test]
    fn name_of_a_global_task_contains_the_node_id() {
        let mut global = entry(0, 1, pb::TaskState::Running);
        if let Some(task) = &mut global.task {
            task.slot_node = vec![0; 16];
        }
        assert_eq!(shown(vec![global], &[], short(), "{{.Name}}"), format!("web.{}\n", "0".repeat(25)));
    }
}
