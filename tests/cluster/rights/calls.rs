//! Calls every RPC of the proto files with every role.

use std::fs;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use skep_proto::pb;
use tonic::{Code, Status};

use super::User;
use crate::support::{SOON, TestNetwork, can_run};

/// The flags of a token, and the calls that it adds to those of the tokens above it.
const CALLS: [(&str, &str); 5] = [
    (
        "viewer",
        "ListBackupTargets ListVolumeBackups ListSnapshots GetBackupJob Followers/ListFollowers \
         Followers/GetFollowerLog \
         LogIn LogOut ListLoginPages GetCaller GetCertificateSettings ListProblems GetCluster ListNodes GetNode WatchNode GetService ListServices GetServiceHistory WatchService \
         ListRoutes RouteLogs GetEdgeSettings ListPastLines ListFailedRequests ListSamples ListTimeline \
         GetTask ListTasks GetObject ListObjects WatchObjects WatchStack ListClusterVolumes ListVolumeMoves \
         GetServiceUsage WatchChanges WaitForService WaitForStack ServiceLogs Local/Info",
    ),
    (
        "operator",
        "CreateSnapshots CheckSnapshots \
         UpdateService RetryCertificate PauseRoutes ResumeRoutes \
         ScaleService RestartService RunJob RebalanceService RollbackService ControlUpdate RollbackStack \
         GetRollbackPlan Followers/ControlFollower",
    ),
    (
        "deployer",
        "CreateService RemoveService CreateObject UpdateObject AddObjectVersion RemoveObject GetStackPlan \
         DeployStack DeployCompose  RemoveStack RebindData Local/ResolveImage Local/CheckRegistryLogin \
         ClusterImages/ListClusterImages ClusterImages/RemoveClusterImage Local/ListImageVolumes \
         RemoveClusterVolume RestoreClusterVolume ListStackVolumes RestoreSnapshot ExportSnapshot CancelRestore \
         Followers/LookNow Followers/UpdateVariables",
    ),
    ("deployer --allow-exec", "GetTunnelTarget OpenTunnel CreateOneOff"),
    (
        "admin",
        "SetNotifyUrl UpdateNode RemoveNode UpdateCluster RotateToken CreateToken GetUnlockKey RotateUnlockKey GetBackup SetEdgeSettings \
         RotateRoot UpdateAcme WatchRotation Abandon MoveVolumes CancelVolumeMoves GetNetworkReport CreateApiToken \
         CreateLoginRule ListLoginRules ListApiTokens RemoveApiToken ListAudit AddBackupTarget RemoveBackupTarget ResumeBackupTarget RemoveSnapshots \
         PurgeHistory GetRecoveryKey RecoverNode TestPorts Followers/FollowStack Followers/UpdateFollower Followers/UnfollowStack",
    ),
];

/// The services for nodes and for the machine. No token may call them, except as listed above.
const CLOSED: &str = "AuditIntake Ca ClusterImages Dispatcher EdgeAgent ImageAgent Keeper Local NodeAgent NodeLinks Membership \
    Followers BackupHolders Raft Rescue SecretImport TaskAccess VolumeAgent BackupAgent";

/// Returns `SERVICE/METHOD` for each RPC.
fn all_calls() -> Vec<String> {
    let mut calls = Vec::new();
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/proto/skep/v1")).unwrap() {
        for service in fs::read_to_string(file.unwrap().path()).unwrap().split("\nservice ").skip(1) {
            let name = service.split(' ').next().unwrap();
            let methods = service.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
            calls.extend(methods.map(|method| format!("{name}/{method}")));
        }
    }
    calls
}

/// Returns the code in the headers of the reply, and its bytes. Of a stream that may stay open,
/// only the first frame is read.
fn call(user: &User<'_>, name: &str, message: &[u8]) -> (Code, Vec<u8>) {
    let body = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat();
    let request = hyper::Request::post(format!("http://skep/skep.v1.{name}"))
        .header("content-type", "application/grpc")
        .header("authorization", format!("Bearer {}", user.token));
    let calling = async {
        let socket = tokio::net::UnixStream::connect(user.machine.run_dir().join("skep.sock")).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await.unwrap();
        tokio::spawn(connection);
        let mut reply = sender.send_request(request.body(Full::new(Bytes::from(body))).unwrap()).await.unwrap();
        let mut bytes = Vec::new();
        while (bytes.is_empty() || !name.contains("Watch"))
            && let Some(Ok(frame)) = reply.frame().await
        {
            bytes.extend(frame.into_data().unwrap_or_default());
        }
        (Status::from_header_map(reply.headers()).map_or(Code::Ok, |status| status.code()), bytes)
    };
    let tokio = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio.block_on(async { tokio::time::timeout(SOON, calling).await }).expect(name)
}

/// Returns the raw replies of all calls for viewers, to requests that ask for as much as possible.
pub(super) fn read_everything(user: &User<'_>) -> String {
    let task = user.machine.column(&["service", "ps", "--no-trunc", "shop_web"], "{{.ID}}").remove(0);
    let kind = pb::ObjectKind::Config.into();
    let named = ["", "shop", "shop_web", &task].map(|name| pb::RefRequest { r#ref: name.to_owned() }.encode_to_vec());
    let others = [
        pb::ListTasksRequest { with_spec: true, ..Default::default() }.encode_to_vec(),
        pb::ListObjectsRequest { kind, refs: vec!["settings".to_owned()], with_data: true }.encode_to_vec(),
    ];
    let calls = all_calls()
        .into_iter()
        .filter(|name| is_listed(CALLS[0].1, name) && !name.contains("WaitFor") && name != "Rights/LogIn");
    let replies = calls.flat_map(|name| named.iter().chain(&others).flat_map(move |it| call(user, &name, it).1));
    String::from_utf8_lossy(&replies.collect::<Vec<u8>>()).into_owned()
}

fn is_listed(list: &str, name: &str) -> bool {
    let (service, method) = name.split_once('/').unwrap();
    let word = if CLOSED.split(' ').any(|it| it == service) { name } else { method };
    list.split(' ').any(|it| it == word)
}

#[test]
fn every_call_has_a_rule_for_every_role() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    let users = CALLS.iter().zip(0..).map(|((flags, _), rank)| User::new(&machine, &format!("t{rank} --role {flags}")));
    let users: Vec<User<'_>> = users.collect();
    let admin = &users[4].token;
    let forged = User { machine: &machine, token: format!("{}{}", &admin[..admin.len() - 25], "0".repeat(25)) };
    let mut wrong = Vec::new();
    for name in all_calls() {
        let lowest = CALLS.iter().position(|(_, list)| is_listed(list, &name));
        if lowest.is_none() && !CLOSED.split(' ').any(|service| name.starts_with(&format!("{service}/"))) {
            wrong.push(format!("{name} has no rule"));
        }
        // The message is invalid, so that an allowed call changes nothing.
        let code = |user| call(user, &name, &[0xff]).0;
        for (rank, user) in users.iter().enumerate() {
            let is_refused = matches!(code(user), Code::PermissionDenied | Code::Unauthenticated | Code::Unimplemented);
            if is_refused == lowest.is_some_and(|lowest| lowest <= rank) {
                wrong.push(format!("{name} for {}: {:?}", CALLS[rank].0, code(user)));
            }
        }
        if !matches!(code(&forged), Code::Unauthenticated | Code::PermissionDenied) {
            wrong.push(format!("{name} accepts a wrong secret"));
        }
    }
    assert!(wrong.is_empty() && all_calls().len() > 80, "{wrong:#?}");
}
