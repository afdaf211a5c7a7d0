//! Detects changes with fields that an older manager does not know.
//!
//! An older manager skips unknown fields, so its state would diverge from the state of newer
//! managers. The functions in this file list the fields that existed before the feature level
//! [`feature::WORKLOADS`]. A change that sets any unlisted field needs that level.

use prost::Message;
use skep_proto::model::{Allowance, FeatureLevel, ObjectKind};
use skep_proto::pb;

use super::Change;
use crate::feature;

fn missing_stack_level(change: &pb::StackChange, level: FeatureLevel) -> Option<FeatureLevel> {
    let rollout = change.rollout.as_ref();
    let needs = [
        (feature::ORDERED_RELEASES, has_release_fields(change)),
        (feature::SLEEP, rollout.is_some_and(|it| !it.asleep.is_empty())),
        (feature::UNJUDGED_DEPLOYS, rollout.is_some_and(|it| it.is_unjudged)),
    ];
    needs.into_iter().find(|(needed, is_used)| *is_used && level < *needed).map(|(needed, _)| needed)
}

impl Change {
    /// Returns the feature level that this change needs, or `None` if `level` is high enough.
    /// Checks both the kind of the change and its fields.
    #[must_use]
    pub fn missing_level(&self, level: FeatureLevel) -> Option<FeatureLevel> {
        if level < feature::WORKLOADS && self.has_workload_fields() {
            return Some(feature::WORKLOADS);
        }
        if level < feature::ROUTES && self.has_route_fields() {
            return Some(feature::ROUTES);
        }
        if let Self::CreateObject { spec, .. } = self
            && let Some(image) = spec.content.image().filter(|_| level < feature::IMAGE_OWNERS)
            && !(image.names.is_empty() && image.subject.is_empty() && image.public_digests.is_empty())
        {
            return Some(feature::IMAGE_OWNERS);
        }
        if let Self::PutCluster(cluster) = self
            && level.max(cluster.feature_level) < feature::LOCAL_DATA
            && pb::ClusterSpec::from(&cluster.spec).daemon_grace_ms.is_some()
        {
            return Some(feature::LOCAL_DATA);
        }
        if let Self::ChangeStack { change, .. } = self
            && let Some(needed) = missing_stack_level(change, level)
        {
            return Some(needed);
        }
        if level < feature::RELEASE_RECORDS && self.has_orphans() {
            return Some(feature::RELEASE_RECORDS);
        }
        if let Self::SetBackupRecord(change) = self
            && level < feature::UNDO
            && has_undo_fields(change)
        {
            return Some(feature::UNDO);
        }
        if let Self::SetBackupRecord(change) = self
            && level < feature::LOST_COPIES
            && matches!(&change.record, Some(pb::backup_record::Record::Volume(it)) if it.lost_copy.is_some())
        {
            return Some(feature::LOST_COPIES);
        }
        if let Self::SetDataClaims(claims) = self
            && level < feature::LEADER_CLAIMS
            && claims.iter().any(|it| it.is_abandoned() || !it.partners.is_empty() || it.stack_shape != 0)
        {
            return Some(feature::LEADER_CLAIMS);
        }
        if level < feature::TARGET_SETTINGS && self.has_target_settings() {
            return Some(feature::TARGET_SETTINGS);
        }
        if level < feature::HANDOVERS && self.has_handover_fields() {
            return Some(feature::HANDOVERS);
        }
        if level < feature::SITE_OPTIONS && self.has_site_options() {
            return Some(feature::SITE_OPTIONS);
        }
        if level < feature::DAMAGE_RECORDS && self.has_damage_fields() {
            return Some(feature::DAMAGE_RECORDS);
        }
        if level < feature::FOLLOWER_RELEASES && self.has_follower_fields() {
            return Some(feature::FOLLOWER_RELEASES);
        }
        if level < feature::CONFINEMENT && self.has_confinement() {
            return Some(feature::CONFINEMENT);
        }
        if level < feature::WILDCARDS && self.has_wildcard_orders() {
            return Some(feature::WILDCARDS);
        }
        Some(self.first_level()).filter(|needed| *needed > level)
    }

    fn has_confinement(&self) -> bool {
        let is_new = |it: &Allowance| matches!(it, Allowance::Confined | Allowance::Reach(_) | Allowance::GitServer(_));
        match self {
            Self::CreateApiToken(token) => token.rights.allowed.iter().any(is_new),
            Self::SetFollower(it) => it.spec().allowed.iter().any(|text| text.parse().is_ok_and(|it| is_new(&it))),
            _ => false,
        }
    }

    fn has_orphans(&self) -> bool {
        matches!(self, Self::ChangeStack { change, .. } if change.added.iter().any(|it| !it.orphans.is_empty()))
    }

    fn has_target_settings(&self) -> bool {
        match self {
            Self::PutCluster(cluster) => {
                cluster.feature_level < feature::TARGET_SETTINGS && cluster.spec.declines_automatic_target
            }
            Self::SetBackupRecord(change) => match &change.record {
                Some(pb::backup_record::Record::Target(target)) => target.check_days > 0,
                Some(pb::backup_record::Record::Volume(volume)) => volume.repositories.iter().any(|it| it.holds_target),
                _ => false,
            },
            _ => false,
        }
    }

    fn has_handover_fields(&self) -> bool {
        match self {
            Self::SetVolumeMove(it) => !it.stopped_slots.is_empty(),
            Self::SetBackupRecord(it) => matches!(
                &it.record,
                Some(pb::backup_record::Record::Job(job)) if !(job.stopped_slots.is_empty() && job.obstacle.is_empty())
            ),
            _ => false,
        }
    }

    fn has_damage_fields(&self) -> bool {
        let Self::SetBackupRecord(change) = self else { return false };
        let Some(pb::backup_record::Record::Volume(volume)) = &change.record else { return false };
        let mut all = volume.repositories.iter();
        !volume.restore_loss.is_empty()
            || all.any(|it| it.is_damage_recorded || !it.expiry_error.is_empty() || !it.prune_error.is_empty())
    }

    fn has_route_fields(&self) -> bool {
        match self {
            Self::CreateService { spec, .. } | Self::UpdateService { spec, .. } => !spec.routes.is_empty(),
            Self::PutCluster(cluster) => {
                cluster.feature_level < feature::ROUTES && cluster.edge != pb::EdgeSettings::default()
            }
            Self::CreateApiToken(token) => {
                token.rights.allowed.iter().any(|it| matches!(it, Allowance::Domain(_) | Allowance::Service(_)))
            }
            _ => false,
        }
    }

    /// Returns whether the change has a route for which `holds` is true.
    fn has_route(&self, holds: impl Fn(&pb::HttpRoute) -> bool) -> bool {
        match self {
            Self::CreateService { spec, .. } | Self::UpdateService { spec, .. } => spec.routes.iter().any(holds),
            // An update that waits for its turn is only in the revision.
            Self::ChangeStack { change, .. } => {
                let snapshots =
                    change.added.iter().filter_map(|it| pb::StackSnapshot::decode(it.snapshot.clone()).ok());
                snapshots.flat_map(|it| it.services).any(|spec| spec.routes.iter().any(&holds))
            }
            _ => false,
        }
    }

    fn has_site_options(&self) -> bool {
        match self {
            Self::PutCluster(cluster) => {
                cluster.feature_level < feature::SITE_OPTIONS
                    && (cluster.edge.proxy_senders.is_some() || cluster.edge.only_client_headers.is_some())
            }
            _ => self.has_route(pb::HttpRoute::has_site_options),
        }
    }

    fn has_wildcard_orders(&self) -> bool {
        match self {
            Self::SetCertificates(change) => change.0.hosts.iter().any(|record| record.shares_wildcard),
            _ => self.has_route(|route| route.ordered_wildcards().next().is_some()),
        }
    }

    fn has_workload_fields(&self) -> bool {
        match self {
            Self::CreateService { spec, .. } | Self::UpdateService { spec, .. } => {
                let spec = pb::ServiceSpec::from(&**spec);
                spec != older_service(spec.clone())
            }
            // Check the feature level in the change, not the one in the state. A new cluster's
            // state has no level until this first change is applied.
            Self::PutCluster(cluster) if cluster.feature_level < feature::WORKLOADS => {
                let spec = pb::ClusterSpec::from(&cluster.spec);
                spec != older_cluster(&spec)
            }
            Self::SetNodeSpec { spec, .. } => !spec.name.is_empty(),
            Self::CreateObject { spec, .. } => !matches!(spec.content.kind(), ObjectKind::Config | ObjectKind::Secret),
            _ => false,
        }
    }
}

fn has_undo_fields(change: &pb::BackupRecord) -> bool {
    match &change.record {
        Some(pb::backup_record::Record::Volume(it)) => !(it.settings.is_empty() && it.written_keeps.is_empty()),
        Some(pb::backup_record::Record::Job(it)) => it.cause != 0 || it.awaited_until != 0,
        _ => false,
    }
}

fn has_release_fields(change: &pb::StackChange) -> bool {
    let mut texts = change.added.iter().flat_map(|revision| [&revision.author, &revision.note, &revision.commit]);
    change.restored.is_some() || texts.any(|text| !text.is_empty())
}

fn older_cluster(spec: &pb::ClusterSpec) -> pb::ClusterSpec {
    pb::ClusterSpec {
        task_history_limit: spec.task_history_limit,
        heartbeat_ms: spec.heartbeat_ms,
        certificate_life_ms: spec.certificate_life_ms,
        autolock: spec.autolock,
        raft_heartbeat_ms: spec.raft_heartbeat_ms,
        raft_election_ms: spec.raft_election_ms,
        ..Default::default()
    }
}

fn older_service(spec: pb::ServiceSpec) -> pb::ServiceSpec {
    use pb::service_spec::Mode;
    pb::ServiceSpec {
        name: spec.name,
        labels: spec.labels,
        task: spec.task.map(older_task),
        mode: spec.mode.filter(|mode| matches!(mode, Mode::Replicated(_) | Mode::Global(_))),
        ports: spec.ports.iter().filter(|port| port.protocol() != pb::Protocol::Sctp).map(older_port).collect(),
        update: spec.update.map(|update| pb::UpdateConfig {
            parallelism: update.parallelism,
            delay_ms: update.delay_ms,
            start_first: update.start_first,
            monitor_ms: update.monitor_ms,
            ..Default::default()
        }),
        min_available: spec.min_available,
        ..Default::default()
    }
}

fn older_port(port: &pb::PortConfig) -> pb::PortConfig {
    let &pb::PortConfig { protocol, target, published, mode, .. } = port;
    pb::PortConfig { protocol, target, published, mode, ..Default::default() }
}

fn older_task(task: pb::TaskSpec) -> pb::TaskSpec {
    pb::TaskSpec {
        container: task.container.map(older_container),
        limits: task.limits,
        reservations: task.reservations,
        restart: task.restart.map(|restart| pb::RestartPolicy {
            condition: restart.condition,
            delay_ms: restart.delay_ms,
            max_attempts: restart.max_attempts,
            window_ms: restart.window_ms,
            ..Default::default()
        }),
        placement: task.placement.map(older_placement),
        force_update: task.force_update,
        stop_after_ms: task.stop_after_ms,
        ..Default::default()
    }
}

fn older_placement(placement: pb::Placement) -> pb::Placement {
    // An older manager may drop the spelling, because it has no effect.
    let constraint = |pb::Constraint { key, equal, value, spelling, .. }| pb::Constraint {
        key,
        equal,
        value,
        spelling,
        ..Default::default()
    };
    pb::Placement {
        constraints: placement.constraints.into_iter().map(constraint).collect(),
        spread: placement.spread,
        max_replicas_per_node: placement.max_replicas_per_node,
        ..Default::default()
    }
}

fn older_container(container: pb::ContainerSpec) -> pb::ContainerSpec {
    pb::ContainerSpec {
        image: container.image,
        image_digest: container.image_digest,
        command: container.command,
        args: container.args,
        env: container.env,
        labels: container.labels,
        dir: container.dir,
        user: container.user,
        hostname: container.hostname,
        read_only: container.read_only,
        stop_signal: container.stop_signal,
        stop_grace_ms: container.stop_grace_ms,
        cap_add: container.cap_add,
        cap_drop: container.cap_drop,
        hosts: container.hosts,
        dns: container.dns,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{NodeId, ServiceId};

    use super::*;

    fn creation(edit: fn(&mut pb::ServiceSpec)) -> Change {
        let container =
            pb::ContainerSpec { image: "web".to_owned(), env: vec!["A=1".to_owned()], ..Default::default() };
        let mut spec = pb::ServiceSpec {
            name: "web".to_owned(),
            task: Some(pb::TaskSpec { container: Some(container), ..Default::default() }),
            mode: Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas: 2 })),
            ports: vec![pb::PortConfig { protocol: 1, target: 80, published: 80, mode: 1, ..Default::default() }],
            ..Default::default()
        };
        edit(&mut spec);
        Change::CreateService { service: ServiceId::new(1), spec: Box::new(spec.try_into().unwrap()) }
    }

    #[test]
    fn plain_service_needs_only_the_oldest_feature_level() {
        assert_eq!(creation(|_| ()).missing_level(feature::OLDEST), None);
    }

    #[test]
    fn newer_service_settings_need_a_higher_feature_level() {
        let edits: [fn(&mut pb::ServiceSpec); 6] = [
            |spec| {
                let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
                container.privileges.get_or_insert_default().pid_container = "db".to_owned();
            },
            |spec| spec.task.as_mut().unwrap().container.as_mut().unwrap().init = true,
            |spec| spec.mode = Some(pb::service_spec::Mode::GlobalJob(pb::GlobalJob {})),
            |spec| spec.ports[0].local_only = true,
            |spec| spec.ports[0].set_protocol(pb::Protocol::Sctp),
            |spec| spec.update.get_or_insert_default().set_failure_action(pb::FailureAction::Rollback),
        ];
        for change in edits.map(creation) {
            assert_eq!(change.missing_level(feature::OBJECTS), Some(feature::WORKLOADS), "{change:?}");
            assert_eq!(change.missing_level(feature::WORKLOADS), None);
        }
    }

    #[test]
    fn newer_options_of_a_route_need_a_higher_feature_level() {
        let plain = creation(|spec| spec.routes = vec!["a,sticky".parse().unwrap()]);
        let newer = creation(|spec| spec.routes = vec!["a,protocol=https".parse().unwrap()]);
        assert_eq!(plain.missing_level(feature::ROUTES), None);
        assert_eq!(newer.missing_level(feature::ROUTES), Some(feature::SITE_OPTIONS));
        assert_eq!(newer.missing_level(feature::SITE_OPTIONS), None);
    }

    #[test]
    fn wildcard_without_a_secret_needs_a_higher_feature_level() {
        let internal = creation(|spec| spec.routes = vec!["*.a.example,tls=internal".parse().unwrap()]);
        let ordered = creation(|spec| spec.routes = vec!["*.a.example".parse().unwrap()]);
        assert_eq!(internal.missing_level(feature::SITE_OPTIONS), None);
        assert_eq!(ordered.missing_level(feature::SITE_OPTIONS), Some(feature::WILDCARDS));
    }

    #[test]
    fn setting_a_node_name_needs_a_higher_feature_level() {
        for (name, level) in [("", None), ("first", Some(feature::WORKLOADS))] {
            let spec = pb::NodeSpec { name: name.to_owned(), availability: 1, role: 1, ..Default::default() };
            let change = Change::SetNodeSpec { node: NodeId::new(1), if_version: 1, spec: spec.try_into().unwrap() };
            assert_eq!(change.missing_level(feature::OBJECTS), level);
        }
    }
}
