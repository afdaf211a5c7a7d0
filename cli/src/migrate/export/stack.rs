//! Writes the Compose file of one stack, with its top-level networks, volumes, secrets and configs.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;
use serde_yaml::Mapping;
use skep_proto::model::stack::{IMAGE_LABEL, NAMESPACE_LABEL};

use super::fields::{Form, Rule, each, take, take_text, transfer};
use super::swarm::{DockerStacks, Export};
use super::text::{SafeNames, set, yaml};
use crate::migrate::model::{DockerService, Labels};

const FILE_RULES: [Rule; 3] = [
    ("/File/UID", "uid", Form::Same, "0"),
    ("/File/GID", "gid", Form::Same, "0"),
    ("/File/Mode", "mode", Form::Octal, "0444"),
];

/// The state of the conversion of one stack. Other files convert the parts of a service.
pub(super) struct StackWriter<'a> {
    pub(super) stacks: &'a DockerStacks<'a>,
    pub(super) name: &'a str,
    pub(super) export: &'a mut Export,
    /// The service that findings are about.
    pub(super) subject: String,
    keys: BTreeMap<&'static str, SafeNames>,
    /// The key and the settings of each object, by its section and its name.
    declared: BTreeMap<(&'static str, String), (String, Mapping)>,
}

impl<'a> StackWriter<'a> {
    pub(super) fn new(stacks: &'a DockerStacks<'a>, name: &'a str, export: &'a mut Export) -> Self {
        Self { stacks, name, export, subject: String::new(), keys: BTreeMap::new(), declared: BTreeMap::new() }
    }

    pub(super) fn write(mut self, services: &[&DockerService]) {
        let mut sections: BTreeMap<&str, Mapping> = BTreeMap::new();
        for service in services {
            self.subject = format!("service {}", service.name());
            let key = self.new_key("services", service.name());
            let mut settings = self.service(service, &key);
            if service.name() != format!("{}_{key}", self.name) {
                set(&mut settings, "x-skep.name", service.name());
            }
            if service.stack().is_empty() {
                self.note("it is in no stack, so it gets a stack of its own, and keeps its name");
            }
            sections.entry("services").or_default().insert(key.into(), settings.into());
        }
        for ((section, name), (key, mut settings)) in std::mem::take(&mut self.declared) {
            let default = if settings.contains_key("external") { key.clone() } else { format!("{}_{key}", self.name) };
            if name != default {
                set(&mut settings, "name", name);
            }
            sections.entry(section).or_default().insert(key.into(), settings.into());
        }
        let mut document = Mapping::new();
        for section in ["services", "networks", "volumes", "secrets", "configs"] {
            set(&mut document, section, sections.remove(section).unwrap_or_default());
        }
        self.add_file("compose.yaml", skep_compose::compose_text(&document.into()).into_bytes());
    }

    pub(super) fn chore(&mut self, finding: impl Into<String>) {
        self.export.report.chore(&self.subject, finding);
    }

    pub(super) fn note(&mut self, finding: impl Into<String>) {
        self.export.report.note(&self.subject, finding);
    }

    pub(super) fn add_file(&mut self, path: &str, content: Vec<u8>) {
        self.export.files.insert(format!("{}/{path}", self.name), content);
    }

    fn new_key(&mut self, section: &'static str, name: &str) -> String {
        let short = name.strip_prefix(self.name).and_then(|rest| rest.strip_prefix('_')).unwrap_or(name);
        self.keys.entry(section).or_default().take(short)
    }

    /// Returns the key of an object, and its settings. They are empty at the first call.
    pub(super) fn declare(&mut self, section: &'static str, name: &str) -> (String, &mut Mapping) {
        let index = (section, name.to_owned());
        let key = self.declared.get(&index).map(|(key, _)| key.clone()).unwrap_or_else(|| self.new_key(section, name));
        (key.clone(), &mut self.declared.entry(index).or_insert((key, Mapping::new())).1)
    }

    pub(super) fn is_declared(&self, section: &'static str, name: &str) -> bool {
        self.declared.contains_key(&(section, name.to_owned()))
    }

    /// Declares an object that must exist before the deploy, and returns its key.
    pub(super) fn declare_external(&mut self, section: &'static str, name: &str) -> String {
        let (key, settings) = self.declare(section, name);
        set(settings, "external", true);
        key
    }

    /// Converts the references of a container to secrets and configs.
    pub(super) fn files(&mut self, container: &mut Value, out: &mut Mapping) {
        for (section, kind) in [("secrets", "Secret"), ("configs", "Config")] {
            let mut references = Vec::new();
            for from in each(container, &format!("/{kind}s")) {
                let (id, name) = (take_text(from, &format!("/{kind}ID")), take_text(from, &format!("/{kind}Name")));
                let key = self.private_config(&id).unwrap_or_else(|| self.declare_external(section, &name));
                let mut reference = Mapping::new();
                set(&mut reference, "source", key.as_str());
                transfer(from, &FILE_RULES, &mut reference);
                set(
                    &mut reference,
                    "target",
                    Some(take_text(from, "/File/Name")).filter(|it| *it != key).unwrap_or_default(),
                );
                references.push(if reference.len() == 1 { serde_yaml::Value::from(key) } else { reference.into() });
            }
            set(out, section, references);
        }
    }

    /// Declares a config with its content, unless it is shared. Returns its key.
    fn private_config(&mut self, id: &str) -> Option<String> {
        let stacks = self.stacks;
        let config = stacks.swarm.configs.iter().find(|it| it.id == id && stacks.is_private(id, &it.spec.labels))?;
        let (key, settings) = self.declare("configs", &config.spec.name);
        set(settings, "file", format!("./configs/{key}"));
        set(settings, "template_driver", config.spec.templating.name.as_str());
        set(settings, "labels", yaml(&own_labels(&config.spec.labels)));
        self.add_file(&format!("configs/{key}"), decoded(&config.spec.data));
        self.export.report.moves(&format!("config {}", config.spec.name), "with its stack");
        Some(key)
    }
}

/// Returns the labels without those that each deploy sets.
pub(super) fn own_labels(labels: &Labels) -> Labels {
    let mut own = labels.clone();
    own.retain(|key, _| key != NAMESPACE_LABEL && key != IMAGE_LABEL);
    own
}

pub(super) fn take_labels(from: &mut Value, pointer: &str) -> serde_yaml::Value {
    yaml(&own_labels(&serde_json::from_value(take(from, pointer)).unwrap_or_default()))
}

/// Decodes the bytes in Docker's JSON. Invalid data gives an empty file, which Skep refuses.
pub(super) fn decoded(data: &str) -> Vec<u8> {
    BASE64_STANDARD.decode(data).unwrap_or_default()
}
