//! Tests stacks that bring their own builds and files.

use std::fs;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::Command;

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SKEP, can_run, wait_for_value};

pub(crate) const IDLE: &str = "command: sleep 1000, stop_grace_period: 1ms, deploy: {update_config: {monitor: 1ms}}";

/// A project folder, and a user who reaches the first manager from another machine.
pub(crate) struct Checkout<'a> {
    swarm: &'a Swarm,
    folder: PathBuf,
    token: String,
}

impl<'a> Checkout<'a> {
    pub(crate) fn new(swarm: &'a Swarm, name: &str, rights: &str) -> Self {
        let (manager, line) = (&swarm.machines[0], format!("token create -q {rights} {name}"));
        let token = manager.skep(&line.split(' ').collect::<Vec<_>>()).ok().trim().to_owned();
        fs::create_dir(manager.scratch(name)).unwrap();
        Self { swarm, folder: manager.scratch(name), token }
    }

    pub(crate) fn skep(&self, line: &str) -> CommandResult {
        let host = format!("tcp://{}:2378", self.swarm.machines[0].address);
        let mut command = self.swarm.network.command(&["timeout", "200", SKEP, "-H", &host]);
        command.args(line.split(' ')).current_dir(&self.folder);
        CommandResult::of(command.env("SKEP_TOKEN", &self.token).env("SKEP_CONFIG", &self.folder).output().unwrap())
    }

    pub(crate) fn shell(&self, script: &str) {
        let mut command = Command::new("sh");
        command.env("EXAMPLE", concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/examples/website"));
        assert!(
            command
                .args(["-ec", &format!("umask 022; {script}")])
                .current_dir(&self.folder)
                .status()
                .unwrap()
                .success()
        );
    }

    pub(crate) fn write(&self, path: &str, text: &str) {
        fs::write(self.folder.join(path), text).unwrap();
    }

    fn mount(&self, volumes: &str) {
        self.write("compose.yaml", &format!("services:\n  app: {{image: busybox, {IDLE}, volumes: [{volumes}]}}"));
    }
}

pub(crate) fn swarm(workers: usize) -> Swarm {
    let swarm = Swarm::with(1, workers, |machine| machine.options = vec!["--api-addr=0.0.0.0:2378".into()]);
    swarm.machines[0].import_busybox("busybox");
    swarm
}

#[track_caller]
pub(crate) fn has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

/// Waits until there are as many tasks as nodes, and each prints `expected`. An update that starts the
/// new task first can leave two of them on one node.
#[track_caller]
fn expect_output(swarm: &Swarm, service: &str, script: &str, expected: &str) {
    wait_for_value(script, vec![expected; swarm.machines.len()], || {
        let mut outputs = Vec::new();
        for machine in &swarm.machines {
            let ids = machine.skep(&["ps", "-q", "-f", &format!("label=com.docker.swarm.service.name={service}")]).out;
            outputs.extend(ids.lines().map(|id| machine.skep(&["exec", id, "sh", "-c", script]).out.trim().to_owned()));
        }
        outputs
    });
}

#[test]
fn example_runs_from_its_sources_on_three_nodes() {
    if !can_run() {
        return;
    }
    let swarm = swarm(2);
    let [user, fresh] = ["user", "fresh"].map(|name| Checkout::new(&swarm, name, "--role deployer --stack website"));
    let expect_page = |page| expect_output(&swarm, "website_web", "wget -qO- 127.0.0.1/site/", page);
    user.shell("cp -r --no-preserve=mode \"$EXAMPLE\"/* .");
    has(&user.skep("stack deploy website").refused(1), "add --build");
    let plan = user.skep("stack plan --build website").ok();
    has(&plan, "> build image website_web:latest");
    has(&plan, "> send ./site (1 file, 21B) for website_web:/www/site");
    assert_eq!(user.skep("registry ls -q").ok(), "");
    user.skep("stack deploy --build website").ok();
    expect_page("<h1>Fresh honey</h1>");
    expect_output(&swarm, "website_web", "wget -qO- 127.0.0.1/cgi-bin/hello | head -c 5", "Hello");

    fresh.shell("cp -r ../user/* .; chown -R 1000 .; chmod -R g+w site; touch -d 2001-01-01 */*");
    for command in ["stack deploy --build website", "stack deploy website"] {
        has(&fresh.skep(command).ok(), "Stack website is unchanged");
    }
    user.write("site/index.html", "Sold out");
    let sent = user.skep("stack deploy website").ok();
    assert!(sent.contains("Sending ./site") && !sent.contains("httpd.conf"), "{sent}");
    expect_page("Sold out");
    user.shell("rm -r site ../fresh/site");
    has(&user.skep("stack deploy website").refused(1), "./site cannot be sent");
    swarm.machines[1..].iter().for_each(|machine| drop(machine.skep(&["system", "prune", "-af"]).ok()));
    user.skep("stack rollback --to 1 website").ok();
    expect_page("<h1>Fresh honey</h1>");

    let other = Checkout::new(&swarm, "other", "--role deployer --stack blog");
    other_stack_gets_no_images(&other);
    other_stack_has_its_own_cache(&user, &other);
}

#[test]
fn build_finds_the_images_of_the_cluster() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::with(1, 2, |machine| {
        machine.options = vec!["--api-addr=0.0.0.0:2378".into(), "--insecure-registry=0.0.0.0/0".into()];
    });
    let [manager, _, worker] = &swarm.machines[..] else { unreachable!() };
    let (admin, host) = (Checkout::new(&swarm, "admin", "--role admin"), format!("{}:2378", manager.address));
    let user = Checkout::new(&swarm, "user", "--role deployer --stack shop");
    worker.skep(&["login", "-u", "ci", "-p", &admin.token, &host]).ok();
    admin.write("Dockerfile", "FROM scratch\nCOPY text /");
    let make = |machine: &Machine, name: &str, text| {
        admin.write("text", text);
        machine.skep(&["build", "-t", name, admin.folder.to_str().unwrap()]).ok();
    };
    let push = |name, text| {
        make(worker, &format!("{host}/{name}"), text);
        worker.skep(&["push", &format!("{host}/{name}")]).ok();
    };
    let build = |name: &str| {
        user.write("Dockerfile", &format!("FROM {name}"));
        user.skep("build -o out .")
    };
    let expect = |name: &str, text| {
        build(name).ok();
        assert_eq!(fs::read_to_string(user.folder.join("out/text")).unwrap(), text);
    };
    make(manager, "shop/base:1", "stale");
    for text in ["first", "second"] {
        push("shop/base:1", text);
        expect("shop/base:1", text);
        expect(&format!("{host}/shop/base:1"), text);
    }
    make(worker, "127.0.0.1:1/tool", "of a worker");
    expect("127.0.0.1:1/tool", "of a worker");
    make(manager, "base:1", "loaded");
    push("base:2", "private");
    expect("base:1", "loaded");
    has(&build("base:2").refused(1), "outside the stacks of this token");
}

fn other_stack_gets_no_images(other: &Checkout<'_>) {
    let template = "{{(index .Spec.TaskTemplate.ContainerSpec.Mounts 0).Source}}";
    let files = other.swarm.machines[0].skep(&["service", "inspect", "-f", template, "website_web"]).ok();
    let id = files.trim().split_once('@').unwrap().1;
    for image in ["website_web", files.trim(), &format!("blog@{id}"), &id[7..19]] {
        other.write("Dockerfile", &format!("FROM {image}"));
        has(&other.skep("build .").refused(1), "outside the stacks of this token");
        other.mount(&format!("{{type: image, source: '{image}', target: /x}}"));
        has(&other.skep("stack deploy -d blog").refused(1), "token");
    }
    other.write("Dockerfile", "FROM busybox\nADD http://127.0.0.1:1/file /");
    has(&other.skep("build -t website_web .").refused(1), "write blog/NAME");
    has(&other.skep("build --network host .").refused(1), "build in the network of the node");
    has(&other.skep("build .").refused(1), "this build is confined, so it reaches no port of a node");
}

fn other_stack_has_its_own_cache(user: &Checkout<'_>, other: &Checkout<'_>) {
    let step = "RUN --mount=type=cache,target=/c --mount=type=secret,id=s cat /run/secrets/s >>/c/f; cat /c/f >/seen";
    for (checkout, secret) in [(user, "first"), (other, "second")] {
        checkout.write("Dockerfile", &format!("FROM busybox\n{step}\nFROM scratch\nCOPY --from=0 /seen /"));
        checkout.write("secret", secret);
        checkout.skep("build --secret id=s,src=secret -o out .").ok();
        assert_eq!(fs::read_to_string(checkout.folder.join("out/seen")).unwrap(), secret);
    }
}

#[test]
fn deploy_updates_only_the_services_whose_build_has_changed() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let user = Checkout::new(&swarm, "user", "--role deployer --stack shop");
    let app = "dockerfile: App, target: app, args: [WORD], secrets: [key], additional_contexts: [base=service:base]";
    let services = format!("  app: {{{IDLE}, build: {{{app}}}}}\n  base: {{{IDLE}, image: shop/base, build: base}}");
    user.write("compose.yaml", &format!("services:\n{services}\nsecrets: {{key: {{environment: KEY}}}}"));
    user.shell("mkdir base; printf 'FROM busybox\nENV BASE=base' >base/Dockerfile");
    let step = "RUN --mount=type=secret,id=key echo $BASE $WORD $(cat /run/secrets/key) >/text; test $WORD != bad";
    user.write("App", &format!("FROM base AS app\nARG WORD\n{step}\nFROM scratch"));
    let deploy = |word: &str| {
        user.write(".env", &format!("WORD={word}\nKEY=hidden"));
        user.skep("stack deploy --build shop")
    };
    assert!(!deploy("one").ok().contains("secret"));
    expect_output(&swarm, "shop_app", "cat /text", "base one hidden");
    let updated = deploy("two").ok();
    assert!(updated.contains("Updating service shop_app") && !updated.contains("service shop_base"), "{updated}");
    user.shell("sed -i s/=base/=half/ base/Dockerfile");
    has(&deploy("bad").refused(1), "failed to build shop_app");
    has(&user.skep("stack deploy shop").ok(), "shop is unchanged");
    expect_output(&swarm, "shop_app", "cat /text", "base two hidden");
    user.skep("stack rollback shop").ok();
    has(&user.skep("stack deploy shop").ok(), "shop is unchanged");
    expect_output(&swarm, "shop_app", "cat /text", "base one hidden");
    for (removal, reason) in [("rm base/Dockerfile", "no Dockerfile"), ("rmdir base", "as a build context")] {
        user.shell(removal);
        has(&user.skep("stack plan --build shop").refused(1), reason);
    }
    user.shell("sed -i s/service:base/service:app/ compose.yaml");
    has(&deploy("two").refused(1), "form a cycle");
}

#[test]
fn rejected_build_does_not_return_after_the_removal_of_its_stack() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let user = Checkout::new(&swarm, "user", "--role admin");
    user.write("compose.yaml", "services:\n  app: {build: ., init: true, deploy: {update_config: {monitor: 3s}}}");
    user.write("Dockerfile", "FROM busybox\nENV WORD=good\nCMD sleep 1000");
    user.skep("stack deploy --build shop").ok();
    user.write("Dockerfile", "FROM busybox\nENV WORD=bad\nCMD false");
    user.skep("stack deploy --build shop").refused(3);
    user.skep("stack rm shop").ok();
    user.skep("stack deploy -d shop").ok();
    expect_output(&swarm, "shop_app", "echo $WORD", "good");
}

#[test]
fn deploy_keeps_its_image_if_another_build_takes_the_name() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let user = Checkout::new(&swarm, "user", "--role deployer --stack shop");
    let slow = format!("{{{IDLE}, build: {{target: slow, additional_contexts: [base=service:base]}}}}");
    let base = format!("{{{IDLE}, build: {{dockerfile: Base}}}}");
    user.write("compose.yaml", &format!("services:\n  base: {base}\n  slow: {slow}"));
    user.write("Base", "FROM busybox\nARG WORD=first\nENV WORD=$WORD");
    let run = "RUN --mount=type=cache,target=/c";
    let stages = format!("FROM base AS slow\n{run} until ls /c/go; do sleep 1; done\nFROM busybox\n{run} touch /c/go");
    user.write("Dockerfile", &stages);
    std::thread::scope(|scope| {
        let deploy = scope.spawn(|| user.skep("stack deploy --build shop"));
        wait_for_value("the first image", 0, || swarm.machines[0].skep(&["image", "inspect", "shop_base"]).code);
        user.skep("build -t shop_base -f Base --build-arg WORD=second .").ok();
        user.skep("build .").ok();
        deploy.join().unwrap().ok();
    });
    expect_output(&swarm, "shop_base", "echo $WORD", "first");

    user.skep("build -t bank .").refused(1);
    for record in ["local build image shop_slow", "change ShareImage image shop_slow", "refusal build image"] {
        let log = || swarm.machines[0].column(&["audit", "-f", "stack=shop"], "{{.Kind}} {{.Action}} {{.Object}}");
        wait_for_value(record, true, || log().iter().any(|line| line.starts_with(record)));
    }
}

#[test]
fn simultaneous_deploys_of_the_same_files_make_one_revision() {
    if !can_run() {
        return;
    }
    let swarm = swarm(1);
    let users =
        [0, 1, 2, 3].map(|number| Checkout::new(&swarm, &format!("ci{number}"), "--role deployer --stack shop"));
    for round in 1..=3 {
        for (number, user) in users.iter().enumerate() {
            user.mount("./page:/page:ro");
            user.shell(&format!("echo {round} >page; touch -d @{} page", 1_000 + number / 2));
        }
        std::thread::scope(|scope| {
            for user in &users {
                scope.spawn(|| user.skep("stack deploy shop").ok());
            }
        });
        assert_eq!(users[0].skep("stack history --format json shop").ok().lines().count(), round);
    }
}

#[test]
fn files_travel_only_if_the_node_has_no_data_there() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let user = Checkout::new(&swarm, "user", "--role admin");
    user.shell("mkdir data run; ln -s .. out; truncate -s 2G large; cd data; echo old >key; ln -s key link");
    user.shell("cd data; touch tool; chown 7 key tool; chmod 600 key; chmod 775 tool; touch -d @1000 key tool");
    let _socket = UnixListener::bind(user.folder.join("run/socket")).unwrap();
    let long = |send| format!("{{type: bind, source: ./data, target: /a, read_only: true, x-skep: {{send: {send}}}}}");
    for (volumes, reason) in [
        ("..:/a:ro", "not in the project folder"),
        (&format!("{}/data:/a:ro", user.folder.display()), "with a relative"),
        (&format!("./data:/a:ro, {}/data/uploads:/b", user.folder.display()), "shop_app writes there"),
        ("./run:/a:ro", "a socket"),
        ("./out:/a:ro", "a symbolic link"),
        ("./large:/a:ro", "the limit of 1GiB"),
        ("./missing:/a:ro", "No such file"),
        (&long(false), "create service"),
    ] {
        user.mount(volumes);
        let plan = user.skep("stack plan shop");
        assert!(!plan.out.contains("> send"), "{volumes}");
        has(&(plan.err + &plan.out), reason);
    }
    user.skep("stack deploy shop").ok();
    user.mount("./data:/a:ro");
    has(&user.skep("stack deploy shop").err, "./data stays the path");
    user.shell("echo new >data/key; touch -d @1000 data/key");
    expect_output(&swarm, "shop_app", "cat /a/key", "new");

    user.mount(&long(true));
    user.skep("stack deploy shop").ok();
    user.write("data/key", "later");
    let script = "cd /a; cat link; busybox stat -c '%a %u %Y' key tool";
    expect_output(&swarm, "shop_app", script, "new\n600 7 1000\n755 0 1000");
    user.mount("./run:/a:ro");
    has(&user.skep("stack deploy shop").refused(1), "./run cannot be sent");
    user.mount("{type: bind, source: ./data, target: /a, x-skep: {send: false}}");
    user.skep("stack deploy -d shop").ok();
    user.mount("./data:/a:ro");
    has(&user.skep("stack plan shop").err, "./data stays the path");
}

#[test]
fn data_of_a_relative_path_is_the_same_for_each_checkout() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let [ann, bob] = ["ann", "bob"].map(|name| Checkout::new(&swarm, name, "--role deployer --stack shop"));
    let volumes = "volumes: [./data:/data, ./data/logs:/logs]";
    for (user, setting) in [(&ann, "first"), (&bob, "second")] {
        let service = format!("{{image: busybox, {IDLE}, user: '7', environment: [A={setting}], {volumes}}}");
        user.write("compose.yaml", &format!("services:\n  app: {service}"));
    }
    ann.skep("stack deploy shop").ok();
    expect_output(&swarm, "shop_app", "echo kept >/logs/row; cat /data/logs/row", "kept");
    bob.shell("mkdir -p data/logs; echo local >data/logs/row");
    has(&bob.skep("stack deploy shop").err, "the files of this machine are not sent");
    expect_output(&swarm, "shop_app", "echo $A $(cat /logs/row)", "second kept");
    bob.skep("stack rm shop").ok();
    bob.skep("stack deploy shop").ok();
    expect_output(&swarm, "shop_app", "cat /logs/row", "kept");
}

#[test]
fn project_files_arrive_without_the_read_only_option() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let user = Checkout::new(&swarm, "user", "--role deployer --stack shop");
    user.shell("mkdir plugins; echo one >plugins/a; echo one >init.sql; touch acme.json");
    user.mount("./init.sql:/init.sql, ./plugins:/plugins, ./acme.json:/acme.json");
    user.skep("stack deploy shop").ok();
    let show = "echo $(cat /init.sql /plugins/a /acme.json)";
    expect_output(&swarm, "shop_app", &format!("chown 7 /plugins/a && echo key >/acme.json; {show}"), "one one key");
    let own = "chown 7 /init.sql; echo more 2>&- >>/init.sql || stat -c %u /init.sql";
    expect_output(&swarm, "shop_app", own, "7");
    user.shell("echo two | tee plugins/a init.sql >acme.json");
    has(&user.skep("stack deploy shop").err, "./acme.json stays in the volume");
    expect_output(&swarm, "shop_app", show, "two two key");
    user.mount("./init.sql:/init.sql:ro, ./plugins:/plugins:ro, ./acme.json:/acme.json");
    user.skep("stack deploy shop").ok();
    expect_output(&swarm, "shop_app", show, "two two key");
}

#[test]
fn writable_project_folder_follows_each_deploy_and_a_folder_that_git_ignores_stays() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let user = Checkout::new(&swarm, "user", "--role deployer --stack shop");
    let service = format!("{{image: busybox, {IDLE}, volumes: [./src:/code, ./media:/media]}}");
    user.write("compose.yaml", &format!("services:\n  app: {service}"));
    user.shell(
        "git init -q; mkdir src media; echo 'media/*' >.gitignore; touch media/.gitkeep; git add -f media/.gitkeep",
    );
    let release = |version: &str| {
        user.shell(&format!("echo {version} | tee src/main src/settings >media/photo"));
        let deploy = user.skep("stack deploy shop");
        let warnings = deploy.err.clone();
        deploy.ok();
        warnings
    };
    let show = "echo $(cat /code/main /code/own /media/photo)";
    release("v1");
    expect_output(&swarm, "shop_app", &format!("echo own >/code/own; {show}"), "v1 own v1");
    release("v2");
    assert_eq!(release("v3"), "");
    expect_output(&swarm, "shop_app", show, "v3 own v1");
    user.skep("stack rollback shop").ok();
    expect_output(&swarm, "shop_app", &format!("echo mine >/code/settings; {show}"), "v2 own v1");
    for version in ["v4", "v5"] {
        has(&release(version), "keeps the old files at /code, because a task has changed /code/settings");
    }
    has(&user.skep("problems").out, "shop_app runs with old files");
    expect_output(&swarm, "shop_app", &format!("rm -f /code/settings; {show}"), "v2 own v1");
    user.skep("service restart shop_app").ok();
    expect_output(&swarm, "shop_app", "echo $(cat /code/main /code/settings)", "v5 v5");
    assert_eq!(release("v6"), "");
    expect_output(&swarm, "shop_app", show, "v6 own v1");
    user.skep("stack rollback --to 1 shop").ok();
    expect_output(&swarm, "shop_app", "[ /code/main -ot /code/own ] || cat /code/main", "v1");
}

#[test]
fn project_folder_keeps_its_ignored_files_and_its_old_code_after_a_failed_migration() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let user = Checkout::new(&swarm, "user", "--role deployer --stack shop");
    let order = "depends_on: {migrate: {condition: service_completed_successfully}}";
    let services = format!(
        "services:\n  app: {{image: busybox, {IDLE}, volumes: ['.:/code'], {order}}}\n  \
         migrate: {{image: busybox, command: sh /code/main, restart: 'no', volumes: ['.:/code']}}"
    );
    user.write("compose.yaml", &services);
    user.shell(
        "git init -q; mkdir media; printf 'media\\ndb' >.gitignore; echo one | tee media/photo >db; echo : v1 >main",
    );
    user.skep("stack deploy shop").ok();
    let show = "echo $(cat /code/main /code/db /code/media/photo)";
    expect_output(&swarm, "shop_app", &format!("echo rows >/code/db; {show}"), ": v1 rows one");
    user.shell("rm -r media; echo : v2 >main");
    user.skep("stack deploy shop").ok();
    expect_output(&swarm, "shop_app", show, ": v2 rows one");
    user.write("main", "exit 1");
    has(&user.skep("stack deploy shop").err, "shop_migrate");
    expect_output(&swarm, "shop_app", show, ": v2 rows one");
}

#[test]
fn new_deployer_leaves_a_running_stack_unconfined_and_says_so() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let (manager, admin) = (&swarm.machines[0], Checkout::new(&swarm, "admin", "--role admin"));
    admin.mount("");
    admin.skep("stack deploy shop").ok();
    let both = manager.skep(&["token", "create", "--role", "deployer", "--stack", "shop,blog", "both"]);
    has(&both.err, "the first deploy with this token confines shop");
    let own = manager.skep(&["token", "create", "--role", "deployer", "--stack", "shop", "own"]);
    has(&own.err, "--confine confines them");
    let user = Checkout::new(&swarm, "user", "--role deployer --stack shop");
    user.mount("");
    has(&user.skep("stack deploy shop").ok(), "Stack shop is unchanged");
}

#[test]
fn second_checkout_on_the_node_keeps_the_first_path() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let [first, second] = ["first", "second"].map(|name| Checkout::new(&swarm, name, "--role admin"));
    first.shell("mkdir data; echo kept >data/row");
    for checkout in [&first, &second] {
        checkout.mount("./data:/data");
        let file = checkout.folder.join("compose.yaml");
        swarm.machines[0].skep(&["stack", "deploy", "-c", file.to_str().unwrap(), "shop"]).ok();
    }
    has(&second.skep("stack deploy shop").ok(), "Stack shop is unchanged");
    expect_output(&swarm, "shop_app", "cat /data/row", "kept");
}
