//! Calls every RPC of the proto files with every role.

use std::fs;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use skep_proto::pb;
use tonic::{Code, Status};

use super::{User, root};
use crate::support::{Machine, SOON, TestNetwork, can_run};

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
         DeployStack DeployCompose NoteFailedDeploy RemoveStack RebindData Local/ResolveImage Local/CheckRegistryLogin \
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

/// Returns the status of the reply, and its bytes. Of a stream that may stay open,
/// only the first frame is read.
fn call(user: &User<'_>, name: &str, message: &[u8]) -> (Status, Vec<u8>) {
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
        let (mut status, mut bytes) = (Status::from_header_map(reply.headers()), Vec::new());
        while (bytes.is_empty() || !name.contains("Watch"))
            && let Some(Ok(frame)) = reply.frame().await
        {
            status = status.or(frame.trailers_ref().and_then(Status::from_header_map));
            bytes.extend(frame.into_data().unwrap_or_default());
        }
        (status.unwrap_or_else(|| Status::ok("")), bytes)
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
        let code = |user| call(user, &name, &[0xff]).0.code();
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

/// Deploys the stack `bank`, and returns the names and ids of its things, each with the like that does not exist.
fn foreign_and_missing_words(machine: &Machine) -> Vec<[String; 2]> {
    let file = "services:\n  api: {image: skep/hello, volumes: ['data:/data'], secrets: [key], configs: [file], \
                x-skep: {http: {host: bank.test, port: 80, judge: false}}, deploy: {update_config: {monitor: 1ms}}}\n\
                volumes: {data: }\nsecrets: {key: {content: a}}\nconfigs: {file: {content: a}}\n";
    machine.skep_with(&["stack", "deploy", "-c", "-", "bank"], file.as_bytes()).ok();
    let names = "bank bank_api bank_api.1 bank_data bank_key bank_file bank_default bank.test".split(' ');
    let mut words = Vec::from_iter(names.map(|name| [name.to_owned(), name.replace("bank", "bonk")]));
    let task = machine.column(&["service", "ps", "--no-trunc", "bank_api"], "{{.ID}}").remove(0);
    let id_of = |object: &str| root(machine, &format!("{object} -f {{{{.ID}}}}")).trim().to_owned();
    for id in [task, id_of("service inspect bank_api"), id_of("secret inspect bank_key")] {
        let other = format!("{}{}{}", &id[..5], if &id[5..6] == "0" { "1" } else { "0" }, &id[6..]);
        words.extend([[id[..8].to_owned(), other[..8].to_owned()], [id, other]]);
    }
    words
}

/// Returns requests for a call that have a word in their first field, or in their second one.
fn requests_with(call: &str, word: &str) -> Vec<Vec<u8>> {
    use pb::ObjectKind::{Config, Network, Secret, Stack, Unspecified};
    let kinds: &[_] = if call.contains("Object") { &[Config, Network, Secret, Stack] } else { &[Unspecified] };
    let second =
        |kind: &pb::ObjectKind| pb::ObjectRequest { kind: (*kind).into(), r#ref: word.to_owned() }.encode_to_vec();
    kinds.iter().map(second).chain([pb::RefRequest { r#ref: word.to_owned() }.encode_to_vec()]).collect()
}

#[test]
fn operator_gets_one_answer_for_the_things_of_another_stack_and_for_missing_ones() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    let words = foreign_and_missing_words(&machine);
    let user = User::new(&machine, "shop --role operator --stack shop --allow-exec");
    // These calls wait for a change or for a volume, or they end the session.
    let is_left_out = |name: &str| ["WatchObjects", "CreateSnapshots", "Rights/"].iter().any(|it| name.contains(it));
    let is_allowed = |name: &str| [0, 1, 3].iter().any(|rank| is_listed(CALLS[*rank].1, name));
    let (mut wrong, mut unfound) = (Vec::new(), 0);
    for name in all_calls().into_iter().filter(|name| is_allowed(name) && !is_left_out(name)) {
        // A field that holds a message takes no word, although a random id can decode as a message.
        let is_read = |request: &Vec<u8>| !call(&user, &name, request).0.message().contains("no valid, uncompressed");
        let takes_word = Vec::from_iter(requests_with(&name, "bonk").iter().map(is_read));
        for [foreign, missing] in &words {
            let pairs = requests_with(&name, foreign).into_iter().zip(requests_with(&name, missing));
            for ((first, second), _) in pairs.zip(&takes_word).filter(|(_, takes_word)| **takes_word) {
                let (first, second) = (call(&user, &name, &first).0, call(&user, &name, &second).0);
                if first.code() != second.code() || first.message().replace(foreign, missing) != second.message() {
                    wrong.push(format!("{name} with {foreign}: {} | {}", first.message(), second.message()));
                }
                unfound += usize::from(first.code() == Code::NotFound);
            }
        }
    }
    assert!(wrong.is_empty() && unfound > words.len(), "{wrong:#?}");
}
