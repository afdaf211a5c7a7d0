//! The Compose keys that a swarm does not support.
//!
//! Such a key is accepted silently if it says nothing about how the service runs. It causes a notice if
//! the service works without it, but differently. Otherwise, the key causes an error.

use super::stack::Converter;
use crate::field::Fields;
use crate::remark::Result;

const RESOLVED: &str = "each node pulls the image that --resolve-image has chosen";

/// Keys that have no effect, each with an explanation for the user.
const WITHOUT_EFFECT: [(&str, &str); 8] = [
    ("umask", "tasks start with 0022; call umask in the command or the entrypoint"),
    ("annotations", "Skep's runtime reads no annotations; use \"labels\""),
    ("pull_refresh_after", RESOLVED),
    ("mac_address", "each task gets its own address"),
    ("external_links", "a service reaches all others on its networks by their own names"),
    ("cpu_count", "it is for Windows; use \"cpus\""),
    ("cpu_percent", "it is for Windows; use \"cpus\""),
    ("credential_spec", "it is for Windows"),
];

/// Keys that are refused, each with advice for the user.
const REFUSED: [(&str, &str); 8] = [
    ("provider", "run the provider yourself, and pass its address in \"environment\""),
    ("models", "run the model server as a service, and pass its address in \"environment\""),
    ("volume_driver", "set \"driver\" for the volume in the top-level \"volumes\""),
    ("cgroup_parent", "remove it, or start the daemon with --cgroup-parent"),
    ("cpu_rt_period", "remove it, and use \"cpus\" or \"cpu_shares\""),
    ("cpu_rt_runtime", "remove it, and use \"cpus\" or \"cpu_shares\""),
    ("storage_opt", "remove it, and keep large data in a volume"),
    ("net", "write \"network_mode\""),
];

impl Converter<'_> {
    pub(super) fn foreign_keys(&mut self, service: &Fields<'_>) -> Result<()> {
        if let Some((key, advice)) = REFUSED.iter().find(|(key, _)| service.get(key).is_set()) {
            return Err(service.get(key).error(format!("is not possible in a stack; {advice}")));
        }
        for (key, reason) in WITHOUT_EFFECT {
            self.no_effect(service.get(key), reason);
        }
        // These keys concern only the commands `docker compose watch` and `docker compose up`.
        service.get("develop");
        service.get("attach");
        // A deploy asks the registry by default.
        let policy = service.get("pull_policy");
        if !policy.text().is_ok_and(|text| text == "always") {
            self.no_effect(policy, RESOLVED);
        }
        let socket = service.get("use_api_socket");
        if socket.flag()? {
            return Err(socket.error("is not possible in a stack; use \"x-skep.api_socket\" to read the swarm, or mount the socket of the node in \"volumes\""));
        }
        // The following keys are accepted, because they describe the normal behavior of a swarm.
        // All ports of a task are open on its networks.
        service.get("expose").texts()?;
        service.get("isolation").choice(&[("default", ())])?;
        let runtime = service.get("runtime");
        if runtime.choice(&[("runc", false), ("crun", false), ("nvidia", true)])? == Some(true) {
            self.no_effect(runtime, "Skep has its own runtime, and gives a task the GPUs that \"gpus\" asks for");
        }
        Ok(())
    }
}
