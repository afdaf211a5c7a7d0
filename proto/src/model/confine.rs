//! The mark of a confined service, and what its tasks keep of the node.
//!
//! The mark is in the labels of the container, so a change replaces the tasks, and each client can show it.

use std::collections::{BTreeMap, BTreeSet};

pub use skep_common::reach::ReachTarget;

use super::danger::DangerousOption;
use super::{Allowance, ApiRights, MountKind, TaskSpec};
use crate::pb;

/// The label of a confined container. In a request, the value `false` releases the service.
///
/// As an engine label, it says what a node can do: [`FULL`], or why it can only apply the network rules.
pub const CONFINE_LABEL: &str = "skep.confine";

/// The label with the targets that a confined container may reach, separated by commas.
pub const REACH_LABEL: &str = "skep.confine.reach";

/// The label with the value `host` on a confined container that keeps the ids of the node.
pub const USERNS_LABEL: &str = "skep.confine.userns";

/// The entry of `allowed` in a request for a token that is not confined. It is not stored.
pub const UNCONFINED: &str = "unconfined";

/// The engine label of a node that can also map ids.
pub const FULL: &str = "full";

/// The mark of a confined container or build.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfineMark {
    /// The targets that it may reach.
    pub reach: BTreeSet<ReachTarget>,
}

impl ConfineMark {
    /// Returns the mark in the labels of a container. A target that cannot be read stays closed.
    #[must_use]
    pub fn of(labels: &BTreeMap<String, String>) -> Option<Self> {
        is_confined(labels).then(|| Self::reaching(labels.get(REACH_LABEL).map_or("", String::as_str)))
    }

    /// Returns the mark for a result of [`Self::reach_text`].
    #[must_use]
    pub fn reaching(text: &str) -> Self {
        Self { reach: text.split(',').filter_map(|target| target.parse().ok()).collect() }
    }

    /// Returns the targets, separated by commas.
    #[must_use]
    pub fn reach_text(&self) -> String {
        Vec::from_iter(self.reach.iter().map(ToString::to_string)).join(",")
    }

    /// Writes the mark into the labels of a container.
    pub fn write(&self, labels: &mut BTreeMap<String, String>) {
        labels.insert(CONFINE_LABEL.to_owned(), true.to_string());
        labels.remove(REACH_LABEL);
        if !self.reach.is_empty() {
            labels.insert(REACH_LABEL.to_owned(), self.reach_text());
        }
    }
}

/// Returns whether the labels of a container confine it.
#[must_use]
pub fn is_confined(labels: &BTreeMap<String, String>) -> bool {
    labels.get(CONFINE_LABEL).is_some_and(|value| value != "false")
}

/// Says whether a stack with these tasks is confined: `yes`, `no`, or `partly` if a service keeps the node's ids.
pub fn stack_word(tasks: impl Iterator<Item = pb::TaskSpec>) -> &'static str {
    let (confined, others): (Vec<_>, Vec<_>) =
        tasks.partition(|task| task.container.as_ref().is_some_and(|it| is_confined(&it.labels)));
    let has_exception = |task| TaskSpec::try_from(task).is_ok_and(|task| task.keeps_node_ids().is_some());
    if confined.is_empty() {
        "no"
    } else if others.is_empty() && !confined.into_iter().any(has_exception) {
        "yes"
    } else {
        "partly"
    }
}

impl TaskSpec {
    /// Returns whether the tasks are confined.
    #[must_use]
    pub fn is_confined(&self) -> bool {
        is_confined(&self.container.labels)
    }

    /// Returns the option because of which confined tasks keep the user ids of the node. Each one needs an
    /// exception from an admin.
    #[must_use]
    pub fn keeps_node_ids(&self) -> Option<&'static str> {
        let container = &self.container;
        let has_file_server = container.mounts.iter().any(|mount| match &mount.kind {
            MountKind::Volume(volume) => {
                volume.driver_options.get("type").is_some_and(|kind| ["nfs", "nfs4", "cifs"].contains(&kind.as_str()))
            }
            _ => false,
        });
        let cases = [
            (container.labels.contains_key(USERNS_LABEL), "userns_mode: host"),
            (DangerousOption::Capabilities.is_used_by(self), "privileges or added capabilities"),
            (DangerousOption::Devices.is_used_by(self), "devices"),
            (DangerousOption::HostNamespaces.is_used_by(self), "a namespace of the node or of another container"),
            (has_file_server, "a volume on a file server"),
        ];
        cases.into_iter().find(|(is_used, _)| *is_used).map(|(_, option)| option)
    }
}

impl pb::ApiRights {
    /// Confines a new deployer, unless the request has [`UNCONFINED`].
    pub fn confine_by_default(&mut self) {
        if let Some(position) = self.allowed.iter().position(|it| it == UNCONFINED) {
            self.allowed.remove(position);
        } else if self.role() == pb::ApiRole::Deployer {
            self.allowed.push(Allowance::Confined.to_string());
        }
    }
}

impl ApiRights {
    /// Returns whether all specs and builds of the caller are confined.
    #[must_use]
    pub fn is_confined(&self) -> bool {
        self.allowed.contains(&Allowance::Confined)
    }

    /// Returns the mark with the targets that an admin has opened for the caller.
    #[must_use]
    pub fn mark(&self) -> ConfineMark {
        let target = |it: &Allowance| if let Allowance::Reach(target) = it { Some(*target) } else { None };
        ConfineMark { reach: self.allowed.iter().filter_map(target).collect() }
    }
}
