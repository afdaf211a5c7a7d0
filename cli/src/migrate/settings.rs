//! Translates the keys of Docker's `daemon.json` to those of `daemon.yaml`. This file does no I/O.

use serde_json::{Map, Value};

use super::model::text;

/// Docker's key, Skep's key, and advice for the time in which both daemons run.
const EQUIVALENTS: [(&str, &str, &str); 21] = [
    ("log-driver", "log-driver", ""),
    ("log-opts", "log-opt", ""),
    ("log-format", "log-format", ""),
    ("registry-mirrors", "registry-mirror", ""),
    ("insecure-registries", "insecure-registry", ""),
    ("default-address-pools", "default-address-pool", ""),
    ("dns", "dns", ""),
    ("dns-search", "dns-search", ""),
    ("dns-opts", "dns-opt", ""),
    ("mtu", "mtu", ""),
    ("labels", "label", ""),
    ("group", "group", ""),
    ("node-generic-resources", "node-generic-resource", ""),
    ("cdi-spec-dirs", "cdi-spec-dir", ""),
    ("cgroup-parent", "cgroup-parent", "choose another name than Docker's"),
    ("bip", "bip", "choose another range while Docker runs"),
    ("metrics-addr", "metrics-addr", "choose another port while Docker runs"),
    ("tlsverify", "tlsverify", ""),
    ("tlscacert", "tlscacert", ""),
    ("tlscert", "tlscert", ""),
    ("tlskey", "tlskey", ""),
];

/// Keys whose values must not or cannot be copied, with advice.
const OTHERS: [(&str, &str); 8] = [
    ("data-root graph", "set data-dir to a new directory, with room for copies of the images and volumes"),
    ("exec-root", "set run-dir to a new directory, or keep the default"),
    (
        "hosts tls",
        "set docker-socket for a socket, or docker-host with tlsverify for TCP, on another port while Docker runs",
    ),
    ("debug log-level", "set the variable SKEP_LOG of the daemon"),
    ("proxies", "set the variables HTTPS_PROXY, HTTP_PROXY and NO_PROXY of the daemon"),
    ("live-restore", "not needed, because containers always outlive the daemon"),
    ("storage-driver containerd exec-opts experimental pidfile", "not needed"),
    ("runtimes default-runtime", "Skep has only its own runtime, and finds GPUs in CDI files"),
];

const LOG_DRIVERS: [&str; 5] = ["json-file", "local", "syslog", "journald", "none"];

/// Returns one line for each key. A value is written as JSON, which is valid YAML.
pub(super) fn translate(settings: &Map<String, Value>) -> impl Iterator<Item = String> {
    settings.iter().map(|(key, value)| match EQUIVALENTS.iter().find(|(docker, ..)| docker == key) {
        Some(("log-driver", ..)) if !LOG_DRIVERS.contains(&value.as_str().unwrap_or_default()) => {
            format!("{key}: Skep has no driver {value}; use json-file with a collector, syslog or journald")
        }
        Some((_, skep, "")) => format!("{key} -> {skep}: {}", as_flag_values(value)),
        Some((_, skep, advice)) => format!("{key} -> {skep}: {value}   # {advice}"),
        None => {
            let other = OTHERS.iter().find(|(keys, _)| keys.split(' ').any(|known| known == key));
            format!("{key}: {}", other.map_or("Skep has no such setting", |(_, advice)| advice))
        }
    })
}

/// Converts the options of a log driver, and address pools, to the texts that their flags take.
fn as_flag_values(value: &Value) -> Value {
    let pair =
        |(key, value): (&String, &Value)| format!("{key}={}", value.as_str().map_or(value.to_string(), str::to_owned));
    let item = |item: &Value| match item {
        Value::Object(_) => format!("base={},size={}", text(item, "/base"), item["size"]).into(),
        other => other.clone(),
    };
    match value {
        Value::Object(options) => options.iter().map(pair).collect(),
        Value::Array(items) => items.iter().map(item).collect(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command};
    use skep_daemon::options::DaemonOptions;

    use super::*;

    #[test]
    fn each_key_is_translated_or_explained() {
        let settings = r#"{"bip": "10.9.0.1/24", "default-address-pools": [{"base": "10.8.0.0/16", "size": 24}],
            "log-driver": "gelf", "log-opts": {"max-size": "1m"}, "proxies": {"http-proxy": "http://a:password@b"}, "userns-remap": "default"}"#;
        let expected = [
            r#"bip -> bip: "10.9.0.1/24"   # choose another range while Docker runs"#,
            r#"default-address-pools -> default-address-pool: ["base=10.8.0.0/16,size=24"]"#,
            r#"log-driver: Skep has no driver "gelf"; use json-file with a collector, syslog or journald"#,
            r#"log-opts -> log-opt: ["max-size=1m"]"#,
            "proxies: set the variables HTTPS_PROXY, HTTP_PROXY and NO_PROXY of the daemon",
            "userns-remap: Skep has no such setting",
        ];
        assert_eq!(translate(&serde_json::from_str(settings).unwrap()).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn each_equivalent_is_a_flag_of_the_daemon() {
        let daemon = DaemonOptions::augment_args(Command::new("daemon"));
        let is_flag = |key: &&str| daemon.get_arguments().any(|flag| flag.get_long() == Some(key));
        let unknown: Vec<&str> = EQUIVALENTS.iter().map(|(_, skep, _)| *skep).filter(|key| !is_flag(key)).collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }
}
