//! Parses the values of `--secret` and `--config`.

use skep_proto::model::{FileReference, OnChange};

use crate::error::usage;

/// Parses `NAME[@VERSION]`, or options such as `source=NAME,target=PATH,uid=0,gid=0,mode=0400`.
///
/// # Errors
/// If an option is unknown or has an invalid value.
pub(crate) fn file_reference(text: &str) -> anyhow::Result<FileReference> {
    let refusal = |problem: &str| usage(format!("failed to use {text:?} as a secret or config: {problem}"));
    let mut file = FileReference::named("");
    for (position, field) in text.split(',').enumerate() {
        let (key, value) = field.split_once('=').unwrap_or((if position == 0 { "source" } else { field }, field));
        set(&mut file, key.trim(), value).map_err(|problem| refusal(&problem))?;
    }
    if file.name.is_empty() {
        return Err(refusal("source= is missing"));
    }
    if file.version.is_some() && file.on_change != OnChange::Nothing {
        return Err(refusal("a fixed version never changes; omit the version or on-change"));
    }
    if file.target.is_empty() {
        file.target.clone_from(&file.name);
    }
    Ok(file)
}

fn set(file: &mut FileReference, key: &str, value: &str) -> Result<(), String> {
    let owner = || value.parse().map_err(|_| format!("{key} must be a number, not {value:?}"));
    match key {
        "source" | "src" => {
            let (name, version) = value.split_once('@').map_or((value, None), |(name, version)| (name, Some(version)));
            let number = |text: &str| text.parse().ok().filter(|number| *number > 0).ok_or("versions count from 1");
            (file.name, file.version) = (name.to_owned(), version.map(number).transpose()?);
        }
        "target" => value.clone_into(&mut file.target),
        "uid" => file.uid = owner()?,
        "gid" => file.gid = owner()?,
        "mode" => {
            let mode = u32::from_str_radix(value.trim_start_matches("0o"), 8);
            file.mode = mode.map_err(|_| format!("{value:?} is not an octal mode such as 0400"))?;
        }
        "on-change" => {
            file.on_change = match (value, value.strip_prefix("signal:")) {
                ("nothing", _) => OnChange::Nothing,
                ("roll", _) => OnChange::Roll,
                ("signal", _) => OnChange::Signal("SIGHUP".to_owned()),
                (_, Some(name)) if !name.is_empty() => OnChange::Signal(name.to_owned()),
                _ => return Err("on-change must be nothing, roll, signal or signal:NAME".to_owned()),
            };
        }
        _ => return Err(format!("the option {key:?} is unknown; use source, target, uid, gid, mode or on-change")),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_flag_accepts_a_name_or_a_list_of_options() {
        let named = || FileReference::named("key");
        let long = FileReference { target: "/k".into(), uid: 1, gid: 2, mode: 0o400, ..named() };
        let cases = [
            ("key", named()),
            ("key@3", FileReference { version: Some(3), ..named() }),
            ("source=key,target=/k,uid=1,gid=2,mode=0400", long),
            ("key,on-change=signal:USR1", FileReference { on_change: OnChange::Signal("USR1".into()), ..named() }),
        ];
        for (text, file) in cases {
            assert_eq!(file_reference(text).unwrap(), file, "{text}");
        }
        for bad in ["", "target=/k", "key@0", "key,uid=root", "key,mode=9", "key,colour=red", "key@1,on-change=roll"] {
            assert!(file_reference(bad).is_err(), "{bad}");
        }
    }
}
