//! Tests the commands `config` and `secret`.

use std::fs;
use std::process::Stdio;

use nix::pty::openpty;
use serde_json::{Value, json};
use skep_proto::model::ObjectId;
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;

use super::assert_exit_code;
use super::fake::{CommandResult, DaemonState, FakeDaemon};

/// Starts a daemon that has the config `site.conf` and the secret `password`.
fn daemon_with_objects() -> FakeDaemon {
    let fake = FakeDaemon::start(DaemonState::default());
    assert_exit_code(&fake.run_with("config create -l app=web site.conf -", "listen 80;"), 0);
    assert_exit_code(&fake.run_with("secret create password", "hunter2"), 0);
    fake
}

fn id(object: &pb::Object) -> String {
    let bytes = object.meta.clone().unwrap_or_default().id;
    ObjectId::from_bytes(&bytes).unwrap().to_string()
}

#[test]
fn config_is_created_from_a_file_or_standard_input() {
    let fake = daemon_with_objects();
    let (path, bytes) = (fake.path("logo"), b"\0\xff".to_vec());
    fs::write(&path, &bytes).unwrap();
    let result = fake.run(&format!("config create -l a=1 -l b --template-driver golang logo {}", path.display()));
    assert_exit_code(&result, 0);
    let objects = fake.state().objects.clone();
    assert_eq!(result.out, id(&objects[2]) + "\n");
    let specs: Vec<pb::ObjectSpec> = objects.into_iter().filter_map(|object| object.spec).collect();
    let plain = |text: &str| pb::FileContent { data: text.into(), ..Default::default() };
    assert_eq!(specs[0].content, Some(Content::Config(plain("listen 80;"))));
    assert_eq!(specs[1].content, Some(Content::Secret(plain("hunter2"))));
    let template = pb::FileContent { data: bytes, template_driver: "golang".into() };
    let labels = [("a".to_owned(), "1".to_owned()), ("b".to_owned(), String::new())].into();
    assert_eq!(specs[2], pb::ObjectSpec { name: "logo".into(), labels, content: Some(Content::Config(template)) });
}

#[test]
fn error_says_why_a_config_or_secret_is_refused() {
    let fake = FakeDaemon::start(DaemonState::default());
    let cases = [
        ("config create x /dev/zero", 1, "at most 1024000"),
        ("secret create x /dev/zero", 1, "failed to store the secret: its content is too large; at most 511999"),
        ("secret create x", 1, "its content is empty"),
        ("config create .x /dev/zero", 1, "as the name of a config"),
        ("config create x /nowhere", 1, "failed to read /nowhere: No such file or directory"),
        ("config create --template-driver jinja x /dev/zero", 1, "there is no template driver \"jinja\""),
        ("secret create --driver vault x", 2, "failed to use --driver: there are no plugins"),
        ("secret create -l =1 x", 2, "as a label"),
        ("config create", 2, "<NAME> is missing"),
    ];
    for (line, code, reason) in cases {
        let result = fake.run(line);
        assert_exit_code(&result, code);
        assert!(result.err.contains(reason), "{line}: {result:?}");
    }
    assert!(fake.state().objects.is_empty());
}

#[test]
fn error_explains_how_to_provide_the_content_of_a_secret() {
    let fake = FakeDaemon::start(DaemonState::default());
    let terminal = openpty(None, None).unwrap();
    let result = fake.command("secret create x").stdin(Stdio::from(terminal.slave)).output().unwrap();
    let result = CommandResult::from(result);
    assert_exit_code(&result, 2);
    assert!(result.err.starts_with("skep: failed to store the secret: it has no content; give"), "{result:?}");
}

#[test]
fn configs_and_secrets_have_separate_lists() {
    let fake = daemon_with_objects();
    let config = id(&fake.state().objects[0]);
    assert_eq!(fake.run("config ls -q").out, config + "\n");
    assert_eq!(fake.run("config ls --format {{.Name}}:{{.Labels}}").out, "site.conf:app=web\n");
    assert_eq!(fake.run("secret ls --format {{.Name}}").out, "password\n");
    assert!(fake.run("secret ls").out.starts_with("ID                          NAME       DRIVER    CREATED"));
    assert_exit_code(&fake.run("secret ls -f driver=x"), 2);
}

#[test]
fn inspect_command_shows_config_data_but_not_secret_data() {
    let fake = daemon_with_objects();
    let spec = |line: &str| serde_json::from_str::<Value>(&fake.run(line).out).unwrap()[0]["Spec"].clone();
    let config = json!({"Name": "site.conf", "Labels": {"app": "web"}, "Data": "bGlzdGVuIDgwOw=="});
    let secret = json!({"Name": "password", "Labels": {}});
    assert_eq!((spec("config inspect site.conf"), spec("secret inspect password")), (config.clone(), secret.clone()));
    assert_eq!((spec("inspect site.conf"), spec("inspect --type secret password")), (config, secret));
    assert_eq!(fake.run("secret inspect -f {{.Spec.Name}} password").out, "password\n");
    assert!(fake.run("config inspect --pretty site.conf").out.ends_with("Data:\nlisten 80;\n"));
    let result = fake.run("config inspect password");
    assert_exit_code(&result, 1);
    assert_eq!(result.out, "[]\n");
}

#[test]
fn remove_command_continues_after_an_unknown_config_name() {
    let fake = daemon_with_objects();
    let result = fake.run("config rm nosuch site.conf password");
    assert_exit_code(&result, 1);
    assert_eq!((result.out.as_str(), result.err.lines().count()), ("site.conf\n", 2), "{result:?}");
    assert_exit_code(&fake.run("secret rm password"), 0);
    assert!(fake.state().objects.is_empty());
}
