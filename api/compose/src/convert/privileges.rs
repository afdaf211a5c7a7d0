//! Converts the keys that control how a container is isolated from its node.

use skep_proto::model::container::CONTAINER_PREFIX;
use skep_proto::pb;

use super::container::unless_default;
use super::stack::Converter;
use crate::field::{Field, Fields};
use crate::remark::Result;

impl Converter<'_> {
    pub(super) fn privileges(&mut self, service: &Fields<'_>) -> Result<Option<pb::Privileges>> {
        let (host_pid, pid_container) = shared_namespace(service.get("pid"))?;
        let (host_ipc, ipc_container) = shared_namespace(service.get("ipc"))?;
        if host_ipc || !ipc_container.is_empty() {
            self.no_effect(service.get("shm_size"), "the tasks use the shared memory that \"ipc\" names");
        }
        let mut privileges = pb::Privileges {
            privileged: service.get("privileged").flag()?,
            devices: service.get("devices").items()?.into_iter().map(device).collect::<Result<_>>()?,
            device_rules: service.get("device_cgroup_rules").texts()?,
            host_pid,
            host_ipc,
            pid_container,
            ipc_container,
            host_uts: uses_host_namespace(service.get("uts"))?,
            host_cgroup: uses_host_namespace(service.get("cgroup"))?,
            ..Default::default()
        };
        for option in service.get("security_opt").items()? {
            self.security_option(option, &mut privileges)?;
        }
        Ok(unless_default(privileges))
    }

    fn security_option(&mut self, field: Field<'_>, privileges: &mut pb::Privileges) -> Result<()> {
        let text = field.text()?;
        match text.split_once(['=', ':']).unwrap_or((&text, "true")) {
            ("no-new-privileges", value @ ("true" | "false")) => privileges.no_new_privileges = value == "true",
            ("seccomp", "builtin") => {}
            ("apparmor", profile) => profile.clone_into(&mut privileges.apparmor),
            ("seccomp", "unconfined") => "unconfined".clone_into(&mut privileges.seccomp),
            ("seccomp", path) => {
                let folder = if path.starts_with('/') { "" } else { &self.project.folder };
                let profile = self.file(&format!("{folder}/{}", path.trim_start_matches('/')), field);
                privileges.seccomp = String::from_utf8_lossy(&profile.unwrap_or_default()).into_owned();
            }
            ("label", "disable") => privileges.selinux_disabled = true,
            ("label", option) => privileges.selinux_options.push(option.to_owned()),
            _ => return Err(field.expected("no-new-privileges, seccomp=PROFILE, apparmor=PROFILE or label=…")),
        }
        Ok(())
    }
}

/// Reads `pid` or `ipc`, and returns two values: whether the tasks share the host's namespace, and
/// the name of the container whose namespace they share (empty if none).
fn shared_namespace(field: Field<'_>) -> Result<(bool, String)> {
    let text = field.text()?;
    match text.strip_prefix(CONTAINER_PREFIX) {
        Some("") => Err(field.error("needs the name of a container after \"container:\"")),
        Some(name) => Ok((false, name.to_owned())),
        None if text.starts_with("service:") => Err(field.error(
            "cannot name another service, because its tasks can be on other nodes; write host or container:NAME",
        )),
        None => Ok((uses_host_namespace(field)?, String::new())),
    }
}

fn uses_host_namespace(field: Field<'_>) -> Result<bool> {
    Ok(field.choice(&[("host", true), ("private", false), ("shareable", false)])?.unwrap_or(false))
}

fn device(field: Field<'_>) -> Result<pb::Device> {
    let fields = field.fields()?;
    let (source, path, access) =
        (fields.get("source"), fields.get("target").text()?, fields.get("permissions").text()?);
    fields.finish()?;
    let host_path = source.required_text()?;
    if !host_path.starts_with('/') {
        return Err(
            field.error(format!("needs a path such as /dev/dri, not {host_path:?}; for a GPU, write \"gpus: all\""))
        );
    }
    Ok(pb::Device { host_path, path, access })
}
