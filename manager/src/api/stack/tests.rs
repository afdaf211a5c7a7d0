//! Tests of stacks in a small cluster, with the real orchestrator. A task with the image `bad`
//! fails, and a task with the image `slow` does not start.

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
use super::objects::NAME_LABEL;
use super::rollback::rollback;
use crate::api::changes::plan_version;
use crate::api::service_progress::service_progress;
use crate::fixture::network::create_network;
use crate::fixture::{World, port, replicated};
use crate::store::{Change, LeaderState, Refusal, Transaction};
use crate::{orchestrator, scheduler};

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
            for id in self.state.services().map(|service| service.id).collect::<Vec<_>>() {
                let seed = self.seed();
                self.commit(&orchestrator::plan(&self.state, id, (self.now, self.led_since), seed).transactions);
            }
            self.place();
            self.run_tasks();
            let seed = self.seed();
            let step = advance(&self.state, "shop", self.now, seed);
            let cleanup = step.cleanup.into_iter().map(|change| Transaction { changes: vec![change], at: self.now });
            self.state.apply(self.state.index() + 1, cleanup.collect(), &mut self.changed);
            self.apply(step.changes);
            self.wait(Duration::from_secs(1));
        }
    }

    fn run_tasks(&mut self) {
        let placed = self.state.tasks().filter(|task| task.node.is_some() && task.holds_resources());
        let reports = placed.filter_map(|task| {
            let image = &self.service(task.service).revisions[&task.spec_version].task.container.image;
            match (task.desired, image.as_str()) {
                (DesiredState::Shutdown | DesiredState::Remove, _) => Some((task.id, TaskState::Shutdown)),
                (DesiredState::Ready, _) | (_, "slow") => None,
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

#[test]
fn unchanged_stack_causes_no_write() {
    let mut world = world();
    assert!(world.deploy(&with_secret("one", "v1")).changes);
    let again = world.stack_plan(&with_secret("one", "v1"));
    assert_eq!((again.changes, again.plan.changes, again.plan.revision), (Vec::new(), false, 1));
    assert_eq!(world.stack_states(), [StackState::Completed]);
}

#[test]
fn omitted_image_tag_equals_the_default_tag() {
    let mut world = world();
    world.deploy(&request(vec![service("web", "web:latest")]));
    assert_eq!(world.stack_plan(&request(vec![service("web", "web")])).changes, []);
}

#[test]
fn deploy_ignores_an_image_digest_added_by_docker() {
    let [old, new] = ["a", "b"].map(|digit| format!("sha256:{}", digit.repeat(64)));
    let web = |written: &str, image: &str, digest: &str| {
        request(vec![edited(service("web", image), |spec| {
            spec.labels.insert(IMAGE_LABEL.to_owned(), written.to_owned());
            digest.clone_into(&mut spec.task.as_mut().unwrap().container.as_mut().unwrap().image_digest);
        })])
    };
    let (mut world, pinned) = (world(), format!("web:latest@{old}"));
    world.deploy(&web("web", &pinned, ""));
    for (digest, changes) in [("", false), (old.as_str(), false), (new.as_str(), true)] {
        assert_eq!(world.stack_plan(&web("web", "web", digest)).plan.changes, changes, "{digest}");
    }
    world.deploy(&web(&pinned, &pinned, ""));
    let after = world.stack_plan(&web("web", "web", "")).plan.steps.remove(0).after.unwrap();
    assert_eq!(after.task.unwrap().container.unwrap().image, "web");
}

#[test]
fn deploy_ignores_the_order_of_aliases() {
    let with_aliases = |aliases: [&str; 2]| {
        let mut request = with_secret("one", "v1");
        let web = request.spec.as_mut().unwrap().services[0].spec.as_mut().unwrap();
        web.task.as_mut().unwrap().networks[0].aliases = aliases.map(str::to_owned).to_vec();
        request
    };
    let mut world = world();
    world.deploy(&with_aliases(["shop", "www"]));
    assert!(!world.stack_plan(&with_aliases(["www", "shop"])).plan.changes);
    assert!(world.stack_plan(&with_aliases(["www", "store"])).plan.changes);
}

#[test]
fn stack_name_that_differs_only_in_case_is_refused() {
    let (mut world, mut request) = (world(), request(vec![service("web", "v1")]));
    world.deploy(&request);
    request.spec.as_mut().unwrap().name = "Shop".to_owned();
    let seed = world.seed();
    let error = deploy(&world.state, &request, world.now, seed).unwrap_err().to_string();
    assert!(error.contains("write shop"), "{error}");
}

#[test]
fn stack_plan_shows_which_service_has_each_problem() {
    let mut world = world();
    let mut other = replicated(1);
    (other.name, other.ports) = (ServiceName::new("other").unwrap(), vec![port(80, 8080, PublishMode::Ingress)]);
    world.create(other);
    let mut request = with_secret("one", "v1");
    let spec = request.spec.as_mut().unwrap();
    spec.objects.remove(0);
    spec.services.extend([service("a", "NOT AN IMAGE"), service("other", "v1"), with_port(service("c", "v1"), 8080)]);
    let problems = world.stack_plan(&request).plan.problems;
    let subjects: Vec<_> = problems.iter().map(|problem| (problem.subject.as_str(), problem.missing)).collect();
    assert_eq!(subjects, [("web", true), ("a", false), ("other", false), ("c", false)], "{problems:?}");
}

#[test]
fn stack_plan_finds_conflicts_that_the_store_would_reject() {
    let mut world = world();
    let tiny = world.network("tiny", &["10.9.0.0/29"]);
    for number in 0..world.state.free_addresses(tiny, 0).unwrap() {
        world.service_on(&format!("user{number}"), &[tiny]);
    }
    let mut problem = |request: &pb::DeployStackRequest| {
        let problems = world.stack_plan(request).plan.problems;
        assert_eq!(problems.len(), 1, "{problems:?}");
        format!("{}: {}", problems[0].subject, problems[0].message)
    };
    let mut overlapping = with_secret("one", "v1");
    let Change::CreateObject { spec, .. } = create_network(tiny, "net", &["10.9.0.0/24"]) else { unreachable!() };
    overlapping.spec.as_mut().unwrap().objects[1] = (&*spec).into();
    assert!(problem(&overlapping).starts_with("net: create network net: its subnet 10.9.0.0/24 overlaps"));

    let on_host = edited(service("b", "v1"), |spec| spec.ports = vec![(&port(80, 81, PublishMode::Host)).into()]);
    let same_port = request(vec![with_port(service("a", "v1"), 81), on_host]);
    assert!(problem(&same_port).starts_with("b: publish port 81/tcp: service a already"));

    let on_full_network = edited(service("a", "v1"), |spec| {
        let attachment = pb::NetworkAttachment { network: "tiny".to_owned(), ..Default::default() };
        spec.task.as_mut().unwrap().networks = vec![attachment];
    });
    assert!(problem(&request(vec![on_full_network])).starts_with("a: get an address on network tiny"));
}

#[test]
fn one_deploy_can_move_a_port_between_services() {
    let mut world = world();
    world.deploy(&request(vec![service("a", "v1"), with_port(service("b", "v1"), 8080)]));
    world.deploy(&request(vec![with_port(service("a", "v1"), 8080), service("b", "v1")]));
    assert_eq!([world.named("a").ports.len(), world.named("b").ports.len()], [1, 0]);
}

#[test]
fn port_error_includes_the_port_number() {
    let taken = request(vec![with_port(service("a", "v1"), 81), with_port(service("b", "v1"), 81)]);
    let unreachable = edited(with_port(service("a", "v1"), 82), |spec| {
        let none = pb::NetworkAttachment { network: "none".to_owned(), ..Default::default() };
        spec.task.as_mut().unwrap().networks = vec![none];
    });
    for (refused, port) in [(taken, 81), (request(vec![unreachable]), 82)] {
        let problems = world().stack_plan(&refused).plan.problems;
        assert_eq!((problems[0].port, problems[0].protocol()), (port, pb::Protocol::Tcp), "{problems:?}");
    }
}

#[test]
fn offline_validation_finds_an_invalid_alias() {
    let mut spec = replicated(1);
    let (network, aliases) = ("back".to_owned(), vec!["a b".to_owned()]);
    spec.task.networks = vec![skep_proto::model::NetworkAttachment { network, aliases, ..Default::default() }];
    spec.task.container.image = "web".to_owned();
    let problem = service_problem(&spec).unwrap();
    assert!(problem.starts_with("use \"a b\" as an alias"), "{problem}");
}

#[test]
fn two_services_can_swap_their_ports() {
    let mut world = world();
    let with_ports = |a, b| request(vec![with_port(service("a", "v1"), a), with_port(service("b", "v1"), b)]);
    let owners = |world: &World| [81, 82].map(|port| world.state.published_by(Protocol::Tcp, port).unwrap());
    world.deploy(&with_ports(81, 82));
    let [a, b] = owners(&world);
    world.deploy(&with_ports(82, 81));
    assert_eq!(owners(&world), [b, a]);
    world.roll_stack_back(0);
    assert_eq!(owners(&world), [a, b]);

    let mut changes = world.stack_plan(&with_ports(82, 81)).changes;
    let Change::UpdateService { spec, .. } = &mut changes[1] else { panic!("{changes:?}") };
    spec.ports[0].published = 82;
    let transaction = Transaction { changes, at: world.now };
    let results = world.state.apply(world.state.index() + 1, vec![transaction], &mut world.changed);
    assert!(matches!(results[..], [Err(Refusal::PortTaken { port: 82, .. })]), "{results:?}");
    assert_eq!(owners(&world), [a, b]);
}

#[test]
fn service_is_replaced_when_its_mode_changes() {
    let mut world = world();
    world.deploy(&request(vec![service("a", "v1")]));
    let global = edited(service("a", "v1"), |spec| spec.mode = Some(pb::service_spec::Mode::Global(pb::Global {})));
    assert_eq!(world.deploy(&request(vec![global])).steps[0].action(), pb::StackAction::Replace);
    assert_eq!(world.running_images(), ["a=v1", "a=v1"]);
}

#[test]
fn new_service_gets_no_task_until_its_dependency_is_running() {
    let mut world = world();
    let dependency = pb::Dependency { service: "db".to_owned(), ..Default::default() };
    let web = |image| pb::StackService { dependencies: vec![dependency.clone()], ..service("web", image) };
    world.deploy(&request(vec![service("db", "slow"), web("v1")]));
    assert_eq!(world.state.tasks_of(world.named("web").id).count(), 0);
    world.deploy(&request(vec![service("db", "v1"), web("v1")]));
    assert_eq!(world.running_images(), ["db=v1", "web=v1"]);
    assert_eq!(world.stack_states(), [StackState::Replaced, StackState::Completed]);
    world.deploy(&request(vec![service("db", "slow"), web("v2")]));
    assert_eq!(world.running_images(), ["web=v2"], "an update does not wait");
}

#[test]
fn late_failure_of_a_dependency_fails_the_deploy() {
    for (end, wanted) in [(TaskState::Failed, StackState::Failed), (TaskState::Complete, StackState::Completed)] {
        let mut world = world();
        let migration = edited(service("migration", "v1"), |spec| {
            spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::None);
        });
        let condition = pb::DependencyCondition::Completed.into();
        let dependencies = vec![pb::Dependency { service: "migration".to_owned(), condition, optional: false }];
        let request = request(vec![migration, pb::StackService { dependencies, ..service("web", "v1") }]);
        world.deploy(&pb::DeployStackRequest { no_rollback: true, ..request });
        assert_eq!(world.running_images(), ["migration=v1"]);
        world.report(world.running(world.named("migration").id)[0].id, end);
        world.run_stack(20);
        assert_eq!(world.stack_states(), [wanted]);
        assert_eq!(world.running_images().len(), usize::from(end == TaskState::Complete));
    }
}

/// Returns a request in which the service `web` has the pre-start job `step`.
fn with_pre_start_job(image: &str) -> pb::DeployStackRequest {
    let job = edited(service("step", "tools"), |spec| {
        spec.labels.insert(PRE_START_LABEL.to_owned(), "web".to_owned());
        let once = pb::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
        spec.mode = Some(pb::service_spec::Mode::ReplicatedJob(once));
        spec.job = Some(pb::JobSettings { backoff_limit: Some(0), ..Default::default() });
        spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::OnFailure);
    });
    let condition = pb::DependencyCondition::Completed.into();
    let dependencies = vec![pb::Dependency { service: "step".to_owned(), condition, optional: false }];
    let request = request(vec![pb::StackService { dependencies, ..service("web", image) }, job]);
    pb::DeployStackRequest { no_rollback: true, ..request }
}

#[test]
fn service_update_waits_for_its_pre_start_job() {
    let end_job = |world: &mut World, state| {
        world.report(world.running(world.named("step").id)[0].id, state);
        world.run_stack(20);
    };
    let mut world = world();
    world.deploy(&with_pre_start_job("v1"));
    assert_eq!(world.running_images(), ["step=tools"]);
    end_job(&mut world, TaskState::Complete);
    assert!(!world.stack_plan(&with_pre_start_job("v1")).plan.changes);

    for (end, wanted) in [(TaskState::Failed, "web=v1"), (TaskState::Complete, "web=v2")] {
        world.deploy(&with_pre_start_job("v2"));
        assert_eq!(world.running_images(), ["step=tools", "web=v1"]);
        end_job(&mut world, end);
        assert_eq!(world.running_images(), [wanted]);
    }
    assert_eq!(world.stack_states(), [StackState::Completed, StackState::Failed, StackState::Completed]);
    assert!(!world.stack_plan(&with_pre_start_job("v2")).plan.changes);
}

#[test]
fn second_deploy_runs_a_failed_job_again() {
    let mut files = with_pre_start_job("v1");
    files.spec.as_mut().unwrap().services[1].spec.as_mut().unwrap().labels.clear();
    let mut world = world();
    for end in [TaskState::Failed, TaskState::Complete] {
        world.deploy(&files);
        assert_eq!(world.running_images(), ["step=tools"]);
        world.report(world.running(world.named("step").id)[0].id, end);
        world.run_stack(20);
    }
    assert_eq!(world.stack_states(), [StackState::Failed, StackState::Completed]);
    assert!(!world.stack_plan(&files).plan.changes);
}

#[test]
fn second_deploy_runs_a_failed_one_shot_service_again() {
    let once = edited(service("step", "v1"), |spec| {
        spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::None);
    });
    let files = pb::DeployStackRequest { no_rollback: true, ..request(vec![once]) };
    let mut world = world();
    for end in [TaskState::Failed, TaskState::Complete] {
        world.begin_deploy(&files);
        world.run_stack(3);
        assert_eq!(world.running_images(), ["step=v1"]);
        assert!(!world.stack_plan(&files).plan.changes);
        world.report(world.running(world.named("step").id)[0].id, end);
        world.run_stack(20);
    }
    assert_eq!(world.stack_states(), [StackState::Failed, StackState::Completed]);
    assert!(!world.stack_plan(&files).plan.changes);
}

#[test]
fn deploy_waits_for_a_changed_migration_that_outlasts_the_monitor_time() {
    for condition in [pb::RestartCondition::None, pb::RestartCondition::OnFailure] {
        let files = |image: &str| {
            let step = edited(service("step", image), |spec| {
                spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(condition);
            });
            let condition = pb::DependencyCondition::Completed.into();
            let dependencies = vec![pb::Dependency { service: "step".to_owned(), condition, optional: false }];
            request(vec![step, pb::StackService { dependencies, ..service("web", "v1") }])
        };
        let end_step = |world: &mut World, state, code| {
            let mut status = TaskStatus::new(state, world.now, "");
            status.exit_code = Some(code);
            world.report_status(world.running(world.named("step").id)[0].id, status);
            world.run_stack(40);
        };
        let mut world = world();
        world.deploy(&files("v1"));
        let held = service_progress(&world.state, &LeaderState::default(), world.named("web").id);
        assert!(held.slots[0].error.contains("starts this service after step"), "{held:?}");
        end_step(&mut world, TaskState::Complete, 0);
        world.deploy(&files("v2"));
        assert_eq!(world.stack_states(), [StackState::Completed, StackState::Deploying]);
        end_step(&mut world, TaskState::Failed, 1);
        assert_eq!(world.stack_states()[1..], [StackState::RolledBack, StackState::Deploying]);
        end_step(&mut world, TaskState::Failed, 1);
        assert_eq!(world.stack_states()[2], StackState::Failed);
    }
}

#[test]
fn replaced_secret_cannot_be_updated_and_is_reported_to_other_users() {
    let mut world = world();
    world.deploy(&with_secret("one", "v1"));
    let update = |world: &World, name| {
        let secret = world.state.object_by_name(ObjectKind::Secret, name).unwrap();
        plan_version(&world.state, secret, b"three").map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(update(&world, "key"), Ok(()));
    world.deploy(&with_secret("two", "v1"));
    assert!(update(&world, "key").unwrap_err().ends_with("update key.v2 instead"));
    assert_eq!(update(&world, "key.v2"), Ok(()));
    let mut other = with_secret("", "v1");
    let spec = other.spec.as_mut().unwrap();
    (spec.name, spec.objects) = ("other".to_owned(), Vec::new());
    spec.services[0].spec.as_mut().unwrap().name = "api".to_owned();
    let notices = |plan: pb::StackPlan| plan.steps.into_iter().map(|step| step.notice).collect::<String>();
    assert_eq!(notices(world.begin_deploy(&other)), "secret key has old content, because stack shop now uses key.v2");
    assert!(notices(world.stack_plan(&with_secret("four", "v1")).plan).starts_with("service api is not in this stack"));
}

#[test]
fn object_that_has_become_external_outlives_the_stack() {
    let (mut world, mut files) = (world(), with_secret("one", "v1"));
    world.deploy(&files);
    files.spec.as_mut().unwrap().objects.clear();
    world.deploy(&files);
    assert!(!world.stack_plan(&files).plan.changes);
    let seed = world.seed();
    world.apply(remove(&world.state, "shop", seed).unwrap());
    world.run_stack(10);
    assert!(world.state.stack("shop").is_none());
    assert!(world.state.object_by_name(ObjectKind::Secret, "key").is_some());
    assert!(world.state.object_by_name(ObjectKind::Network, "net").is_some());
}

#[test]
fn changed_secret_gets_a_valid_and_free_name() {
    let files = |name: &str, data: &str| {
        let mut files = with_secret(data, "v1");
        let spec = files.spec.as_mut().unwrap();
        name.clone_into(&mut spec.objects[0].name);
        let container = spec.services[0].spec.as_mut().and_then(|it| it.task.as_mut()?.container.as_mut()).unwrap();
        name.clone_into(&mut container.secrets[0].name);
        files
    };
    let (mut world, long) = (world(), "k".repeat(64));
    let short = format!("{}.v3", &long[..61]);
    for (name, data) in [(long.as_str(), "a"), (&long, "b"), (&long, "c")] {
        world.deploy(&files(name, data));
    }
    assert_eq!(world.secret_of_web(), (short.as_str(), &b"c"[..]));
    for (name, data) in [("key", "a"), ("key", "b"), ("key.v2", "c")] {
        world.deploy(&files(name, data));
    }
    assert_eq!(world.secret_of_web(), ("key.v2.v2", &b"c"[..]));
}

#[test]
fn rollback_restores_the_number_of_replicas_that_the_autoscaler_had_chosen() {
    let autoscale = pb::Autoscale { min_replicas: 1, max_replicas: 5, cpu_percent: 70, ..Default::default() };
    let replicas = Some(Mode::Replicated { replicas: 3 }.into());
    let mut world = world();
    world.deploy(&request(vec![edited(service("web", "v1"), |it| {
        (it.autoscale, it.mode) = (Some(autoscale), replicas)
    })]));
    world.deploy(&request(vec![service("web", "bad")]));
    assert_eq!(world.running_images(), ["web=v1"; 3]);
}

#[test]
fn plan_warns_about_a_changed_volume_and_a_changed_mode() {
    let files = |size: &str, mode: Mode| {
        let driver_options = (!size.is_empty()).then(|| ("o".to_owned(), size.to_owned())).into_iter().collect();
        let volume = Some(pb::VolumeOptions { driver_options, ..Default::default() });
        let (kind, source, target) = (pb::MountKind::Volume.into(), "data".to_owned(), "/data".to_owned());
        let mount = pb::Mount { kind, source, target, volume, ..Default::default() };
        request(vec![edited(service("db", "v1"), |spec| {
            spec.task.as_mut().unwrap().container.as_mut().unwrap().mounts = vec![mount];
            spec.mode = Some(mode.into());
        })])
    };
    let (mut world, one) = (world(), Mode::Replicated { replicas: 1 });
    world.deploy(&files("size=1m", one));
    for (size, mode, words) in
        [("size=2m", one, "rejects"), ("", one, "keeps its old"), ("size=1m", Mode::Global, "stop at once")]
    {
        let notice = world.stack_plan(&files(size, mode)).plan.steps.remove(0).notice;
        assert!(notice.contains(words), "{notice}");
    }
}

#[test]
fn port_number_becomes_free_if_the_files_leave_it_out() {
    let mut world = world();
    world.deploy(&request(vec![with_port(service("web", "v1"), 8080)]));
    world.begin_deploy(&request(vec![with_port(service("web", "v1"), 0), with_port(service("proxy", "v1"), 8080)]));
    assert!(world.named("web").ports.is_empty(), "the allocator chooses a new number");
}

#[test]
fn plan_warns_about_settings_that_have_no_effect() {
    let mut spec = replicated(1);
    spec.task.container.image = "v1".to_owned();
    spec.task.placement.max_replicas_per_node = Some(1);
    let notice = |spec: &skep_proto::model::ServiceSpec| {
        let web = pb::StackService { spec: Some(spec.into()), dependencies: Vec::new() };
        world().stack_plan(&request(vec![web])).plan.steps.remove(0).notice
    };
    assert_eq!(notice(&spec), "");
    spec.mode = Mode::Global;
    assert!(notice(&spec).starts_with("a limit of replicas per node has no effect on service"), "{}", notice(&spec));
}

#[test]
fn plan_shows_whether_a_paused_update_will_be_retried() {
    let mut world = world();
    let deploy = |web| pb::DeployStackRequest { no_rollback: true, ..request(vec![web]) };
    world.deploy(&deploy(service("web", "v1")));
    world.deploy(&deploy(service("web", "bad")));
    let mut notice = |web| world.stack_plan(&deploy(web)).plan.steps.remove(0).notice;
    assert!(notice(service("web", "bad")).contains("stays paused"));
    let scaled = edited(service("web", "bad"), |spec| spec.mode = pb::ServiceSpec::from(&replicated(2)).mode);
    assert!(notice(scaled).ends_with("this change starts it again"));
    assert_eq!(notice(service("web", "v2")), "");
}

#[test]
fn redeploying_an_unchanged_secret_causes_no_rolling_update() {
    let (mut world, mut request) = (world(), with_secret("one", "v1"));
    let web = request.spec.as_mut().unwrap().services[0].spec.as_mut().unwrap();
    web.task.as_mut().unwrap().container.as_mut().unwrap().secrets[0].roll = true;
    world.deploy(&request);
    assert_eq!(world.stack_plan(&request).changes, []);
}

/// In Docker Swarm, a stack deploy is not atomic and cannot be rolled back (weakness O21).
#[test]
fn all_services_are_rolled_back_if_one_service_fails() {
    let mut world = world();
    world.deploy(&request(vec![service("a", "v1"), service("b", "v1"), service("old", "v1")]));
    world.deploy(&request(vec![service("a", "v2"), service("b", "bad"), service("new", "v2")]));
    assert_eq!(world.running_images(), ["a=v1", "b=v1", "old=v1"]);
    assert_eq!(world.stack_states(), [StackState::Completed, StackState::RolledBack, StackState::Completed]);
}

#[test]
fn rollback_of_the_first_deploy_keeps_existing_secrets() {
    let mut world = world();
    let mut older = with_secret("older", "v1").spec.unwrap().objects.remove(0);
    older.name = "older".to_owned();
    older.labels = [(NAMESPACE_LABEL, "shop"), (NAME_LABEL, "older")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
    world.apply(vec![Change::CreateObject { id: ObjectId::new(7), spec: Box::new(older.try_into().unwrap()) }]);
    world.wait(Duration::from_secs(1));
    let mut failing = with_secret("one", "bad");
    failing.spec.as_mut().unwrap().services.push(service("db", "v1"));
    world.deploy(&failing);
    assert_eq!((world.stack_states(), world.state.services().count()), (vec![StackState::RolledBack], 0));
    let secrets: Vec<&str> = world.state.objects(ObjectKind::Secret).map(|secret| secret.spec.name.as_str()).collect();
    assert_eq!((secrets, world.state.object_by_name(ObjectKind::Network, "net").is_none()), (vec!["older"], true));
    let removed_after = |hours: u64| abandoned(&world.state, world.now + Duration::from_secs(hours * 3600)).len();
    assert_eq!([1, 25].map(removed_after), [0, 1]);
    assert_eq!(world.deploy(&with_secret("one", "v1")).revision, 2);
    assert_eq!(
        (world.stack_states(), world.running_images()),
        (vec![StackState::Completed], vec!["web=v1".to_owned()])
    );
}

#[test]
fn automatic_rollback_must_be_enabled_and_needs_a_successful_deploy() {
    let mut world = world();
    let failing = request(vec![service("a", "v1"), service("b", "bad")]);
    world.deploy(&pb::DeployStackRequest { no_rollback: true, ..failing });
    world.deploy(&request(vec![service("a", "v1"), service("c", "bad")]));
    assert_eq!((world.stack_states(), world.running_images()), (vec![StackState::Failed; 2], vec!["a=v1".to_owned()]));
    world.deploy(&request(vec![service("a", "v1"), service("b", "v1")]));
    world.deploy(&pb::DeployStackRequest {
        no_rollback: true,
        ..request(vec![service("a", "v2"), service("b", "bad")])
    });
    assert_eq!(world.stack_states()[2..], [StackState::Completed, StackState::Failed]);
    assert_eq!(world.running_images()[0], "a=v2");
}

#[test]
fn rollback_restores_services_that_were_created_outside_a_deploy() {
    let mut world = world();
    let mut spec = replicated(1);
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), "shop".to_owned());
    spec.task.container.image = "docker".to_owned();
    let id = world.create(spec);
    world.run_stack(10);
    world.deploy(&request(vec![service("web", "bad")]));
    assert_eq!(world.running_images(), ["web=docker"]);
    world.update(id, |spec| spec.task.container.image = "by-hand".to_owned());
    world.run_stack(20);
    world.deploy(&request(vec![service("web", "v2")]));
    world.roll_stack_back(0);
    assert_eq!(world.running_images(), ["web=by-hand"]);
}

#[test]
fn rollback_skips_a_failed_update_that_was_made_outside_a_deploy() {
    let mut world = world();
    let files = |image| request(vec![service("api", "v1"), service("db", "v1"), service("web", image)]);
    world.deploy(&files("v1"));
    world.update(world.named("api").id, |spec| spec.task.container.image = "bad".to_owned());
    world.update(world.named("db").id, |spec| spec.task.container.image = "by-hand".to_owned());
    world.run_stack(20);
    world.deploy(&files("bad"));
    assert_eq!(world.stack_states().last(), Some(&StackState::Completed));
    assert_eq!(world.named("api").spec.task.container.image, "v1");
    assert_eq!(world.running_images(), ["api=v1", "db=by-hand", "web=v1"]);
}

#[test]
fn deploy_fails_if_another_command_removes_or_changes_its_service() {
    type Command = fn(&mut World);
    let table: [(Command, &str); 3] = [
        (
            |world| world.apply(vec![super::draft::removal(world.named("web"))]),
            "service web was removed in the meantime; deploy the stack again to restore it",
        ),
        (
            |world| world.update(world.named("web").id, |spec| spec.task.container.image = "other".to_owned()),
            "service web was changed in the meantime; deploy the stack again to restore it",
        ),
        (|world| world.update(world.named("web").id, |spec| spec.mode = Mode::Replicated { replicas: 2 }), ""),
    ];
    for (command, message) in table {
        let mut world = world();
        world.deploy(&request(vec![service("db", "v1"), service("web", "v1")]));
        world.begin_deploy(&request(vec![service("db", "v1"), service("web", "v2")]));
        command(&mut world);
        world.run_stack(40);
        let newest = world.state.stack("shop").unwrap().1.revisions.last().unwrap();
        let state = if message.is_empty() { StackState::Completed } else { StackState::Failed };
        assert_eq!((newest.number, newest.state(), newest.message()), (2, state, message));
    }
}

#[test]
fn service_that_a_rollback_creates_again_waits_for_its_dependency() {
    let mut world = world();
    let dependencies = vec![pb::Dependency { service: "db".to_owned(), ..Default::default() }];
    world.deploy(&request(vec![service("db", "v1"), pb::StackService { dependencies, ..service("web", "v1") }]));
    world.deploy(&request(vec![service("other", "v1")]));
    let (request, seed) = (pb::RollbackStackRequest { name: "shop".to_owned(), revision: 1 }, world.seed());
    world.apply(rollback(&world.state, &request, world.now, seed).unwrap().changes);
    assert_eq!(["db", "web"].map(|name| world.state.is_held_by_stack(world.named(name))), [false, true]);
    world.run_stack(40);
    assert_eq!(world.running_images(), ["db=v1", "web=v1"]);
}

#[test]
fn service_cannot_wait_for_the_completion_of_a_scheduled_job() {
    let mut job = crate::fixture::spec(Mode::ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    job.name = ServiceName::new("backup").unwrap();
    let (zone, missed) = Default::default();
    job.job.schedule = Some(skep_proto::model::Schedule { cron: "@daily".parse().unwrap(), zone, missed });
    let condition = pb::DependencyCondition::Completed.into();
    let dependencies = vec![pb::Dependency { service: "backup".to_owned(), condition, optional: false }];
    let job = pb::StackService { spec: Some((&job).into()), dependencies: Vec::new() };
    let (request, mut world) = (request(vec![job, pb::StackService { dependencies, ..service("web", "v1") }]), world());
    let seed = world.seed();
    let error = deploy(&world.state, &request, world.now, seed).unwrap_err().to_string();
    assert!(error.contains("waits for the completion of backup"), "{error}");
}

#[test]
fn automatic_rollback_keeps_the_rotated_secret_of_an_unchanged_service() {
    let files = |image| {
        let mut request = with_secret("one", "v1");
        let services = &mut request.spec.as_mut().unwrap().services;
        services[0].spec.as_mut().unwrap().task.as_mut().unwrap().container.as_mut().unwrap().secrets[0].roll = true;
        services.push(service("api", image));
        request
    };
    let mut world = world();
    world.deploy(&files("v1"));
    world.begin_deploy(&files("bad"));
    let secret = world.state.object_by_name(ObjectKind::Secret, "key").unwrap();
    world.apply(plan_version(&world.state, secret, b"two").unwrap().0);
    world.run_stack(40);
    assert_eq!(world.stack_states(), [StackState::Completed, StackState::RolledBack, StackState::Completed]);
    assert_eq!(world.named("web").spec.task.container.secrets[0].version, Some(2));
    world.roll_stack_back(0);
    assert_eq!(world.named("web").spec.task.container.secrets[0].version, Some(2));
}

#[test]
fn rollback_restores_the_previous_secret() {
    let mut world = world();
    world.deploy(&with_secret("first password", "v1"));
    world.deploy(&with_secret("second password", "v1"));
    assert_eq!(world.secret_of_web(), ("key.v2", &b"second password"[..]));
    assert_eq!(world.named("web").spec.task.container.secrets[0].target, "key");
    world.roll_stack_back(1);
    assert_eq!(world.secret_of_web(), ("key", &b"first password"[..]));
    let stored = pb::Object::from(world.state.stack("shop").unwrap().0).encode_to_vec();
    assert!(!String::from_utf8_lossy(&stored).contains("password"));
}

#[test]
fn secret_is_removed_when_no_stored_revision_needs_it() {
    let mut world = world();
    for number in 0..REVISIONS_MAX + 3 {
        world.deploy(&with_secret(&number.to_string(), "v1"));
    }
    assert_eq!([world.stack_states().len(), world.state.objects(ObjectKind::Secret).count()], [REVISIONS_MAX; 2]);
    assert_eq!(world.secret_of_web().0, "key.v13");
}

#[test]
fn nothing_remains_after_a_stack_is_removed() {
    let mut world = world();
    let count = |world: &World| ObjectKind::ALL.into_iter().flat_map(|kind| world.state.objects(kind)).count();
    let before = count(&world);
    world.deploy(&with_secret("one", "v1"));
    let seed = world.seed();
    world.apply(remove(&world.state, "shop", seed).unwrap());
    assert_eq!(advance(&world.state, "shop", world.now, seed).changes, [], "the task still runs");
    world.run_stack(10);
    assert_eq!((count(&world), world.state.services().count()), (before, 0));
    assert!(remove(&world.state, "shop", seed).is_none());
}

#[test]
fn stack_is_deleted_after_docker_removes_its_services() {
    let mut world = world();
    world.deploy(&request(vec![service("web", "v1")]));
    assert_eq!(abandoned(&world.state, world.now), []);
    world.remove(world.named("web").id);
    world.run_stack(10);
    assert!(matches!(abandoned(&world.state, world.now)[..], [Change::RemoveObject { .. }]));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// One deploy can interrupt another at any step. In the end, the stack must match exactly one
    /// Compose file, and all services of that file must work. The stack must never be a mixture of
    /// two files.
    #[test]
    fn overlapping_deploys_never_leave_a_mix_of_versions(
        deploys in prop::collection::vec((1..4_usize, any::<bool>(), 0..20_usize), 1..5),
    ) {
        let (mut world, mut working) = (world(), vec![vec!["s0=v".to_owned()]]);
        world.deploy(&request(vec![service("s0", "v")]));
        for (number, &(count, fails, rounds)) in deploys.iter().enumerate() {
            let image = |position| if fails && position == count - 1 { "bad".to_owned() } else { format!("v{number}") };
            world.begin_deploy(&request((0..count).map(|position| service(&format!("s{position}"), &image(position))).collect()));
            working.extend((!fails).then(|| (0..count).map(|position| format!("s{position}=v{number}")).collect::<Vec<_>>()));
            world.run_stack(rounds);
        }
        world.run_stack(60);
        prop_assert_eq!(world.stack_states().pop(), Some(StackState::Completed));
        let candidates = if deploys.last().is_some_and(|last| last.1) { &working[..] } else { &working[working.len() - 1..] };
        prop_assert!(candidates.contains(&world.running_images()), "{:?}", world.running_images());
    }
}

fn with_slot_volumes(name: &str, mode: Mode) -> pb::StackService {
    let mut spec = replicated(1);
    (spec.name, spec.mode, spec.task.container.image) = (ServiceName::new(name).unwrap(), mode, "v1".to_owned());
    spec.task.container.mounts = vec![Mount {
        kind: MountKind::Volume(Default::default()),
        source: "data-{{.Task.Slot}}".to_owned(),
        target: "/data".to_owned(),
        read_only: false,
        subpath: Default::default(),
    }];
    pb::StackService { spec: Some((&spec).into()), dependencies: Vec::new() }
}

#[test]
fn slots_return_to_their_volumes_when_a_rollback_creates_the_service_again() {
    let (db, web) = (with_slot_volumes("db", Mode::Replicated { replicas: 12 }), service("web", "v1"));
    let nodes = |world: &World| world.named("db").placement_status.volume_nodes.clone();
    for failing in [vec![service("web", "bad")], vec![with_slot_volumes("db", Mode::Global), service("web", "bad")]] {
        let mut world = world();
        world.deploy(&request(vec![db.clone(), web.clone()]));
        let (first, before) = (world.named("db").id, nodes(&world));
        world.begin_deploy(&request(failing));
        for _ in 0..40 {
            if world.stack_states().contains(&StackState::RolledBack) {
                break;
            }
            world.run_stack(1);
        }
        assert_ne!(world.named("db").id, first);
        assert_eq!((before.len(), nodes(&world)), (12, before));
    }
}

#[test]
fn slot_waits_until_the_task_of_the_removed_service_has_ended() {
    let (mut world, db) = (world(), with_slot_volumes("db", Mode::Replicated { replicas: 2 }));
    let (whole, pruned) = (request(vec![db, service("web", "v1")]), request(vec![service("web", "v1")]));
    world.deploy(&whole);
    let old: Vec<_> = world.state.tasks_of(world.named("db").id).map(|task| (task.id, task.node)).collect();
    world.begin_deploy(&pruned);
    world.begin_deploy(&whole);
    let (new, seed) = (world.named("db").id, world.seed());
    world.commit(&orchestrator::plan(&world.state, new, (world.now, world.led_since), seed).transactions);
    let schedule = |world: &World| scheduler::plan(&world.state, world.now, world.seed);
    assert!(schedule(&world).placed.is_empty() && schedule(&world).waiting[0].1.contains("release the volumes"));
    world.report(old[0].0, TaskState::Shutdown);
    assert_eq!(schedule(&world).placed.iter().map(|placed| Some(placed.node)).collect::<Vec<_>>(), [old[0].1]);
}

#[test]
fn stored_volume_nodes_are_restored_only_once() {
    let (mut world, db) = (world(), with_slot_volumes("db", Mode::Replicated { replicas: 2 }));
    let (whole, pruned) = (request(vec![db, service("web", "v1")]), request(vec![service("web", "v1")]));
    for request in [&whole, &pruned, &whole] {
        world.deploy(request);
    }
    world.apply(vec![super::draft::removal(world.named("db"))]);
    world.begin_deploy(&whole);
    assert!(world.named("db").placement_status.volume_nodes.is_empty());
}

#[test]
fn plan_warns_about_a_global_service_that_fits_on_no_node() {
    let mut spec = replicated(1);
    (spec.mode, spec.task.placement.constraints) = (Mode::Global, vec!["node.labels.a==b".parse().unwrap()]);
    spec.task.container.image = "v1".to_owned();
    let service = pb::StackService { spec: Some((&spec).into()), dependencies: Vec::new() };
    let plan = world().stack_plan(&request(vec![service])).plan;
    assert!(plan.steps[0].notice.starts_with("no task of global service"), "{plan:?}");
}

#[test]
fn deploy_replaces_a_secret_that_was_updated_by_hand() {
    let mut world = world();
    world.deploy(&with_secret("one", "v1"));
    let secret = world.state.object_by_name(ObjectKind::Secret, "key").unwrap();
    let ObjectContent::Secret(before) = &secret.spec.content else { panic!("it is a secret") };
    let content = FileContent { data: b"two".to_vec().into(), ..before.clone() };
    world.apply(vec![Change::AddObjectVersion { id: secret.id, if_version: secret.meta.version, content }]);
    world.deploy(&with_secret("two", "v1"));
    assert_eq!(world.secret_of_web(), ("key.v2", &b"two"[..]));
    assert!(!world.stack_plan(&with_secret("two", "v1")).plan.changes);
}

#[test]
fn stack_is_not_removed_by_a_name_in_another_case() {
    let mut world = world();
    world.deploy(&request(vec![service("web", "v1")]));
    let seed = world.seed();
    assert_eq!(remove(&world.state, "SHOP", seed), None);
}
