//! Tests of the rules, on a swarm in which the stacks `bank` and `shop` share the network `proxy`.

mod calls;
mod names;
mod property;
mod tables;

use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{
    Affinity, ApiRights, ApiRole, NetworkAttachment, ObjectId, PublishMode, ServiceName, ServiceSpec,
};

use super::scope::Scope;
use super::{GuardError, changes};
use crate::fixture::network::create_network;
use crate::fixture::{World, port, replicated};
use skep_manager_state::store::Change;

const PROXY: ObjectId = ObjectId::new(5);

/// Returns the spec of a service on the shared network, with the short name that Compose adds.
fn member(stack: &str, short: &str) -> ServiceSpec {
    let mut spec = ServiceSpec { name: ServiceName::new(format!("{stack}_{short}")).unwrap(), ..replicated(1) };
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), stack.to_owned());
    let aliases = vec![short.to_owned()];
    spec.task.networks = vec![NetworkAttachment { network: PROXY.to_string(), aliases, ..Default::default() }];
    spec
}

fn alias(spec: &mut ServiceSpec, name: &str) {
    spec.task.networks[0].aliases.push(name.to_owned());
}

fn avoid(spec: &mut ServiceSpec, service: &str, is_soft: bool) {
    spec.task.placement.affinities.push(Affinity { service: service.to_owned(), is_anti: true, is_soft });
}

/// `bank_api` has the alias `pay`, the host port 443 and the ingress port 8080.
fn swarm() -> World {
    let mut world = World::with_networks(1);
    world.apply(vec![create_network(PROXY, "proxy", &[])]);
    let mut api = member("bank", "api");
    alias(&mut api, "pay");
    api.ports = vec![port(80, 443, PublishMode::Host), port(80, 8080, PublishMode::Ingress)];
    world.create(api);
    world
}

/// Returns the rights of a deployer of `shop`, with the network and these exceptions.
fn shop(allowed: &[&str]) -> ApiRights {
    let allowed = allowed.iter().chain(&["network=proxy"]).map(|text| text.parse().unwrap()).collect();
    ApiRights { stacks: vec!["shop".to_owned()], allowed, ..ApiRights::of(ApiRole::Deployer) }
}

fn decide(world: &World, rights: &ApiRights, change: &Change) -> Result<(), GuardError> {
    changes::check(&Scope { state: &world.state, rights }, std::slice::from_ref(change), false)
}
