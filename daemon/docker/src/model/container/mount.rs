//! Translates the mounts of a request: the short form `SOURCE:TARGET:MODE`, and the long form.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_common::path::clean_path;
use skep_engine::container::VolumeMount;
use skep_runtime::container::{Mount, MountAccess, MountSource, Propagation};
use skep_runtime::security::selinux::Relabel;
use skep_wire::bodies::{BindOptions, ContainerBody, HostConfig, MountRequest, TmpfsOptions};

use super::CreateContext;
use crate::error::HttpError;

/// The mounts of a request, translated for the engine.
#[derive(Debug, Default)]
pub(super) struct Mounts {
    pub(super) volumes: Vec<VolumeMount>,
    pub(super) others: Vec<Mount>,
    /// The targets of the mounts that request SELinux relabeling (mode `z` or `Z`).
    pub(super) relabel: BTreeMap<String, Relabel>,
}

/// A mount in the short form, after parsing.
struct Bind<'a> {
    /// An absolute path or the name of a volume. Empty for an anonymous volume.
    source: &'a str,
    target: &'a str,
    access: MountAccess,
    propagation: Propagation,
    no_copy: bool,
    relabel: Option<Relabel>,
}

fn parse_bind(text: &str) -> Result<Bind<'_>, HttpError> {
    let invalid = |reason: &str| HttpError::internal(format!("invalid volume specification: '{text}'{reason}"));
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, mode) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, mode] => (source, target, mode),
        _ => return Err(invalid("")),
    };
    if !target.starts_with('/') {
        let kind = if source.starts_with('/') { "bind" } else { "volume" };
        return Err(invalid(&format!(
            ": invalid mount config for type {kind:?}: invalid mount path: '{target}' mount path must be absolute"
        )));
    }
    if parts.len() > 1 && source.is_empty() {
        return Err(invalid(""));
    }
    let mut bind = Bind {
        source,
        target,
        access: MountAccess::Writable,
        propagation: Propagation::default(),
        no_copy: false,
        relabel: None,
    };
    for word in mode.split(',').filter(|word| !word.is_empty()) {
        match word {
            "rw" | "consistent" | "cached" | "delegated" | "default" => {}
            "ro" => bind.access = MountAccess::ReadOnly,
            "z" => bind.relabel = Some(Relabel::Shared),
            "Z" => bind.relabel = Some(Relabel::Private),
            "nocopy" => bind.no_copy = true,
            word => {
                bind.propagation = parse_propagation(word).ok_or_else(|| invalid(&format!(": invalid mode: {mode}")))?
            }
        }
    }
    Ok(bind)
}

fn parse_propagation(text: &str) -> Option<Propagation> {
    Some(match text {
        "private" => Propagation::Private,
        "rprivate" => Propagation::Rprivate,
        "slave" => Propagation::Slave,
        "rslave" => Propagation::Rslave,
        "shared" => Propagation::Shared,
        "rshared" => Propagation::Rshared,
        _ => return None,
    })
}

/// Translates all mounts of a request.
pub(super) fn mounts(body: &ContainerBody, context: &CreateContext<'_>) -> Result<Mounts, HttpError> {
    let host = &body.host_config;
    let mut mounts = Mounts::default();
    let volume = |name: &str, target: &str| VolumeMount {
        name: name.to_owned(),
        target: target.to_owned(),
        driver: host.volume_driver.clone(),
        ..VolumeMount::default()
    };
    for text in host.binds.iter().flatten() {
        let bind = parse_bind(text)?;
        mounts.relabel.extend(bind.relabel.map(|relabel| (clean_path(bind.target), relabel)));
        if bind.source.starts_with('/') {
            let source = MountSource::Path { path: bind.source.into(), subpath: String::new(), recursive: true };
            let target = bind.target.to_owned();
            mounts.others.push(Mount { target, source, access: bind.access, propagation: bind.propagation });
        } else {
            let volume = volume(bind.source, bind.target);
            mounts.volumes.push(VolumeMount { access: bind.access, no_copy: bind.no_copy, ..volume });
        }
    }
    for request in &host.mounts {
        add(&mut mounts, request, context).map_err(|reason| match reason {
            MountRefusal::Other(error) => error,
            MountRefusal::Invalid(reason) => {
                HttpError::invalid(format!("invalid mount config for type {:?}: {reason}", request.r#type))
            }
        })?;
    }
    for (target, options) in &host.tmpfs {
        mounts.others.push(tmpfs(target, options.clone(), MountAccess::Writable));
    }
    let is_mounted = |target: &str| {
        let volumes = mounts.volumes.iter().map(|volume| &volume.target);
        volumes
            .chain(mounts.others.iter().map(|mount| &mount.target))
            .any(|other| Path::new(other) == Path::new(target))
    };
    let anonymous: Vec<VolumeMount> =
        body.volumes.iter().flatten().filter(|(target, _)| !is_mounted(target)).map(|(it, _)| volume("", it)).collect();
    mounts.volumes.extend(anonymous);
    Ok(mounts)
}

/// The reason why a mount is refused.
enum MountRefusal {
    Invalid(String),
    Other(HttpError),
}

impl From<&str> for MountRefusal {
    fn from(reason: &str) -> Self {
        Self::Invalid(reason.to_owned())
    }
}

/// Translates a mount in the long form, and adds it to `mounts`.
fn add(mounts: &mut Mounts, request: &MountRequest, context: &CreateContext<'_>) -> Result<(), MountRefusal> {
    let MountRequest { source, target, .. } = request;
    if target.is_empty() {
        return Err("field Target must not be empty".into());
    }
    if !target.starts_with('/') {
        return Err(MountRefusal::Invalid(format!("invalid mount path: '{target}' mount path must be absolute")));
    }
    let access = if request.read_only { MountAccess::ReadOnly } else { MountAccess::Writable };
    match request.r#type.as_str() {
        "bind" => mounts.others.push(bind(request, context)?),
        "volume" => {
            let options = request.volume_options.clone().unwrap_or_default();
            let driver = options.driver_config.unwrap_or_default();
            mounts.volumes.push(VolumeMount {
                name: source.clone(),
                target: target.clone(),
                access,
                subpath: options.subpath,
                no_copy: options.no_copy,
                driver: driver.name,
                driver_options: driver.options,
                labels: options.labels,
            });
        }
        "tmpfs" if !source.is_empty() => return Err("field Source must not be specified".into()),
        "tmpfs" => {
            let options = tmpfs_options(&request.tmpfs_options.clone().unwrap_or_default());
            mounts.others.push(tmpfs(target, options, access));
        }
        "image" if source.is_empty() => return Err("field Source must not be empty".into()),
        "image" => {
            let subpath = request.image_options.clone().unwrap_or_default().subpath;
            let layers = (context.image_layers)(source).map_err(MountRefusal::Other)?;
            mounts.others.push(Mount {
                target: target.clone(),
                source: MountSource::Layers { layers, subpath },
                access: MountAccess::ReadOnly,
                propagation: Propagation::default(),
            });
        }
        _ => return Err("mount type unknown".into()),
    }
    Ok(())
}

fn bind(request: &MountRequest, context: &CreateContext<'_>) -> Result<Mount, MountRefusal> {
    let source = request.source.as_str();
    let options = request.bind_options.clone().unwrap_or_default();
    if source.is_empty() {
        return Err("field Source must not be empty".into());
    }
    if !source.starts_with('/') {
        return Err(MountRefusal::Invalid(format!("invalid mount path: '{source}' mount path must be absolute")));
    }
    if !options.create_mountpoint && !(context.path_exists)(Path::new(source)) {
        return Err(MountRefusal::Invalid(format!("bind source path does not exist: {source}")));
    }
    let propagation = match options.propagation.as_str() {
        "" => Propagation::default(),
        text => {
            parse_propagation(text).ok_or_else(|| MountRefusal::Invalid(format!("invalid propagation mode: {text}")))?
        }
    };
    Ok(Mount {
        target: request.target.clone(),
        source: MountSource::Path { path: source.into(), subpath: String::new(), recursive: !options.non_recursive },
        access: bind_access(request.read_only, &options)?,
        propagation,
    })
}

fn bind_access(read_only: bool, options: &BindOptions) -> Result<MountAccess, MountRefusal> {
    match (read_only, options.read_only_non_recursive, options.read_only_force_recursive) {
        (_, true, true) => Err("ReadOnlyNonRecursive and ReadOnlyForceRecursive cannot both be set".into()),
        (false, false, false) => Ok(MountAccess::Writable),
        (false, ..) => Err("options for read-only mounts need ReadOnly".into()),
        (true, true, false) => Ok(MountAccess::ReadOnlyTop),
        (true, false, true) => Ok(MountAccess::ReadOnlyStrict),
        (true, false, false) => Ok(MountAccess::ReadOnly),
    }
}

fn tmpfs(target: &str, options: String, access: MountAccess) -> Mount {
    let source = MountSource::Tmpfs { options };
    Mount { target: target.to_owned(), source, access, propagation: Propagation::default() }
}

/// Formats the options of a tmpfs mount as one string, as in `docker run --tmpfs`.
fn tmpfs_options(options: &TmpfsOptions) -> String {
    let size = (options.size_bytes > 0).then(|| format!("size={}", options.size_bytes));
    let mode = (options.mode != 0).then(|| format!("mode={:o}", options.mode));
    let others = options.options.iter().map(|pair| pair.join("="));
    size.into_iter().chain(mode).chain(others).collect::<Vec<_>>().join(",")
}

/// Returns the source directories of bind mounts that must be created if they are missing. Docker
/// creates these directories before the container starts.
pub(crate) fn created_sources(host: &HostConfig) -> Vec<PathBuf> {
    let binds = host.binds.iter().flatten().filter_map(|text| parse_bind(text).ok()).map(|bind| bind.source);
    let is_created = |mount: &&MountRequest| {
        mount.r#type == "bind" && mount.bind_options.as_ref().is_some_and(|options| options.create_mountpoint)
    };
    let mounts = host.mounts.iter().filter(is_created).map(|mount| mount.source.as_str());
    binds.chain(mounts).filter(|source| source.starts_with('/')).map(PathBuf::from).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::create::tests::with_context;
    use super::*;
    use crate::request::parse_json;

    fn translate(text: &str) -> Result<Mounts, (u16, String)> {
        let body: ContainerBody = parse_json(text.as_bytes()).unwrap();
        with_context(|context| mounts(&body, context)).map_err(|error| (error.status.as_u16(), error.message))
    }

    #[test]
    fn short_mount_syntax_accepts_a_path_or_a_volume_name() {
        let text = r#"{"HostConfig":{"Binds":["/a:/b:ro,rshared","data:/d:nocopy","/anonymous"],"VolumeDriver":"local"},
            "Volumes":{"/b/":{},"/v":{}}}"#;
        let mounts = translate(text).unwrap();
        let bind = &mounts.others[0];
        assert_eq!(
            (bind.target.as_str(), bind.access, bind.propagation),
            ("/b", MountAccess::ReadOnly, Propagation::Rshared)
        );
        let volumes: Vec<_> =
            mounts.volumes.iter().map(|it| (it.name.as_str(), it.target.as_str(), it.no_copy)).collect();
        assert_eq!(volumes, [("data", "/d", true), ("", "/anonymous", false), ("", "/v", false)]);
    }

    #[test]
    fn invalid_mounts_in_the_short_form_are_refused() {
        let bind = |bind: &str| translate(&format!(r#"{{"HostConfig":{{"Binds":["{bind}"]}}}}"#)).unwrap_err();
        assert_eq!(
            bind("rel/x:y"),
            (500, "invalid volume specification: 'rel/x:y': invalid mount config for type \"volume\": invalid mount path: 'y' mount path must be absolute".to_owned())
        );
        assert_eq!(bind("/a:/b:no").1, "invalid volume specification: '/a:/b:no': invalid mode: no");
        assert_eq!(bind(":/b").1, "invalid volume specification: ':/b'");
        assert_eq!(bind("a:/b:c:d").1, "invalid volume specification: 'a:/b:c:d'");
    }

    #[test]
    fn mounts_in_the_long_form_are_translated() {
        let text = r#"{"HostConfig":{"Mounts":[
            {"Type":"bind","Source":"/exists","Target":"/x","ReadOnly":true,"BindOptions":{"ReadOnlyNonRecursive":true}},
            {"Type":"bind","Source":"/none","Target":"/y","BindOptions":{"CreateMountpoint":true,"NonRecursive":true}},
            {"Type":"volume","Target":"/v","VolumeOptions":{"Labels":{"a":"b"},"DriverConfig":{"Name":"local"}}},
            {"Type":"tmpfs","Target":"/t","TmpfsOptions":{"SizeBytes":4096,"Mode":448,"Options":[["exec"],["uid","1"]]}}
        ]}}"#;
        let mounts = translate(text).unwrap();
        assert_eq!(mounts.others[0].access, MountAccess::ReadOnlyTop);
        assert_matches!(mounts.others[1].source, MountSource::Path { recursive: false, .. });
        assert_eq!(mounts.volumes[0].labels["a"], "b");
        let options = "size=4096,mode=700,exec,uid=1".to_owned();
        assert_eq!(mounts.others[2].source, MountSource::Tmpfs { options });
        let body: ContainerBody = parse_json(text.as_bytes()).unwrap();
        assert_eq!(created_sources(&body.host_config), [Path::new("/none")]);
    }

    #[test]
    fn invalid_mounts_in_the_long_form_are_refused() {
        let mount = |fields: &str| translate(&format!(r#"{{"HostConfig":{{"Mounts":[{{{fields}}}]}}}}"#)).unwrap_err();
        assert_eq!(
            mount(r#""Type":"bind","Source":"/none","Target":"/x""#),
            (400, "invalid mount config for type \"bind\": bind source path does not exist: /none".to_owned())
        );
        assert!(mount(r#""Type":"volume""#).1.ends_with("field Target must not be empty"));
        assert!(mount(r#""Type":"npipe","Target":"/x""#).1.ends_with("mount type unknown"));
    }
}
