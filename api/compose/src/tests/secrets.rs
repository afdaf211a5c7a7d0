//! Puts a secret into each key, and checks that a follower's messages do not show it.
//!
//! The reader itself tells its keys: [`note_key`] sees each one that it asks of a mapping with the key [`PROBE`].

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use serde_yaml::Value;

use super::*;
use crate::yaml::Map;

/// The reader ignores this key, as it does all extensions.
const PROBE: &str = "x-probe";

/// A step of a path that stands for the first item of a list.
const ITEM: &str = "-";

/// Each secret has these two words.
const MARKS: [&str; 2] = ["Zq8x1LmW", "vK4j7"];

/// The secrets, with the characters at which readers split, quote or refuse a value.
const SECRETS: [&str; 5] = [
    "Zq8x1LmWvK4j7",
    "vK4j7:Zq8x1LmW/vK4j7",
    "it's \"Zq8x1LmW\" vK4j7\\",
    "vK4j7=Zq8x1LmW,a@vK4j7.b;{{vK4j7}}",
    "/Zq8x1LmW\nvK4j7",
];

/// The places of the variable in a value.
const FORMS: [&str; 4] = ["'${V}'", "['${V}']", "['${V}:80']", "{a: '${V}'}"];

/// Keys of a service, and further sections. The reader asks for some keys only beside these ones.
const STARTS: [(&str, &str); 22] = [
    ("", "name: a, version: '3', x-skep: {confine: true}"),
    ("", "include: [{path: other.yaml}]"),
    ("extends: {file: other.yaml, service: other}", ""),
    ("env_file: [{path: .env}]", ""),
    ("build: {context: ., secrets: [{source: a}]}", "secrets: {a: {file: .env}}"),
    ("secrets: [{source: a}], configs: [{source: a}]", "secrets: {a: {file: .env}}, configs: {a: {content: a}}"),
    ("networks: {a: {}}", "networks: {a: {ipam: {config: [{subnet: 10.1.0.0/24}]}}}"),
    ("volumes: [{type: volume, source: a, target: /a}]", "volumes: {a: {}}"),
    ("volumes: [{type: bind, source: ./a, target: /a}]", ""),
    ("volumes: [{type: tmpfs, target: /a}]", ""),
    ("volumes: [{type: image, source: a, target: /a}]", ""),
    ("ports: [{target: 80}], ulimits: {nofile: {soft: 1, hard: 1}}", ""),
    ("devices: [{source: /dev/a}], depends_on: {db: {condition: service_started}}", ""),
    ("pre_start: [{command: a}], post_start: [{command: a}], pre_stop: [{command: a}]", ""),
    ("blkio_config: {weight_device: [{path: /dev/a, weight: 20}], device_read_bps: [{path: /dev/a, rate: 1k}]}", ""),
    ("deploy: {resources: {reservations: {devices: [{capabilities: [gpu]}]}}}", ""),
    ("deploy: {resources: {reservations: {generic_resources: [{discrete_resource_spec: {kind: a, value: 1}}]}}}", ""),
    ("x-skep: {http: {host: a.test, port: 80}}", ""),
    ("x-skep: {autoscale: {min: 1, max: 2, cpu: 50%}}", ""),
    ("deploy: {mode: replicated-job}, x-skep: {job: {schedule: '@daily'}}", ""),
    ("healthcheck: {test: a}, logging: {driver: syslog, options: {tag: a}}", ""),
    ("deploy: {placement: {preferences: [{spread: node.labels.a}]}}", ""),
];

type KeyPath = Vec<String>;

thread_local! {
    static ASKED: RefCell<BTreeSet<&'static str>> = RefCell::default();
}

/// Records that the reader asks a mapping for a key.
pub(crate) fn note_key(map: Option<&Map>, key: &'static str) {
    if map.is_some_and(|map| map.contains_key(PROBE)) {
        ASKED.with_borrow_mut(|asked| asked.insert(key));
    }
}

/// Returns the errors, notices and warnings about a document.
fn messages(document: &Value, env_file: &str) -> Vec<String> {
    let text = serde_yaml::to_string(document).unwrap();
    let files = [("compose.yaml", &*text), (".env", env_file), ("other.yaml", "services: {other: {image: a}}")];
    match project(&files).and_then(|project| project.stack_with_builds(&Files(&files))) {
        Ok(Stack { remarks, .. }) => remarks.notices.iter().chain(&remarks.missing).map(ToString::to_string).collect(),
        Err(error) => vec![error.to_string()],
    }
}

/// Returns the value at a path. It creates the mappings and lists on the way.
fn value_at<'a>(value: &'a mut Value, path: &[String]) -> &'a mut Value {
    let Some((step, rest)) = path.split_first() else { return value };
    if step == ITEM {
        if value.get(0).is_none() {
            *value = Value::Sequence(vec![Value::Null]);
        }
        return value_at(&mut value[0], rest);
    }
    if !value.is_mapping() {
        *value = Value::Null;
    }
    value_at(&mut value[step.as_str()], rest)
}

fn below(path: &[String], step: &str) -> KeyPath {
    [path, &[step.to_owned()]].concat()
}

/// Returns the keys that a mapping has, and those that the reader asks of it.
fn keys_at(document: &Value, path: &[String]) -> BTreeSet<String> {
    let mut document = document.clone();
    let own = value_at(&mut document, path).as_mapping().into_iter().flat_map(serde_yaml::Mapping::keys);
    let mut keys = BTreeSet::from_iter(own.filter_map(Value::as_str).map(str::to_owned));
    *value_at(&mut document, &below(path, PROBE)) = Value::Null;
    ASKED.take();
    messages(&document, "");
    keys.extend(ASKED.take().into_iter().map(str::to_owned));
    keys
}

/// Returns each key that the reader knows, with a document in which it reads that key.
fn all_keys() -> BTreeMap<KeyPath, Value> {
    let mut all = BTreeMap::new();
    for (keys, sections) in STARTS {
        let text = format!("{{services: {{db: {{image: a}}, web: {{image: a, {keys}}}}}, {sections}}}");
        let (document, mut open) = (serde_yaml::from_str::<Value>(&text).unwrap(), vec![KeyPath::new()]);
        while let Some(path) = open.pop() {
            let item = below(&path, ITEM);
            let children = [path, item].into_iter().flat_map(|parent| {
                Vec::from_iter(keys_at(&document, &parent).into_iter().map(|key| below(&parent, &key)))
            });
            for child in children.filter(|child| child[..] != ["services", "db"]) {
                // A start replaces an earlier one where it has the keys that the reader needs beside this one.
                let is_written = |path: &[String]| !value_at(&mut document.clone(), path).is_null();
                let has_siblings = child.len() > 3 && is_written(&child[..child.len() - 1]);
                if is_written(&child) || has_siblings || !all.contains_key(&child) {
                    all.insert(child.clone(), document.clone());
                    open.push(child);
                }
            }
        }
    }
    all
}

/// Returns the keys that the source of the conversion names.
fn keys_in_the_source() -> BTreeSet<String> {
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/convert")).unwrap();
    let texts = Vec::from_iter(files.filter_map(|file| fs::read_to_string(file.unwrap().path()).ok()));
    let calls = texts.iter().flat_map(|text| text.split(".get(\"").skip(1));
    calls.filter_map(|call| Some(call.split_once('"')?.0.to_owned())).collect()
}

/// Returns whether a message has four letters of a mark in a row.
fn shows_a_mark(message: &str) -> bool {
    let (message, marks) = (message.to_lowercase(), MARKS.map(str::to_lowercase));
    marks.iter().any(|mark| (4..=mark.len()).any(|end| message.contains(&mark[end - 4..end])))
}

fn follower(env_file: &str) -> pb::Follower {
    let secrets = pb::FollowerSecrets { env_files: vec![env_file.into()], ..Default::default() };
    pb::Follower { secrets: Some(secrets), ..Default::default() }
}

#[test]
fn no_message_of_a_follower_shows_a_secret_in_any_key() {
    let keys = all_keys();
    let found = BTreeSet::from_iter(keys.keys().flatten().cloned());
    let unreached = Vec::from_iter(keys_in_the_source().difference(&found).cloned());
    assert!(unreached.is_empty(), "add a start that leads to {unreached:?}");

    let (mut repeating, mut wrong) = (BTreeSet::new(), BTreeSet::new());
    for secret in SECRETS {
        // The name of the variable does not tell that it is a secret.
        let env_file = format!("V={secret:?}\nDEBUG=1\nENABLED=true\nMODE=production\n");
        let mask = follower(&env_file).variable_mask();
        for ((path, start), form) in keys.iter().flat_map(|key| FORMS.map(|form| (key, form))) {
            let mut document = start.clone();
            *value_at(&mut document, path) = serde_yaml::from_str(form).unwrap();
            for message in messages(&document, &env_file) {
                let shown = mask.hide(&message);
                let is_garbled = secret == SECRETS[0] && !shows_a_mark(&message) && shown != message;
                if shows_a_mark(&shown) || is_garbled {
                    wrong.insert(shown);
                }
                if shows_a_mark(&message) {
                    repeating.insert(path);
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(repeating.len() > keys.len() / 2, "only {} of {} keys repeat a value", repeating.len(), keys.len());
}

#[test]
fn error_of_a_follower_quotes_the_file_as_it_was_written() {
    let env_file = "TOKEN=Zq8x1LmWvK4j7\nPASSWORD=\"let's go\"\nDEBUG=1\nENABLED=true\n";
    for (keys, expected) in [
        ("environment: TOKEN=${TOKEN}", "not \"TOKEN=${TOKEN}\""),
        ("command: redis-server --requirepass ${PASSWORD}", "not \"redis-server --requirepass ${PASSWORD}\""),
        ("tty: ${TOKEN}", "compose.yaml:4: \"tty\" must be true or false, not \"${TOKEN}\""),
    ] {
        let error = try_stack(&[("compose.yaml", &web(keys)), (".env", env_file)]).unwrap_err();
        let shown = follower(env_file).variable_mask().hide(&error.to_string());
        assert!(shown.ends_with(expected), "{shown}");
    }
}
