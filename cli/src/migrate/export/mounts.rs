//! Converts the mounts of a service, and declares its volumes.

use std::path::Path;

use serde_json::Value;
use serde_yaml::Mapping;

use super::fields::Form::{Bytes, Octal, Same};
use super::fields::{Rule, each, take, take_text, transfer};
use super::placement::data_nodes;
use super::stack::{StackWriter, take_labels};
use super::text::set;
use crate::migrate::model::{DockerService, text};

const MOUNT_RULES: [Rule; 10] = [
    ("/Target", "target", Same, ""),
    ("/ReadOnly", "read_only", Same, ""),
    ("/Consistency", "consistency", Same, "default"),
    ("/BindOptions/Propagation", "bind.propagation", Same, "rprivate"),
    ("/BindOptions/CreateMountpoint", "bind.create_host_path", Same, ""),
    ("/VolumeOptions/NoCopy", "volume.nocopy", Same, ""),
    ("/VolumeOptions/Subpath", "volume.subpath", Same, ""),
    ("/ImageOptions/Subpath", "image.subpath", Same, ""),
    ("/TmpfsOptions/SizeBytes", "tmpfs.size", Bytes, "0"),
    ("/TmpfsOptions/Mode", "tmpfs.mode", Octal, "00"),
];

const DRIVER_RULES: [Rule; 2] = [
    ("/VolumeOptions/DriverConfig/Name", "driver", Same, "local"),
    ("/VolumeOptions/DriverConfig/Options", "driver_opts", Same, ""),
];

const RECURSION: [(&str, &str); 3] = [
    ("/BindOptions/NonRecursive", "disabled"),
    ("/BindOptions/ReadOnlyNonRecursive", "writable"),
    ("/BindOptions/ReadOnlyForceRecursive", "readonly"),
];

impl StackWriter<'_> {
    pub(super) fn mounts(&mut self, service: &DockerService, container: &mut Value, out: &mut Mapping) {
        let has_data = !data_nodes(self.stacks.swarm, service).is_empty();
        let mounts: Vec<_> = each(container, "/Mounts").map(|from| self.mount(from, has_data)).collect();
        set(out, "volumes", mounts);
    }

    fn mount(&mut self, from: &mut Value, has_data: bool) -> serde_yaml::Value {
        let kind = Some(take_text(from, "/Type")).filter(|kind| !kind.is_empty()).unwrap_or_else(|| "bind".to_owned());
        let (mut source, mut out) = (take_text(from, "/Source"), Mapping::new());
        if source.contains(".ID") && source.contains("{{") {
            self.chore(format!("ids differ in Skep, so {source} names another source; write the real name"));
        }
        match (kind.as_str(), source.as_str()) {
            ("volume", "") => self.note("each new task gets an empty anonymous volume; see the plan of its node"),
            ("volume", name) => source = self.volume(name, from, has_data),
            ("bind", "/var/run/docker.sock" | "/run/docker.sock") => self.note("it gets Skep's socket for Docker's"),
            ("bind", path) if Path::new(path).starts_with("/var/lib/docker") => {
                self.note(format!("it gets Skep's files for {path}; logs are there only with the driver json-file"));
            }
            ("bind", path) if Path::new(path).starts_with(&self.stacks.swarm.info.docker_root_dir) => {
                self.chore(format!("{path} stays Docker's; write it below /var/lib/docker to get Skep's files"));
            }
            _ => {}
        }
        set(&mut out, "type", kind.as_str());
        set(&mut out, "source", source.as_str());
        transfer(from, &MOUNT_RULES, &mut out);
        set(&mut out, "volume.labels", take_labels(from, "/VolumeOptions/Labels"));
        for (pointer, word) in RECURSION {
            if take(from, pointer) == true {
                set(&mut out, "bind.recursive", word);
            }
        }
        // The short form would create a missing path, and reads one letter as the name of a drive.
        let target = out.get("target").and_then(|target| target.as_str()).filter(|target| !target.contains(':'));
        match target.filter(|_| kind == "volume" && source.len() > 1 && out.len() == 3) {
            Some(target) => format!("{source}:{target}").into(),
            None => out.into(),
        }
    }

    /// Declares a named volume, and returns its key. A volume that an import must bring is external, so
    /// that a deploy is refused until it is there.
    fn volume(&mut self, name: &str, from: &mut Value, has_data: bool) -> String {
        let mut wanted = Mapping::new();
        if matches!(text(from, DRIVER_RULES[0].0), "" | "local")
            && let Some(Value::Object(options)) = from.pointer_mut(DRIVER_RULES[1].0)
            && options.remove("size").is_some()
        {
            self.chore(format!("Skep has no quotas, so volume {name} loses its option size"));
        }
        transfer(from, &DRIVER_RULES, &mut wanted);
        if has_data && wanted.is_empty() && !name.contains("{{") {
            set(&mut wanted, "external", true);
        }
        let is_new = !self.is_declared("volumes", name);
        let (key, settings) = self.declare("volumes", name);
        let has_driver = |settings: &Mapping| settings.keys().any(|key| key != "external");
        if has_driver(settings) && has_driver(&wanted) && *settings != wanted {
            self.chore(format!(
                "its options of volume {name} differ from another service's; the file has the other ones"
            ));
        } else if is_new || has_driver(&wanted) || (wanted.is_empty() && !has_driver(settings)) {
            *settings = wanted;
        }
        key
    }
}
