//! Translates the namespaces and the security options of a request.

use skep_runtime::container::{NamespaceMode, Namespaces, NetworkMode, SeccompProfile};
use skep_runtime::security::selinux;
use skep_runtime::{ContainerId, ContainerSpec};
use skep_wire::bodies::{ContainerBody, HostConfig};

use super::CreateContext;
use crate::error::HttpError;

/// Sets the options that isolate a container from the host.
pub(super) fn isolate(
    spec: &mut ContainerSpec,
    body: &ContainerBody,
    context: &CreateContext<'_>,
) -> Result<(), HttpError> {
    let host = &body.host_config;
    spec.namespaces = namespaces(body, context)?;
    spec.show_system_paths = shows_system_paths(host)?;
    for (index, option) in host.security_opt.iter().flatten().enumerate() {
        add_option(spec, option).map_err(|reason| {
            HttpError::invalid(format!("invalid --security-opt {}: {option:?}{reason}", index + 1))
        })?;
    }
    Ok(())
}

/// Applies a security option, for example `seccomp=unconfined`. Old clients write a colon instead
/// of the equals sign.
fn add_option(spec: &mut ContainerSpec, option: &str) -> Result<(), &'static str> {
    let (name, value) = option.split_once(['=', ':']).unwrap_or((option, ""));
    match (name, value) {
        ("no-new-privileges", "" | "true") => spec.no_new_privileges = true,
        ("no-new-privileges", "false") => spec.no_new_privileges = false,
        ("seccomp", "unconfined") => spec.seccomp = SeccompProfile::Unconfined,
        ("seccomp", "builtin") => spec.seccomp = SeccompProfile::Default,
        ("seccomp", profile) if !profile.is_empty() => {
            spec.seccomp = SeccompProfile::Custom(profile.to_owned());
        }
        ("systempaths", "unconfined") => spec.show_system_paths = true,
        ("apparmor", profile) if !profile.is_empty() => profile.clone_into(&mut spec.apparmor),
        ("label", option) if selinux::is_option(option) => spec.selinux.push(option.to_owned()),
        ("label", _) => return Err(": write disable, or user, role, type, filetype or level with a colon and a name"),
        _ => return Err(""),
    }
    Ok(())
}

/// Returns whether the request lifts Docker's restrictions on system paths, which are normally
/// hidden or read-only. `docker run --security-opt systempaths=unconfined` requests this by sending
/// empty lists in both `MaskedPaths` and `ReadonlyPaths`.
fn shows_system_paths(host: &HostConfig) -> Result<bool, HttpError> {
    match (host.masked_paths.as_deref(), host.readonly_paths.as_deref()) {
        (None, None) => Ok(false),
        (Some([]), Some([])) => Ok(true),
        _ => Err(HttpError::invalid(
            "MaskedPaths and ReadonlyPaths must both be missing or both be empty; Skep supports no other lists",
        )),
    }
}

fn namespaces(body: &ContainerBody, context: &CreateContext<'_>) -> Result<Namespaces, HttpError> {
    let host = &body.host_config;
    let shared = |mode: &str| mode.strip_prefix("container:").map(|name| (context.container_id)(name)).transpose();
    let pid = match (host.pid_mode.as_str(), shared(&host.pid_mode)?) {
        (_, Some(id)) => NamespaceMode::Container(id),
        ("" | "private", _) => NamespaceMode::Own,
        ("host", _) => NamespaceMode::Host,
        (mode, _) => return Err(HttpError::invalid(format!("invalid PID mode: {mode}"))),
    };
    let ipc = match (host.ipc_mode.as_str(), shared(&host.ipc_mode)?) {
        (_, Some(id)) => NamespaceMode::Container(id),
        ("" | "private" | "shareable", _) => NamespaceMode::Own,
        ("host", _) => NamespaceMode::Host,
        ("none", _) => {
            return Err(HttpError::invalid("this version of Skep does not support the IPC mode none; use private"));
        }
        (mode, _) => return Err(HttpError::invalid(format!("invalid IPC mode: {mode}"))),
    };
    let uts = match host.uts_mode.as_str() {
        "" | "private" => NamespaceMode::Own,
        "host" if body.hostname.is_empty() => NamespaceMode::Host,
        "host" => return Err(HttpError::invalid("conflicting options: hostname and the UTS mode")),
        mode => return Err(HttpError::invalid(format!("invalid UTS mode: {mode}"))),
    };
    let cgroup = match host.cgroupns_mode.as_str() {
        "" | "private" => NamespaceMode::Own,
        "host" => NamespaceMode::Host,
        mode => return Err(HttpError::invalid(format!("invalid cgroup namespace mode: {mode}"))),
    };
    let network = network(body, shared(&host.network_mode)?)?;
    Ok(Namespaces { network, pid, ipc, uts, cgroup })
}

/// Returns a container's network mode. As in Docker, an unknown network causes an error only when
/// the container starts. The create request must not fail with HTTP 404, because clients would then
/// assume that the image is missing.
fn network(body: &ContainerBody, shared: Option<ContainerId>) -> Result<NetworkMode, HttpError> {
    let host = &body.host_config;
    if let Some(id) = shared {
        let conflicts = [
            (!body.hostname.is_empty(), "hostname"),
            (!host.dns.is_empty(), "dns"),
            (host.extra_hosts.as_ref().is_some_and(|hosts| !hosts.is_empty()), "custom host-to-IP mapping"),
            (host.publish_all_ports || !host.port_bindings.is_empty(), "port publishing"),
            (!body.exposed_ports.is_empty(), "port exposing"),
        ];
        if let Some((_, option)) = conflicts.iter().find(|(is_set, _)| *is_set) {
            return Err(HttpError::invalid(format!(
                "conflicting options: {option} and the container type network mode"
            )));
        }
        return Ok(NetworkMode::Container(id));
    }
    Ok(match host.network_mode.as_str() {
        _ if body.network_disabled => NetworkMode::None,
        "host" => NetworkMode::Host,
        "none" => NetworkMode::None,
        _ => NetworkMode::Bridge,
    })
}

#[cfg(test)]
mod tests {
    use super::super::create::tests::with_context;
    use super::*;
    use crate::request::parse_json;

    fn translate(text: &str) -> Result<ContainerSpec, String> {
        let body: ContainerBody = parse_json(text.as_bytes()).unwrap();
        let mut spec = ContainerSpec::default();
        with_context(|context| isolate(&mut spec, &body, context)).map_err(|error| error.message)?;
        Ok(spec)
    }

    #[test]
    fn container_can_share_namespaces() {
        let text = r#"{"HostConfig":{"PidMode":"host","IpcMode":"container:web","UTSMode":"host","NetworkMode":"container:web"}}"#;
        let namespaces = translate(text).unwrap().namespaces;
        let web = ContainerId::new("web").unwrap();
        assert_eq!((namespaces.pid, namespaces.uts), (NamespaceMode::Host, NamespaceMode::Host));
        assert_eq!(namespaces.ipc, NamespaceMode::Container(web.clone()));
        assert_eq!(namespaces.network, NetworkMode::Container(web));
        let missing = translate(r#"{"HostConfig":{"PidMode":"container:none"}}"#).unwrap_err();
        assert_eq!(missing, "No such container: none");
        let conflict = translate(r#"{"Hostname":"a","HostConfig":{"NetworkMode":"container:web"}}"#).unwrap_err();
        assert_eq!(conflict, "conflicting options: hostname and the container type network mode");
    }

    #[test]
    fn security_options_are_translated() {
        let options = |options: &str| translate(&format!(r#"{{"HostConfig":{{"SecurityOpt":[{options}]}}}}"#));
        let isolation = options(r#""no-new-privileges","seccomp=unconfined","label:disable""#).unwrap();
        assert!(isolation.no_new_privileges && isolation.seccomp == SeccompProfile::Unconfined);
        assert_eq!(options(r#""apparmor=web""#).unwrap().apparmor, "web");
        assert_eq!(options(r#""label=type:web_t""#).unwrap().selinux, ["type:web_t"]);
        assert!(options(r#""label=kind:web_t""#).unwrap_err().ends_with("a colon and a name"));
        let custom = options(r#""seccomp={\"defaultAction\":\"SCMP_ACT_ALLOW\"}""#).unwrap().seccomp;
        assert_eq!(custom, SeccompProfile::Custom(r#"{"defaultAction":"SCMP_ACT_ALLOW"}"#.to_owned()));
        assert_eq!(options(r#""nope=1""#).unwrap_err(), "invalid --security-opt 1: \"nope=1\"");
        let system = translate(r#"{"HostConfig":{"MaskedPaths":[],"ReadonlyPaths":[]}}"#).unwrap();
        assert!(system.show_system_paths);
        assert!(translate(r#"{"HostConfig":{"MaskedPaths":["/x"]}}"#).is_err());
    }
}
