//! Converts the keys that describe the container of a task.

use std::net::IpAddr;

use skep_proto::model::ContainerSpec;
use skep_proto::model::template::pieces;
use skep_proto::pb;

use super::stack::Converter;
use crate::field::{Field, Fields};
use crate::remark::Result;

impl Converter<'_> {
    pub(super) fn container(&mut self, service: &Fields<'_>) -> Result<pb::ContainerSpec> {
        let defaults = pb::ContainerSpec::from(&ContainerSpec::default());
        let text = |key| service.get(key).text();
        let texts = |key| service.get(key).texts();
        let flag = |key| service.get(key).flag();
        // Mark these keys as read, so that they are not reported as unknown. The loader normally
        // removes the keys, but keeps them if it has reported a missing file.
        service.get("env_file");
        service.get("label_file");
        ["entrypoint", "command"].into_iter().try_for_each(|key| self.mention_operator(service.get(key)))?;
        Ok(pb::ContainerSpec {
            image: self.image(service)?,
            command: entrypoint(service.get("entrypoint"))?,
            args: service.get("command").words()?,
            env: environment(service.get("environment"))?.iter().map(|line| escape_braces(line)).collect(),
            labels: self
                .labels(service.get("labels"))?
                .into_iter()
                .chain(super::confine::userns_label(service)?)
                .collect(),
            dir: text("working_dir")?,
            user: text("user")?,
            groups: texts("group_add")?,
            hostname: text("hostname")?,
            domainname: text("domainname")?,
            read_only: flag("read_only")?,
            tty: flag("tty")?,
            open_stdin: flag("stdin_open")?,
            init: flag("init")?,
            stop_signal: text("stop_signal")?,
            stop_grace_ms: service.get("stop_grace_period").duration_ms()?.unwrap_or(defaults.stop_grace_ms),
            cap_add: capabilities(service.get("cap_add"))?,
            cap_drop: capabilities(service.get("cap_drop"))?,
            hosts: service.get("extra_hosts").items()?.into_iter().map(host).collect::<Result<_>>()?,
            dns: texts("dns")?,
            dns_search: texts("dns_search")?,
            dns_options: texts("dns_opt")?,
            mounts: self.mounts(service)?,
            secrets: self.files(service.get("secrets"))?,
            configs: self.files(service.get("configs"))?,
            health: health(service.get("healthcheck"))?,
            sysctls: service.get("sysctls").pairs()?,
            ulimits: service.get("ulimits").entries()?.into_iter().map(ulimit).collect::<Result<_>>()?,
            oom_score_adj: service.get("oom_score_adj").number()?.unwrap_or(0),
            shm_bytes: service.get("shm_size").bytes()?.unwrap_or(0),
            privileges: self.privileges(service)?,
            cgroup: super::resources::cgroup(service)?,
            log_driver: self.log_driver(service.get("logging"))?,
            post_start: hooks(service.get("post_start"))?,
            pre_stop: hooks(service.get("pre_stop"))?,
            ..defaults
        })
    }

    /// Adds a notice if a command contains an operator of the shell. `docker stack deploy` passes it
    /// to the program, too, but `docker compose` cuts the command there.
    fn mention_operator(&mut self, field: Field<'_>) -> Result<()> {
        let (text, words) = if field.is_text() { (field.text()?, field.words()?) } else { return Ok(()) };
        let is_used = |operator: &&str| {
            words.iter().any(|word| word == operator) && text.split_whitespace().any(|word| word == *operator)
        };
        if let Some(operator) = ["&&", "||", "|", "&", ";", ">", ">>", "<", "2>&1"].into_iter().find(is_used) {
            let message =
                format!("no shell reads {operator}, so it is an argument; write sh -c \"COMMAND\" to use a shell");
            self.remarks.notice(field.place, message);
        }
        Ok(())
    }

    fn log_driver(&mut self, field: Field<'_>) -> Result<Option<pb::LogDriver>> {
        let fields = field.fields()?;
        let options = fields.get("options");
        let driver = pb::LogDriver { name: fields.get("driver").text()?, options: options.pairs()? };
        fields.finish()?;
        let writes_files = ["", "json-file", "local"].contains(&driver.name.as_str());
        let has_buffer = driver.options.get("mode").is_some_and(|mode| mode == "non-blocking");
        for (key, value) in &driver.options {
            let reason = match (key.as_str(), value.as_str()) {
                _ if driver.name == "none" => "the driver none keeps no logs",
                ("max-buffer-size", _) if !has_buffer => "only the mode non-blocking has a buffer",
                ("compress", "true") if writes_files => "log files are not compressed",
                ("tag", _) if driver.name == "local" => {
                    "this driver has no tags; `skep service logs` names the task of each line"
                }
                _ => continue,
            };
            self.remarks.notice(options.place, format!("the log option {key} has no effect: {reason}"));
        }
        Ok(unless_default(driver))
    }

    /// Returns the image name. If the service has `build` but no `image`, returns the name that
    /// `docker compose build` gives to the image.
    fn image(&mut self, service: &Fields<'_>) -> Result<String> {
        let (image, build) = (service.get("image"), service.get("build"));
        if image.is_set() {
            if build.is_set() {
                self.result.named_builds.insert(self.service_name(service.own.key));
            }
            return image.text();
        }
        if !build.is_set() {
            // If a key looks like a misspelled "image", report that key. This helps the user more
            // than "has no image".
            let keys = service.own.entries()?;
            let similar =
                keys.iter().find(|(key, _)| *key != "image" && crate::text::similar(key, &["image"]).is_some());
            return Err(match similar {
                Some((_, field)) => field.error("is not a key of a service; write \"image\""),
                None => service.own.error("has no image; add \"image: NAME\""),
            });
        }
        let key = service.own.key;
        self.result.unnamed_images.insert(self.service_name(key), self.scoped(key).to_ascii_lowercase());
        Ok(format!("{}-{key}", self.project.name).to_ascii_lowercase())
    }
}

/// Returns the entrypoint. An empty value becomes `[""]`, which clears the entrypoint of the image.
fn entrypoint(field: Field<'_>) -> Result<Vec<String>> {
    let words = field.words()?;
    Ok(if words.is_empty() && !field.is_null() { vec![String::new()] } else { words })
}

/// Returns the variables in the same order as `docker stack deploy`. With another order, a change
/// between the two commands would replace the tasks.
fn environment(field: Field<'_>) -> Result<Vec<String>> {
    let mut variables: Vec<String> =
        field.pairs()?.into_iter().map(|(name, value)| format!("{name}={value}")).collect();
    variables.sort();
    Ok(variables)
}

/// Escapes each `{{` in a text that is not a valid swarm template, so that the program receives the
/// text unchanged, as with `docker compose`. Such braces are usually meant for the program's own
/// template engine. A valid swarm template is not escaped.
pub(super) fn escape_braces(text: &str) -> String {
    if pieces(text).is_ok() { text.to_owned() } else { text.replace("{{", "{{\"{{\"}}") }
}

fn capabilities(field: Field<'_>) -> Result<Vec<String>> {
    let names = field.texts()?.into_iter().map(|name| name.to_ascii_uppercase());
    Ok(names.map(|name| if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }).collect())
}

pub(super) fn host(field: Field<'_>) -> Result<String> {
    let form = "NAME=ADDRESS, as in db=10.0.0.5";
    let line = field.parsed(form, |text| {
        let (name, address) = text.split_once('=').or_else(|| text.split_once(':'))?;
        let address = address.trim().trim_matches(['[', ']']);
        (address == "host-gateway" || address.parse::<IpAddr>().is_ok()).then(|| format!("{address} {}", name.trim()))
    });
    line?.ok_or_else(|| field.expected(form))
}

fn health(field: Field<'_>) -> Result<Option<pb::HealthCheck>> {
    let fields = field.fields()?;
    let (command, is_disabled) = (fields.get("test"), fields.get("disable").flag()?);
    let test = if command.is_text() { vec!["CMD-SHELL".to_owned(), command.text()?] } else { command.texts()? };
    if test.first().is_some_and(|kind| !["NONE", "CMD", "CMD-SHELL"].contains(&kind.as_str())) {
        return Err(command.error("must begin with CMD, CMD-SHELL or NONE, as in [CMD, curl, -f, localhost]"));
    }
    let duration = |key| fields.get(key).duration_ms().map(Option::unwrap_or_default);
    let check = pb::HealthCheck {
        test,
        interval_ms: duration("interval")?,
        timeout_ms: duration("timeout")?,
        retries: fields.get("retries").number()?.unwrap_or(0),
        start_period_ms: duration("start_period")?,
        start_interval_ms: duration("start_interval")?,
    };
    fields.finish()?;
    let disabled = pb::HealthCheck { test: vec!["NONE".to_owned()], ..Default::default() };
    Ok(if is_disabled { Some(disabled) } else { unless_default(check) })
}

/// Returns `None` if the message has only default values. The managers store such a message as
/// `None`, too.
pub(super) fn unless_default<T: Default + PartialEq>(message: T) -> Option<T> {
    (message != T::default()).then_some(message)
}

pub(super) fn ulimit((name, field): (&str, Field<'_>)) -> Result<pb::Ulimit> {
    let (soft, hard) = if field.is_text() {
        (field.number()?, field.number()?)
    } else {
        let fields = field.fields()?;
        let limits = (fields.get("soft").number()?, fields.get("hard").number()?);
        fields.finish()?;
        limits
    };
    let (soft, hard) = soft.zip(hard).ok_or_else(|| field.error("needs one number, or both \"soft\" and \"hard\""))?;
    Ok(pb::Ulimit { name: name.to_owned(), soft, hard })
}

fn hooks(field: Field<'_>) -> Result<Vec<pb::Hook>> {
    let read = |item: Field<'_>| {
        let fields = item.fields()?;
        let hook = hook(&fields)?;
        fields.finish()?;
        if hook.command.is_empty() { Err(item.error("needs \"command\"")) } else { Ok(hook) }
    };
    field.items()?.into_iter().map(read).collect()
}

pub(super) fn hook(fields: &Fields<'_>) -> Result<pb::Hook> {
    Ok(pb::Hook {
        command: fields.get("command").words()?,
        user: fields.get("user").text()?,
        dir: fields.get("working_dir").text()?,
        env: environment(fields.get("environment"))?,
        privileged: fields.get("privileged").flag()?,
    })
}
