//! Decides which kernel parameters a container can set.

use std::collections::BTreeMap;

use crate::container::OptionError;
use crate::shim::options::{SharedNamespace, SharedNamespaces};

/// Parameters of the IPC namespace. *Source:* ipc_namespaces(7), runc.
const IPC: [&str; 8] = [
    "kernel/msgmax",
    "kernel/msgmnb",
    "kernel/msgmni",
    "kernel/sem",
    "kernel/shm_rmid_forced",
    "kernel/shmall",
    "kernel/shmmax",
    "kernel/shmmni",
];

/// Returns the path (below `/proc/sys`) and the value of each kernel parameter. `namespaces` are
/// the namespaces of the container.
///
/// # Errors
/// [`OptionError::Sysctl`] if a parameter does not belong to one of the container's own namespaces.
/// Setting such a parameter would affect the whole machine.
pub fn parameters(
    wanted: &BTreeMap<String, String>,
    namespaces: &SharedNamespaces,
) -> Result<Vec<(String, String)>, OptionError> {
    let parameter = |(name, value): (&String, &String)| {
        let path = path(name).ok_or("it is not a valid name");
        match path.and_then(|path| refusal(&path, namespaces).map_or(Ok(path), Err)) {
            Ok(path) => Ok((path, value.clone())),
            Err(reason) => Err(OptionError::Sysctl { name: name.clone(), reason }),
        }
    };
    wanted.iter().map(parameter).collect()
}

/// Converts a sysctl name to a path: dots become slashes, and slashes become dots. So a sysctl name
/// must write the interface `eth0.5` as `eth0/5`. If the first separator in the name is a slash,
/// the name is already a path and stays unchanged. *Source:* sysctl(8).
fn path(name: &str) -> Option<String> {
    let exchanged = |c| match c {
        '.' => '/',
        '/' => '.',
        other => other,
    };
    let has_slashes = name.find(['.', '/']).is_some_and(|at| name[at..].starts_with('/'));
    let path: String = if has_slashes { name.to_owned() } else { name.chars().map(exchanged).collect() };
    // Reject `..`, because it would give access to the host's parameters.
    let is_valid = !path.contains('\0') && path.split('/').all(|part| !matches!(part, "" | "." | ".."));
    is_valid.then_some(path)
}

/// Returns the reason why the parameter cannot be set, or `None` if it can be set.
fn refusal(path: &str, namespaces: &SharedNamespaces) -> Option<&'static str> {
    if path.starts_with("net/") {
        let is_host = namespaces.network == SharedNamespace::Host;
        return is_host.then_some("the container uses the network of the machine, so this would change the machine");
    }
    if IPC.contains(&path) || path.starts_with("fs/mqueue/") {
        let is_host = namespaces.ipc == SharedNamespace::Host;
        return is_host
            .then_some("the container uses the IPC namespace of the machine, so this would change the machine");
    }
    match path {
        "kernel/domainname" if !namespaces.has_host_uts => None,
        "kernel/hostname" => Some("use the hostname of the container instead"),
        _ => Some("it belongs to no namespace of the container, so this would change the whole machine"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str, namespaces: &SharedNamespaces) -> Result<String, OptionError> {
        let wanted = BTreeMap::from([(name.to_owned(), "1".to_owned())]);
        parameters(&wanted, namespaces).map(|mut set| set.remove(0).0)
    }

    #[test]
    fn sysctl_name_is_converted_to_a_path() {
        let cases = [
            ("net.core.somaxconn", "net/core/somaxconn"),
            ("net/ipv4/conf/eth0.5/forwarding", "net/ipv4/conf/eth0.5/forwarding"),
            ("net.ipv4.conf.eth0/5.forwarding", "net/ipv4/conf/eth0.5/forwarding"),
            ("kernel.shm_rmid_forced", "kernel/shm_rmid_forced"),
            ("fs.mqueue.msg_max", "fs/mqueue/msg_max"),
            ("kernel.domainname", "kernel/domainname"),
        ];
        for (name, path) in cases {
            assert_eq!(set(name, &SharedNamespaces::default()).unwrap(), path);
        }
    }

    #[test]
    fn sysctls_that_affect_the_whole_machine_are_refused() {
        let names = [
            "kernel.core_pattern",
            "vm.swappiness",
            "kernel.hostname",
            "net.//.kernel.core_pattern",
            "net/../kernel/core_pattern",
            "net/./../kernel/panic",
            "/etc/passwd",
            "net",
            "net.",
            "",
            "netx.y",
        ];
        for name in names {
            assert!(set(name, &SharedNamespaces::default()).is_err(), "{name}");
        }
    }

    #[test]
    fn sysctls_for_a_host_namespace_are_refused() {
        let host = SharedNamespaces {
            network: SharedNamespace::Host,
            ipc: SharedNamespace::Host,
            has_host_uts: true,
            ..SharedNamespaces::default()
        };
        for name in ["net.core.somaxconn", "kernel.msgmax", "fs.mqueue.msg_max", "kernel.domainname"] {
            assert!(set(name, &host).is_err(), "{name}");
            assert!(set(name, &SharedNamespaces::default()).is_ok(), "{name}");
        }
    }
}
