//! Creates the lines of `service inspect --pretty` for the options of a container. This file does
//! no I/O.

use serde_json::Value;

use super::pretty::{items, span, word};

/// The fields of a mount, a secret or a config, each with its label.
const MOUNT: [(&str, &str); 4] =
    [("/Target", "Target"), ("/Source", " Source"), ("/ReadOnly", " ReadOnly"), ("/Type", " Type")];
const FILE: [(&str, &str); 5] = [
    ("/File/Name", "Target"),
    ("/SecretName", " Source"),
    ("/ConfigName", " Source"),
    ("/ContentVersion", " Version"),
    ("/OnChange", " On change"),
];

/// Adds the lines for the options that are set. `task` is the JSON of `TaskTemplate`.
pub(super) fn options(lines: &mut Vec<String>, task: &Value) {
    let spec = &task["ContainerSpec"];
    for field in ["Init", "TTY", "ReadOnly", "Groups"] {
        fields(lines, spec, &[(&format!("/{field}"), field)]);
    }
    for (heading, part) in [("SysCtls", "Sysctls"), ("Privileges", "Privileges"), ("Cgroup", "Cgroup")] {
        let set = spec[part].as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
        // A seccomp profile can have thousands of lines, so only its mode is shown.
        section(
            lines,
            heading,
            set.map(|(key, value)| format!(" {key}: {}", text(value.get("Mode").unwrap_or(value)))),
        );
    }
    let limit = |limit: &Value| format!(" {}: {}:{}", word(&limit["Name"]), limit["Soft"], limit["Hard"]);
    section(lines, "Ulimits", items(&spec["Ulimits"]).map(limit));
    for (heading, labels) in [("Mounts", &MOUNT[..]), ("Configs", &FILE), ("Secrets", &FILE)] {
        let mut shown = Vec::new();
        items(&spec[heading]).for_each(|item| fields(&mut shown, item, labels));
        section(lines, heading, shown.into_iter());
    }
    for (heading, part) in [("Pre Start", "PreStart"), ("Post Start", "PostStart"), ("Pre Stop", "PreStop")] {
        section(lines, heading, items(&spec[part]).map(|hook| format!(" {}", text(&hook["Command"]))));
    }
    let mut driver = Vec::new();
    fields(&mut driver, &task["LogDriver"], &[("/Name", "Name"), ("/Options", "LogOpts")]);
    section(lines, "Log Driver", driver.into_iter());
    health(lines, &spec["Healthcheck"]);
}

fn health(lines: &mut Vec<String>, check: &Value) {
    let mut shown = Vec::new();
    fields(&mut shown, check, &[("/Test", "Test"), ("/Retries", "Retries")]);
    let times = ["Interval", "Timeout", "StartPeriod", "StartInterval"].into_iter();
    shown.extend(times.filter(|time| !check[time].is_null()).map(|time| format!(" {time}:\t{}", span(&check[time]))));
    section(lines, "Healthcheck", shown.into_iter());
}

/// Adds one line for each field that is set. Each field is given as a JSON pointer and a label.
fn fields(lines: &mut Vec<String>, part: &Value, fields: &[(&str, &str)]) {
    for (pointer, label) in fields {
        let value = part.pointer(pointer).filter(|value| !value.is_null());
        lines.extend(value.map(|value| format!(" {label}:\t{}", text(value))));
    }
}

/// Adds a heading with its lines, unless there are no lines.
fn section(lines: &mut Vec<String>, heading: &str, content: impl Iterator<Item = String>) {
    let mut content = content.peekable();
    lines.extend(content.peek().map(|_| format!("{heading}:")));
    lines.extend(content);
}

fn text(value: &Value) -> String {
    value.as_array().map_or_else(|| word(value), |items| items.iter().map(word).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unset_container_options_are_not_shown() {
        let spec = json!({
            "Init": true,
            "Privileges": {"Privileged": null, "Seccomp": {"Mode": "custom", "Profile": "e30="}},
            "Secrets": [{"File": {"Name": "db"}, "SecretName": "key", "ContentVersion": null}],
            "Healthcheck": {"Test": ["CMD", "true"], "Interval": 5_000_000_000_u64},
        });
        let mut lines = Vec::new();
        options(&mut lines, &json!({"ContainerSpec": spec}));
        let wanted = " Init:\ttrue\nPrivileges:\n Seccomp: custom\nSecrets:\n Target:\tdb\n  Source:\tkey\nHealthcheck:\n \
                      Test:\tCMD true\n Interval:\t5s";
        assert_eq!(lines.join("\n"), wanted);
    }
}
