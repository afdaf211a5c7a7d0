//! Tests that `skep build` and Docker's unmodified clients can use the builder.

#[path = "build_options.rs"]
mod options;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::docker_swarm::docker_program;
use crate::registry::{REGISTRY, Registry, can_run_registry, machine};
use crate::support::{CommandResult, Machine, SOON, TestNetwork, wait_for};

const DOCKERFILE: &str = r#"FROM busybox AS work
ARG WORD
COPY . /out/
COPY --from=extra note /out/
RUN --mount=type=secret,id=key,required \
    echo $WORD $(head -c 3 /run/secrets/key) $(cat /etc/hosts) >/out/made
FROM scratch AS files
COPY --from=work /out /
FROM work
CMD cat /out/größe /out/note /out/made
"#;

const FLAGS: &str =
    "--build-arg WORD=honey --build-context extra=../extra --secret id=key,src=../key --add-host db:10.1.2.3";

const COMPOSE_FILE: &str = r#"
services:
  base:
    build: {context: ., dockerfile_inline: "FROM busybox\nENV WORD=linked\nCOPY größe /\nCMD true"}
  web:
    build:
      context: .
      dockerfile_inline: "FROM parent\nCMD echo $$WORD $$(cat /größe)"
      additional_contexts: {parent: "service:base"}
"#;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Client {
    Skep,
    Buildx,
    Classic,
}

/// A project folder, and the machine that builds it.
struct Project(Machine);

impl Project {
    fn new(network: &TestNetwork) -> Self {
        let project = Self(machine(network));
        project.0.import_busybox("busybox");
        let plugins = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/docker/usr/libexec/docker/cli-plugins");
        project.write("../config/config.json", &serde_json::json!({"cliPluginsExtraDirs": [plugins]}).to_string());
        let files =
            [("Dockerfile", DOCKERFILE), ("größe", "one "), (".dockerignore", "geheim ä*\n"), ("geheim ä.txt", "x")];
        for (name, text) in
            files.into_iter().chain([("../extra/note", "two "), ("../key", "waxwork"), ("bin/tool", "")])
        {
            project.write(name, text);
        }
        fs::set_permissions(project.path("bin/tool"), fs::Permissions::from_mode(0o751)).unwrap();
        fs::hard_link(project.path("bin/tool"), project.path("bin/twin")).unwrap();
        symlink("bin/tool", project.path("link")).unwrap();
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.scratch("shop").join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    fn command(&self, client: Client, arguments: &str, input: &[u8]) -> Command {
        let mut command =
            if client == Client::Skep { self.0.skep_command(&[]) } else { Command::new(docker_program()) };
        command.env("DOCKER_HOST", format!("unix://{}", self.0.run_dir().join("docker.sock").display()));
        command.env("DOCKER_CONFIG", self.path("../config")).env("HOME", self.path("../config"));
        command.env("DOCKER_BUILDKIT", if client == Client::Classic { "0" } else { "1" });
        fs::write(self.path("../input"), input).unwrap();
        command.args(arguments.split(' ')).current_dir(self.path("")).stdin(File::open(self.path("../input")).unwrap());
        command
    }

    fn run_with(&self, client: Client, arguments: &str, input: impl AsRef<[u8]>) -> CommandResult {
        let [out, err] = ["../out.log", "../err.log"].map(|name| self.path(name));
        let mut command = self.command(client, arguments, input.as_ref());
        let mut child =
            command.stdout(File::create(&out).unwrap()).stderr(File::create(&err).unwrap()).spawn().unwrap();
        wait_for(&format!("{client:?} {arguments}"), SOON * 2, || child.try_wait().unwrap());
        let text = |path| fs::read_to_string(path).unwrap().trim().to_owned();
        CommandResult { code: child.wait().unwrap().code().unwrap_or(-1), out: text(out), err: text(err) }
    }

    fn run(&self, client: Client, arguments: &str) -> CommandResult {
        self.run_with(client, arguments, "")
    }

    fn output_of(&self, image: &str) -> String {
        self.run(Client::Skep, &format!("run --rm {image}")).ok()
    }
}

#[test]
fn all_clients_build_with_one_builder() {
    if !can_run_registry() {
        return;
    }
    let network = TestNetwork::new();
    let project = Project::new(&network);
    clients_share_the_cache(&project);
    changed_file_with_equal_size_and_time_is_sent(&project);
    for client in [Client::Skep, Client::Buildx] {
        files_of_the_result_reach_the_client(&project, client);
        step_reaches_the_ssh_agent_and_ends_with_its_client(&project, client);
    }
    for client in [Client::Skep, Client::Buildx, Client::Classic] {
        archive_on_standard_input_is_a_context(&project, client);
        errors_name_their_cause(&project, client);
    }
    dockerfile_and_context_come_from_urls(&project, &network);
    compose_builds_linked_services(&project);
    logins_come_from_the_client(&project, &network);
    cache_is_listed_and_pruned(&project);
}

fn clients_share_the_cache(project: &Project) {
    let id = project.run(Client::Buildx, &format!("build -q -t shop {FLAGS} .")).ok();
    let output = project.output_of("shop");
    assert!(output.starts_with("one two honey wax ") && output.contains("10.1.2.3 db"), "{output}");
    assert_eq!(project.run(Client::Skep, &format!("build -q {FLAGS} .")).ok(), id);
    assert_ne!(project.run(Client::Skep, &format!("build -q --no-cache {FLAGS} .")).ok(), id);
}

fn changed_file_with_equal_size_and_time_is_sent(project: &Project) {
    // The builder always fetches small contexts.
    project.write("../large/Dockerfile", "FROM busybox\nCOPY data /\nCMD head -c 3 /data");
    let mut modified = None;
    for word in ["old", "new"] {
        project.write("../large/data", &word.repeat(3 << 20));
        let file = File::open(project.path("../large/data")).unwrap();
        let hour_ago = file.metadata().unwrap().modified().unwrap() - std::time::Duration::from_secs(3600);
        file.set_modified(*modified.get_or_insert(hour_ago)).unwrap();
        assert_eq!(project.output_of(&project.run(Client::Skep, "build -q ../large").ok()), word);
        // Docker's clients cannot show such a change, but two projects must not get each other's file.
        assert!(
            Command::new("cp").args(["-a", "large", word]).current_dir(project.path("..")).status().unwrap().success()
        );
        assert_eq!(project.output_of(&project.run(Client::Buildx, &format!("build -q ../{word}")).ok()), word);
    }
    let script = "cp -p new/data old/data; chmod +x old/data";
    assert!(Command::new("sh").args(["-ec", script]).current_dir(project.path("..")).status().unwrap().success());
    assert_eq!(project.output_of(&project.run(Client::Buildx, "build -q ../old").ok()), "new", "the mode differs");
}

fn files_of_the_result_reach_the_client(project: &Project, client: Client) {
    let outputs = format!("-o ../{client:?} -o type=tar,dest=../{client:?}.tar");
    for _ in 0..2 {
        project.run(client, &format!("build --target files {outputs} {FLAGS} .")).ok();
    }
    let unpacked = project.path(&format!("../{client:?}-unpacked"));
    tar::Archive::new(File::open(project.path(&format!("../{client:?}.tar"))).unwrap()).unpack(&unpacked).unwrap();
    for folder in [project.path(&format!("../{client:?}")), unpacked] {
        assert_eq!(fs::read_to_string(folder.join("größe")).unwrap(), "one ");
        assert_eq!(fs::read_link(folder.join("link")).unwrap(), Path::new("bin/tool"));
        assert_eq!(fs::metadata(folder.join("bin/tool")).unwrap().permissions().mode() & 0o777, 0o751);
        assert!(!folder.join("geheim ä.txt").exists(), "{client:?} sent an ignored file");
    }
}

/// Returns the directory in `/proc` of the process that runs `sleep SECONDS`.
fn sleeping_process(seconds: &str) -> Option<PathBuf> {
    let mut processes = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    processes
        .find(|dir| fs::read_to_string(dir.join("cmdline")).is_ok_and(|line| line == format!("sleep\0{seconds}\0")))
}

fn step_reaches_the_ssh_agent_and_ends_with_its_client(project: &Project, client: Client) {
    const LIST_KEYS: [u8; 5] = [0, 0, 0, 1, 11];
    const NO_KEYS: [u8; 9] = [0, 0, 0, 5, 12, 0, 0, 0, 0];
    let agent = UnixListener::bind(project.0.scratch(&format!("{client:?}.sock"))).unwrap();
    std::thread::spawn(move || {
        let mut asking = agent.incoming().flatten().filter(|it| (&mut &*it).read_exact(&mut [0; 5]).is_ok());
        asking.next().unwrap().write_all(&NO_KEYS).unwrap();
    });
    let seconds = format!("1000{}", project.0.pid());
    let dockerfile = format!("FROM busybox\nRUN --mount=type=ssh,target=/agent exec sleep {seconds}");
    let arguments = format!("build -t never --ssh default=../{client:?}.sock -");
    let mut command = project.command(client, &arguments, dockerfile.as_bytes());
    let mut build = command.process_group(0).stderr(Stdio::null()).spawn().unwrap();
    let step = wait_for("the step", SOON, || sleeping_process(&seconds));
    let (mut connection, mut answer) = (UnixStream::connect(step.join("root/agent")).unwrap(), [0; 9]);
    connection.set_read_timeout(Some(SOON)).unwrap();
    connection.write_all(&LIST_KEYS).and_then(|()| connection.read_exact(&mut answer)).unwrap();
    assert_eq!(answer, NO_KEYS);
    killpg(Pid::from_raw(build.id().cast_signed()), Signal::SIGINT).unwrap();
    wait_for("the end of the step", SOON, || sleeping_process(&seconds).is_none().then_some(()));
    assert_eq!(build.wait().unwrap().code(), Some(130));
    project.run(Client::Skep, "image inspect never").refused(1);
}

fn archive_on_standard_input_is_a_context(project: &Project, client: Client) {
    project.write("../packed/deep/Recipe", "FROM busybox\nCOPY word /\nCMD cat /word");
    project.write("../packed/word", &format!("{client:?}"));
    let archive = Command::new("tar").args(["cz", "."]).current_dir(project.path("../packed")).output().unwrap();
    let id = project.run_with(client, "build -q -f deep/Recipe -", archive.stdout).ok();
    assert_eq!(project.output_of(&id), format!("{client:?}"));
}

fn errors_name_their_cause(project: &Project, client: Client) {
    let error = project.run_with(client, "build -", "FROM busybox\nRUNN true").refused(1);
    assert!(error.contains("Dockerfile:2") && (client == Client::Classic || error.contains("2 | ")), "{error}");
    let failed = project.run_with(client, "build -", "FROM busybox\nRUN echo $((6 * 7))nd && exit 7");
    assert_eq!(failed.code, if client == Client::Classic { 7 } else { 1 }, "{failed:?}");
    assert!(failed.err.contains("code: 7") && format!("{failed:?}").contains("42nd"), "{failed:?}");
    let error =
        project.run_with(client, "build --build-arg BUILDKIT_SYNTAX=other/frontend -", "FROM busybox").refused(1);
    assert!(error.contains("other/frontend"), "{error}");
}

fn dockerfile_and_context_come_from_urls(project: &Project, network: &TestNetwork) {
    const SERVER: &str = "10.99.0.1:8000";
    let (folder, recipe) = (project.path("../packed"), format!("http://{SERVER}/deep/Recipe"));
    project.write("../packed/word", "remote");
    assert!(Command::new("tar").args(["cf", "all.tar", "word"]).current_dir(&folder).status().unwrap().success());
    let mut server = network.command(&["timeout", "300", "busybox", "httpd", "-f", "-p", SERVER]);
    let mut server = server.current_dir(folder).process_group(0).spawn().unwrap();
    wait_for("the web server", SOON, || network.run(&["curl", "-sf", &recipe]).status.success().then_some(()));
    let built = project.run(Client::Buildx, &format!("build -q -f {recipe} http://{SERVER}/all.tar"));
    killpg(Pid::from_raw(server.id().cast_signed()), Signal::SIGTERM).unwrap();
    server.wait().unwrap();
    assert_eq!(project.output_of(&built.ok()), "remote");
}

fn compose_builds_linked_services(project: &Project) {
    project.write("compose.yaml", COMPOSE_FILE);
    let output = project.run(Client::Buildx, "compose up --build").ok();
    assert!(output.contains("linked one"), "{output}");
    project.run(Client::Buildx, "compose down").ok();
}

fn logins_come_from_the_client(project: &Project, network: &TestNetwork) {
    let _registry = Registry::start_with(network, true);
    let dockerfile = format!("FROM {REGISTRY}/team/box:1\nCMD echo private");
    project.run_with(Client::Skep, "build -", &dockerfile).refused(1);
    project.run_with(Client::Buildx, &format!("login -u me --password-stdin {REGISTRY}"), "hunter2").ok();
    project.run_with(Client::Classic, "build --pull -", &dockerfile).ok();
    for client in [Client::Skep, Client::Buildx] {
        let name = format!("{REGISTRY}/team/built:{client:?}");
        project
            .run_with(client, &format!("build --pull --push --metadata-file ../pushed -t {name} -"), &dockerfile)
            .ok();
        let metadata: serde_json::Value =
            serde_json::from_slice(&fs::read(project.path("../pushed")).unwrap()).unwrap();
        project.run(Client::Skep, &format!("pull {name}@{}", metadata["containerimage.digest"].as_str().unwrap())).ok();
        assert_eq!(project.output_of(&format!("--pull always {name}")), "private");
    }
}

fn cache_is_listed_and_pruned(project: &Project) {
    let count = |client| {
        let rows = project.run(client, "system df --format {{.TotalCount}}").ok();
        rows.lines().last().unwrap().parse::<usize>().unwrap()
    };
    let before = count(Client::Skep);
    project.run(Client::Buildx, "builder prune -af --filter until=1h").ok();
    project.run(Client::Skep, "builder prune -af --keep-storage 1g").ok();
    assert_eq!(count(Client::Buildx), before);
    project.run(Client::Buildx, "builder prune -f").ok();
    assert!((1..before).contains(&count(Client::Skep)), "the steps of images must stay");
    project.run(Client::Skep, "builder prune -af").ok();
    assert_eq!(count(Client::Skep), 0);
    assert!(project.output_of("shop").starts_with("one two"));
}
