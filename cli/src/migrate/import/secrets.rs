//! Imports the secrets that running containers have mounted. A value goes from Docker's tmpfs through
//! memory to the managers.
//!
//! Only a manager of Docker knows the labels of the secrets, and only a manager of Skep may create them.
//! So the import on a manager stores a permit for each secret that only other nodes mount. With the
//! permit, such a node can create this secret once.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use futures_util::TryStreamExt;
use prost::Message;
use serde_json::Value;
use skep_client::shared::Daemon;
use skep_manager::access::secret_import::PERMIT_LABEL;
use skep_proto::pb;
use skep_proto::pb::ObjectKind;
use skep_proto::pb::object_spec::Content;

use super::SOURCE_LABEL;
use super::progress::{ImportLog, Imported};
use crate::migrate::model::{DockerFile, DockerMachine, DockerNode, DockerSwarm, Labels, items, text};
use crate::migrate::source::DockerSource;

pub(super) async fn import(
    docker: &DockerSource,
    machine: &DockerMachine,
    daemon: &Daemon,
    log: &mut ImportLog,
) -> anyhow::Result<()> {
    let mounted = mounted_secrets(docker, machine)?;
    let is_manager = daemon.local().info(pb::InfoRequest {}).await?.into_inner().manager;
    let Some(swarm) = (if is_manager { docker.swarm().await? } else { None }) else {
        for (id, (name, path)) in &mounted {
            log.add(&format!("secret {name}"), send(daemon, id, name, path).await)?;
        }
        return Ok(());
    };
    let nodes = daemon.control().list_nodes(pb::ListNodesRequest::default()).await?.into_inner();
    let manager = ManagerImport {
        daemon,
        swarm: &swarm,
        nodes: nodes.try_collect::<Vec<_>>().await?.into_iter().filter_map(|entry| entry.node).collect(),
        secrets: objects(daemon, ObjectKind::Secret).await?,
        configs: objects(daemon, ObjectKind::Config).await?,
    };
    for secret in &swarm.secrets {
        let path = mounted.get(&secret.id).map(|(_, path)| path.as_path());
        log.add(&format!("secret {}", secret.spec.name), manager.import(secret, path).await)?;
    }
    Ok(())
}

/// Returns the name and the file of each mounted secret, by its id. Docker's API shows neither of them.
fn mounted_secrets(
    docker: &DockerSource,
    machine: &DockerMachine,
) -> anyhow::Result<BTreeMap<String, (String, PathBuf)>> {
    let mut mounted = BTreeMap::new();
    for container in machine.containers.iter().filter(|container| container.is_task() && container.is_running()) {
        let dir = docker.file(&docker.info.docker_root_dir.join("containers").join(&container.id));
        let path = dir.join("config.v2.json");
        let context = || format!("read {}", path.display());
        let config: Value = match fs::read(&path) {
            // The container was removed a moment ago.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !dir.exists() => continue,
            read => serde_json::from_slice(&read.with_context(context)?).with_context(context)?,
        };
        for reference in items(&config, "/SecretReferences") {
            let (id, name) = (text(reference, "/SecretID"), text(reference, "/SecretName"));
            let file = dir.join("mounts/secrets").join(id);
            if file.exists() || !mounted.contains_key(id) {
                mounted.insert(id.to_owned(), (name.to_owned(), file));
            }
        }
    }
    Ok(mounted)
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("read {}", path.display()))
}

fn permit_name(id: &str) -> String {
    format!("permit-{id}")
}

/// Sends a secret in the name of this node.
async fn send(daemon: &Daemon, id: &str, name: &str, path: &Path) -> anyhow::Result<Imported> {
    let request = pb::ImportSecretRequest { name: name.to_owned(), permit: permit_name(id), data: read(path)? };
    let is_created = daemon.secret_import().import_secret(request).await?.into_inner().is_created;
    Ok(if is_created { Imported::Now } else { Imported::Earlier })
}

/// Returns the labels of Skep's objects, by their names in lower case.
async fn objects(daemon: &Daemon, kind: ObjectKind) -> anyhow::Result<BTreeMap<String, Labels>> {
    let request = pb::ListObjectsRequest { kind: kind.into(), ..Default::default() };
    let replies: Vec<_> = daemon.control().list_objects(request).await?.into_inner().try_collect().await?;
    let specs = replies.into_iter().filter_map(|reply| reply.object?.spec);
    Ok(specs.map(|spec| (spec.name.to_ascii_lowercase(), spec.labels)).collect())
}

/// An import on a manager of both swarms.
struct ManagerImport<'a> {
    daemon: &'a Daemon,
    swarm: &'a DockerSwarm,
    nodes: Vec<pb::Node>,
    secrets: BTreeMap<String, Labels>,
    configs: BTreeMap<String, Labels>,
}

impl ManagerImport<'_> {
    /// Creates a secret from the file at `path`, or else lets the nodes that mount it create it.
    async fn import(&self, secret: &DockerFile, path: Option<&Path>) -> anyhow::Result<Imported> {
        let (name, permit) = (&secret.spec.name, permit_name(&secret.id));
        if self.configs.get(&permit).is_some_and(|labels| labels.contains_key(PERMIT_LABEL)) {
            let request = pb::ObjectRequest { kind: ObjectKind::Config.into(), r#ref: permit.clone() };
            self.daemon.control().remove_object(request).await?;
        }
        match self.secrets.get(&name.to_ascii_lowercase()).map(|labels| labels.get(SOURCE_LABEL)) {
            Some(Some(id)) if *id == secret.id => return Ok(Imported::Earlier),
            Some(Some(_)) => bail!("import it: Docker has a new secret of this name; remove Skep's to get it"),
            Some(None) => return Ok(Imported::Not("Skep has its own secret of this name".to_owned())),
            None => {}
        }
        let mut labels = secret.spec.labels.clone();
        labels.insert(SOURCE_LABEL.to_owned(), secret.id.clone());
        let holders = self.swarm.secret_nodes(secret);
        let file = |data| pb::FileContent { data, ..Default::default() };
        let obstacle =
            secret.obstacle().or((path.is_none() && holders.is_empty()).then_some("no running container mounts it"));
        if let Some(obstacle) = obstacle {
            return Ok(Imported::Not(format!("{obstacle}; use `skep secret create`")));
        }
        if let Some(path) = path {
            return self.create(name, labels, Content::Secret(file(read(path)?))).await.map(|()| Imported::Now);
        }
        let names = holders.iter().map(|node| node.hostname()).collect::<Vec<_>>().join(" or ");
        let partners = self.nodes.iter().filter(|node| holders.iter().any(|holder| self.is_same_machine(holder, node)));
        let nodes: Vec<Vec<u8>> = partners.filter_map(|node| Some(node.meta.as_ref()?.id.clone())).collect();
        if nodes.is_empty() {
            return Ok(Imported::Not(format!(
                "only {names} mounts it; let that node join Skep, and import here again"
            )));
        }
        let data = pb::SecretPermit { nodes, labels }.encode_to_vec();
        self.create(&permit, [(PERMIT_LABEL.to_owned(), name.clone())].into(), Content::Config(file(data))).await?;
        Ok(Imported::Not(format!("an import on {names} brings it")))
    }

    async fn create(&self, name: &str, labels: Labels, content: Content) -> anyhow::Result<()> {
        let spec = pb::ObjectSpec { name: name.to_owned(), labels, content: Some(content) };
        self.daemon.control().create_object(pb::CreateObjectRequest { spec: Some(spec) }).await?;
        Ok(())
    }

    /// Compares the addresses of two nodes. Compares their hostnames only if no node of Skep has the
    /// address, because a node can choose any hostname.
    fn is_same_machine(&self, docker: &DockerNode, skep: &pb::Node) -> bool {
        let ip = |text: &str| text.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|it| it.ip())).ok();
        let has_address = |node: &pb::Node| {
            node.status
                .as_ref()
                .and_then(|status| ip(&status.address))
                .is_some_and(|own| Some(own) == ip(docker.address()))
        };
        if self.nodes.iter().any(has_address) {
            return has_address(skep);
        }
        self.swarm.has_unique_hostnames()
            && skep.description.as_ref().is_some_and(|it| it.hostname == docker.hostname())
    }
}
