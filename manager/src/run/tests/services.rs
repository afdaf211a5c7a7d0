//! Tests of services, nodes and errors. The tests use the API in the same way as a user.

use std::time::Duration;

use skep_proto::model::NodeState;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::manager_message::Message as FromManager;
use tonic::{Code, Status};

use super::client::{Agent, World};

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);

pub(super) fn replicated(name: &str, replicas: u32) -> pb::ServiceSpec {
    let container = pb::ContainerSpec { image: "skep/hello".into(), ..Default::default() };
    pb::ServiceSpec {
        name: name.into(),
        task: Some(pb::TaskSpec { container: Some(container), ..Default::default() }),
        mode: Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas })),
        ..Default::default()
    }
}

async fn control_client(world: &World) -> ControlClient<tonic::transport::Channel> {
    ControlClient::new(world.connect(Some(&world.first_manager())).await)
}

pub(super) async fn create(world: &World, spec: pb::ServiceSpec) -> pb::CreateServiceReply {
    try_create(world, spec).await.unwrap()
}

async fn try_create(world: &World, spec: pb::ServiceSpec) -> Result<pb::CreateServiceReply, Status> {
    let reply = control_client(world)
        .await
        .create_service(pb::CreateServiceRequest { spec: Some(Box::new(spec)), ..Default::default() })
        .await?;
    Ok(reply.into_inner())
}

/// Simulates an agent that executes all its tasks immediately.
pub(super) async fn run_agent(mut agent: Agent) {
    let mut seq = 0;
    while let Some(message) = agent.receive().await {
        let FromManager::Assignments(assignments) = message else { continue };
        let status = |task: &pb::Assignment| {
            let state = match task.desired() {
                pb::DesiredState::Running => pb::TaskState::Running,
                pb::DesiredState::Ready => pb::TaskState::Ready,
                _ => pb::TaskState::Shutdown,
            };
            let status = pb::TaskStatus { state: state.into(), at: 1, ..Default::default() };
            pb::TaskReport { task: task.task.clone(), status: Some(status) }
        };
        let tasks: Vec<_> = assignments.tasks.iter().map(status).collect();
        if !tasks.is_empty() {
            seq += 1;
            agent.send(FromAgent::Report(pb::StatusReport { seq, tasks })).await;
        }
    }
}

async fn wait_for_convergence(world: &World, name: &str) -> pb::ServiceProgress {
    let request = pb::WatchServiceRequest { r#ref: name.into(), until_removed: false };
    let mut stream = control_client(world).await.watch_service(request).await.unwrap().into_inner();
    let mut last = pb::ServiceProgress::default();
    while let Some(progress) = stream.message().await.unwrap() {
        last = progress;
    }
    last
}

#[tokio::test]
async fn list_has_only_the_services_of_the_wanted_stack() {
    let world = World::new(LONG_HEARTBEAT).await;
    for (name, stack) in [("a", Some("Shop")), ("shop_b", Some("shop_b")), ("c", None), ("d", Some(""))] {
        let labels = stack.into_iter().map(|stack| (NAMESPACE_LABEL.to_owned(), stack.to_owned())).collect();
        create(&world, pb::ServiceSpec { labels, ..replicated(name, 0) }).await;
    }
    for (stack, expected) in [("sHOP", "a"), ("none", ""), ("", "a c d shop_b")] {
        let request = pb::ListServicesRequest { stack: stack.to_owned(), ..Default::default() };
        let mut entries = control_client(&world).await.list_services(request).await.unwrap().into_inner();
        let mut names = Vec::new();
        while let Some(entry) = entries.message().await.unwrap() {
            names.push(entry.service.unwrap().spec.unwrap().name);
        }
        names.sort();
        assert_eq!(names.join(" "), expected, "{stack}");
    }
}

#[tokio::test]
async fn api_supports_the_full_service_lifecycle() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    let agent = world.open_session(&member).await;
    world.wait_for_node(member.id, NodeState::Ready).await;
    let scenario = async {
        let created = create(&world, replicated("web", 3)).await;
        let progress = wait_for_convergence(&world, "web").await;
        assert_eq!((progress.running, progress.desired, progress.converged), (3, 3, true));
        let mut control_client = control_client(&world).await;
        let current = control_client.get_service(pb::RefRequest { r#ref: "web".into() }).await.unwrap().into_inner();
        let version = current.service.unwrap().meta.unwrap().version;
        let spec = Some(replicated("web", 1));
        let update = pb::UpdateServiceRequest { r#ref: "web".into(), version, spec, ..Default::default() };
        control_client.update_service(update).await.unwrap();
        let progress = wait_for_convergence(&world, "web").await;
        assert_eq!((progress.running, progress.leftover), (1, 0), "{progress:?}");
        control_client.remove_service(pb::RefRequest { r#ref: "web".into() }).await.unwrap();
        let id = skep_proto::model::ServiceId::from_bytes(&created.meta.unwrap().id).unwrap();
        let request = pb::WatchServiceRequest { r#ref: id.to_string(), until_removed: true };
        if let Ok(stream) = control_client.watch_service(request).await {
            let mut stream = stream.into_inner();
            while let Some(progress) = stream.message().await.unwrap() {
                assert!(progress.removed || progress.desired == 0);
            }
        }
        assert!(world.store.read().service(id).is_none());
        assert_eq!(world.store.read().task_count(), 0);
    };
    tokio::select! {
        () = run_agent(agent) => panic!("the session ended"),
        done = tokio::time::timeout(super::client::TIME_LIMIT, scenario) => done.unwrap(),
    }
}

#[tokio::test]
async fn api_explains_why_a_request_is_rejected() {
    let world = World::new(LONG_HEARTBEAT).await;
    create(&world, replicated("web", 0)).await;
    let duplicate = try_create(&world, replicated("Web", 0)).await.unwrap_err();
    assert_eq!(duplicate.code(), Code::AlreadyExists, "{duplicate}");
    let mut spec = replicated("api", 1);
    spec.task.as_mut().unwrap().container.as_mut().unwrap().image = "No Such".into();
    let invalid = try_create(&world, spec).await.unwrap_err();
    assert_eq!(invalid.code(), Code::InvalidArgument);
    assert!(invalid.message().starts_with("failed to use \"No Such\" as an image"), "{invalid}");
    let mut control_client = control_client(&world).await;
    let update = |version| pb::UpdateServiceRequest {
        r#ref: "web".into(),
        version,
        spec: Some(replicated("web", 1)),
        ..Default::default()
    };
    assert_eq!(control_client.update_service(update(0)).await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(control_client.update_service(update(1)).await.unwrap_err().code(), Code::Aborted);
    let none = control_client.get_service(pb::RefRequest { r#ref: "nope".into() }).await.unwrap_err();
    assert_eq!(none.code(), Code::NotFound);
}

#[tokio::test]
async fn service_without_a_suitable_node_shows_the_reason() {
    let world = World::new(LONG_HEARTBEAT).await;
    create(&world, replicated("web", 1)).await;
    let request = pb::WatchServiceRequest { r#ref: "web".into(), until_removed: false };
    let mut stream = control_client(&world).await.watch_service(request).await.unwrap().into_inner();
    let explained = async {
        loop {
            let progress = stream.message().await.unwrap().expect("the service never converges");
            assert!(!progress.converged);
            if progress.slots.iter().any(|slot| !slot.error.is_empty()) {
                return;
            }
        }
    };
    tokio::time::timeout(super::client::TIME_LIMIT, explained).await.unwrap();
}

#[tokio::test]
async fn only_a_down_node_can_be_removed() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    let agent = world.open_session(&member).await;
    world.wait_for_node(member.id, NodeState::Ready).await;
    let mut control_client = control_client(&world).await;
    let mut stream = control_client.list_nodes(pb::ListNodesRequest::default()).await.unwrap().into_inner();
    let mut nodes = Vec::new();
    while let Some(entry) = stream.message().await.unwrap() {
        nodes.push((entry.leader, entry.self_));
    }
    nodes.sort_unstable();
    assert_eq!(nodes, [(false, false), (true, true)]);
    let node_id = member.id.to_string();
    let node = control_client
        .get_node(pb::RefRequest { r#ref: node_id[..20].into() })
        .await
        .unwrap()
        .into_inner()
        .node
        .unwrap();
    let spec = pb::NodeSpec { availability: pb::Availability::Drain.into(), ..node.spec.unwrap() };
    let version = node.meta.unwrap().version;
    let update = pb::UpdateNodeRequest { r#ref: node_id.clone(), version, spec: Some(spec) };
    let drained = control_client.update_node(update).await.unwrap().into_inner().node.unwrap().spec.unwrap();
    assert_eq!(drained.availability(), pb::Availability::Drain);
    let remove = pb::RemoveNodeRequest { r#ref: node_id, force: false };
    let alive = control_client.remove_node(remove.clone()).await.unwrap_err();
    assert_eq!(alive.code(), Code::FailedPrecondition, "{alive}");
    agent.send(FromAgent::Goodbye(pb::Goodbye { leaving: true })).await;
    world.wait_for_node(member.id, NodeState::Down).await;
    control_client.remove_node(remove).await.unwrap();
    assert!(world.store.read().node(member.id).is_none());
    let own = pb::RemoveNodeRequest { r#ref: world.first_manager.node.to_string(), force: true };
    assert_eq!(control_client.remove_node(own).await.unwrap_err().code(), Code::FailedPrecondition);
}
