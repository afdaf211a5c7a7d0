//! Secrets in logs, builds and sent folders.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::{QUICK, shell, skep, stack};
use crate::dashboard::browser::ProcessGroup;
use crate::support::swarm::Swarm;
use crate::support::{SOON, can_run, wait_for};

const SECRETS: [&str; 4] = ["from-the-env-file", "from-the-secret", "from-the-url", "from-the-argument"];

fn project(files: &[(&str, &str)]) -> Swarm {
    let swarm = Swarm::new(1, 0);
    let node = &swarm.machines[0];
    node.import_busybox("box");
    fs::create_dir(node.scratch("shop")).unwrap();
    let own = [(".env", "DB_PASSWORD=from-the-env-file\nTOKEN=from-the-argument\n"), ("key.txt", "from-the-secret\n")];
    own.iter().chain(files).for_each(|(name, text)| fs::write(node.scratch("shop").join(name), text).unwrap());
    swarm
}

#[track_caller]
fn assert_hidden(text: &str) {
    assert!(text.contains("<hidden>") && !SECRETS.iter().any(|secret| text.contains(secret)), "{text}");
}

#[test]
fn logs_of_tasks_and_builds_hide_their_secrets() {
    if !can_run() {
        return;
    }
    let swarm = project(&[("Dockerfile", "FROM box\nARG TOKEN\nRUN set -x; echo $TOKEN; false")]);
    let node = &swarm.machines[0];
    let file = format!(
        "secrets: {{key: {{file: key.txt}}}}\nservices:\n  web: {{image: box, secrets: [key], {QUICK}, \
         environment: {{DB_PASSWORD: '${{DB_PASSWORD}}', URL: 'redis://:from-the-url@db', COLOUR: lightgreen}}, \
         command: [sh, -c, 'busybox env; cat /run/secrets/key >&2; echo done; sleep 1d']}}\n"
    );
    stack(node, "deploy", &file).ok();
    for line in ["service logs shop_web", "service logs --since 1h shop_web"] {
        let logs = wait_for("the lines", SOON, || Some(skep(node, line)).filter(|it| it.out.contains("done")));
        assert_hidden(&format!("{}{}", logs.out, logs.err));
        assert!(logs.out.contains("COLOUR=lightgreen") && logs.out.contains("URL=redis://:<hidden>@db"), "{logs:?}");
    }
    assert_eq!(shell(node, "shop_web.1", "echo $DB_PASSWORD").ok(), "from-the-env-file\n");
    let built = stack(node, "deploy --build", "services:\n  web: {build: {context: ., args: [TOKEN]}}\n");
    assert_eq!(built.code, 1);
    assert_hidden(&(built.out + &built.err));
}

#[test]
fn log_checks_and_hooks_of_a_task_on_a_worker_hide_its_secrets() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let manager = &swarm.machines[0];
    manager.skep_with(&["secret", "create", "key", "-"], b"from-the-secret\n").ok();
    let print = "cat /run/secrets/key";
    // The engine keeps 4096 bytes, so its cut falls into the secret.
    let late = format!("busybox yes | busybox head -c 4086; {print}; false");
    let check = |test: &str| format!("healthcheck: {{test: '{test}', interval: 100ms, retries: 1}}");
    let hook = |key: &str, more: &str| format!("{key}: [{{command: [sh, -c, '{print}; false'], {more}}}]");
    let services = [
        ("check", check(&format!("{print} >&2; false"))),
        ("cut", check(&late)),
        ("after", hook("post_start", "")),
        ("before", hook("pre_start", "per_replica: true")),
    ];
    let common = format!(
        "image: box, secrets: [key], command: [sh, -c, '{print}; exec sleep 1d'], stop_grace_period: 10ms, \
         deploy: {{placement: {{constraints: [node.role==worker]}}, restart_policy: {{condition: none}}}}"
    );
    let lines = String::from_iter(services.iter().map(|(name, keys)| format!("  {name}: {{{common}, {keys}}}\n")));
    stack(manager, "deploy -d", &format!("secrets: {{key: {{external: true}}}}\nservices:\n{lines}")).ok();
    for (name, _) in services {
        let errors =
            || manager.column(&["service", "ps", "--no-trunc", &format!("shop_{name}")], "{{.Error}}").concat();
        let error = wait_for("the error", SOON, || Some(errors()).filter(|error| error.contains(": ")));
        assert!(error.contains("<hidden>") && !error.contains("from-"), "{name}: {error}");
    }
    assert_hidden(&skep(manager, "service logs shop_check").ok());
    assert_hidden(&skep(manager, "problems").out);
}

#[test]
fn env_and_secret_files_travel_only_if_they_are_named() {
    if !can_run() {
        return;
    }
    let swarm =
        project(&[("Dockerfile", "FROM box\nCOPY . /app"), ("Named", "FROM box\nCOPY . /app\nCOPY .env* /app/")]);
    let node = &swarm.machines[0];
    let keys = format!("command: [sleep, 1d], secrets: [key], env_file: .env, {QUICK}");
    let file = format!(
        "secrets: {{key: {{file: key.txt}}}}\nservices:\n  all: {{build: ., {keys}}}\n  \
         named: {{build: {{context: ., dockerfile: Named}}, {keys}}}\n  sent: {{image: box, volumes: ['.:/app:ro'], {keys}}}\n"
    );
    let first = stack(node, "deploy --build", &file);
    assert!(first.code == 0 && first.err.contains(".env may hold secrets, so the builds"), "{first:?}");
    let files = |service: &str| shell(node, &format!("shop_{service}.1"), "busybox ls -A /app | busybox xargs").ok();
    let public = "Dockerfile Named compose.yaml\n";
    assert_eq!(["all", "sent", "named"].map(files), [public, public, &format!(".env {public}")]);
    let second = stack(node, "deploy --build", &file);
    assert!(second.code == 0 && !second.err.contains("may hold secrets"), "{second:?}");
}

#[test]
fn builds_get_tracked_env_files_and_ask_about_the_others() {
    if !can_run() {
        return;
    }
    let files = [("Dockerfile", "FROM box\nCOPY . /app"), (".env.example", "KEY="), (".env.local", "KEY=laptop")];
    let swarm = project(&files);
    let (node, folder) = (&swarm.machines[0], swarm.machines[0].scratch("shop"));
    let git = |line: &str| {
        assert!(Command::new("git").args(line.split(' ')).current_dir(&folder).status().unwrap().success())
    };
    git("init -q");
    git("add .env");
    let file = format!("services:\n  web: {{build: ., command: [sleep, 1d], env_file: .env, {QUICK}}}\n");
    let advice = "write `.env.local` to leave it out, or `!.env.local` to include it";
    for refused in [stack(node, "deploy --build", &file), skep(node, &format!("build {}", folder.display()))] {
        assert!(refused.code == 1 && refused.err.contains(advice), "{refused:?}");
    }
    for (line, expected) in [(".env.local", ".env .env.example\n"), ("!.env.local", ".env .env.example .env.local\n")] {
        fs::write(folder.join(".dockerignore"), line).unwrap();
        let deployed = stack(node, "deploy --build", &file);
        assert!(deployed.code == 0 && !deployed.err.contains("may hold secrets"), "{deployed:?}");
        assert_eq!(shell(node, "shop_web.1", "cd /app; echo .env*").ok(), expected);
    }
}

#[test]
fn anonymous_volume_follows_its_image_until_a_task_changes_a_file_of_it() {
    if !can_run() {
        return;
    }
    let swarm = project(&[("Dockerfile", "FROM box\nCOPY dep /app/node_modules/dep")]);
    let node = &swarm.machines[0];
    let file = format!(
        "services:\n  web: {{build: ., init: true, command: [sleep, 1d], volumes: [/app/node_modules], {QUICK}}}\n"
    );
    let run = |script: &str| shell(node, "shop_web.1", &format!("cd /app/node_modules; {script}")).ok();
    let release = |version: &str| {
        fs::write(node.scratch("shop/dep"), version).unwrap();
        let deploy = stack(node, "deploy --build", &file);
        let warnings = deploy.err.clone();
        deploy.ok();
        warnings
    };
    release("v1");
    run("echo +own >.cache");
    release("v2");
    assert_eq!(run("cat dep .cache"), "v2+own\n");
    skep(node, "stack rollback shop").ok();
    assert_eq!(run("cat dep .cache; echo +patch >>dep"), "v1+own\n");
    let warning = release("v2");
    assert!(warning.contains("because a task has changed /app/node_modules/dep"), "{warning}");
    assert_eq!(run("cat dep .cache"), "v1+patch\n+own\n");
}

#[test]
fn plan_and_deploy_name_a_named_volume_that_hides_newer_files_of_the_image() {
    if !can_run() {
        return;
    }
    let swarm = project(&[("Dockerfile", "FROM box\nCOPY app.js /app/static/app.js"), ("app.js", "v1")]);
    let node = &swarm.machines[0];
    let output = |command: &str, option: &str| {
        let service =
            format!("{{build: ., init: true, command: [sleep, 1d], volumes: ['static:/app/static{option}'], {QUICK}}}");
        let result = stack(node, command, &format!("services:\n  web: {service}\nvolumes: {{static: }}\n"));
        result.err.clone() + &result.ok()
    };
    assert!(!output("deploy --build", "").contains("hides"));
    fs::write(node.scratch("shop/app.js"), "v2").unwrap();
    for (command, text) in [
        ("plan --build", "the volume at /app/static of service shop_web hides files of its image"),
        ("deploy --build", "hides newer files of its image, such as /app/static/app.js"),
    ] {
        let printed = output(command, "");
        assert!(printed.contains(text), "{printed}");
    }
    assert_eq!(shell(node, "shop_web.1", "cat /app/static/app.js").ok(), "v1");
    assert!(!output("deploy --build", ":nocopy").contains("hides"));
}

#[test]
fn download_of_a_confined_build_follows_its_rules() {
    if !can_run() {
        return;
    }
    let swarm = project(&[]);
    let node = &swarm.machines[0];
    let folder = node.scratch("shop").display().to_string();
    let mut server = swarm.network.command(&["busybox", "httpd", "-f", "-p", "80", "-h", &folder]);
    let _server = ProcessGroup(server.process_group(0).spawn().unwrap());
    skep(node, "run -d --network host box httpd -f -p 9000 -h /etc").ok();
    let build = |url: &str, reach: &str| {
        fs::write(node.scratch("shop/Dockerfile"), format!("FROM box\nADD {url} /got")).unwrap();
        let service = format!("web: {{build: ., command: [sleep, 1d], {QUICK}}}");
        stack(node, "deploy --build", &format!("x-skep: {{confine: true, reach: [{reach}]}}\nservices:\n  {service}\n"))
    };
    wait_for("the download", SOON, || build("http://10.99.0.1/key.txt", "").ok_unless(&["refused"]));
    for host in ["127.0.0.1", "localhost", &node.address] {
        let refusal = build(&format!("http://{host}:9000/group"), "").err;
        assert!(refusal.contains("this build is confined"), "{refusal}");
    }
    build(&format!("http://{}:9000/group", node.address), &format!("'{}:9000'", node.address)).ok();
}
