//! The rules of routes: the owner of a host, the secrets of a route, and the ports of the edge.
//!
//! Two services of one stack may have the same route, so that a route can move without a gap.

use std::collections::BTreeMap;

use prost::Message;
use skep_proto::model::route::PEER_PORT;
use skep_proto::model::stack::{StackContent, stack_of};
use skep_proto::model::{Object, ObjectKind, Protocol, PublishMode, Service, ServiceSpec};
use skep_proto::pb;

use super::super::apply::ApplyContext;
use super::super::migrate::check_secret;
use super::super::port::{fixed_host_ports, ingress_ports};
use super::super::{FileError, Refusal, State};

fn routes_of(revision: &pb::StackRevision) -> Vec<pb::HttpRoute> {
    let specs = pb::StackSnapshot::decode(revision.snapshot.clone()).unwrap_or_default().services;
    specs.into_iter().flat_map(|spec| spec.routes).collect()
}

/// Returns the routes that a stack will have when the updates that wait for their turn are applied.
pub(super) fn planned_routes(stack: &StackContent) -> Vec<pb::HttpRoute> {
    stack.revisions.last().filter(|_| !stack.rollout.deferred.is_empty()).map(routes_of).unwrap_or_default()
}

/// Returns the routes that an unfinished deploy or its rollback may still need.
fn reserved_routes(stack: &StackContent) -> Vec<pb::HttpRoute> {
    let target = stack.last_wanted().filter(|_| stack.state() == Some(pb::StackState::Deploying));
    [planned_routes(stack), target.map(routes_of).unwrap_or_default()].concat()
}

fn is_same_stack(one: Option<&str>, other: Option<&str>) -> bool {
    one.unwrap_or_default().eq_ignore_ascii_case(other.unwrap_or_default())
}

fn by_host(routes: &[pb::HttpRoute]) -> BTreeMap<&str, Vec<&pb::HttpRoute>> {
    let mut hosts: BTreeMap<&str, Vec<&pb::HttpRoute>> = BTreeMap::new();
    for route in routes {
        route.hosts().for_each(|host| hosts.entry(host).or_default().push(route));
    }
    hosts
}

/// Checks that the routes of a service can be served beside each other, and beside those of `others`.
///
/// # Errors
/// If two routes conflict.
pub fn check_route_overlap<'a>(
    spec: &'a ServiceSpec,
    others: impl Iterator<Item = &'a ServiceSpec>,
) -> Result<(), Refusal> {
    let hosts = by_host(&spec.routes);
    let specs = others.filter(|other| other.name != spec.name).chain([spec]);
    for (name, other) in specs.flat_map(|spec| spec.routes.iter().map(move |route| (&spec.name, route))) {
        for host in other.hosts() {
            for own in hosts.get(host).into_iter().flatten().filter(|own| !std::ptr::eq(**own, other)) {
                let why = if own.host != other.host {
                    format!("service {name} also uses {host}, and a redirected name can have no other route")
                } else if own.path == other.path {
                    format!("service {name} already has this route; remove it there, or choose another path")
                } else {
                    continue;
                };
                return Err(Refusal::Route(format!("route {}: {why}", own.key())));
            }
        }
    }
    Ok(())
}

/// Returns the ports of the edges, each with the mode in which it conflicts with published ports. With
/// constraints, tasks on the other nodes may use the same numbers as host ports.
fn edge_ports(settings: &pb::EdgeSettings) -> [(u16, PublishMode); 3] {
    let [http, https] = settings.ports();
    let mode = if settings.constraints.is_empty() { PublishMode::Ingress } else { PublishMode::Host };
    [(http, mode), (https, mode), (PEER_PORT, PublishMode::Ingress)]
}

impl State {
    /// Returns the services that have a route and are not being removed.
    pub fn routed_services(&self) -> impl Iterator<Item = &Service> {
        self.routed.iter().filter_map(|id| self.service(*id)).map(|service| &**service)
    }

    /// Returns the routes of all services that are not being removed.
    pub fn routes(&self) -> impl Iterator<Item = (&Service, &pb::HttpRoute)> {
        self.routed_services().flat_map(|service| service.spec.routes.iter().map(move |route| (service, route)))
    }

    /// Returns the settings of the edges.
    pub fn edge_settings(&self) -> pb::EdgeSettings {
        self.cluster().map(|cluster| cluster.edge.clone()).unwrap_or_default()
    }

    /// Returns the services that publish a port of the edges, each with this port.
    pub(in crate::store) fn edge_rivals(&self, settings: &pb::EdgeSettings) -> Vec<(&Service, u16)> {
        let mut rivals = Vec::new();
        for (port, mode) in edge_ports(settings) {
            let services = self.port_conflicts(Protocol::Tcp, port, mode).filter_map(|id| self.service(id));
            rivals.extend(services.map(|service| (&**service, port)));
        }
        rivals
    }

    /// Returns the routes that use a secret.
    pub(crate) fn routes_with<'a>(
        &'a self,
        object: &'a Object,
    ) -> impl Iterator<Item = (&'a Service, &'a pb::HttpRoute)> {
        let is_named =
            move |name: &str| object.kind() == ObjectKind::Secret && name.eq_ignore_ascii_case(&object.spec.name);
        self.routes().filter(move |(_, route)| route.secrets().any(is_named))
    }

    /// Checks that the new content of a secret suits its routes.
    pub(super) fn check_route_secret(&self, secret: &Object) -> Result<(), Refusal> {
        self.routes_with(secret).try_for_each(|(_, route)| check_secret(self, route, secret))
    }

    /// Checks that no other stack has a host of these routes. The services outside of stacks count as one
    /// stack. A refusal does not name the owner, because the caller may have no right to know it.
    pub(super) fn check_hosts(&self, routes: &[pb::HttpRoute], stack: Option<&str>, own: &str) -> Result<(), Refusal> {
        let hosts = by_host(routes);
        if hosts.is_empty() {
            return Ok(());
        }
        let check = |other: &pb::HttpRoute, why: &str| match other.hosts().find(|host| hosts.contains_key(host)) {
            Some(host) => Err(Refusal::Route(format!("route {host}: {why}, or choose another name"))),
            None => Ok(()),
        };
        for (service, other) in self.routes().filter(|(service, _)| service.spec.name.as_str() != own) {
            match stack_of(&service.spec.labels) {
                owner if is_same_stack(owner, stack) => {}
                Some(_) => check(other, "the host belongs to another stack; remove it there (see `skep route ls`)")?,
                None => check(other, "a service outside of the stack has it; remove it there (see `skep route ls`)")?,
            }
        }
        let others = self.objects(ObjectKind::Stack).filter(|it| !is_same_stack(Some(&it.spec.name), stack));
        let mut reserved = others.filter_map(|it| self.stack(&it.spec.name)).flat_map(|(_, it)| reserved_routes(it));
        reserved.try_for_each(|other| check(&other, "an unfinished deploy of another stack needs it; wait for its end"))
    }
}

impl ApplyContext<'_> {
    pub(in super::super) fn set_route_pause(&mut self, pause: pb::RoutePause) -> Result<(), Refusal> {
        if pause.stack.is_empty() && pause.host.is_empty() {
            return Err(Refusal::Route("pause routes: name a host or a stack".to_owned()));
        }
        self.write_pause(pause);
        Ok(())
    }

    /// Checks the routes of a new or changed service, and keeps its published ports off those of the edge.
    pub(super) fn check_routes(&self, service: &Service, before: Option<&Service>) -> Result<(), Refusal> {
        let spec = &service.spec;
        let stack = stack_of(&spec.labels);
        self.check_ports_beside_edge(service)?;
        let is_unchanged = before.is_some_and(|it| it.spec.routes == spec.routes && stack_of(&it.spec.labels) == stack);
        if spec.routes.is_empty() || is_unchanged {
            return Ok(());
        }
        self.state.check_hosts(&spec.routes, stack, spec.name.as_str())?;
        check_route_overlap(spec, self.state.routed_services().filter(|_| stack.is_none()).map(|it| &it.spec))?;
        for route in &spec.routes {
            for name in route.secrets() {
                let kind = ObjectKind::Secret;
                let secret = self.state.object_by_name(kind, name);
                check_secret(
                    self.state,
                    route,
                    secret.ok_or_else(|| FileError::Missing { kind, name: name.to_owned() })?,
                )?;
            }
        }
        Ok(())
    }

    /// Checks that no service other than `except` publishes a port of the edge.
    pub(super) fn check_edge_ports(
        &self,
        settings: &pb::EdgeSettings,
        except: Option<&Service>,
    ) -> Result<(), Refusal> {
        let counts =
            |rival: &Service| except.is_none_or(|it| it.id != rival.id) && !self.updated_later.contains(&rival.id);
        match self.state.edge_rivals(settings).into_iter().find(|(rival, _)| counts(rival)) {
            Some((rival, port)) => Err(Refusal::Route(format!(
                "open port {port} for routes: service {} publishes it; remove that port, or move the routes with \
                 `skep swarm update --edge-ports HTTP,HTTPS`",
                rival.spec.name
            ))),
            None => Ok(()),
        }
    }

    fn check_ports_beside_edge(&self, service: &Service) -> Result<(), Refusal> {
        let has_others = self.state.routed.iter().any(|id| *id != service.id && !self.updated_later.contains(id));
        if service.spec.routes.is_empty() && !has_others {
            return Ok(());
        }
        let settings = self.state.edge_settings();
        for (port, mode) in edge_ports(&settings) {
            let is_host_port =
                mode == PublishMode::Ingress && fixed_host_ports(service).contains(&(Protocol::Tcp, port));
            if is_host_port || ingress_ports(service).contains(&(Protocol::Tcp, port)) {
                return Err(Refusal::Route(format!(
                    "publish port {port}/tcp: the routes of the swarm need it (see `skep route ls`); use only a route, \
                     publish another port, or move the routes with `skep swarm update --edge-ports HTTP,HTTPS`"
                )));
            }
        }
        if service.spec.routes.is_empty() { Ok(()) } else { self.check_edge_ports(&settings, Some(service)) }
    }
}
