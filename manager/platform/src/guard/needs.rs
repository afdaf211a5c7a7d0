//! Lists everything that a spec uses outside of the caller's stacks.

use std::collections::BTreeSet;

use ipnet::IpNet;
use skep_common::name::has_prefix;
use skep_proto::model::confine::{ConfineMark, ReachTarget, USERNS_LABEL};
use skep_proto::model::danger::{DangerousOption, reaches_the_node};
use skep_proto::model::mount::clean_path;
use skep_proto::model::network::overlays;
use skep_proto::model::stack::stack_of;
use skep_proto::model::template::{Piece, Placeholder, pieces};
use skep_proto::model::{API_SOCKET_LABEL, Allowance, Mount, MountKind, ObjectId, ObjectKind, ServiceSpec};

use super::GuardError;
use super::scope::Scope;
use skep_manager_state::store::Change;

/// The name of a volume, as far as it is the same for all tasks.
struct VolumePattern {
    start: String,
    is_whole: bool,
}

impl VolumePattern {
    fn of(mount: &Mount, spec: &ServiceSpec) -> Self {
        let mut start = String::new();
        for piece in pieces(&mount.source).unwrap_or_default() {
            match piece {
                Piece::Text(text) => start += &text,
                Piece::Value(Placeholder::ServiceName) => start += spec.name.as_str(),
                Piece::Value(Placeholder::TaskName) => {
                    return Self { start: format!("{start}{}.", spec.name), is_whole: false };
                }
                Piece::Value(_) => return Self { start, is_whole: false },
            }
        }
        Self { start, is_whole: true }
    }

    fn overlaps(&self, other: &Self) -> bool {
        let includes = |a: &Self, b: &Self| a.start == b.start || (!a.is_whole && b.start.starts_with(&a.start));
        includes(self, other) || includes(other, self)
    }
}

impl Scope<'_> {
    /// Checks that the caller may use all that `spec` needs, except what `granted` already has.
    /// `changes` is the transaction, which may create objects for the spec.
    pub(super) fn require_needs(
        &self,
        spec: &ServiceSpec,
        granted: Option<&ServiceSpec>,
        changes: &[Change],
    ) -> Result<(), GuardError> {
        let ordered = |spec: &ServiceSpec| {
            BTreeSet::from_iter(
                spec.routes.iter().flat_map(|it| it.ordered_wildcards()).map(|it| Allowance::Domain(it.to_owned())),
            )
        };
        // A wildcard with another certificate does not grant its order.
        let granted = granted.map(|old| &self.needs(old, &[]) - &(&ordered(spec) - &ordered(old))).unwrap_or_default();
        let is_missing = |need: &Allowance| !self.rights.allows(need) && !granted.contains(need);
        let needed: Vec<_> = self.needs(spec, changes).into_iter().filter(is_missing).collect();
        for port in &spec.ports {
            if needed.contains(&Allowance::Port(port.published)) && self.takes_host_port(port) {
                return Err(GuardError::PortTaken { service: spec.name.to_string(), port: port.published });
            }
        }
        if needed.is_empty() { Ok(()) } else { Err(GuardError::Beyond { service: spec.name.to_string(), needed }) }
    }

    fn needs(&self, spec: &ServiceSpec, changes: &[Change]) -> BTreeSet<Allowance> {
        let (task, container) = (&spec.task, &spec.task.container);
        let groups = DangerousOption::ALL.into_iter().filter(|group| *group != DangerousOption::BindMounts);
        let mut needs: BTreeSet<_> = groups.filter(|group| group.is_used_by(task)).map(Allowance::Group).collect();
        needs.extend(container.mounts.iter().filter_map(|mount| self.mount_need(mount, spec)));
        let networks = overlays(&task.networks).map(|id| (ObjectKind::Network, Some(id), ""));
        let objects = networks.chain(container.files().map(|(kind, file)| (kind, file.id, file.name.as_str())));
        needs.extend(objects.filter_map(|object| self.object_need(object, changes)));
        needs.extend(self.route_needs(spec, changes));
        // A published port takes the traffic of a program on the nodes, such as their SSH server.
        let ports = spec.ports.iter().map(|port| port.published);
        needs.extend(ports.filter(|port| *port < 1024 && !matches!(port, 0 | 80 | 443)).map(Allowance::Port));
        needs.extend(
            spec.ports.iter().filter(|port| self.takes_host_port(port)).map(|it| Allowance::Port(it.published)),
        );
        if container.labels.contains_key(API_SOCKET_LABEL) && !self.rights.covers(None) {
            needs.insert(Allowance::ApiSocket);
        }
        if let Some(mark) = ConfineMark::of(&container.labels) {
            let open = self.rights.mark().reach;
            let closed = mark.reach.into_iter().filter(|target| !open.iter().any(|it| contains(it, target)));
            needs.extend(closed.map(Allowance::Reach));
            let keeps_ids = container.labels.contains_key(USERNS_LABEL);
            needs.extend(keeps_ids.then_some(Allowance::Group(DangerousOption::HostNamespaces)));
        }
        if container.log_driver.options.keys().any(|key| key.ends_with("address")) {
            needs.insert(Allowance::LogAddress);
        }
        if !self.rights.covers(None) && (task.placement.priority > 0 || self.repels_others(spec, changes)) {
            needs.insert(Allowance::Priority);
        }
        needs
    }

    fn object_need(
        &self,
        (kind, id, name): (ObjectKind, Option<ObjectId>, &str),
        changes: &[Change],
    ) -> Option<Allowance> {
        let stored = id.map_or_else(|| self.state.object_by_name(kind, name), |id| self.state.object(kind, id));
        let is_created = |change: &Change| matches!(change, Change::CreateObject { id: new, .. } if Some(*new) == id);
        let name = match stored {
            Some(object) => self.require_object(&object.spec).is_err().then_some(object.spec.name.as_str())?,
            // Another user may create an object with this name before the change is applied.
            None => (!self.rights.covers(None) && !changes.iter().any(is_created)).then_some(name)?,
        };
        Some(Allowance::Object(kind, name.to_ascii_lowercase()))
    }

    fn mount_need(&self, mount: &Mount, spec: &ServiceSpec) -> Option<Allowance> {
        // A task can plant a symbolic link below an allowed path, so only the path itself is safe.
        let is_exact = mount.subpath.is_empty() && !mount.source.contains("{{") && !mount.source.contains("..");
        match &mount.kind {
            MountKind::Bind(_) if is_exact => Some(Allowance::Bind(clean_path(&mount.source))),
            _ if reaches_the_node(mount) => Some(Allowance::Group(DangerousOption::BindMounts)),
            MountKind::Volume(_) if is_mounted_by_node(mount) || !self.owns_volume(mount, spec) => {
                // The caller chooses labels, so no single name stands for a source that has one.
                let has_no_name = mount.source.is_empty() || mount.source.contains("Labels");
                let named = || Allowance::Volume(mount.source.clone());
                Some(if has_no_name { Allowance::Group(DangerousOption::BindMounts) } else { named() })
            }
            MountKind::Volume(_) | MountKind::Bind(_) | MountKind::Tmpfs(_) | MountKind::Image => None,
        }
    }

    fn owns_volume(&self, mount: &Mount, spec: &ServiceSpec) -> bool {
        if mount.source.is_empty() {
            return true;
        }
        let name = VolumePattern::of(mount, spec);
        let (mut is_used_by_own, mut is_used_by_others) = (false, false);
        for service in self.state.services() {
            let is_own = self.rights.covers(stack_of(&service.spec.labels));
            let mounts = service.spec.task.container.mounts.iter().filter(|it| matches!(it.kind, MountKind::Volume(_)));
            for (other, theirs) in mounts.map(|it| (it, VolumePattern::of(it, &service.spec))) {
                if theirs.start.is_empty() || !theirs.overlaps(&name) {
                    continue;
                }
                // A node ignores the options of a volume that exists.
                if is_mounted_by_node(other) && !self.rights.allows(&Allowance::Group(DangerousOption::BindMounts)) {
                    return false;
                }
                is_used_by_own |= is_own && other.source == mount.source && theirs.start == name.start;
                is_used_by_others |= !is_own;
            }
        }
        let own = self.stack_of_name(&name.start);
        let may_reach = |other: &str| {
            let is_closer = other.len() > own.map_or(0, str::len) && has_prefix(&name.start, &format!("{other}_"));
            (is_closer && !is_used_by_own) || (!name.is_whole && has_prefix(other, &name.start))
        };
        self.rights.covers(own) && !self.other_stacks().any(may_reach) && (is_used_by_own || !is_used_by_others)
    }

    /// Returns the stacks outside of the caller's rights that have a service, a token or a volume.
    fn other_stacks(&self) -> impl Iterator<Item = &str> {
        let planned = self.state.api_tokens().flat_map(|token| &token.rights.stacks).map(String::as_str);
        let running = self.state.services().filter_map(|service| stack_of(&service.spec.labels));
        let stored = self.state.nodes().flat_map(|node| &node.description.data.stacks).map(String::as_str);
        running.chain(planned).chain(stored).filter(|stack| !self.rights.covers(Some(stack)))
    }

    /// Returns the stack whose prefix a name has. Of `shop` and `shop_eu`, the longer one counts.
    pub(super) fn stack_of_name<'n>(&self, name: &'n str) -> Option<&'n str> {
        name.rmatch_indices('_').map(|(end, _)| &name[..end]).find(|stack| {
            let mut planned = self.state.api_tokens().flat_map(|token| &token.rights.stacks);
            self.rights.covers(Some(stack))
                || self.state.services_of_stack(stack).next().is_some()
                || planned.any(|it| it.eq_ignore_ascii_case(stack))
        })
    }

    pub(super) fn owns_name(&self, name: &str) -> bool {
        self.rights.covers(self.stack_of_name(name))
    }
}

fn contains(outer: &ReachTarget, inner: &ReachTarget) -> bool {
    let network = |target: &ReachTarget| IpNet::new(target.address, target.prefix).ok();
    (outer.port.is_none() || outer.port == inner.port)
        && network(outer).zip(network(inner)).is_some_and(|(outer, inner)| outer.contains(&inner))
}

/// Returns whether a volume stands for a device, a path or a file server that the node mounts.
fn is_mounted_by_node(mount: &Mount) -> bool {
    let MountKind::Volume(volume) = &mount.kind else { return false };
    reaches_the_node(mount) || volume.driver_options.get("type").is_some_and(|kind| kind != "tmpfs")
}
