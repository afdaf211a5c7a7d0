//! Tests that an image name means one thing. The test's registry also stands for Docker Hub.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use super::{CREATE, expect_version, import, skep};
use crate::docker_swarm::{docker, docker_program};
use crate::registry::{REGISTRY, Registry, can_run_registry};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SKEP};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const IDLE: &str = "command: sleep 1000, stop_grace_period: 1ms, deploy: {mode: global, update_config: {monitor: 1ms}}";

/// A swarm, a registry, and a machine outside the swarm that builds and pushes.
struct Company {
    pipeline: Machine,
    _registry: Registry,
    swarm: Swarm,
}

impl Company {
    fn new(workers: usize) -> Self {
        let options =
            format!("--api-addr=0.0.0.0:2378 --insecure-registry=10.0.0.0/8 --registry-mirror=http://{REGISTRY}");
        let prepare = |machine: &mut Machine| machine.options = options.split(' ').map(str::to_owned).collect();
        let swarm = Swarm::with(1, workers, prepare);
        let pipeline = swarm.network.machine_with(prepare);
        let company = Self { pipeline, _registry: Registry::start_with(&swarm.network, false), swarm };
        company.publish("library/redis:alpine", "public");
        company
    }

    fn manager(&self) -> &Machine {
        &self.swarm.machines[0]
    }

    fn host(&self) -> String {
        format!("{}:2378", self.manager().address)
    }

    fn publish(&self, path: &str, version: &str) {
        import(&self.pipeline, &format!("{REGISTRY}/{path}"), version);
        skep(&self.pipeline, &format!("push {REGISTRY}/{path}")).ok();
    }

    #[track_caller]
    fn expect(&self, service: &str, version: &str) {
        expect_version(&Vec::from_iter(&self.swarm.machines), service, version);
    }

    fn team(&self, name: &str, rights: &str) -> Team<'_> {
        let token = skep(self.manager(), &format!("token create -q {rights} {name}")).ok().trim().to_owned();
        let team = Team { company: self, folder: self.manager().scratch(name), token };
        fs::create_dir(&team.folder).unwrap();
        let plugins = format!("{ROOT}/target/docker/usr/libexec/docker/cli-plugins");
        team.write("config.json", &json!({"cliPluginsExtraDirs": [plugins]}).to_string());
        team.write("ca.pem", &skep(self.manager(), "swarm ca").ok());
        team.write("Dockerfile", "ARG BASE=redis:alpine\nFROM $BASE\nARG WORD=built\nENV VERSION=$VERSION+$WORD");
        team.docker(&self.pipeline, &format!("login -u ci -p {} {}", team.token, self.host())).ok();
        team
    }

    fn deployer(&self, stack: &str) -> Team<'_> {
        self.team(stack, &format!("--role deployer --stack {stack}"))
    }
}

/// The holder of a token, with a project folder.
struct Team<'a> {
    company: &'a Company,
    folder: PathBuf,
    token: String,
}

impl Team<'_> {
    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.join(name), text).unwrap();
    }

    fn command(&self) -> Command {
        let mut command = self.company.swarm.network.command(&["timeout", "200"]);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).current_dir(&self.folder);
        command.envs(["HOME", "DOCKER_CONFIG"].map(|name| (name, &self.folder)));
        command.env("SKEP_HOST", format!("tcp://{}", self.company.host())).env("SKEP_TOKEN", &self.token);
        command
    }

    fn skep(&self, line: &str) -> CommandResult {
        CommandResult::of(self.command().arg(SKEP).args(line.split(' ')).output().unwrap())
    }

    fn docker(&self, machine: &Machine, line: &str) -> CommandResult {
        let mut command = self.command();
        command.env("DOCKER_HOST", format!("unix://{}/docker.sock", machine.run_dir().display()));
        CommandResult::of(command.arg(docker_program()).args(line.split(' ')).output().unwrap())
    }

    fn push(&self, name: &str, word: &str) -> CommandResult {
        let line = format!("buildx build --push --build-arg WORD={word} -t {}/{name} .", self.company.host());
        self.docker(&self.company.pipeline, &line)
    }

    fn python(&self, arguments: &[&str]) -> CommandResult {
        let script = r#"[ -d skep ] || /usr/bin/protoc -I "$0/proto" --plugin=protoc-gen-grpc=/usr/bin/grpc_python_plugin \
                --python_out=. --grpc_out=. "$0"/proto/skep/v1/*.proto
            export SKEP_CA_FILE=ca.pem PYTHONPATH=".:$0/deploy/examples/api"
            exec /usr/bin/python3 -B "$0/tests/cluster/own_registry/team.py" "$@""#;
        CommandResult::of(self.command().args(["sh", "-ec", script, ROOT]).args(arguments).output().unwrap())
    }

    fn deploy(&self, line: &str, services: &[(&str, &str)]) -> CommandResult {
        self.write("compose.yaml", &compose(services));
        self.skep(&format!("stack deploy {line}"))
    }
}

fn compose(services: &[(&str, &str)]) -> String {
    services.iter().fold("services:".to_owned(), |text, (name, keys)| format!("{text}\n  {name}: {{{keys}, {IDLE}}}"))
}

#[track_caller]
fn says(result: &CommandResult, code: i32, part: &str) {
    let has_part = result.out.contains(part) || result.err.contains(part);
    assert!(result.code == code && has_part, "expected exit code {code} and {part:?}: {result:?}");
}

#[test]
fn two_teams_build_push_and_deploy_and_cannot_change_what_the_other_runs() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(2);
    let [pay, redis] = ["pay", "redis"].map(|stack| company.deployer(stack));
    let services = [("web", "image: 'pay/web:1'"), ("cache", "image: 'redis:alpine'")];
    pay.push("pay/web:1", "pay").ok();
    says(&pay.python(&["compose", "pay", &compose(&services)]), 0, "that stack pay has pushed");
    redis.push("redis:alpine", "pushed").ok();
    redis.python(&["compose", "redis", &compose(&services[1..])]).ok();
    company.expect("redis_cache", "public+pushed");

    says(&redis.push("pay/web:1", "foreign"), 1, "--stack pay");
    says(&pay.push("redis:alpine", "foreign"), 1, "--stack redis");
    says(&redis.skep("registry rm pay/web:1"), 1, "--stack pay");
    says(&redis.python(&["compose", "pay", &compose(&services[1..])]), 1, "PERMISSION_DENIED");
    says(&redis.python(&["compose", "redis", &compose(&services)]), 1, "repository pay/web");
    redis.deploy("--build redis", &[("cache", "image: 'redis:alpine', build: .")]).ok();
    company.expect("redis_cache", "public+built");

    says(&pay.deploy("pay", &services), 0, "pay is unchanged");
    let by_admin = format!("stack deploy -c {}/compose.yaml pay", pay.folder.display());
    says(&skep(company.manager(), &by_admin), 0, "pay is unchanged");
    company.expect("pay_web", "public+pay");
    says(&pay.python(&["mount", "pay", "redis:alpine", "pay/web:1"]), 0, "that stack pay has pushed");
    company.expect("pay_mount", "public");
}

#[test]
fn docker_command_gets_the_image_of_the_stack_that_it_deploys() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let redis = company.deployer("redis");
    redis.skep("build -t redis:alpine .").ok();
    redis.write("compose.yaml", &compose(&[("db", "image: 'redis:alpine'")]));
    for (stack, version) in [("redis", "public+built"), ("pay", "public")] {
        redis.docker(company.manager(), &format!("stack deploy -c compose.yaml {stack}")).ok();
        company.expect(&format!("{stack}_db"), version);
    }
    docker(company.manager(), &format!("{CREATE} alone -d redis:alpine sleep 1000")).ok();
    company.expect("alone", "public");
}

#[test]
fn copy_of_a_public_image_does_not_take_it_from_other_teams() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let [pay, shop] = ["pay", "shop"].map(|stack| company.deployer(stack));
    skep(&company.pipeline, &format!("tag {REGISTRY}/library/redis:alpine {}/shop/copy", company.host())).ok();
    shop.docker(&company.pipeline, &format!("push {}/shop/copy", company.host())).ok();
    pay.deploy("pay", &[("db", "image: 'redis:alpine'")]).ok();
}

#[test]
fn teams_do_not_block_each_other_with_a_public_digest() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let [redis, shop] = ["redis", "shop"].map(|stack| company.deployer(stack));
    skep(&company.pipeline, &format!("tag {REGISTRY}/library/redis:alpine {}/redis:7", company.host())).ok();
    redis.docker(&company.pipeline, &format!("push {}/redis:7", company.host())).ok();
    let pinned = redis.skep("registry ls -q").ok().trim().to_owned();
    shop.deploy("shop", &[("db", &format!("image: '{pinned}'"))]).ok();
    redis.skep(&format!("registry rm {pinned}")).ok();
}

#[test]
fn hand_written_stack_gets_the_build_of_its_team() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let redis = company.deployer("redis");
    redis.skep("build -t redis:alpine .").ok();
    says(&redis.python(&["specs", "redis", "redis:alpine"]), 0, "the last build of stack redis");
    company.expect("redis_db", "public+built");
}

#[test]
fn buildx_on_the_address_of_the_api_is_told_what_works() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let shop = company.deployer("shop");
    let mut command = shop.command();
    command.env("DOCKER_HOST", format!("tcp://{}", company.host()));
    command.env("DOCKER_TLS_VERIFY", "1").env("DOCKER_CERT_PATH", &shop.folder);
    command.env("DOCKER_CUSTOM_HEADERS", format!("Authorization=Bearer {}", shop.token));
    let output = command.arg(docker_program()).args(["buildx", "build", "-t", "shop/web", "."]).output().unwrap();
    says(&CommandResult::of(output), 1, "use `skep build`");
}

#[test]
fn removed_build_is_not_deployed_again() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let [redis, shop] = ["redis", "shop"].map(|stack| company.deployer(stack));
    redis.skep("build -t redis:alpine .").ok();
    says(&shop.skep("registry rm redis:alpine"), 1, "--stack redis");
    redis.deploy("redis", &[("db", "image: 'redis:alpine'")]).ok();
    company.expect("redis_db", "public+built");
    redis.skep("registry rm redis:alpine").ok();
    redis.skep("stack deploy redis").ok();
    company.expect("redis_db", "public");
}

#[test]
fn push_does_not_replace_the_base_of_its_own_build_or_a_full_name() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let admin = company.team("admin", "--role admin");
    for _ in 0..2 {
        admin.docker(company.manager(), &format!("build --pull --push -t {}/redis:alpine .", company.host())).ok();
    }
    let full = "image: full, build: {args: [WORD=full, 'BASE=docker.io/library/redis:alpine']}";
    let services = [("short", "image: 'redis:alpine'"), ("long", "image: 'docker.io/redis:alpine'"), ("full", full)];
    says(&admin.deploy("--build s", &services), 0, "redis:alpine means the image that was pushed into the cluster");
    for (service, version) in [("s_short", "public+built"), ("s_long", "public"), ("s_full", "public+full")] {
        company.expect(service, version);
    }
    says(&admin.skep("build ."), 0, "was pushed into the cluster");
    says(&admin.skep("build --platform linux/s390x ."), 1, "failed to get redis:alpine from the cluster");
}

#[test]
fn build_on_a_manager_does_not_hide_the_registry_in_its_name() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let admin = company.team("admin", "--role admin");
    let name = format!("{REGISTRY}/team/api:latest");
    company.publish("team/api", "pipeline");
    admin.skep(&format!("build -t {name} .")).ok();
    says(&admin.skep(&format!("{CREATE} api {name} sleep 1000")), 0, "means the image of its registry");
    company.expect("api", "pipeline");
    admin.deploy("--build s", &[("api", &format!("image: '{name}', build: ."))]).ok();
    says(&admin.skep("stack deploy s"), 0, &format!("run `skep registry rm {name}`"));
    company.expect("s_api", "public+built");
    admin.skep(&format!("registry rm {name}")).ok();
    admin.skep("stack deploy s").ok();
    company.expect("s_api", "pipeline");
}

#[test]
fn image_of_docker_compose_belongs_to_its_stack() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let [bank, shop] = ["bank", "shop"].map(|stack| company.deployer(stack));
    bank.docker(company.manager(), "build -t bank-api .").ok();
    bank.deploy("bank", &[("api", "build: .")]).ok();
    says(&shop.skep("build --build-arg BASE=bank-api ."), 1, "outside the stacks of this token");
    says(&shop.deploy("shop", &[("api", "image: bank-api")]), 1, "repository bank-api");
}

#[test]
fn services_with_the_same_build_share_one_run() {
    if !can_run_registry() {
        return;
    }
    let company = Company::new(0);
    let shop = company.deployer("shop");
    let services = [("web", "build: ."), ("worker", "build: {context: ., dockerfile: Dockerfile}")];
    let deployed = shop.deploy("--build shop", &services);
    assert_eq!(deployed.err.matches("writing image").count(), 1, "{deployed:?}");
    company.expect("shop_worker", "public+built");
}
