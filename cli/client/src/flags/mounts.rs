//! Parses the values of `--volume` and `--mount`. This file does no I/O.

use std::path::Path;

use skep_common::path::clean_path;
use skep_wire::bodies::{BindOptions, MountRequest, TmpfsOptions, VolumeDriver, VolumeOptions};

use super::limits::signed;
use crate::error::usage;
use crate::format::units::parse_size;

/// Converts the source path of `--volume` to an absolute path. The client must do this, because the
/// daemon does not know the current directory of the client. A volume name stays unchanged.
pub(crate) fn absolute_source(text: &str, current_dir: &Path) -> String {
    let (source, rest) = text.split_once(':').unwrap_or((text, ""));
    let is_relative = [".", ".."].contains(&source) || source.starts_with("./") || source.starts_with("../");
    if is_relative && !rest.is_empty() {
        format!("{}:{rest}", clean_path(&current_dir.join(source).to_string_lossy()))
    } else {
        text.to_owned()
    }
}

/// Parses a value of `--mount`, such as `type=bind,source=/srv,target=/data,readonly`.
///
/// # Errors
/// If an option is unknown, or if the target is missing.
pub(crate) fn mount(text: &str) -> anyhow::Result<MountRequest> {
    let mut mount = MountRequest { r#type: "volume".to_owned(), ..MountRequest::default() };
    // As in a CSV file, an option in double quotes can contain commas.
    let mut is_quoted = false;
    let is_separator = move |letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    };
    for field in text.split(is_separator) {
        let field = field.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(field);
        let (key, value) = field.split_once('=').unwrap_or((field, ""));
        set(&mut mount, key.trim(), value).map_err(|problem| refusal(text, &problem))?;
    }
    if mount.target.is_empty() {
        return Err(refusal(text, "target= is missing"));
    }
    let kind = mount.r#type.as_str();
    let has_foreign_options = (mount.bind_options.is_some() && kind != "bind")
        || (mount.volume_options.is_some() && kind != "volume")
        || (mount.image_options.is_some() && kind != "image")
        || (mount.tmpfs_options.is_some() && kind != "tmpfs");
    if has_foreign_options {
        return Err(refusal(text, &format!("an option is not for mounts of type {kind}")));
    }
    Ok(mount)
}

fn refusal(text: &str, problem: &str) -> anyhow::Error {
    usage(format!("failed to mount {text:?}: {problem}"))
}

fn set(mount: &mut MountRequest, key: &str, value: &str) -> Result<(), String> {
    match key {
        "type" => value.clone_into(&mut mount.r#type),
        "source" | "src" => value.clone_into(&mut mount.source),
        "target" | "destination" | "dst" => value.clone_into(&mut mount.target),
        "readonly" | "ro" => mount.read_only = boolean(key, value)?,
        "bind-propagation" => value.clone_into(&mut bind(mount).propagation),
        "bind-nonrecursive" => bind(mount).non_recursive = boolean(key, value)?,
        "bind-create-src" => bind(mount).create_mountpoint = boolean(key, value)?,
        "bind-recursive" => match value {
            "enabled" => {}
            "disabled" => bind(mount).non_recursive = true,
            "writable" => bind(mount).read_only_non_recursive = true,
            "readonly" => bind(mount).read_only_force_recursive = true,
            _ => return Err(format!("{key} must be enabled, disabled, writable or readonly, not {value:?}")),
        },
        "image-subpath" => value.clone_into(&mut mount.image_options.get_or_insert_default().subpath),
        "volume-nocopy" => volume(mount).no_copy = boolean(key, value)?,
        "volume-subpath" => value.clone_into(&mut volume(mount).subpath),
        "volume-label" => {
            let (name, value) = value.split_once('=').unwrap_or((value, ""));
            volume(mount).labels.insert(name.to_owned(), value.to_owned());
        }
        "volume-driver" => value.clone_into(&mut driver(mount).name),
        "volume-opt" => {
            let (name, value) = value.split_once('=').unwrap_or((value, ""));
            driver(mount).options.insert(name.to_owned(), value.to_owned());
        }
        "tmpfs-size" => tmpfs(mount).size_bytes = parse_size(value).map(signed).map_err(|error| error.to_string())?,
        "tmpfs-mode" => {
            let mode = u32::from_str_radix(value, 8);
            tmpfs(mount).mode = mode.map_err(|_| format!("{value:?} is not an octal mode such as 1777"))?;
        }
        // This option has an effect only on macOS.
        "consistency" => {}
        _ => return Err(format!("the option {key:?} is unknown")),
    }
    Ok(())
}

fn boolean(key: &str, value: &str) -> Result<bool, String> {
    match value {
        "" | "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(format!("{key} must be true or false, not {value:?}")),
    }
}

fn bind(mount: &mut MountRequest) -> &mut BindOptions {
    mount.bind_options.get_or_insert_default()
}

fn volume(mount: &mut MountRequest) -> &mut VolumeOptions {
    mount.volume_options.get_or_insert_default()
}

fn driver(mount: &mut MountRequest) -> &mut VolumeDriver {
    volume(mount).driver_config.get_or_insert_default()
}

fn tmpfs(mount: &mut MountRequest) -> &mut TmpfsOptions {
    mount.tmpfs_options.get_or_insert_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn relative_source_of_a_volume_becomes_absolute() {
        let cases = [
            ("./a/../b:/x:ro", "/home/me/b:/x:ro"),
            (".:/x", "/home/me:/x"),
            ("../z:/x", "/home/z:/x"),
            ("data:/x", "data:/x"),
            ("/srv:/x", "/srv:/x"),
            ("/x", "/x"),
        ];
        for (text, wanted) in cases {
            assert_eq!(absolute_source(text, Path::new("/home/me")), wanted);
        }
    }

    #[test]
    fn mount_options_are_translated_to_api_fields() {
        let read = |text: &str| serde_json::to_value(mount(text).unwrap()).unwrap();
        let wanted = json!({"Type": "bind", "Source": "/tmp", "Target": "/x", "ReadOnly": true});
        assert_eq!(read("type=bind,src=/tmp,dst=/x,readonly"), wanted);
        let options = json!({"SizeBytes": 1 << 20, "Mode": 0o1777});
        assert_eq!(read("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1777")["TmpfsOptions"], options);
        assert_eq!(read("source=v,target=/v,volume-label=a=b")["VolumeOptions"]["Labels"], json!({"a": "b"}));
        for text in ["", "type=bind,source=/x", "target=/x,color=red", "target=/x,ro=maybe", "target=/x,tmpfs-mode=8"] {
            assert!(mount(text).is_err(), "{text}");
        }
        assert!(mount("type=bind,source=/a,target=/x,volume-nocopy").is_err(), "this option is for volumes");
    }
}
