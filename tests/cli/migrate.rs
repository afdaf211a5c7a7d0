//! Tests `migrate plan` and `migrate export` with the recorded answers of Docker.

#[path = "../support/recorded_docker.rs"]
mod recorded_docker;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use recorded_docker::{RecordedDocker, answers};
use serde_json::{Value, json};
use skep_compose::{LoadOptions, ProjectFiles};
use skep_proto::pb;

use super::fake::{CommandResult, skep};

struct Migration {
    dir: tempfile::TempDir,
    docker: RecordedDocker,
}

impl ProjectFiles for Migration {
    fn read(&self, path: &str) -> std::io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn time_zone_rule(&self, name: &str) -> Result<String, String> {
        Err(name.to_owned())
    }
}

impl Migration {
    fn new(answers: &Value) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("daemon.json"), r#"{"dns-opts": ["ndots:1"], "icc": false}"#).unwrap();
        Self { docker: RecordedDocker::start(&dir.path().join("docker.sock"), answers), dir }
    }

    fn exported(answers: &Value) -> Self {
        let migration = Self::new(answers);
        let result = migration.run(&["export", "out"]);
        assert_eq!(result.code, Some(0), "{result:?}");
        migration
    }

    fn run(&self, words: &[&str]) -> CommandResult {
        let mut command = skep(&self.dir.path().join("absent.sock"));
        command.current_dir(self.dir.path()).arg("migrate").args(words).args(["--from", &self.docker.address]);
        command.output().unwrap().into()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("out").join(name)
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn stack(&self, name: &str) -> pb::StackSpec {
        let working_directory = self.path(name).display().to_string();
        let options = LoadOptions { name: Some(name.to_owned()), working_directory, ..LoadOptions::default() };
        skep_compose::load(&options, self).unwrap().stack(self).unwrap().spec
    }

    /// Runs a script with a `docker` and a `skep` that only print their arguments. Returns the calls.
    fn calls(&self, script: &str) -> String {
        let log = self.dir.path().join("calls");
        fs::write(&log, "").unwrap();
        let stub = format!("() {{ printf '[%s]' \"$@\" >>{0}; echo >>{0}; }}", log.display());
        let mut shell = Command::new("bash");
        shell.args(["-c", &format!("command{stub}; skep{stub}; . \"$0\"")]).arg(self.path(script));
        assert!(shell.status().unwrap().success());
        fs::read_to_string(log).unwrap()
    }
}

fn service<'a>(answers: &'a mut Value, name: &str) -> &'a mut Value {
    answers["/services"].as_array_mut().unwrap().iter_mut().find(|service| service["Spec"]["Name"] == name).unwrap()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

/// Returns the paths at which `ours` lacks a value of `theirs`.
fn differences(theirs: &Value, ours: &Value, path: &str) -> Vec<String> {
    match theirs {
        Value::Object(fields) => {
            fields.iter().flat_map(|(key, it)| differences(it, &ours[key], &format!("{path}/{key}"))).collect()
        }
        Value::Array(items) if items.iter().all(Value::is_string) => {
            let has_all = ours.as_array().is_some_and(|ours| items.iter().all(|item| ours.contains(item)));
            if has_all { Vec::new() } else { vec![path.to_owned()] }
        }
        Value::Array(items) => {
            items.iter().zip(0..).flat_map(|(it, at)| differences(it, &ours[at], &format!("{path}/{at}"))).collect()
        }
        _ if theirs == ours || (theirs.is_number() && theirs.as_f64() == ours.as_f64()) => Vec::new(),
        _ if ours.is_null() && [json!(0), json!(false), json!("default")].contains(theirs) => Vec::new(),
        _ => vec![path.to_owned()],
    }
}

#[test]
fn exported_service_is_read_back_with_every_field() {
    let mut answers = answers();
    let migration = Migration::exported(&answers);
    let spec = migration.stack("everything").services.remove(0).spec;
    let ours = skep_api::json::spec::spec_or_null(spec.as_ref());
    let differences = differences(&service(&mut answers, "everything")["Spec"], &ours, "");
    let expected = [
        // Skep has other ids.
        "/TaskTemplate/ContainerSpec/Configs/0/ConfigID",
        "/TaskTemplate/ContainerSpec/Secrets/0/SecretID",
        "/TaskTemplate/Networks/0/Target",
        // The plan reports this field.
        "/TaskTemplate/Networks/1/DriverOpts/a",
        "/TaskTemplate/Networks/1/Target",
        "/TaskTemplate/Placement/Constraints",
    ];
    assert_eq!(
        differences.iter().map(String::as_str).collect::<std::collections::BTreeSet<_>>(),
        expected.into(),
        "{ours:#}"
    );
    let quoted = [
        "PRICE: $$5 $${X}",
        "FLAG: \"no\"",
        "TIME: \"12:30\"",
        "BIG: \"1_000\"",
        "\"on\": \"yes\"",
        "- node.hostname != n2",
    ];
    assert_contains(&migration.text("everything/compose.yaml"), &quoted);
}

#[test]
fn exported_stack_keeps_its_names_and_returns_to_its_data() {
    let migration = Migration::exported(&answers());
    let stack = migration.stack("shop");
    assert_eq!(
        stack.services.iter().map(pb::StackService::name).collect::<Vec<_>>(),
        ["shop_db", "shop_traefik", "shop_web"]
    );
    assert_eq!(
        stack.objects.iter().map(|object| object.name.as_str()).collect::<Vec<_>>(),
        ["shop_index", "shop_back"]
    );
    assert_eq!(migration.text("shop/configs/index"), "Welcome to the shop. Honey costs $5.\n");
    let file = migration.text("shop/compose.yaml");
    assert_contains(
        &file,
        &["- node.hostname == n2\n", "volumes:\n  data:\n    external: true\n    name: shop_data\n"],
    );
    for default in ["replicas", "update_config", "isolation", "com.docker.stack", "uid"] {
        assert!(!file.contains(default), "{default} is in {file}");
    }
    assert_contains(&migration.text("files/compose.yaml"), &["- node.hostname in (n1, n2)\n"]);
    let setup = [
        "[node][update][--label-add=disk=ssd][--][n2]",
        "[--attachable][--internal][--subnet=192.168.40.0/24][--gateway=192.168.40.1][--opt=encrypted=][--label=zone=a][--][private]",
        "[network][create][--driver=overlay][--][proxy]",
        "[config][create][--label=owner=me][--template-driver=golang][--][site.conf][configs/site.conf]",
    ];
    assert_contains(&migration.calls("setup.sh"), &setup);
    assert_contains(
        &migration.calls("everything/docker-stop.sh"),
        &["[--publish-rm=target=80,protocol=tcp][--][everything]"],
    );
    let back = "[--update-order=start-first][--publish-add=published=8080,target=80,protocol=tcp][--][everything]";
    assert_contains(&migration.calls("everything/docker-start.sh"), &[back]);
    let home = "[--constraint-add=node.id==hdi62tvfk4fqqibhrbg3k7iiu][--][shop_db]";
    assert_contains(&migration.calls("shop/docker-start.sh"), &[home]);
    assert_eq!(migration.calls("job/docker-stop.sh"), "", "an update would run the job");
}

#[test]
fn export_after_the_stop_script_has_the_original_service() {
    let mut answers = answers();
    let before = Migration::exported(&answers).text("everything/compose.yaml");
    let stopped = service(&mut answers, "everything");
    stopped["PreviousSpec"] = stopped["Spec"].clone();
    stopped["Spec"]["EndpointSpec"]["Ports"] = Value::Null;
    stopped["Spec"]["TaskTemplate"]["Placement"]["Constraints"] = json!(["node.labels.moved-to-skep==true"]);
    assert_eq!(Migration::exported(&answers).text("everything/compose.yaml"), before);
}

#[test]
fn plan_names_everything_that_needs_a_hand() {
    let mut answers = answers();
    answers["/plugins"] = json!([{"Name": "rexray"}]);
    let task = &mut service(&mut answers, "files")["Spec"]["TaskTemplate"];
    task["Resources"]["MemorySwappiness"] = json!(0);
    task["ContainerSpec"]["Mounts"][0]["VolumeOptions"] = json!({"DriverConfig": {"Name": "rexray"}});
    let result = Migration::new(&answers).run(&["plan", "--daemon-json", "daemon.json"]);
    assert_eq!(result.code, Some(0), "{result:?}");
    let lines = [
        "stack shop: services shop_db, shop_traefik, shop_web\n",
        "service files: the file lacks Spec.TaskTemplate.Resources.MemorySwappiness=0,",
        "service everything: the file lacks Spec.TaskTemplate.Networks[1].DriverOpts.a=\"b\",",
        "service everything: no task shows which node has the current data of part-{{.Task.Slot}};",
        "files/compose.yaml:",
        "service job: the file runs all 3 tasks at once",
        "network proxy: Docker's and Skep's are not connected, so move everything, shop together\n",
        "secret shop_password: with an import on n2,",
        "secret templated: it is a template",
        "secret unused: no running container mounts it",
        "container plain: it is no task",
        "container files.1: /cache is an anonymous volume",
        "volume files: an import copies it after the stop of files.1\n",
        "plugin rexray: Skep has no plugins",
        "dns-opts -> dns-opt: [\"ndots:1\"]\n  icc: Skep has no such setting\n",
    ];
    assert_contains(&result.out, &lines);
}

#[test]
fn names_from_docker_stay_text_and_stay_in_the_directory() {
    let mut answers = answers();
    service(&mut answers, "files")["Spec"]["Labels"] = json!({"com.docker.stack.namespace": "../../setup.sh"});
    answers["/configs"][0]["Spec"]["Name"] = json!("../\u{1b}[2Jup");
    answers["/nodes"][0]["Spec"]["Labels"] = json!({"it's": "$(exit 1) `exit 1`\n"});
    let migration = Migration::exported(&answers);
    assert_eq!(migration.stack("setup.sh-2").services[0].name(), "files");
    assert_eq!(migration.text("configs/2Jup"), "name={{ .Service.Name }}\n");
    assert_contains(&migration.calls("setup.sh"), &["[--label-add=it's=$(exit 1) `exit 1`\n]"]);
    assert_contains(&migration.run(&["plan", "--daemon-json", "daemon.json"]).out, &["config ../\\u001b[2Jup"]);
}

#[test]
fn export_overwrites_nothing() {
    let migration = Migration::new(&answers());
    fs::create_dir_all(migration.path("shop")).unwrap();
    fs::write(migration.path("shop/compose.yaml"), "mine").unwrap();
    let result = migration.run(&["export", "out"]);
    assert_eq!(
        result.err,
        "skep: failed to export the stacks: out/shop exists; remove it, or choose another directory\n"
    );
    assert_eq!(migration.text("shop/compose.yaml"), "mine");
    assert!(!Path::exists(&migration.path("everything")));
}

#[test]
fn socket_of_skep_is_refused_as_the_source() {
    let migration = Migration::new(&answers());
    migration.docker.set("/version", br#"{"Platform": {"Name": "Skep"}}"#.to_vec());
    for words in [&["plan"][..], &["export", "out"], &["import"]] {
        let result = migration.run(words);
        assert_eq!(result.code, Some(1));
        assert_contains(&result.err, &["this socket is Skep's own; give the socket of dockerd with --from"]);
    }
}

#[test]
fn plan_names_lost_quotas_and_shifted_owners() {
    let mut answers = answers();
    answers["/info"]["SecurityOptions"] = json!(["name=userns"]);
    answers["/volumes"] = json!({"Volumes": [{"Name": "small", "Driver": "local", "Options": {"size": "1g"}}]});
    let options = json!({"DriverConfig": {"Options": {"size": "1g"}}});
    service(&mut answers, "files")["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{"Type": "volume", "Source": "small", "Target": "/d", "VolumeOptions": options}]);
    let lines = ["userns-remap: ", "small: an import copies it", "its limit size=1g", "small loses its option size"];
    assert_contains(&Migration::new(&answers).run(&["plan", "--daemon-json", "daemon.json"]).out, &lines);
}
