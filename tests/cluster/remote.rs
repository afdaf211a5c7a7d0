//! Tests the address of the API with `skep`, `docker` and `curl` from another machine.

use std::fs::{self, File};
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;

use nix::sched::{CloneFlags, setns};
use skep_agent::vault::Vault;
use skep_proto::model::BearerToken;
use skep_proto::tls;

use crate::docker_swarm::{docker, docker_program};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SKEP, SOON, TestNetwork, can_run, wait_for};

const STACK: &str = r#"
services:
  web:
    image: busybox
    command: [sh, -c, "echo serving; sleep 1000"]
    environment: {PASSWORD: hidden-value}
    stop_grace_period: 1ms
    secrets: [key]
    deploy:
      update_config: {monitor: 1ms}
secrets:
  key: {file: ./stack.yml}
"#;

/// A user outside the swarm. Its files are in the scratch directory of its server.
#[derive(Clone)]
struct User<'a> {
    network: &'a TestNetwork,
    server: &'a Machine,
    token: String,
}

pub(crate) fn finish(command: &mut Command) -> CommandResult {
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    CommandResult { code: output.status.code().unwrap_or(-1), out: text(&output.stdout), err: text(&output.stderr) }
}

fn local(machine: &Machine, line: &str) -> String {
    machine.skep(&line.split(' ').collect::<Vec<_>>()).ok()
}

#[track_caller]
pub(crate) fn has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

impl<'a> User<'a> {
    fn new(swarm: &'a Swarm, server: usize, flags: &str) -> Self {
        let token = local(&swarm.machines[0], &format!("token create -q {flags}")).trim().to_owned();
        let user = Self { network: &swarm.network, server: &swarm.machines[server], token };
        wait_for("the manager to know the token", SOON, || (user.skep("version").code == 0).then_some(()));
        user
    }

    fn command(&self, program: &str, line: &str) -> Command {
        let (host, dir) = (format!("tcp://{}:2378", self.server.address), self.server.scratch(""));
        let mut command = self.network.command(&["timeout", "120", program]);
        command.args(line.split(' ')).current_dir(&dir).stdin(Stdio::null());
        command.envs([("SKEP_CONFIG", &dir), ("DOCKER_CONFIG", &dir), ("DOCKER_CERT_PATH", &dir)]);
        command.envs([("SKEP_HOST", &host), ("DOCKER_HOST", &host), ("SKEP_TOKEN", &self.token)]);
        command.env("DOCKER_CUSTOM_HEADERS", format!("Authorization=Bearer {},skep-peer=forged", self.token));
        command.envs([("DOCKER_TLS_VERIFY", "1"), ("no_proxy", "*"), ("NO_PROXY", "*")]);
        command
    }

    fn skep(&self, line: &str) -> CommandResult {
        finish(&mut self.command(SKEP, line))
    }

    fn docker(&self, line: &str) -> CommandResult {
        finish(&mut self.command(docker_program().to_str().unwrap(), line))
    }

    /// Returns the head and the body of the response, or the error of `curl`.
    fn curl(&self, flags: &str, path: &str) -> String {
        let Self { token, server: Machine { address, .. }, .. } = self;
        let common = format!("-isS --cacert ca.pem --oauth2-bearer {token} --resolve api.test:2378:{address}");
        let result = finish(&mut self.command("curl", &format!("{common} {flags} https://api.test:2378{path}")));
        result.out + &result.err
    }
}

fn wait_for_record(manager: &Machine, parts: &[&str]) -> String {
    wait_for(&format!("an audit record with {parts:?}"), SOON, || {
        let log = local(manager, "audit --format json");
        log.lines().any(|line| parts.iter().all(|part| line.contains(part))).then_some(log)
    })
}

fn serve_api(machine: &mut Machine) {
    machine.options = ["--api-addr=0.0.0.0:2378", "--api-name=api.test"].map(Into::into).into();
}

#[test]
fn token_gives_a_remote_user_its_rights_and_nothing_else() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::with(2, 1, serve_api);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("busybox"));
    let deployer = User::new(&swarm, 1, "ci --role deployer --stack shop --allow-exec");
    fs::write(deployer.server.scratch("ca.pem"), deployer.skep("swarm ca").ok()).unwrap();
    fs::write(deployer.server.scratch("stack.yml"), STACK).unwrap();
    local(&swarm.machines[0], "service create -d --no-resolve-image --replicas 0 --name foreign busybox");
    deploys_with_both_clients(&deployer);
    each_role_has_its_routes(&swarm);
    bad_input_is_refused(&swarm, &deployer);
    local_sockets_are_audited(&swarm);
    contexts_store_the_token(&deployer);
    server_with_the_certificate_of_a_worker_gets_no_token(&swarm, &deployer);
    streams_end_with_their_token(&swarm, &deployer);
}

fn deploys_with_both_clients(user: &User<'_>) {
    user.skep("stack deploy --resolve-image never -c stack.yml shop").ok();
    wait_for("the log", SOON, || user.skep("service logs shop_web").ok().contains("serving").then_some(()));
    assert_eq!(user.skep("exec shop_web.1 echo hidden-argument").ok(), "hidden-argument");
    wait_for_record(user.server, &["token:ci", "exec", "container shop_web.1", "10.99.0.1\""]);
    has(&user.docker("service logs shop_web").ok(), "serving");
    has(&user.docker("inspect shop_web").ok(), "hidden-value");
    refusals_name_their_cause(user);
    rollback_ignores_a_restart(user);
    user.docker("stack deploy -d --resolve-image never -c stack.yml shop").ok();
    has(&user.docker("stack deploy -d --resolve-image never -c stack.yml bank").refused(1), "shop");
    assert_eq!(user.docker("service ls --format {{.Name}}").ok(), "shop_web");
    let networks = user.skep("network ls").ok();
    assert!(networks.contains("shop_default") && !networks.contains("bridge"), "{networks}");
    let events = user.skep("events --since 1h --until 0s").ok();
    assert!(events.contains("name=shop_web") && !events.contains("foreign"), "{events}");
    for info in [user.skep("info -f json").ok(), user.docker("info").ok()] {
        assert!(info.contains("m2") && !info.contains(user.server.data_dir().to_str().unwrap()), "{info}");
    }
}

fn refusals_name_their_cause(user: &User<'_>) {
    has(&user.docker("exec shop_db ls").refused(1), "skep exec SERVICE.1");
    wait_for_record(user.server, &["token:ci", "refusal", "container shop_db"]);
    user.skep("exec shop_web true").ok();
    has(&user.skep("service ps foreign").refused(1), "shop");
    has(&user.docker("swarm join-token worker").ok(), "role admin");
    has(&user.skep("exec --privileged shop_web.1 true").refused(1), "role admin");
    local(user.server, "exec --privileged shop_web.1 true");
    user.skep("cp stack.yml shop_web.1:/").ok();
    wait_for_record(user.server, &["root", "exec", "privileged"]);
    wait_for_record(user.server, &["token:ci", "cp", "into the container"]);
    let log = wait_for_record(user.server, &["token:ci", "refusal", "privileged"]);
    assert!(!log.contains("GET /images"), "{log}");
}

fn rollback_ignores_a_restart(user: &User<'_>) {
    fs::write(user.server.scratch("next.yml"), STACK.replace("hidden-value", "hidden-next")).unwrap();
    user.skep("stack deploy --resolve-image never -c next.yml shop").ok();
    user.skep("service update -d --force shop_web").ok();
    user.skep("stack rollback shop").ok();
    has(&user.skep("service inspect shop_web").ok(), "hidden-value");
}

fn each_role_has_its_routes(swarm: &Swarm) {
    for (rank, role) in ["viewer", "operator", "deployer", "admin"].into_iter().enumerate() {
        let user = User::new(swarm, 1, &format!("{role} --role {role}"));
        for (needed, line) in [
            (0, "node ls"),
            (0, "stack ps shop"),
            (0, "network inspect shop_default"),
            (1, "service scale -d shop_web=2"),
            (1, "service update -d --force foreign"),
            (2, "service update -d --env-add A=ROLE foreign"),
            (2, "config create ROLE stack.yml"),
            (2, "network create -d overlay ROLE"),
            (3, "node update --label-add a=ROLE m3"),
            (3, "swarm update --task-history-limit 3"),
            (4, "ps"),
            (4, "images"),
            (4, "network create plain"),
            (4, "swarm leave --force"),
        ] {
            let result = user.docker(&line.replace("ROLE", role));
            assert_eq!(result.code == 0, rank >= needed, "{role}: {line}: {result:?}");
            assert!(
                rank >= needed || result.err.contains(if needed < 4 { "role" } else { "only in the swarm" }),
                "{result:?}"
            );
        }
        assert_eq!(user.skep("service history shop_web").ok().contains("hidden values"), rank < 2);
        has(&user.skep("images").refused(1), "only in the swarm");
        assert_eq!(user.curl("--http2", "/swarm").contains("SWMTKN"), role == "admin");
        assert_eq!(user.curl("--http1.1", "/tasks").contains("hidden-value"), rank >= 2);
        assert!(!user.skep("events --since 1h --until 0s").ok().contains(" image import"));
        let on_socket = finish(user.server.skep_command(&["ps"]).env("SKEP_TOKEN", &user.token));
        has(&on_socket.refused(1), "only in the swarm");
    }
}

fn bad_input_is_refused(swarm: &Swarm, user: &User<'_>) {
    let wrong = User { token: BearerToken { secret: 1, ..user.token.parse().unwrap() }.to_string(), ..user.clone() };
    has(&wrong.skep("service ls").refused(1), "token");
    assert_eq!(wrong.curl("--parallel", "/services?[1-12]").matches("HTTP/2 401").count(), 12);
    wait_for_record(user.server, &["anonymous", "10.99.0.1\"", "GET /services"]);
    // These requests have no body, because curl fails if an answer ends the stream while it still sends.
    let (grpc, call) = ("-H content-type:application/grpc -XPOST", "/skep.v1.Control/CreateService");
    has(&user.curl(&format!("-H authorization: {grpc}"), call), "grpc-status: 16");
    has(&user.curl(grpc, "/skep.v1.Raft/Step"), "grpc-status: 7");
    fs::write(user.server.scratch("large"), [&[0, 0, 0x90, 0, 0], &vec![b' '; 0x90_0000][..]].concat()).unwrap();
    has(&user.curl("--http1.1 -H content-type:application/json --data-binary @large", "/services/create"), " 413");
    let plain = finish(&mut user.command("curl", &format!("-s http://{}:2378/info", user.server.address)));
    has(&plain.ok(), "HTTPS");
    let connect = || {
        setns(File::open(swarm.network.namespace()).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
        (0..600).map(|_| TcpStream::connect((user.server.address.as_str(), 2378)).unwrap()).collect::<Vec<_>>()
    };
    let silent = thread::scope(|scope| scope.spawn(connect).join().unwrap());
    user.skep("service scale -d shop_web=1").ok();
    for mut stream in silent {
        stream.set_read_timeout(Some(SOON)).unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap(), 0, "the server closes a silent connection");
    }
}

fn local_sockets_are_audited(swarm: &Swarm) {
    let (manager, worker) = (&swarm.machines[0], &swarm.machines[2]);
    docker(worker, "run -d --name box -e A=hidden-value busybox sleep 1000").ok();
    docker(worker, "exec box echo hidden-argument").ok();
    docker(worker, "rm -f box").ok();
    local(worker, "tag busybox other");
    for (action, object) in [("create", "box"), ("exec", "box"), ("remove", "box"), ("tag", "image other")] {
        wait_for_record(manager, &["root", "\"m3\"", action, object]);
    }
    fs::write(manager.scratch("message"), b"\0\0\0\0\x09\x0a\x07foreign").unwrap();
    let mut curl = Command::new("curl");
    curl.args(
        "-s --noproxy * --http2-prior-knowledge -H content-type:application/grpc --data-binary @message".split(' '),
    );
    curl.args(["-Hskep-user:forged", "-Hskep-peer:forged", "--unix-socket"]).arg(manager.run_dir().join("skep.sock"));
    finish(curl.arg("http://skep/skep.v1.Control/RemoveService").current_dir(manager.scratch("")));
    wait_for_record(manager, &["root", "RemoveService", "foreign"]);
    docker(manager, "network create -d overlay by-socket").ok();
    let log = wait_for_record(manager, &["root", "by-socket"]);
    assert!(["hidden-", "forged", "SKEP-1"].iter().all(|secret| !log.contains(secret)), "{log}");
}

fn contexts_store_the_token(user: &User<'_>) {
    user.skep(&format!("context create prod --host tcp://{}:2378", user.server.address)).ok();
    let bare = |line| finish(user.command(SKEP, line).env_remove("SKEP_TOKEN").env_remove("SKEP_HOST"));
    has(&bare("--context prod service ls").ok(), "shop_web");
    has(&bare("service ls --context prod").ok(), "shop_web");
    bare("context use prod").ok();
    has(&bare("context ls").ok(), "prod *");
    has(&bare("stack ls").ok(), "shop");
    assert!(!bare("context inspect").ok().contains(&user.token));
    assert_eq!(fs::metadata(user.server.scratch("contexts.json")).unwrap().permissions().mode() & 0o777, 0o600);
    has(&bare("context rm prod").refused(1), "--force");
    bare("context rm -f prod").ok();
    assert_eq!(bare("context show").ok(), "default");
}

fn server_with_the_certificate_of_a_worker_gets_no_token(swarm: &Swarm, user: &User<'_>) {
    let worker = skep_agent::identity::disk::load(&Vault::at(&swarm.machines[2].data_dir())).unwrap().unwrap();
    let (chain, key) = tls::identity(&format!("{}{}", worker.certificate, worker.root), &worker.key).unwrap();
    let builder =
        rustls::ServerConfig::builder_with_provider(skep_common::tls::provider()).with_safe_default_protocol_versions();
    let mut config = builder.unwrap().with_no_client_auth().with_single_cert(chain, key).unwrap();
    config.alpn_protocols = vec![skep_daemon::remote::proof::ALPN.to_vec()];
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let host = format!("tcp://{}", listener.local_addr().unwrap());
    let server = thread::spawn(move || {
        let session = rustls::ServerConnection::new(Arc::new(config)).unwrap();
        let (mut stream, mut received) = (rustls::StreamOwned::new(session, listener.accept().unwrap().0), Vec::new());
        std::io::Write::write_all(&mut stream, &[0; 32]).unwrap();
        let _ = stream.take(64).read_to_end(&mut received);
        received
    });
    let result = finish(Command::new(SKEP).args(["-H", &host, "network", "ls"]).env("SKEP_TOKEN", &user.token));
    has(&result.refused(1), "the token was not sent");
    assert_eq!(server.join().unwrap(), user.token.parse::<BearerToken>().unwrap().id.bits().to_be_bytes());
}

fn streams_end_with_their_token(swarm: &Swarm, user: &User<'_>) {
    let docker = docker_program().display().to_string();
    let streams = [SKEP, &docker].map(|program| {
        ["events --since 1h", "service logs -f shop_web"].map(|line| {
            let mut child = user.command(program, line).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            child
        })
    });
    local(&swarm.machines[0], "token rm ci");
    for mut child in streams.into_iter().flatten() {
        assert_eq!(wait_for("the end of a stream", SOON, || child.try_wait().unwrap()).code(), Some(1));
    }
    let token = local(user.server, "token create -q brief --role viewer --expires 2s").trim().to_owned();
    let brief = User { token, ..user.clone() };
    brief.docker("events").refused(1);
    has(&brief.skep("node ls").refused(1), "expired");
}

#[test]
fn token_survives_changes_of_certificate_and_manager() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::with(1, 1, serve_api);
    let user = User::new(&swarm, 0, "ann --role admin");
    let trust = || fs::write(user.server.scratch("ca.pem"), user.skep("swarm ca").ok()).unwrap();
    trust();
    user.skep("swarm ca --rotate").ok();
    has(&user.curl("--http2", "/_ping"), "(60)");
    trust();
    has(&user.curl("--http2", "/_ping"), "HTTP/2 200");
    let second = User { server: &swarm.machines[1], ..user.clone() };
    has(&second.skep("node ls").refused(1), "no manager");
    user.skep("node promote m2").ok();
    wait_for("the new manager", SOON, || (second.skep("node ls").code == 0).then_some(()));
    user.skep("node demote m2").ok();
    wait_for("the new worker", SOON, || second.skep("node ls").err.contains("no manager").then_some(()));

    let (token, manager) = (user.token, &mut swarm.machines[0]);
    let (chain, key) = (manager.scratch("ca.pem"), manager.scratch("api.key"));
    let renew = || {
        let own = rcgen::generate_simple_self_signed(["api.test".to_owned()]).unwrap();
        let pasted = format!("\u{feff}{}", own.signing_key.serialize_pem().replace('\n', "\r\n  "));
        fs::write(&chain, own.cert.pem()).and(fs::write(&key, pasted)).unwrap();
    };
    renew();
    manager.stop();
    manager.options[1] = format!("--api-cert={}", chain.display());
    manager.options.push(format!("--api-key={}", key.display()));
    manager.start();
    let user = User { network: &swarm.network, server: manager, token };
    user.skep("info").ok();
    renew();
    wait_for("the new certificate", SOON, || user.curl("--http2", "/_ping").contains("HTTP/2 200").then_some(()));
    wait_for("a leader", SOON, || (user.skep("node ls").code == 0).then_some(()));
    user.skep("token rm ann").ok();
    has(&user.skep("info").refused(1), "the token was not sent");
}
