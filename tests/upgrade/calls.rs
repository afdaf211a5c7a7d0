//! Checks the calls and reply fields of the first release that the command line does not use.

use futures_util::TryStreamExt;
use skep_proto::model::TaskId;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::local_client::LocalClient;
use skep_proto::pb::{self, backup_part::Part};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};

use crate::support::{Machine, TestNetwork, can_run, wait_for_value};

async fn all<T>(reply: Result<Response<Streaming<T>>, Status>) -> Vec<T> {
    reply.unwrap().into_inner().try_collect().await.unwrap()
}

async fn first<T>(reply: Result<Response<Streaming<T>>, Status>) -> T {
    reply.unwrap().into_inner().message().await.unwrap().unwrap()
}

/// Checks the replies of `Control`. Returns the id of the task of the service `web`.
async fn check_control(mut control: ControlClient<Channel>, machine: &Machine) -> TaskId {
    let cluster = control.get_cluster(pb::Empty {}).await.unwrap().into_inner();
    assert_eq!((cluster.nodes, cluster.managers), (2, 1));

    let key = control.get_unlock_key(pb::UnlockKeyRequest::default()).await.unwrap().into_inner();
    assert_eq!(key.id.len(), 8);
    assert_eq!(machine.skep(&["swarm", "unlock-key", "-q", "--id", &key.id]).ok().trim(), key.key);

    let Some(Part::Header(header)) = first(control.get_backup(pb::Empty {}).await).await.part else { panic!() };
    assert_eq!(header.version, env!("CARGO_PKG_VERSION"));
    assert!(header.taken_at >= cluster.cluster.unwrap().meta.unwrap().created_at);

    let task: TaskId = machine.skep(&["service", "ps", "-q", "--no-trunc", "web"]).ok().trim().parse().unwrap();
    let watch = pb::WatchServiceRequest { r#ref: "web".into(), until_removed: false };
    assert_eq!(first(control.watch_service(watch).await).await.slots[0].task, task.to_bytes());
    task
}

async fn check_local(mut local: LocalClient<Channel>, task: TaskId) {
    let running = all(local.list_containers(pb::ListContainersRequest { all: false }).await).await;
    let [web] = running.as_slice() else { panic!("{running:?}") };
    assert_eq!((web.status.as_str(), web.user.as_str(), web.hostname.as_str()), ("running", "nobody", "front"));
    assert!(web.name.starts_with("web.1.") && web.image.starts_with("box"), "{web:?}");
    assert!(web.pid > 0 && web.started_at >= web.created_at && web.finished_at == 0, "{web:?}");
    assert_eq!(
        web.ports.iter().map(|port| (port.published, port.target)).collect::<Vec<_>>(),
        [(8081, 81), (8080, 8000)]
    );
    let containers = all(local.list_containers(pb::ListContainersRequest { all: true }).await).await;
    let ended = &containers[0];
    assert_eq!(
        (containers.len(), ended.name.as_str(), ended.status.as_str(), ended.exit_code),
        (2, "ended", "exited", 3)
    );

    for reference in [web.id.clone(), web.id[..12].to_owned(), web.name.clone(), task.to_string()] {
        assert_eq!(local.inspect_container(pb::ContainerRef { r#ref: reference }).await.unwrap().get_ref(), web);
    }
    let unknown = local.inspect_container(pb::ContainerRef { r#ref: "nothing".into() }).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);

    for (tail, stderr, expected) in
        [(-1, false, &["one", "two"][..]), (1, false, &["two"][..]), (-1, true, &["error"][..])]
    {
        let options = Some(pb::LogOptions { follow: true, tail, since: 0, stdout: !stderr, stderr });
        let replies =
            all(local.container_logs(pb::ContainerLogsRequest { r#ref: "ended".into(), options }).await).await;
        let lines: Vec<_> = replies.into_iter().flat_map(|reply| reply.lines).map(|line| line.data).collect();
        assert_eq!(lines, expected);
    }
}

#[test]
fn calls_and_fields_of_the_first_release_give_right_answers() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (machine, worker) = (network.machine(), network.machine());
    machine.skep(&["swarm", "init", "--autolock", "--advertise-addr", &machine.address]).ok();
    machine.import_busybox("box");
    let create = "service create --no-resolve-image --name web --user nobody --hostname front -p 8080:8000 \
                  -p mode=host,published=8081,target=81 box httpd -f -p 8000";
    machine.skep(&create.split(' ').collect::<Vec<_>>()).ok();
    worker.join(&machine);
    machine
        .skep(&["run", "-d", "--name", "ended", "box", "sh", "-c", "echo error >&2; echo one; echo two; exit 3"])
        .ok();
    wait_for_value("the exit code", "3\n", || machine.skep(&["wait", "ended"]).out);

    let socket = format!("unix://{}", machine.run_dir().join("skep.sock").display());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = Endpoint::from_shared(socket).unwrap().connect().await.unwrap();
        let task = check_control(ControlClient::new(channel.clone()), &machine).await;
        check_local(LocalClient::new(channel), task).await;
    });
}
