//! The flags for the mounts, secrets, configs and other lists of a container. `service create` sets
//! a list, and `service update` adds and removes elements. This file does no I/O.

use clap::Args;
use skep_proto::model::container::{Device, Ulimit};
use skep_proto::model::mount::{BindOptions, TmpfsOptions, VolumeOptions, clean_path};
use skep_proto::model::{ContainerSpec, FileReference, Mount, MountKind, ObjectKind};

use crate::error::usage;
use crate::flags::files::file_reference;
use crate::flags::labels::{edit_labels, labels};
use crate::flags::values::read_all;
use crate::flags::{limits, mounts};

/// The flags of `service create`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct OptionLists {
    /// Attach a filesystem mount, such as type=volume,source=data,target=/data
    #[arg(long, value_name = "MOUNT")]
    mount: Vec<String>,
    /// Mount a tmpfs directory
    #[arg(long, value_name = "PATH[:OPTIONS]")]
    tmpfs: Vec<String>,
    /// Give the containers a secret: NAME[@VERSION], or source=,target=,uid=,gid=,mode=,on-change=
    #[arg(long, value_name = "SECRET")]
    secret: Vec<String>,
    /// Give the containers a config, written like --secret
    #[arg(long, value_name = "CONFIG")]
    config: Vec<String>,
    /// Set supplementary user groups
    #[arg(long, alias = "group-add", value_name = "GROUP")]
    group: Vec<String>,
    /// Set custom DNS search domains
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Set DNS options
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Sysctl options
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl: Vec<String>,
    /// Ulimit options
    #[arg(long, value_name = "NAME=SOFT[:HARD]")]
    ulimit: Vec<String>,
    /// Add a device of the node to the containers
    #[arg(long, value_name = "PATH[:PATH[:rwm]]")]
    device: Vec<String>,
    /// Add a rule to the cgroup allowed devices list
    #[arg(long, value_name = "RULE")]
    device_cgroup_rule: Vec<String>,
}

/// The flags of `service update`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct OptionEdits {
    /// Add a mount, or replace the mount with the same target
    #[arg(long, value_name = "MOUNT")]
    mount_add: Vec<String>,
    /// Remove a mount by its target path
    #[arg(long, value_name = "PATH")]
    mount_rm: Vec<String>,
    /// Add a secret, or replace the secret with the same target
    #[arg(long, value_name = "SECRET")]
    secret_add: Vec<String>,
    /// Remove a secret
    #[arg(long, value_name = "SECRET")]
    secret_rm: Vec<String>,
    /// Add a config, or replace the config with the same target
    #[arg(long, value_name = "CONFIG")]
    config_add: Vec<String>,
    /// Remove a config
    #[arg(long, value_name = "CONFIG")]
    config_rm: Vec<String>,
    /// Add a supplementary user group
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Remove a supplementary user group
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
    /// Add a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_add: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Add a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option_add: Vec<String>,
    /// Remove a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    /// Add or update a sysctl option
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl_add: Vec<String>,
    /// Remove a sysctl option
    #[arg(long, value_name = "NAME")]
    sysctl_rm: Vec<String>,
    /// Add or update a ulimit option
    #[arg(long, value_name = "NAME=SOFT[:HARD]")]
    ulimit_add: Vec<String>,
    /// Remove a ulimit option
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
    /// Add or update a device
    #[arg(long, value_name = "PATH[:PATH[:rwm]]")]
    device_add: Vec<String>,
    /// Remove a device by its path in the container
    #[arg(long, value_name = "PATH")]
    device_rm: Vec<String>,
    /// Add a rule to the cgroup allowed devices list
    #[arg(long, value_name = "RULE")]
    device_cgroup_rule_add: Vec<String>,
    /// Remove a rule from the cgroup allowed devices list
    #[arg(long, value_name = "RULE")]
    device_cgroup_rule_rm: Vec<String>,
    /// Use the entrypoint of the image again
    #[arg(long, conflicts_with = "entrypoint")]
    entrypoint_rm: bool,
}

impl OptionLists {
    /// Sets the lists of a new spec.
    pub(super) fn apply(&self, spec: &mut ContainerSpec) -> anyhow::Result<()> {
        spec.mounts = read_all(&self.mount, mount)?;
        spec.mounts.extend(self.tmpfs.iter().map(|text| tmpfs(text)));
        spec.secrets = read_all(&self.secret, file_reference)?;
        spec.configs = read_all(&self.config, file_reference)?;
        spec.groups.clone_from(&self.group);
        spec.dns_search.clone_from(&self.dns_search);
        spec.dns_options.clone_from(&self.dns_option);
        spec.sysctls = labels(&self.sysctl)?;
        spec.ulimits = read_all(&self.ulimit, ulimit)?;
        spec.privileges.devices = read_all(&self.device, device)?;
        spec.privileges.device_rules.clone_from(&self.device_cgroup_rule);
        Ok(())
    }
}

impl OptionEdits {
    /// Removes list elements, then adds the new elements. Returns a message for each attempt to
    /// remove an element that does not exist.
    pub(super) fn apply(&self, spec: &mut ContainerSpec) -> anyhow::Result<Vec<String>> {
        let mut missing = Missing::default();
        let paths = |texts: &[String]| texts.iter().map(|text| clean_path(text)).collect::<Vec<_>>();
        let names = |texts: &[String]| -> Vec<String> {
            texts.iter().map(|text| text.split(['=', '@']).next().unwrap_or_default().to_ascii_lowercase()).collect()
        };
        let target = |mount: &Mount| clean_path(&mount.target);
        missing.remove("mount at", &mut spec.mounts, &paths(&self.mount_rm), target);
        put(&mut spec.mounts, read_all(&self.mount_add, mount)?, target);
        for (kind, files, remove, add) in [
            (ObjectKind::Secret, &mut spec.secrets, &self.secret_rm, &self.secret_add),
            (ObjectKind::Config, &mut spec.configs, &self.config_rm, &self.config_add),
        ] {
            missing.remove(kind.word(), files, &names(remove), |file| file.name.to_ascii_lowercase());
            put(files, read_all(add, file_reference)?, |file: &FileReference| file.path(kind));
        }
        let (devices, rules) = (&mut spec.privileges.devices, &mut spec.privileges.device_rules);
        for (kind, list, remove, add) in [
            ("group", &mut spec.groups, &self.group_rm, &self.group_add),
            ("search domain", &mut spec.dns_search, &self.dns_search_rm, &self.dns_search_add),
            ("DNS option", &mut spec.dns_options, &self.dns_option_rm, &self.dns_option_add),
            ("device rule", rules, &self.device_cgroup_rule_rm, &self.device_cgroup_rule_add),
        ] {
            missing.remove(kind, list, remove, String::clone);
            put(list, add.clone(), String::clone);
        }
        missing.remove("ulimit", &mut spec.ulimits, &names(&self.ulimit_rm), |limit| limit.name.clone());
        put(&mut spec.ulimits, read_all(&self.ulimit_add, ulimit)?, |limit| limit.name.clone());
        missing.remove("device", devices, &paths(&self.device_rm), |device| clean_path(&device.path));
        put(devices, read_all(&self.device_add, device)?, |device| clean_path(&device.path));
        let sysctls: Vec<String> = labels(&self.sysctl_rm)?.into_keys().collect();
        missing.remove("sysctl", &mut spec.sysctls.keys().collect(), &sysctls, |name| (*name).clone());
        edit_labels(&mut spec.sysctls, &sysctls, &self.sysctl_add)?;
        if self.entrypoint_rm {
            spec.command.clear();
        }
        Ok(missing.0)
    }
}

/// Warnings about attempts to remove list elements that do not exist.
#[derive(Default)]
struct Missing(Vec<String>);

impl Missing {
    fn remove<T>(&mut self, kind: &str, list: &mut Vec<T>, keys: &[String], key_of: impl Fn(&T) -> String) {
        let absent = keys.iter().filter(|key| !list.iter().any(|item| key_of(item) == **key));
        self.0.extend(absent.map(|key| format!("no {kind} {key:?}, so none was removed")));
        list.retain(|item| !keys.contains(&key_of(item)));
    }
}

/// Adds elements to a list. A new element replaces an existing element that has the same key, so
/// the command is idempotent.
fn put<T>(list: &mut Vec<T>, added: Vec<T>, key_of: impl Fn(&T) -> String) {
    for item in added {
        match list.iter_mut().find(|other| key_of(other) == key_of(&item)) {
            Some(other) => *other = item,
            None => list.push(item),
        }
    }
}

fn mount(text: &str) -> anyhow::Result<Mount> {
    let parsed = mounts::mount(text)?;
    let (bind, volume) = (parsed.bind_options.unwrap_or_default(), parsed.volume_options.unwrap_or_default());
    let kind = match parsed.r#type.as_str() {
        "volume" => {
            let driver = volume.driver_config.unwrap_or_default();
            let (no_copy, labels) = (volume.no_copy, volume.labels);
            MountKind::Volume(VolumeOptions { no_copy, labels, driver: driver.name, driver_options: driver.options })
        }
        "bind" => MountKind::Bind(BindOptions {
            propagation: bind.propagation,
            non_recursive: bind.non_recursive,
            create_source: bind.create_mountpoint,
            read_only_non_recursive: bind.read_only_non_recursive,
            read_only_force_recursive: bind.read_only_force_recursive,
        }),
        "tmpfs" => {
            let options = parsed.tmpfs_options.unwrap_or_default();
            let size_bytes = u64::try_from(options.size_bytes)?;
            MountKind::Tmpfs(TmpfsOptions { size_bytes, mode: options.mode, options: Vec::new() })
        }
        "image" => MountKind::Image,
        _ => return Err(usage(format!("failed to mount {text:?}: the type must be volume, bind, tmpfs or image"))),
    };
    let subpath = parsed.image_options.map_or(volume.subpath, |options| options.subpath);
    Ok(Mount { kind, source: parsed.source, target: parsed.target, read_only: parsed.read_only, subpath })
}

fn tmpfs(text: &str) -> Mount {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let options = options.split(',').filter(|option| !option.is_empty()).map(str::to_owned).collect();
    let kind = MountKind::Tmpfs(TmpfsOptions { options, ..TmpfsOptions::default() });
    Mount { kind, target: target.to_owned(), ..Mount::default() }
}

fn ulimit(text: &str) -> anyhow::Result<Ulimit> {
    limits::ulimit(text).map(|limit| Ulimit { name: limit.name, soft: limit.soft, hard: limit.hard })
}

fn device(text: &str) -> anyhow::Result<Device> {
    let device = limits::device(text)?;
    Ok(Device { host_path: device.path_on_host, path: device.path_in_container, access: device.cgroup_permissions })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn adding_an_item_to_a_list_replaces_the_item_with_the_same_key() {
        let mut spec = ContainerSpec::default();
        let (mount, secret) = (texts(&["src=a,dst=/a", "src=b,dst=/b"]), texts(&["src=old,target=key", "other"]));
        let lists = OptionLists { mount, secret, ulimit: texts(&["nofile=5"]), ..OptionLists::default() };
        lists.apply(&mut spec).unwrap();
        let edits = OptionEdits {
            mount_add: texts(&["src=c,dst=/a/"]),
            mount_rm: texts(&["/b/", "/c"]),
            secret_add: texts(&["src=new,target=/run/secrets/key"]),
            secret_rm: texts(&["Other"]),
            ulimit_add: texts(&["nofile=6:7"]),
            ..OptionEdits::default()
        };
        assert_eq!(edits.apply(&mut spec).unwrap(), ["no mount at \"/c\", so none was removed"]);
        assert_eq!(spec.mounts.iter().map(|mount| &mount.source).collect::<Vec<_>>(), ["c"]);
        assert_eq!(spec.secrets.iter().map(|file| &file.name).collect::<Vec<_>>(), ["new"]);
        assert_eq!(spec.ulimits, [Ulimit { name: "nofile".into(), soft: 6, hard: 7 }]);
    }

    #[test]
    fn quoted_mount_option_can_contain_commas() {
        let nfs = mount("src=a,dst=/a,volume-opt=type=nfs,\"volume-opt=o=addr=10.0.0.1,rw\",readonly").unwrap();
        let MountKind::Volume(options) = &nfs.kind else { panic!("{nfs:?}") };
        assert_eq!((options.driver_options["o"].as_str(), nfs.read_only), ("addr=10.0.0.1,rw", true));
        assert_eq!(mount("type=image,src=tools,dst=/t,image-subpath=bin").unwrap().subpath, "bin");
        assert!(mount("type=npipe,dst=/a").is_err());
    }
}
