//! Tests of stacks in a small cluster, with the real orchestrator. A task with the image `bad`
//! fails, and a task with the image `slow` does not start.

mod crashes;
mod data;
mod databases;
mod objects;
mod order;
mod plans;
mod races;
mod releases;
mod restores;
mod rollbacks;
mod rollouts;
mod routes;
mod sleep;
mod start_first;
mod verdicts;
mod volumes;

use std::time::Duration;

use proptest::prelude::*;
use prost::Message;
use skep_proto::model::stack::{IMAGE_LABEL, NAMESPACE_LABEL, PRE_START_LABEL, REVISIONS_MAX};
use skep_proto::model::{
    DesiredState, FileContent, Mode, Mount, MountKind, ObjectContent, ObjectId, ObjectKind, Protocol, PublishMode,
    Service, ServiceName, TaskState, TaskStatus,
};
use skep_proto::pb::object_spec::Content;
use skep_proto::pb::{self, StackState};

use super::advance::{abandoned, advance};
use super::deploy::{deploy, remove, service_problem};
use super::draft::removal;
use super::object_versions::plan_version;
use super::rollback::rollback;
use crate::fixture::network::create_network;
use crate::fixture::{World, port, replicated};
use skep_manager_state::store::{Change, LeaderState, Refusal, Transaction};
use skep_manager_swarm::requests::service_progress::service_progress;
use skep_manager_swarm::{orchestrator, scheduler};

/// A task with the image `late` crashes after this time, which is longer than its monitor time.
const LATE_CRASH: Duration = Duration::from_secs(7);

fn world() -> World {
    let mut world = World::new(2);
    world.create_cluster(5);
    world
}

fn service(name: &str, image: &str) -> pb::StackService {
    let mut spec = replicated(1);
    (spec.name, spec.task.container.image) = (ServiceName::new(name).unwrap(), image.to_owned());
    pb::StackService { spec: Some((&spec).into()), dependencies: Vec::new() }
}

fn edited(mut service: pb::StackService, edit: impl FnOnce(&mut pb::ServiceSpec)) -> pb::StackService {
    edit(service.spec.as_mut().unwrap());
    service
}

fn with_port(service: pb::StackService, published: u16) -> pb::StackService {
    edited(service, |spec| spec.ports = vec![(&port(80, published, PublishMode::Ingress)).into()])
}

fn with_volume(service: pb::StackService) -> pb::StackService {
    let mount = Mount { source: "data".to_owned(), target: "/data".to_owned(), ..Mount::default() };
    edited(service, |spec| spec.task.as_mut().unwrap().container.as_mut().unwrap().mounts = vec![mount.into()])
}

fn request(services: Vec<pb::StackService>) -> pb::DeployStackRequest {
    let spec = Some(pb::StackSpec { name: "shop".to_owned(), services, objects: Vec::new() });
    pb::DeployStackRequest { spec, prune: true, ..Default::default() }
}

/// Returns a request in which the service `web` uses a network and a secret. The secret contains
/// `data`.
fn with_secret(data: &str, image: &str) -> pb::DeployStackRequest {
    let mut request = request(vec![edited(service("web", image), |spec| {
        let task = spec.task.as_mut().unwrap();
        task.networks = vec![pb::NetworkAttachment { network: "net".to_owned(), ..Default::default() }];
        task.container.as_mut().unwrap().secrets =
            vec![pb::FileReference { name: "key".to_owned(), ..Default::default() }];
    })]);
    let object =
        |name: &str, content| pb::ObjectSpec { name: name.to_owned(), content: Some(content), ..Default::default() };
    let secret = Content::Secret(pb::FileContent { data: data.into(), ..Default::default() });
    request.spec.as_mut().unwrap().objects =
        vec![object("key", secret), object("net", Content::Network(Default::default()))];
    request
}

impl World {
    fn stack_plan(&mut self, request: &pb::DeployStackRequest) -> super::StackTransaction {
        let seed = self.seed();
        deploy(&self.state, request, self.now, seed).unwrap()
    }

    fn begin_deploy(&mut self, request: &pb::DeployStackRequest) -> pb::StackPlan {
        let transaction = self.stack_plan(request);
        assert_eq!(transaction.plan.problems, []);
        self.apply(transaction.changes);
        transaction.plan
    }

    fn deploy(&mut self, request: &pb::DeployStackRequest) -> pb::StackPlan {
        let plan = self.begin_deploy(request);
        self.run_stack(40);
        // A new service that fails needs more time, because it is retried.
        if self.state.services().any(|service| service.update_status.is_some() && service.may_retry()) {
            self.run_stack(90);
        }
        plan
    }

    fn roll_stack_back(&mut self, revision: u64) {
        let (request, seed) = (pb::RollbackStackRequest { name: "shop".to_owned(), revision }, self.seed());
        self.apply(rollback(&self.state, &request, self.now, seed).unwrap().changes);
        self.run_stack(40);
    }

    /// Runs all loops and agents for the given number of rounds. Each round lasts one second.
    fn run_stack(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.run_orchestrator();
            self.place();
            self.run_tasks();
            self.advance_stack();
            self.wait(Duration::from_secs(1));
        }
    }

    fn run_orchestrator(&mut self) {
        for id in self.state.services().map(|service| service.id).collect::<Vec<_>>() {
            let seed = self.seed();
            self.commit(&orchestrator::plan(&self.state, id, (self.now, self.led_since), seed).transactions);
        }
    }

    fn advance_stack(&mut self) {
        let seed = self.seed();
        let step = advance(&self.state, "shop", self.now, seed);
        let cleanup = step.cleanup.into_iter().map(|change| Transaction { changes: vec![change], at: self.now });
        self.state.apply(self.state.index() + 1, cleanup.collect(), &mut self.changed);
        self.apply(step.changes);
    }

    fn run_tasks(&mut self) {
        let placed = self.state.tasks().filter(|task| task.node.is_some() && task.holds_resources());
        let reports = placed.filter_map(|task| {
            let image = &self.service(task.service).revisions[&task.spec_version].task.container.image;
            match (task.desired, image.as_str()) {
                (DesiredState::Shutdown | DesiredState::Remove, _) => Some((task.id, TaskState::Shutdown)),
                (DesiredState::Ready, _) | (_, "slow") => None,
                (_, "late") if task.status.running_since.is_some_and(|it| self.now.since(it) >= LATE_CRASH) => {
                    Some((task.id, TaskState::Failed))
                }
                (_, "bad") => Some((task.id, TaskState::Failed)),
                _ => (task.status.state < TaskState::Running).then_some((task.id, TaskState::Running)),
            }
        });
        reports.collect::<Vec<_>>().into_iter().for_each(|(task, state)| self.report(task, state));
    }

    fn named(&self, name: &str) -> &Service {
        self.state.service_by_name(name).unwrap()
    }

    /// Returns `NAME=IMAGE` for each running task.
    fn running_images(&self) -> Vec<String> {
        let running = self.state.tasks().filter(|task| task.status.state == TaskState::Running).map(|task| {
            let service = self.service(task.service);
            format!("{}={}", service.spec.name, service.revisions[&task.spec_version].task.container.image)
        });
        let mut images: Vec<String> = running.collect();
        images.sort();
        images
    }

    fn stack_states(&self) -> Vec<StackState> {
        self.state.stack("shop").unwrap().1.revisions.iter().map(pb::StackRevision::state).collect()
    }

    fn secret_of_web(&self) -> (&str, &[u8]) {
        let reference = &self.named("web").spec.task.container.secrets[0];
        (&reference.name, self.state.object(ObjectKind::Secret, reference.id.unwrap()).unwrap().spec.content.data())
    }
}
