//! Converts the mounts of a service, and its references to secrets and configs.

use std::collections::BTreeSet;
use std::path::Path;

use skep_proto::pb;

use super::container::unless_default;
use super::paths::{RelativeMount, mounts};
use super::stack::{Converter, memory_of};
use crate::field::{Field, Fields};
use crate::load::RELATIVE_KEY;
use crate::remark::{Place, Result};

/// The permissions of a secret or config, if the file sets none.
const FILE_MODE_DEFAULT: u32 = 0o444;

/// A read-only bind mount whose files should travel with the stack.
#[derive(Clone, Debug)]
pub struct ProjectMount {
    /// The cluster-wide name of the service.
    pub service: String,
    /// The absolute path on the user's machine.
    pub source: String,
    /// The path in the container.
    pub target: String,
    /// Whether the mount has `send: true`.
    pub is_required: bool,
    /// The line of the mount.
    pub place: Place,
}

/// A bind mount, as the Compose file has it.
pub(super) struct WrittenBind {
    /// Whether the mount alone suggests to send its files.
    travels: bool,
    is_relative: bool,
    send: Option<bool>,
    place: Place,
}

impl Converter<'_> {
    pub(super) fn mounts(&mut self, service: &Fields<'_>) -> Result<Vec<pb::Mount>> {
        let (mut mounts, mut targets) = (Vec::<pb::Mount>::new(), BTreeSet::new());
        for item in service.get("volumes").items()? {
            let mount = self.mount(item, service.own.key)?;
            if !targets.insert(mount.target.clone()) {
                self.remarks.notice(item.place, format!("this mount replaces the earlier one at {}", mount.target));
                mounts.retain(|earlier| earlier.target != mount.target);
            }
            mounts.push(mount);
        }
        for item in service.get("tmpfs").items()? {
            mounts.push(short_tmpfs(item)?);
        }
        Ok(mounts)
    }

    fn mount(&mut self, item: Field<'_>, service_key: &str) -> Result<pb::Mount> {
        use pb::MountKind::{Bind, Image, Tmpfs, Volume};
        let fields = item.fields()?;
        let kinds = [("volume", Volume), ("bind", Bind), ("tmpfs", Tmpfs), ("image", Image)];
        let kind = fields.get("type").choice(&kinds)?.unwrap_or(Volume);
        let source = fields.get("source");
        let mut mount = pb::Mount {
            kind: kind.into(),
            source: if matches!(kind, Bind | Image) { source.required_text()? } else { source.text()? },
            target: target(fields.get("target").required_text()?.as_str(), item)?,
            read_only: fields.get("read_only").flag()?,
            ..Default::default()
        };
        // On Linux, each mount is consistent.
        fields.get("consistency");
        let mut settings = None;
        for (key, other) in kinds {
            match fields.get(key) {
                field if other == kind => settings = Some(field),
                field => self.no_effect(field, "the mount has another type"),
            }
        }
        if kind == Bind {
            let service = self.service_name(service_key);
            let bind = self.written_bind(&fields, &mount)?;
            self.binds.entry((mount.source.clone(), mount.target.clone())).or_default().insert(service, bind);
        } else if kind == Volume {
            super::backup::check_keys(&fields)?;
        }
        fields.finish()?;
        let settings = settings.unwrap_or(item).fields()?;
        self.no_effect(settings.get("selinux"), "tasks do not change the SELinux labels of a node's files");
        match kind {
            Bind => Self::bind(&settings, &mut mount)?,
            Tmpfs => {
                let (size_bytes, mode) =
                    (settings.get("size").bytes()?.unwrap_or(0), self.permissions(settings.get("mode"))?);
                let mut tmpfs = pb::TmpfsOptions { size_bytes, ..Default::default() };
                mode.into_iter().for_each(|mode| set_mode(&mut tmpfs, mode));
                mount.tmpfs = unless_default(tmpfs);
            }
            Image => mount.subpath = settings.get("subpath").text()?,
            _ => self.volume(&settings, item, &mut mount)?,
        }
        settings.finish()?;
        self.budget.spend(memory_of(&mount), item.place)?;
        Ok(mount)
    }

    fn written_bind(&mut self, fields: &Fields<'_>, mount: &pb::Mount) -> Result<WrittenBind> {
        let (extension, place) = (fields.get("x-skep").fields()?, fields.own.place);
        let (send, is_relative) = (extension.get("send").optional_flag()?, fields.get(RELATIVE_KEY).is_set());
        extension.get("backup");
        extension.get("cache");
        extension.finish()?;
        let is_inside = self.project.folder != "/" && Path::new(&mount.source).starts_with(&self.project.folder);
        let propagation = fields.get("bind").fields()?.get("propagation").text()?;
        let follows_node = mount.source.contains("{{") || !["", "private", "rprivate"].contains(&propagation.as_str());
        if send == Some(true) && !mount.read_only && (!is_relative || follows_node) {
            return Err(extension.get("send").error("needs a read-only mount; add \"read_only: true\""));
        }
        if send.is_none() && if is_relative { follows_node } else { is_inside } {
            let message = format!(
                "if {} exists, the tasks run only on nodes that have it; the nodes get only mounts with a relative \
                 path, and without placeholders or propagation",
                mount.source
            );
            self.remarks.notice(place, message);
        }
        let travels = mount.read_only && send.unwrap_or(is_relative && is_inside && !follows_node);
        Ok(WrittenBind { travels, is_relative, send: send.or(follows_node.then_some(false)), place: place.clone() })
    }

    /// Lists the mounts that travel, and the mounts with relative paths. Both lists have the copies
    /// from `volumes_from` and in pre-start jobs.
    pub(super) fn project_mounts(&self, stack: &pb::StackSpec) -> (Vec<ProjectMount>, Vec<RelativeMount>) {
        let (mut travelling, mut relative) = (Vec::new(), Vec::new());
        for spec in stack.services.iter().flat_map(|service| &service.spec) {
            for pb::Mount { source, target, read_only, .. } in mounts(spec) {
                let Some(users) = self.binds.get(&(source.clone(), target.clone())) else { continue };
                let Some(bind) = users.get(&spec.name).or(users.values().min_by_key(|it| it.travels)) else { continue };
                let (service, source, target) = (spec.name.clone(), source.clone(), target.clone());
                let mount = ProjectMount {
                    service,
                    source,
                    target,
                    is_required: bind.send.is_some(),
                    place: bind.place.clone(),
                };
                if bind.is_relative {
                    let ProjectMount { service, source, target, place, .. } = mount.clone();
                    // The read-only copy of a writable mount must show the same files.
                    let send = bind.send.filter(|send| !send || !read_only || bind.travels);
                    relative.push(RelativeMount { service, source, target, is_written: !read_only, send, place });
                }
                if bind.travels && *read_only {
                    travelling.push(mount);
                }
            }
        }
        (travelling, relative)
    }

    fn bind(settings: &Fields<'_>, mount: &mut pb::Mount) -> Result<()> {
        let recursion = ["enabled", "disabled", "writable", "readonly"].map(|word| (word, word));
        let recursion = settings.get("recursive").choice(&recursion)?;
        mount.bind = unless_default(pb::BindOptions {
            propagation: settings.get("propagation").text()?,
            create_source: settings.get("create_host_path").flag()?,
            non_recursive: recursion == Some("disabled"),
            read_only_non_recursive: recursion == Some("writable"),
            read_only_force_recursive: recursion == Some("readonly"),
        });
        Ok(())
    }

    fn volume(&mut self, settings: &Fields<'_>, item: Field<'_>, mount: &mut pb::Mount) -> Result<()> {
        let mut options = pb::VolumeOptions::default();
        if !mount.source.is_empty() {
            let key = &mount.source;
            (mount.source, options) = self.declared.volumes.get(key).cloned().ok_or_else(|| {
                item.place.error(format!(
                    "the volume {key:?} is not declared; add it to the top-level \"volumes\", or write ./{key} for a path"
                ))
            })?;
        }
        options.no_copy = settings.get("nocopy").flag()?;
        options.labels.extend(settings.get("labels").pairs()?);
        mount.subpath = settings.get("subpath").text()?;
        mount.volume = unless_default(options);
        Ok(())
    }

    /// Converts `secrets` or `configs` of a service.
    pub(super) fn files(&mut self, field: Field<'_>) -> Result<Vec<pb::FileReference>> {
        let mut references = Vec::new();
        for item in field.items()? {
            let fields = item.fields()?;
            let (source, target) = (fields.get("source"), fields.get("target"));
            let extension = fields.get("x-skep").fields()?;
            let on_change = extension.get("on_change");
            let (roll, signal) =
                on_change.parsed("nothing, roll, signal or signal:NAME", reaction)?.unwrap_or_default();
            extension.finish()?;
            let reacts = roll || !signal.is_empty();
            let reference = pb::FileReference {
                roll,
                signal,
                target: target.or(source).text()?,
                uid: fields.get("uid").text()?,
                gid: fields.get("gid").text()?,
                mode: self.permissions(fields.get("mode"))?.unwrap_or(FILE_MODE_DEFAULT),
                ..Default::default()
            };
            fields.finish()?;
            let name = self.use_object(field.key, &source.required_text()?, item)?;
            let (name, version) = split_version(&name).ok_or_else(|| {
                item.place.error(format!("{name:?} has no valid version; write NAME@NUMBER with a number from 1"))
            })?;
            if reacts && version != 0 {
                return Err(on_change.error(format!("contradicts the fixed version of {name}; remove one of them")));
            }
            if on_change.is_set() && !roll && !self.is_external(field.key, &source.text()?) {
                let message = format!(
                    "\"on_change\" applies only to `skep {} update`; a deploy with new content replaces the tasks",
                    field.key.trim_end_matches('s')
                );
                self.remarks.notice(on_change.place, message);
            }
            references.push(pb::FileReference { name: name.to_owned(), version, ..reference });
        }
        Ok(references)
    }
}

/// Parses `on_change`, the action for a new version of a secret or config. Returns a pair: whether
/// to replace the tasks, and the signal to send to them (empty for none).
fn reaction(text: &str) -> Option<(bool, String)> {
    match text {
        "nothing" => Some((false, String::new())),
        "roll" => Some((true, String::new())),
        "signal" => Some((false, "SIGHUP".to_owned())),
        _ => text.strip_prefix("signal:").filter(|name| !name.is_empty()).map(|name| (false, name.to_owned())),
    }
}

/// Splits `NAME[@VERSION]`. The version 0 stands for the newest version.
fn split_version(text: &str) -> Option<(&str, u32)> {
    let Some((name, version)) = text.split_once('@') else { return Some((text, 0)) };
    Some((name, version.parse().ok().filter(|version| *version > 0)?))
}

fn target(path: &str, item: Field<'_>) -> Result<String> {
    if !path.starts_with('/') {
        return Err(item.error(format!("needs an absolute path in the container; write /{path}")));
    }
    Ok(format!("/{}", path.trim_matches('/')))
}

/// Sets the permissions of a tmpfs. The mode 0 becomes a mount option, because 0 in the field `mode`
/// selects the default permissions.
fn set_mode(tmpfs: &mut pb::TmpfsOptions, mode: u32) {
    tmpfs.mode = mode;
    tmpfs.options.extend((mode == 0).then(|| "mode=0".to_owned()));
}

/// Converts `PATH[:OPTIONS]`.
fn short_tmpfs(item: Field<'_>) -> Result<pb::Mount> {
    let line = item.required_text()?;
    let (path, list) = line.split_once(':').unwrap_or((&line, ""));
    let mut mount = pb::Mount { kind: pb::MountKind::Tmpfs.into(), target: target(path, item)?, ..Default::default() };
    let mut tmpfs = pb::TmpfsOptions::default();
    let invalid = || item.expected("a path with options, as in /run:size=64m,mode=1777");
    for option in list.split(',') {
        match option.split_once('=').unwrap_or((option, "")) {
            ("" | "rw", _) => {}
            ("ro", _) => mount.read_only = true,
            // The kernel of the node computes a share of its memory.
            ("size", size) if size.strip_suffix('%').is_some_and(|share| share.parse::<u32>().is_ok()) => {
                tmpfs.options.push(option.to_owned());
            }
            ("size", size) => tmpfs.size_bytes = skep_common::size::parse(size).ok_or_else(invalid)?,
            ("mode", mode) => set_mode(&mut tmpfs, u32::from_str_radix(mode, 8).map_err(|_| invalid())?),
            _ => tmpfs.options.push(option.to_owned()),
        }
    }
    Ok(pb::Mount { tmpfs: unless_default(tmpfs), ..mount })
}
