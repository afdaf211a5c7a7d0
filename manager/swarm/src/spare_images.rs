//! Decides which node keeps a second copy of a private image. The login of a service often expires with
//! the job that has deployed it, so the registry may refuse the node that takes a task over.

use std::collections::BTreeSet;

use easy_ext::ext;
use skep_image_reference::ImageReference;
use skep_proto::model::{ContainerSpec, Node, NodeId, NodeRole, Service, ServiceId, Task, TaskState};

use skep_manager_state::limits::{IMAGE_SEARCH_MAX, IMAGE_SOURCES_MAX};
use skep_manager_state::store::State;

/// Returns whether a container spec refers to the image with this registry digest.
pub(crate) fn uses_digest(container: &ContainerSpec, digest: &str) -> bool {
    container.images().any(|name| name.rsplit_once('@').is_some_and(|(_, named)| named == digest))
}

/// The rules for the spare copies of private images.
#[ext(SpareImages)]
pub impl State {
    /// Returns the container spec of a task.
    fn container_spec_of(&self, task: &Task) -> Option<&ContainerSpec> {
        Some(&self.service(task.service)?.revision_of(task)?.task.container)
    }

    /// Returns the tasks of a service that have started with the image of this registry digest.
    fn tasks_that_ran<'s>(&'s self, service: ServiceId, digest: &str) -> Vec<&'s Task> {
        let has_run = |task: &&Task| {
            let has_started = task.status.state == TaskState::Running || !task.status.container_id.is_empty();
            has_started && self.container_spec_of(task).is_some_and(|spec| uses_digest(spec, digest))
        };
        self.tasks_of(service).take(IMAGE_SEARCH_MAX).filter(has_run).collect()
    }

    /// Returns the images of which a node keeps the spare copy, each with a task that has run it.
    fn spare_images(&self, node: NodeId) -> Vec<(&Task, &str)> {
        if !self.spare_holders().any(|it| it.id == node) {
            return Vec::new();
        }
        let private = self.services().flat_map(|service| private_images(service).map(move |it| (service.id, it)));
        let spares = private.filter_map(|(service, (name, digest))| {
            let (holder, task) = self.spare_holder(service, digest)?;
            (holder == node).then_some((task, name))
        });
        spares.collect()
    }
}

#[ext(PrivateSpareImages)]
impl State {
    /// Returns the nodes that every node asks for an image, in this order.
    fn spare_holders(&self) -> impl Iterator<Item = &Node> {
        let workers = self.nodes().filter(|node| node.role == NodeRole::Worker);
        self.managers().chain(workers).take(IMAGE_SOURCES_MAX - 1).map(|node| &**node)
    }

    /// Returns the holder and a task that has run the image. Returns `None` if two nodes run it anyway.
    fn spare_holder(&self, service: ServiceId, digest: &str) -> Option<(NodeId, &Task)> {
        let tasks = self.tasks_that_ran(service, digest);
        let hosts: BTreeSet<NodeId> = tasks.iter().filter_map(|task| task.node).collect();
        if hosts.iter().filter(|id| self.node(**id).is_some_and(|it| it.has_contact())).count() > 1 {
            return None;
        }
        let (task, host) = tasks.into_iter().find_map(|task| Some((task, self.node(task.node?)?)))?;
        let fits = |node: &&Node| {
            node.has_contact() && !hosts.contains(&node.id) && node.description.platform == host.description.platform
        };
        let rank = |node: &&Node| (node.role == NodeRole::Worker, node.id.bits() ^ service.bits());
        Some((self.spare_holders().filter(fits).min_by_key(rank)?.id, task))
    }
}

/// Returns the name and the digest of each pinned image for whose registry the service has a login.
fn private_images(service: &Service) -> impl Iterator<Item = (&str, &str)> {
    let has_login = |name: &&str| {
        !service.logins.0.is_empty()
            && ImageReference::parse(name).is_ok_and(|it| service.logins.get(it.registry()).is_some())
    };
    service.spec.task.container.images().filter(has_login).filter_map(|name| Some((name, name.rsplit_once('@')?.1)))
}
