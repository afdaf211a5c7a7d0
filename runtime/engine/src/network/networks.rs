//! The calls for networks.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;
use skep_network::{DEFAULT_NETWORK, NetworkError, NetworkSpec, SubnetPool};
use skep_runtime::Runtime;

use super::plan::{UsedAddresses, plan};
use super::record_files::NetworksDir;
use super::{LocalNetwork, NetworksError, NewNetwork, driver_name};
use crate::event::{EventKind, Events};
use crate::random::random_id;

/// Everything that networks need from the machine. Tests replace the runtime with a fake one.
pub(crate) trait NetworkHost: Debug + Send + Sync {
    /// Returns the default network and the gateway network.
    fn built_in(&self) -> [NetworkSpec; 2];
    fn routes(&self) -> Result<Vec<IpNet>, NetworkError>;
    /// Returns further ranges that a subnet from a pool must avoid, such as the name servers.
    fn used_ranges(&self) -> Result<Vec<IpNet>, NetworkError>;
    /// Returns the pools that the operator has chosen.
    fn pools(&self) -> &[SubnetPool];
    fn add(&self, spec: &NetworkSpec) -> Result<(), NetworkError>;
    fn remove(&self, id: &str) -> Result<(), NetworkError>;
}

impl NetworkHost for Runtime {
    fn built_in(&self) -> [NetworkSpec; 2] {
        [self.network().default_network(), self.network().gateway_network()]
    }

    fn routes(&self) -> Result<Vec<IpNet>, NetworkError> {
        self.network().machine_routes()
    }

    fn used_ranges(&self) -> Result<Vec<IpNet>, NetworkError> {
        Ok(self.network().machine()?.used_ranges().collect())
    }

    fn pools(&self) -> &[SubnetPool] {
        &self.network().settings().pools
    }

    fn add(&self, spec: &NetworkSpec) -> Result<(), NetworkError> {
        self.network().add_network(spec)
    }

    fn remove(&self, id: &str) -> Result<(), NetworkError> {
        self.network().remove_network(id)
    }
}

/// The user-defined networks of this machine. Clones share the same state. In the methods,
/// `reference` is a network name, an id, or a unique id prefix.
#[derive(Clone, Debug)]
pub struct Networks(Arc<NetworkStore>);

#[derive(Debug)]
struct NetworkStore {
    host: Arc<dyn NetworkHost>,
    dir: NetworksDir,
    events: Events,
    /// The networks by name. This lock is never held during I/O.
    by_name: Mutex<BTreeMap<String, LocalNetwork>>,
    /// This lock is held while a network is created or removed, so that two networks never get the
    /// same subnet.
    change: Mutex<()>,
}

impl Networks {
    /// Reads the records, and creates the missing bridges. This function blocks.
    pub(crate) fn open(data_dir: &Path, host: Arc<dyn NetworkHost>, events: Events) -> Result<Self, NetworksError> {
        let dir = NetworksDir::new(data_dir);
        let networks = dir.read_all()?;
        for network in &networks {
            if let Err(error) = host.add(&network.spec) {
                tracing::warn!(network = network.spec.name, %error, "a network cannot be set up; the start of a container on it tries again");
            }
        }
        let by_name = Mutex::new(networks.into_iter().map(|network| (network.spec.name.clone(), network)).collect());
        Ok(Self(Arc::new(NetworkStore { host, dir, events, by_name, change: Mutex::default() })))
    }

    /// Creates a network. Blocks until its record is on the disk.
    ///
    /// # Errors
    /// If the name is in use, a value is invalid, or a subnet overlaps with another one. After an
    /// error, no part of the network is left.
    pub fn create(&self, request: NewNetwork) -> Result<LocalNetwork, NetworksError> {
        let NetworkStore { host, dir, by_name, change, .. } = &*self.0;
        let _change = change.lock();
        if by_name.lock().contains_key(&request.name) {
            return Err(NetworksError::NameInUse { name: request.name });
        }
        let others: Vec<NetworkSpec> = self.list().into_iter().map(|other| other.spec).chain(host.built_in()).collect();
        let (routes, avoided) = (host.routes()?, host.used_ranges()?);
        let used = UsedAddresses { networks: &others, routes: &routes, avoided: &avoided };
        let mut network = plan(request, random_id(), &used, host.pools())?;
        network.created_ns = crate::now_ns();
        host.add(&network.spec)?;
        dir.write(&network).inspect_err(|_| self.remove_bridge(&network))?;
        by_name.lock().insert(network.spec.name.clone(), network.clone());
        self.publish(&network, "create");
        Ok(network)
    }

    /// Returns a network.
    ///
    /// # Errors
    /// If there is no such network.
    pub fn get(&self, reference: &str) -> Result<LocalNetwork, NetworksError> {
        find(&mut self.0.by_name.lock(), reference).map(|network| network.clone())
    }

    /// Returns all networks, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<LocalNetwork> {
        self.0.by_name.lock().values().cloned().collect()
    }

    /// Removes a network. Blocks until the removal is on the disk.
    ///
    /// # Errors
    /// If there is no such network, or if containers run on it.
    pub fn remove(&self, reference: &str) -> Result<(), NetworksError> {
        let _change = self.0.change.lock();
        let network = {
            let mut by_name = self.0.by_name.lock();
            let network = find(&mut by_name, reference)?.clone();
            if !network.users.is_empty() {
                return Err(NetworksError::InUse {
                    name: network.spec.name,
                    users: network.users.into_iter().collect(),
                });
            }
            by_name.remove(&network.spec.name);
            network
        };
        if let Err(error) = self.0.dir.remove(&network.spec.id) {
            self.0.by_name.lock().insert(network.spec.name.clone(), network);
            return Err(error);
        }
        self.remove_bridge(&network);
        self.publish(&network, "destroy");
        Ok(())
    }

    /// Returns the runtime spec of a network, which may be the default network. If `user` is set to
    /// a container id, also reserves the network for that container. A reserved network cannot be
    /// removed until [`Self::release`] is called.
    ///
    /// # Errors
    /// If the network does not exist.
    pub fn resolve(&self, reference: &str, user: Option<&str>) -> Result<NetworkSpec, NetworksError> {
        if reference == DEFAULT_NETWORK {
            let [default, _] = self.0.host.built_in();
            return Ok(default);
        }
        let mut by_name = self.0.by_name.lock();
        // Do not search by id prefix, because the same text could be the name of an overlay
        // network.
        let network = by_name.values_mut().find(|it| it.spec.name == reference || it.spec.id == reference);
        let network = network.ok_or_else(|| NetworksError::NotFound { reference: reference.to_owned() })?;
        network.users.extend(user.map(str::to_owned));
        Ok(network.spec.clone())
    }

    /// Records that a container no longer uses a network. If `name` is `None`, this applies to all
    /// networks.
    pub fn release(&self, user: &str, name: Option<&str>) {
        for network in self.0.by_name.lock().values_mut() {
            if name.is_none_or(|name| name == network.spec.name) {
                network.users.remove(user);
            }
        }
    }

    fn remove_bridge(&self, network: &LocalNetwork) {
        if let Err(error) = self.0.host.remove(&network.spec.id) {
            tracing::warn!(network = network.spec.name, %error, "the bridge of a removed network is left; the next repair tries again");
        }
    }

    fn publish(&self, network: &LocalNetwork, action: &str) {
        let attributes = [("name", network.spec.name.as_str()), ("type", driver_name(&network.spec.driver))];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        self.0.events.publish(EventKind::Network, action, network.spec.id.clone(), attributes);
    }
}

fn find<'a>(all: &'a mut BTreeMap<String, LocalNetwork>, text: &str) -> Result<&'a mut LocalNetwork, NetworksError> {
    let is_name = all.contains_key(text);
    let mut found = all.values_mut().filter(|network| match is_name {
        true => network.spec.name == text,
        false => !text.is_empty() && network.spec.id.starts_with(text),
    });
    match (found.next(), found.next()) {
        (Some(network), None) => Ok(network),
        (None, _) => Err(NetworksError::NotFound { reference: text.to_owned() }),
        _ => Err(NetworksError::Ambiguous { reference: text.to_owned() }),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::assert_matches;
    use std::collections::BTreeSet;

    use skep_network::NetworkConfig;

    use super::*;

    /// A fake host that only records the ids of the bridges that exist.
    #[derive(Debug, Default)]
    pub(crate) struct FakeHost(Mutex<BTreeSet<String>>);

    impl NetworkHost for FakeHost {
        fn built_in(&self) -> [NetworkSpec; 2] {
            let bridge_address = "172.30.0.1/16".parse().unwrap();
            let config = NetworkConfig { bridge_name: "br0".into(), bridge_address, nft_table: String::new() };
            [config.default_network(), config.gateway_network()]
        }

        fn routes(&self) -> Result<Vec<IpNet>, NetworkError> {
            Ok(Vec::new())
        }

        fn used_ranges(&self) -> Result<Vec<IpNet>, NetworkError> {
            Ok(Vec::new())
        }

        fn pools(&self) -> &[SubnetPool] {
            &[]
        }

        fn add(&self, spec: &NetworkSpec) -> Result<(), NetworkError> {
            self.0.lock().insert(spec.id.clone());
            Ok(())
        }

        fn remove(&self, id: &str) -> Result<(), NetworkError> {
            self.0.lock().remove(id);
            Ok(())
        }
    }

    fn open(dir: &Path) -> (Networks, Arc<FakeHost>) {
        let host = Arc::new(FakeHost::default());
        (Networks::open(dir, Arc::<FakeHost>::clone(&host), Events::default()).unwrap(), host)
    }

    fn named(name: &str) -> NewNetwork {
        NewNetwork { name: name.into(), ..NewNetwork::default() }
    }

    #[test]
    fn list_of_networks_is_unchanged_after_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let (networks, _) = open(dir.path());
        let (a, b) = (networks.create(named("net-a")).unwrap(), networks.create(named("net-b")).unwrap());
        assert_ne!(a.spec.ipv4, b.spec.ipv4);
        assert_matches!(networks.create(named("net-a")), Err(NetworksError::NameInUse { .. }));
        networks.remove(&b.spec.id[..20]).unwrap();
        std::fs::write(dir.path().join("networks/damaged.json"), "{").unwrap();
        let (networks, host) = open(dir.path());
        assert_eq!(*host.0.lock(), BTreeSet::from([a.spec.id.clone()]));
        assert_eq!(networks.list(), [a]);
    }

    #[test]
    fn network_in_use_cannot_be_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (networks, host) = open(dir.path());
        networks.create(named("net-a")).unwrap();
        networks.resolve("net-a", Some("c1")).unwrap();
        networks.release("c1", Some("net-b"));
        assert_matches!(networks.remove("net-a"), Err(NetworksError::InUse { .. }));
        networks.release("c1", None);
        networks.remove("net-a").unwrap();
        assert!(host.0.lock().is_empty() && networks.get("net-a").is_err());
    }

    #[test]
    fn container_cannot_select_a_network_by_id_prefix() {
        let dir = tempfile::tempdir().unwrap();
        let (networks, _) = open(dir.path());
        let id = networks.create(named("net-a")).unwrap().spec.id;
        assert_eq!(networks.resolve(&id, None).unwrap().name, "net-a");
        assert_matches!(networks.resolve(&id[..2], None), Err(NetworksError::NotFound { .. }));
    }

    #[test]
    fn bridge_is_removed_if_the_network_cannot_be_stored() {
        let dir = tempfile::tempdir().unwrap();
        let (networks, host) = open(dir.path());
        std::fs::write(dir.path().join("networks"), "").unwrap();
        assert_matches!(networks.create(named("net-a")), Err(NetworksError::File { .. }));
        assert!(host.0.lock().is_empty() && networks.list().is_empty());
    }
}
