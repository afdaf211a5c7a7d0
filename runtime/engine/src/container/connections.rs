//! Connects containers to networks, and disconnects them.

use std::sync::Arc;

use skep_network::{DEFAULT_NETWORK, EndpointSpec, NetworkDriver};
use skep_runtime::container::NetworkMode;
use skep_runtime::{ContainerInfo, ContainerSpec, RuntimeError};

use super::containers::Containers;
use super::engine::Engine;
use super::error::invalid;
use super::instance::{Container, RunStage};
use crate::container::networks::{add_link, dns_names};
use crate::container::record::Record;
use crate::container::{ContainerConfig, ContainerError};
use crate::event::EventKind;
use crate::network::{NetworkRequest, Networks, NetworksError, driver_name};

impl Containers {
    /// Returns the networks that users have created on this machine.
    #[must_use]
    pub fn networks(&self) -> &Networks {
        &self.engine.networks
    }

    /// Connects a container to an additional network, now and in all later runs.
    ///
    /// # Errors
    /// If the network does not exist, the request is not valid for this network, or the container
    /// cannot have more networks. After an error, the container's networks are unchanged.
    pub async fn connect(&self, reference: &str, request: NetworkRequest) -> Result<(), ContainerError> {
        let (engine, container) = (Arc::clone(&self.engine), self.engine.find(reference)?);
        self.engine.complete(async move { engine.connect(&container, request).await }).await
    }

    /// Disconnects a container from the network with this name, even if the network no longer
    /// exists.
    ///
    /// # Errors
    /// If the container is not connected to this network.
    pub async fn disconnect(&self, reference: &str, network: &str) -> Result<(), ContainerError> {
        let (engine, container, network) = (Arc::clone(&self.engine), self.engine.find(reference)?, network.to_owned());
        self.engine.complete(async move { engine.disconnect(&container, &network).await }).await
    }
}

impl Engine {
    /// Checks the networks of a new container, and replaces network ids with names. As in Docker,
    /// an unknown network is accepted here, and causes an error only when the container starts.
    pub(super) fn check_networks(&self, config: &mut ContainerConfig) -> Result<(), ContainerError> {
        let Some(requests) = &mut config.networks else { return Ok(()) };
        requests.iter_mut().try_for_each(|request| self.complete_request(request))?;
        let is_repeated = |at: &usize| requests[..*at].iter().any(|other| other.network == requests[*at].network);
        match (0..requests.len()).find(is_repeated) {
            Some(at) => Err(invalid(format!("network {} is given twice; give it only once", requests[at].network))),
            None => Ok(()),
        }
    }

    /// Validates a request. If the network exists on this machine, fills in its name and id.
    fn complete_request(&self, request: &mut NetworkRequest) -> Result<(), NetworksError> {
        let network = match self.networks.resolve(&request.network, None) {
            Err(NetworksError::NotFound { .. }) => return Ok(()),
            found => found?,
        };
        request.network.clone_from(&network.name);
        request.network_id = if network.has_names() { network.id.clone() } else { String::new() };
        request.endpoint(network, Vec::new()).map(drop).map_err(NetworksError::from)
    }

    /// Adds the networks of a container to the spec of its next run, and reserves these networks.
    /// The caller must release the networks later, even after an error.
    pub(super) async fn add_networks(&self, record: &Record, spec: &mut ContainerSpec) -> Result<(), ContainerError> {
        let Some(requests) = &record.config.networks else { return Ok(()) };
        if requests.is_empty() {
            spec.namespaces.network = NetworkMode::None;
        }
        spec.endpoints.clear();
        for request in requests {
            spec.endpoints.push(self.endpoint(record, request).await?);
        }
        for link in requests.iter().filter(|request| request.network == DEFAULT_NETWORK).flat_map(|it| &it.links) {
            let target = self.find(&link.target)?;
            let target = target.current();
            let endpoint = target.run.endpoints.iter().find(|endpoint| endpoint.network().id == DEFAULT_NETWORK);
            let Some(endpoint) = endpoint.filter(|_| target.run.stage == RunStage::Running) else {
                let name = &link.target;
                return Err(invalid(format!("cannot link to container {name}: it does not run on the network bridge")));
            };
            add_link(spec, &link.alias, &target.record, endpoint.ipv4);
        }
        Ok(())
    }

    async fn endpoint(&self, record: &Record, request: &NetworkRequest) -> Result<EndpointSpec, NetworksError> {
        let network = match self.networks.resolve(&request.network, Some(&record.id)) {
            Err(NetworksError::NotFound { .. }) => {
                return self.attachments.attach(&record.id, &record.name, &with_hostname(record, request)).await;
            }
            found => found?,
        };
        Ok(request.endpoint(network, dns_names(&record.name, &record.id, &record.config, request))?)
    }

    /// Releases the container's reservation of the network in `request`. Releases all its networks
    /// if `request` is `None`.
    pub(super) async fn release_networks(&self, id: &str, request: Option<&NetworkRequest>) {
        self.networks.release(id, request.map(|request| request.network.as_str()));
        self.attachments.detach(id, request).await;
    }

    async fn connect(&self, container: &Container, mut request: NetworkRequest) -> Result<(), ContainerError> {
        let _change = container.change.lock().await;
        let (old, mut requests) = self.changeable_networks(container, "connect")?;
        if old.config.spec.namespaces.network == NetworkMode::None {
            let reason =
                "container cannot be connected to multiple networks with one of the networks in private (none) mode";
            return Err(invalid(reason));
        }
        self.complete_request(&mut request)?;
        let is_on_it = container.current().run.endpoints.iter().any(|endpoint| request.is_for(endpoint.network()));
        let is_running = container.current().run.stage == RunStage::Running;
        if (is_running && is_on_it) || requests.iter().any(|other| other.network == request.network) {
            return Err(NetworksError::Connected { container: old.name, name: request.network }.into());
        }
        if request.network == DEFAULT_NETWORK && !request.links.is_empty() {
            return Err(invalid("links on the network bridge can only be set when a container is created"));
        }
        requests.push(request.clone());
        let connected = async {
            // Build the endpoint even for a stopped container, because this validates the request.
            let endpoint = self.endpoint(&old, &request).await?;
            // Store the record before connecting the network, so that a daemon crash cannot lose
            // the new connection.
            self.replace_record(container, with_networks(&old, requests)).await?;
            if is_running
                && let Err(error) = update_run(container, self.machine.runtime().connect(&container.id, endpoint).await)
            {
                return self.replace_record(container, old.clone()).await.and(Err(error));
            }
            Ok(())
        };
        let connected = connected.await;
        if connected.is_ok() && is_running {
            self.publish_connection(&old, &request, "connect");
        } else {
            self.release_networks(&old.id, Some(&request)).await;
        }
        connected
    }

    async fn disconnect(&self, container: &Container, name: &str) -> Result<(), ContainerError> {
        let _change = container.change.lock().await;
        let (old, mut requests) = self.changeable_networks(container, "disconnect")?;
        let Some(request) = requests.extract_if(.., |request| request.network == name).next() else {
            return Err(NetworksError::NotConnected { container: old.id, name: name.to_owned() }.into());
        };
        let (is_running, network_id) = {
            let run = &container.current().run;
            let mut networks = run.endpoints.iter().map(|endpoint| endpoint.network());
            (run.stage == RunStage::Running, networks.find(|network| request.is_for(network)).map(|it| it.id.clone()))
        };
        if let Some(network_id) = network_id.filter(|_| is_running) {
            update_run(container, self.machine.runtime().disconnect(&container.id, &network_id).await)?;
        }
        self.release_networks(&old.id, Some(&request)).await;
        self.replace_record(container, with_networks(&old, requests)).await?;
        if is_running {
            self.publish_connection(&old, &request, "disconnect");
        }
        Ok(())
    }

    /// Returns the record and the networks of a container. Fails if users may not change the
    /// networks of this container.
    fn changeable_networks(
        &self,
        container: &Container,
        action: &'static str,
    ) -> Result<(Record, Vec<NetworkRequest>), ContainerError> {
        self.check_not_removed(container, action)?;
        let record = container.current().record.clone();
        if record.has_early_run() {
            return Err(invalid("the container belongs to a service; change the networks of the service"));
        }
        if matches!(record.config.spec.namespaces.network, NetworkMode::Host | NetworkMode::Container(_)) {
            let reason = "container sharing network namespace with another container or host cannot be connected to any other network";
            return Err(invalid(reason));
        }
        let requests = record.config.network_requests();
        Ok((record, requests))
    }

    /// Replaces the DNS name of a running container after a rename.
    pub(super) async fn rename_on_networks(&self, container: &Container, old: &str, new: &str) {
        let has_names = {
            let run = &container.current().run;
            run.stage == RunStage::Running && run.endpoints.iter().any(|endpoint| !endpoint.spec.names.is_empty())
        };
        if has_names
            && let Err(error) = update_run(container, self.machine.runtime().rename(&container.id, old, new).await)
        {
            tracing::warn!(container.id = %container.id, %error, "a renamed container has its old DNS name until it starts again");
        }
        let record = container.current().record.clone();
        for request in record.config.networks.clone().unwrap_or_default() {
            let request = with_hostname(&record, &request);
            if let Err(error) = self.attachments.rename(&record.id, new, &request).await {
                tracing::warn!(container.id = %container.id, %error, "a renamed container has its old name on an overlay network until it starts again");
            }
        }
    }

    /// Publishes an event for each network when a container joins or leaves its networks.
    pub(super) fn publish_network(&self, record: &Record, action: &str) {
        record.config.network_requests().iter().for_each(|request| self.publish_connection(record, request, action));
    }

    fn publish_connection(&self, record: &Record, request: &NetworkRequest, action: &str) {
        let name = request.network.as_str();
        let given = record.config.spec.endpoints.iter().map(|spec| &spec.network).find(|network| network.name == name);
        let (id, driver) = match name {
            DEFAULT_NETWORK => (name.to_owned(), driver_name(&NetworkDriver::Bridge)),
            "host" => (name.to_owned(), "host"),
            "none" => (name.to_owned(), "null"),
            _ => match given.cloned().or_else(|| self.networks.resolve(name, None).ok()) {
                Some(network) => (network.id, driver_name(&network.driver)),
                None => return,
            },
        };
        let attributes = [("container", record.id.as_str()), ("name", name), ("type", driver)];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        self.events.publish(EventKind::Network, action, id, attributes);
    }
}

/// Returns `request` with the container's hostname added as an alias. Cluster networks need this,
/// because the managers do not know the hostname.
fn with_hostname(record: &Record, request: &NetworkRequest) -> NetworkRequest {
    let mut request = request.clone();
    let is_new = |name: &String| !name.is_empty() && *name != record.name && !request.aliases.contains(name);
    let hostname = record.config.spec.hostname.clone().filter(is_new);
    request.aliases.extend(hostname);
    request
}

/// Stores a running container's new endpoints and ports after a network change. If the change
/// failed because the container has just exited, returns `Ok`. The change still takes effect at the
/// next start, which reads the networks from the container's record.
fn update_run(container: &Container, changed: Result<ContainerInfo, RuntimeError>) -> Result<(), ContainerError> {
    let info = match changed {
        Err(RuntimeError::WrongState { .. }) => return Ok(()),
        changed => changed?,
    };
    let run = &mut container.current().run;
    (run.address, run.endpoints, run.ports) = (info.address, info.endpoints, info.ports);
    Ok(())
}

fn with_networks(record: &Record, requests: Vec<NetworkRequest>) -> Record {
    let mut record = record.clone();
    let config = Arc::make_mut(&mut record.config);
    (config.spec.namespaces.network, config.networks) = (NetworkMode::Bridge, Some(requests));
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostname_is_an_alias_on_cluster_networks() {
        let aliases = |hostname: &str| {
            let spec = ContainerSpec { hostname: Some(hostname.to_owned()), ..ContainerSpec::default() };
            let config = ContainerConfig { spec, ..ContainerConfig::default() };
            let record = Record { name: "web".into(), config: config.into(), ..Record::default() };
            with_hostname(&record, &NetworkRequest::named("back")).aliases
        };
        assert_eq!(aliases("www"), ["www"]);
        assert!(aliases("web").is_empty());
    }
}
