//! Creates the objects and the services of the benchmark.

use std::collections::BTreeMap;

use anyhow::Context;
use skep_manager::run::Manager;
use skep_manager::store::{Change, Transaction};
use skep_proto::model::mount::VolumeOptions;
use skep_proto::model::{
    FileContent, FileReference, JobSettings, MinAvailable, Mode, Moment, Mount, MountKind, NetworkAttachment,
    NetworkContent, ObjectContent, ObjectSpec, ServiceName, ServiceSpec, Subnet, TaskSpec, UpdateConfig,
};
use skep_proto::pb;
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::control_client::ControlClient;

use crate::Size;

/// Number of secrets, of overlay networks, and of routes.
const OBJECTS: usize = 100;

/// Name of the service with one task on each node.
pub(crate) const GLOBAL: &str = "each";

/// The kinds of services.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    /// One task that writes to its own volume.
    Database,
    /// Tasks behind a route.
    Site,
    /// Tasks on an overlay network.
    Connected,
    /// All other tasks.
    Plain,
}

impl Workload {
    fn replicas_max(self) -> usize {
        match self {
            Self::Database => 1,
            Self::Site => 5,
            Self::Connected => 100,
            Self::Plain => 1_000,
        }
    }
}

/// Creates the secrets, the networks, and a backup target that no node opens.
pub(crate) async fn create_objects(manager: &Manager) -> anyhow::Result<()> {
    for number in 0..OBJECTS {
        let secret = ObjectContent::Secret(FileContent { data: vec![b'x'; 1_024].into(), is_template: false });
        let subnets = vec![Subnet::new(format!("10.{number}.0.0/16").parse()?)];
        let network = ObjectContent::Network(NetworkContent { subnets, ..NetworkContent::default() });
        for (name, content) in [(format!("secret{number}"), secret), (format!("network{number}"), network)] {
            let spec = ObjectSpec { name, labels: BTreeMap::new(), content };
            let request = pb::CreateObjectRequest { spec: Some((&spec).into()) };
            ControlClient::new(manager.control()).create_object(request).await.context("create an object")?;
        }
    }
    let target = pb::BackupTarget { name: "target".to_owned(), location: "/unused".to_owned(), ..Default::default() };
    let at = Moment(u64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_millis())?);
    let changes = vec![Change::put_backup(Record::Target(target))];
    manager.store().propose(Transaction { changes, at }).await.context("add a backup target")?;
    Ok(())
}

/// Creates the first service with a route.
pub(crate) async fn create_first_site(manager: &Manager) -> anyhow::Result<()> {
    let mode = Mode::Replicated { replicas: u32::try_from(Workload::Site.replicas_max())? };
    create(manager, &spec(0, Workload::Site, mode)?).await
}

/// Creates services with all further tasks of this size. Returns the number of databases.
pub(crate) async fn create_all(manager: &Manager, size: Size) -> anyhow::Result<usize> {
    let mut left = (size.agents * size.tasks_each).saturating_sub(Workload::Site.replicas_max());
    let databases = size.agents.min(left);
    let mut number = 1;
    for (workload, tasks) in [
        (Workload::Database, databases),
        (Workload::Site, (OBJECTS - 1) * Workload::Site.replicas_max()),
        (Workload::Connected, size.connected),
        (Workload::Plain, left),
    ] {
        let rest = left.saturating_sub(tasks);
        while left > rest {
            let replicas = (left - rest).min(workload.replicas_max());
            let mode = Mode::Replicated { replicas: u32::try_from(replicas)? };
            create(manager, &spec(number, workload, mode)?).await?;
            left -= replicas;
            number += 1;
        }
    }
    Ok(databases)
}

/// Creates a service with one task on each node.
pub(crate) async fn create_global(manager: &Manager) -> anyhow::Result<()> {
    create(manager, &ServiceSpec { name: ServiceName::new(GLOBAL)?, ..spec(0, Workload::Plain, Mode::Global)? }).await
}

async fn create(manager: &Manager, spec: &ServiceSpec) -> anyhow::Result<()> {
    let request = pb::CreateServiceRequest { spec: Some(Box::new(spec.into())), ..Default::default() };
    ControlClient::new(manager.control()).create_service(request).await.context("create a service")?;
    Ok(())
}

fn spec(number: usize, workload: Workload, mode: Mode) -> anyhow::Result<ServiceSpec> {
    let mut task = TaskSpec::default();
    let mut routes = Vec::new();
    task.container.image = "simulated".to_owned();
    task.container.secrets = vec![FileReference::named(&format!("secret{}", number % OBJECTS))];
    match workload {
        Workload::Database => task.container.mounts.push(Mount {
            kind: MountKind::Volume(VolumeOptions::default()),
            source: format!("data{number}"),
            target: "/data".to_owned(),
            read_only: false,
            subpath: String::new(),
        }),
        // The internal CA signs these names, so the manager calls no other one.
        Workload::Site => routes.push(pb::HttpRoute {
            host: format!("s{number}.test"),
            port: 80,
            tls: pb::RouteTls::Internal.into(),
            ..Default::default()
        }),
        Workload::Connected => {
            let network = format!("network{}", number % OBJECTS);
            task.networks = vec![NetworkAttachment { network, ..NetworkAttachment::default() }];
        }
        Workload::Plain => {}
    }
    Ok(ServiceSpec {
        name: ServiceName::new(format!("s{number}"))?,
        labels: BTreeMap::new(),
        task: task.into(),
        mode,
        job: JobSettings::default(),
        ports: Vec::new(),
        endpoint_mode: Default::default(),
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        autoscale: None,
        routes,
        min_available: MinAvailable::default(),
    })
}
