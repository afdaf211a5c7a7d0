//! The `service ls` command.

use serde_json::json;
use skep_proto::model::PublishMode;
use skep_proto::pb;

use crate::connect::Daemon;
use crate::format::filter::ListFilters;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{natural_cmp, short_id};
use crate::format::words::{job_replicas, ports, replicas, without_digest};
use crate::json::spec::ports_with_mode;
use crate::list::{ListFlags, collect};

const FILTERS: [&str; 4] = ["id", "label", "mode", "name"];

const COLUMNS: [Column; 6] = [
    Column { header: "ID", field: "ID" },
    Column { header: "NAME", field: "Name" },
    Column { header: "MODE", field: "Mode" },
    Column { header: "REPLICAS", field: "Replicas" },
    Column { header: "IMAGE", field: "Image" },
    Column { header: "PORTS", field: "Ports" },
];

/// Lists the services that have the given names. Lists all services if no name is given.
///
/// # Errors
/// If a flag is invalid or the daemon returns an error.
pub(crate) async fn run(daemon: &Daemon, flags: &ListFlags, refs: Vec<String>) -> anyhow::Result<()> {
    let mut filters = flags.filters(&FILTERS)?;
    filters.expect_words("mode", &["replicated", "global", "replicated-job", "global-job"])?;
    let stream =
        daemon.control().list_services(pb::ListServicesRequest { refs, ..Default::default() }).await?.into_inner();
    flags.show(&listing(&collect(stream).await?, &filters))
}

/// Returns the matching services, sorted by name.
fn listing(entries: &[pb::ServiceEntry], filters: &ListFilters) -> Listing {
    let services = entries.iter().filter_map(|entry| Some((entry, entry.service.as_ref()?)));
    let mut shown: Vec<_> = services.filter(|(_, service)| fits(service, filters)).collect();
    shown.sort_by(|(_, a), (_, b)| natural_cmp(super::name(a), super::name(b)));
    let rows = shown.into_iter().map(|(entry, service)| row(entry, service)).collect();
    Listing { columns: &COLUMNS, rows, id_field: "ID" }
}

fn fits(service: &pb::Service, filters: &ListFilters) -> bool {
    let labels = service.spec.as_ref().map(|spec| spec.labels.clone()).unwrap_or_default();
    filters.fits(&super::id(service), super::name(service), &labels) && filters.is_exact("mode", mode(service))
}

fn row(entry: &pb::ServiceEntry, service: &pb::Service) -> Row {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    let image = task.and_then(|task| task.container.as_ref()).map_or("", |container| container.image.as_str());
    let max = task.and_then(|task| task.placement.as_ref()).map_or(0, |placement| placement.max_replicas_per_node);
    let public = ports_with_mode(&service.ports, PublishMode::Ingress);
    let counts =
        job_column(entry, service).unwrap_or_else(|| replicas(entry.running.into(), entry.desired.into(), max.into()));
    Row::new(json!({
        "ID": short_id(&super::id(service)),
        "Name": super::name(service),
        "Mode": mode(service),
        "Replicas": if entry.is_asleep { counts + " (asleep)" } else { counts },
        "Image": without_digest(image),
        "Ports": ports(&public),
    }))
}

/// Returns the text of the column `Replicas` for a job. The text describes the newest run.
fn job_column(entry: &pb::ServiceEntry, service: &pb::Service) -> Option<String> {
    let Some(run) = service.job_status.as_ref()?.runs.last() else { return Some("0/0 (no run yet)".to_owned()) };
    let text = job_replicas(entry.running.into(), entry.desired.into(), entry.completed.into(), run.total.into());
    Some(if run.state() == pb::RunState::Failed { text.replace(')', ", failed)") } else { text })
}

/// Returns the name of a service's mode.
pub(crate) fn mode(service: &pb::Service) -> &'static str {
    match service.spec.as_ref().and_then(|spec| spec.mode) {
        Some(pb::service_spec::Mode::Global(_)) => "global",
        Some(pb::service_spec::Mode::ReplicatedJob(_)) => "replicated-job",
        Some(pb::service_spec::Mode::GlobalJob(_)) => "global-job",
        _ => "replicated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::table::Format;

    fn entry(name: &str, mode: pb::service_spec::Mode) -> pb::ServiceEntry {
        let container = pb::ContainerSpec { image: "busybox:1@sha256:00".into(), ..Default::default() };
        let placement = pb::Placement { max_replicas_per_node: 2, ..Default::default() };
        let task = pb::TaskSpec { container: Some(container), placement: Some(placement), ..Default::default() };
        let spec = pb::ServiceSpec {
            name: name.into(),
            labels: [("a".to_owned(), "1".to_owned())].into(),
            task: Some(task),
            mode: Some(mode),
            ..Default::default()
        };
        let meta = pb::Meta { id: vec![0; 16], ..Default::default() };
        let port = pb::PortConfig { protocol: 1, target: 80, published: 8080, mode: 1, ..Default::default() };
        let host = pb::PortConfig { mode: 2, published: 9090, ..port.clone() };
        let service = pb::Service { meta: Some(meta), spec: Some(spec), ports: vec![port, host], ..Default::default() };
        pb::ServiceEntry { service: Some(service), running: 2, desired: 3, ..Default::default() }
    }

    fn entries() -> Vec<pb::ServiceEntry> {
        let replicated = pb::service_spec::Mode::Replicated(pb::Replicated { replicas: 3 });
        let global = pb::service_spec::Mode::Global(pb::Global {});
        vec![entry("web-10", replicated), entry("web-2", global)]
    }

    fn names(filters: &[&str]) -> String {
        let filters = ListFilters::parse(filters, &FILTERS).unwrap();
        let format = Format::parse(Some("{{.Name}}")).unwrap();
        listing(&entries(), &filters).render(&format, false).unwrap()
    }

    #[test]
    fn service_table_looks_the_same_as_in_docker() {
        let table = listing(&entries()[..1], &ListFilters::default()).render(&Format::Table, false).unwrap();
        let wanted = "ID             NAME      MODE         REPLICAS               IMAGE       PORTS\n\
                      000000000000   web-10    replicated   2/3 (max 2 per node)   busybox:1   *:8080->80/tcp\n";
        assert_eq!(table, wanted);
    }

    #[test]
    fn service_list_can_be_filtered() {
        assert_eq!(names(&[]), "web-2\nweb-10\n");
        assert_eq!(names(&["mode=global"]), "web-2\n");
        assert_eq!(names(&["name=web-1", "label=a=1", "id=000"]), "web-10\n");
        assert_eq!(names(&["label=b"]), "");
        assert_eq!(names(&["name=10"]), "");
    }
}
