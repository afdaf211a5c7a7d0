//! The metrics of backups and routes. They come from the same calls as the lists for users.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use skep_api::link::ApiLink;
use skep_manager::{LocalApi, sys};
use skep_proto::pb::backups_client::BackupsClient;
use skep_proto::pb::routes_client::RoutesClient;
use skep_proto::pb::{self, CertificateState, RouteState};
use tower::Service;

use super::page::MetricsPage;

/// A leader that has lost its quorum does not answer. After this time, the page lacks these metrics.
const READ_TIME_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct LeaderMetrics {
    targets: Vec<pb::BackupTarget>,
    volumes: Vec<pb::VolumeBackup>,
    routes: pb::RouteList,
}

impl Collector for LeaderMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let page = &mut MetricsPage(encoder);
        self.write_targets(page)?;
        self.write_volumes(page)?;
        self.write_standbys(page)?;
        self.write_routes(page)
    }
}

impl LeaderMetrics {
    pub(super) async fn read(api: LocalApi) -> Option<Self> {
        let link = ApiLink::Inside(Arc::new(move |request| api.clone().call(request)));
        let mut backups = BackupsClient::new(link.clone()).max_decoding_message_size(usize::MAX);
        let mut routes = RoutesClient::new(link).max_decoding_message_size(usize::MAX);
        let reading = async move {
            let mut targets =
                backups.list_backup_targets(pb::ListBackupTargetsRequest {}).await.ok()?.into_inner().targets;
            targets.retain(|it| !it.is_automatic() || (it.is_active() && it.state.is_some()));
            let volumes = backups.list_volume_backups(pb::ListVolumeBackupsRequest {}).await.ok()?.into_inner().volumes;
            let routes = routes.list_routes(pb::ListRoutesRequest::default()).await.ok()?.into_inner();
            Some(Self { targets, volumes, routes })
        };
        tokio::time::timeout(READ_TIME_MAX, reading).await.ok()?
    }

    fn write_targets(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let each = |value: fn(&pb::BackupTarget) -> u64| {
            self.targets.iter().map(move |it| ([("target", it.name.as_str())], value(it)))
        };
        page.gauges(
            "skep_backup_target_read_only",
            "Whether a `target` waits to be resumed after a restore.",
            each(|it| (!it.is_active()).into()),
        )?;
        let saved = each(|it| it.state.as_ref().map_or(0, |copy| copy.saved_at / 1000));
        page.gauges(
            "skep_backup_state_last_success_timestamp_seconds",
            "Last copy of the swarm's state and images in a `target`, or 0.",
            saved,
        )?;
        let failed = each(|it| it.state.as_ref().is_some_and(|copy| !copy.error.is_empty()).into());
        page.gauges("skep_backup_state_failed", "Whether the last copy of the state in a `target` has failed.", failed)
    }

    fn write_volumes(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let mut wanted = Vec::new();
        for it in &self.volumes {
            for status in it.repositories.iter().filter(|status| status.is_wanted()) {
                let labels = [
                    ("volume", &it.volume),
                    ("stack", &it.stack),
                    ("node", &it.node_name),
                    ("target", &status.target),
                    ("repository", &it.name),
                ];
                wanted.push((labels.map(|(name, value)| (name, value.as_str())), status));
            }
        }
        let each =
            |value: fn(&pb::RepositoryStatus) -> u64| wanted.iter().map(move |(labels, it)| (*labels, value(it)));
        page.gauges(
            "skep_snapshot_last_success_timestamp_seconds",
            "Start of the last snapshot, or 0.",
            each(|it| it.saved_at / 1000),
        )?;
        page.gauges(
            "skep_snapshot_overdue_timestamp_seconds",
            "Time from which two runs of the volume's schedule are missed.",
            each(|it| it.overdue_at / 1000),
        )?;
        page.gauges(
            "skep_snapshot_failures",
            "Failed attempts since the last snapshot.",
            each(|it| it.failures.into()),
        )?;
        page.gauges("skep_snapshot_size_bytes", "Size of the last snapshot's files.", each(|it| it.size_bytes))?;
        let pauses = each(|it| it.pause_ms).map(|(labels, ms)| (labels, ms as f64 / 1e3));
        page.gauges("skep_snapshot_pause_seconds", "Pause of the tasks for the last snapshot.", pauses)?;
        page.gauges(
            "skep_snapshot_last_check_timestamp_seconds",
            "Last check, or 0.",
            each(|it| it.checked_at / 1000),
        )?;
        page.gauges(
            "skep_snapshot_check_failed",
            "Whether the last check has failed.",
            each(|it| (!it.check_error.is_empty()).into()),
        )
    }

    fn write_standbys(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let now_ms = sys::now().0;
        let ages = self.volumes.iter().filter_map(|it| {
            let standby = it.standby.as_ref().filter(|standby| standby.saved_at > 0)?;
            let labels = [
                ("volume", it.volume.as_str()),
                ("stack", it.stack.as_str()),
                ("node", it.node_name.as_str()),
                ("standby_node", standby.node_name.as_str()),
            ];
            Some((labels, now_ms.saturating_sub(standby.saved_at) / 1000))
        });
        page.gauges(
            "skep_standby_age_seconds",
            "Age of a standby with a whole copy, by `volume`, `stack`, `node` and `standby_node`.",
            ages,
        )
    }

    fn write_routes(&self, page: &mut MetricsPage<'_>) -> fmt::Result {
        let pb::RouteList { routes, failed_edges } = &self.routes;
        let failed = routes.iter().map(|it| {
            let labels = [("url", it.url.as_str()), ("service", it.service.as_str()), ("stack", it.stack.as_str())];
            (labels, u32::from(it.state() == RouteState::Failed))
        });
        page.gauges(
            "skep_route_failed",
            "Whether a route fails on some node, by `url`, `service` and `stack`.",
            failed,
        )?;
        let edges =
            failed_edges.iter().map(|it| ([("node", it.node_name.as_str()), ("node_id", it.node.as_str())], 1_u32));
        page.gauges(
            "skep_manager_node_edge_failed",
            "1 for each `node` and `node_id` whose edge does not work. Other nodes have no series.",
            edges,
        )?;
        let hosts: BTreeMap<_, _> =
            routes.iter().flat_map(|it| &it.certificates).map(|it| (it.host.as_str(), it)).collect();
        let each = |value: fn(&pb::CertificateStatus) -> u64| {
            hosts.iter().map(move |(host, it)| ([("host", *host)], value(it)))
        };
        page.gauges(
            "skep_route_certificate_expiry_timestamp_seconds",
            "End of the certificate of a `host`, or 0.",
            each(|it| it.not_after / 1000),
        )?;
        page.gauges(
            "skep_route_certificate_late",
            "Whether the certificate of a `host` is valid, but should have been replaced.",
            each(|it| (it.state() == CertificateState::Late).into()),
        )
    }
}
