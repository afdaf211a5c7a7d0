//! Warns about placement rules that probably do not work as the user expects.

use std::path::Path;

use crate::data::warnings::data_warnings;
use crate::fit::NodeFit;
use skep_proto::model::confine::ConfineMark;
use skep_proto::model::settings::TimeSetting;
use skep_proto::model::{Node, Service, ServiceSpec};

use skep_manager_state::store::State;

/// Returns the warnings that do not depend on other services. A deploy shows only these, because it
/// may create the other services at the same time.
pub fn spec_warnings(state: &State, spec: &ServiceSpec) -> impl Iterator<Item = String> + use<> {
    no_node_warning(state, spec)
        .into_iter()
        .chain(moved_volume_warning(spec))
        .chain(socket_warning(spec))
        .chain(unreachable_warnings(state, spec))
}

/// Returns `false` if a service with this spec has no warnings in any state of the cluster.
pub fn can_have_warnings(spec: &ServiceSpec) -> bool {
    spec.settings().sleep() != TimeSetting::Absent
        || spec.task.is_confined()
        || spec.mode.is_global()
        || !spec.task.placement.affinities.is_empty()
        || spec.task.data_mounts().next().is_some()
}

/// Returns a warning if affinities leave a global service without tasks, or some of its tasks without
/// a successor.
pub fn affinity_warning(state: &State, service: &Service) -> Option<String> {
    let (name, placement) = (&service.spec.name, &service.spec.task.placement);
    let mut rules = state.neighbors(service, placement);
    rules.retain(|rule| !rule.is_soft);
    if !service.spec.mode.is_global() || rules.is_empty() {
        return None;
    }
    let violation = |node: &Node| {
        let rule = rules.iter().find(|rule| !state.satisfies(node.id, rule))?;
        let (host, count, other) = (&node.description.hostname, if rule.is_anti { "a" } else { "no" }, rule.name);
        Some(format!("for example node {host}, which has {count} task of {other}; see `skep service ps {other}`"))
    };
    let mut allowed = state.nodes().filter(|node| node.accepts_tasks() && placement.allows(node));
    let mut used =
        state.nodes().filter(|node| node.accepts_tasks() && state.needs_global_task(service, node)).peekable();
    Some(if used.peek().is_none() {
        let example = violation(allowed.next()?)?;
        format!("no task of global service {name} runs anywhere: every suitable node violates an affinity, {example}")
    } else {
        let example = used.find_map(|node| violation(node))?;
        format!(
            "an update or a crash leaves global service {name} without a task where an affinity is violated, {example}"
        )
    })
}

/// Returns a warning if a confined global service leaves out a node.
pub fn confinement_warning(state: &State, service: &Service) -> Option<String> {
    let spec = Some(&service.spec).filter(|spec| spec.mode.is_global() && spec.task.is_confined())?;
    let mut allowed = state.nodes().filter(|node| node.accepts_tasks() && spec.task.placement.allows(node));
    let node = allowed.find(|node| !state.can_confine(service, skep_proto::model::Slot::Node(node.id), node))?;
    Some(format!(
        "global service {} has no task on node {}, which cannot confine it; run `skep system check` there",
        spec.name, node.description.hostname
    ))
}

/// Returns a warning if a confined service can give orders to the daemon of its node.
fn socket_warning(spec: &ServiceSpec) -> Option<String> {
    let mut mounts = spec.task.container.mounts.iter().filter(|_| spec.task.is_confined());
    let socket = mounts.find(|it| it.source.ends_with("/docker.sock") || it.source.ends_with("/skep.sock"))?;
    Some(format!(
        "the confined service {} controls its node through {}; `x-skep.api_socket` gives it one that only reads",
        spec.name, socket.source
    ))
}

/// Returns a warning for each mount and host entry of a confined service that cannot work.
fn unreachable_warnings(state: &State, spec: &ServiceSpec) -> Vec<String> {
    let (name, container) = (&spec.name, &spec.task.container);
    let Some(mark) = ConfineMark::of(&container.labels) else { return Vec::new() };
    let mounts = container.mounts.iter().filter(|it| Path::new(&it.source).starts_with("/sys"));
    let mounts = mounts.filter(|_| spec.task.keeps_node_ids().is_none());
    let mut warnings = Vec::from_iter(mounts.map(|it| {
        format!("the confined service {name} cannot mount {}; give it `userns_mode: host`", it.source.escape_debug())
    }));
    let is_node = |address: &str| address == "host-gateway" || state.nodes().any(|node| node.status.address == address);
    for (address, host) in container.hosts.iter().filter_map(|line| line.split_once(char::is_whitespace)) {
        if mark.reach.is_empty() && is_node(address) {
            warnings.push(format!(
                "the confined service {name} cannot reach {}, which is a node; add its address and port to `x-skep.reach`",
                host.escape_debug()
            ));
        }
    }
    warnings
}

/// Returns a warning if automatic rebalancing can move a task away from its data.
fn moved_volume_warning(spec: &ServiceSpec) -> Option<String> {
    let volume = spec.task.placement.rebalance_every.and(spec.task.written_volumes().next())?;
    Some(format!(
        "service {} is rebalanced automatically, but the data in volume {volume} does not move; its tasks stay on their \
         nodes once it has files",
        spec.name
    ))
}

/// Returns a warning if a global service has no task because no node is suitable.
fn no_node_warning(state: &State, spec: &ServiceSpec) -> Option<String> {
    if !spec.mode.is_global() || state.nodes().any(|node| node.accepts_tasks() && spec.task.placement.allows(node)) {
        return None;
    }
    let available = || state.nodes().filter(|node| node.accepts_tasks());
    let has_platform = available().any(|node| spec.task.placement.allows_platform(node));
    let (name, rules) = (&spec.name, if has_platform { "constraints" } else { "list of platforms" });
    let why = match available().count() {
        0 => "no node takes tasks at the moment".to_owned(),
        1 => format!("the only node that takes tasks does not satisfy its {rules}"),
        nodes => format!("none of the {nodes} nodes that take tasks satisfies its {rules}"),
    };
    Some(format!("no task of global service {name} runs anywhere: {why}; see `skep node ls`"))
}

/// Returns the warnings about the spec and the data of an existing service.
#[must_use]
pub fn service_warnings(state: &State, service: &Service) -> Vec<String> {
    let spec = &service.spec;
    let unknown = spec.task.placement.affinities.iter().filter(|rule| state.service_by_name(&rule.service).is_none());
    let unknown = unknown.map(|rule| {
        let kind = if rule.is_anti { "anti-affinity" } else { "affinity" };
        format!(
            "service {} has an {kind} to {}, but no service has this name; see `skep service ls`",
            spec.name, rule.service
        )
    });
    let data = data_warnings(state, (service.id, spec), &[]);
    let unknown = unknown.chain(confinement_warning(state, service));
    spec_warnings(state, spec).chain(data).chain(unknown).chain(affinity_warning(state, service)).collect()
}
