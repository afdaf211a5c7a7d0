//! Stops, changes and removes containers.

use clap::Args;
use futures_util::{StreamExt, stream};
use skep_wire::bodies::{HostConfig, Updated, Waited};

use super::create::{ResourceFlags, restart_policy};
use crate::docker::error::sentence;
use crate::docker::{ApiRequest, DockerClient};
use crate::error::{all, usage};
use crate::output::{print, print_to_stderr};

/// Maximum number of containers that a command handles at the same time. The other containers wait.
const PARALLEL_MAX: usize = 50;

/// Names of the containers to which a command applies.
#[derive(Args, Clone, Debug)]
pub(crate) struct ContainerArguments {
    /// Names or ids of containers
    #[arg(required = true, value_name = "CONTAINER")]
    pub(super) containers: Vec<String>,
}

/// Flags of `stop` and `restart`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StopFlags {
    /// Signal to send to the container
    #[arg(short, long, value_name = "SIGNAL", default_value = "", hide_default_value = true)]
    signal: String,
    /// Seconds to wait before killing the container
    #[arg(short, long, visible_alias = "time", value_name = "SECONDS", allow_negative_numbers = true)]
    timeout: Option<i64>,
    #[command(flatten)]
    names: ContainerArguments,
}

/// Flags of `kill`.
#[derive(Args, Clone, Debug)]
pub(crate) struct KillFlags {
    /// Signal to send to the container
    #[arg(short, long, value_name = "SIGNAL", default_value = "", hide_default_value = true)]
    signal: String,
    #[command(flatten)]
    names: ContainerArguments,
}

/// Flags of `rm`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RemoveFlags {
    /// Force the removal of a running container (uses SIGKILL)
    #[arg(short, long)]
    force: bool,
    /// Remove anonymous volumes associated with the container
    #[arg(short, long)]
    volumes: bool,
    #[command(flatten)]
    names: ContainerArguments,
}

/// Flags of `rename`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RenameFlags {
    /// Name or id of the container
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// New name
    #[arg(value_name = "NEW_NAME")]
    name: String,
}

/// Flags of `update`.
#[derive(Args, Clone, Debug)]
pub(crate) struct UpdateFlags {
    #[command(flatten)]
    resources: ResourceFlags,
    /// Restart policy to apply when a container exits
    #[arg(long, value_name = "POLICY")]
    restart: Option<String>,
    #[command(flatten)]
    names: ContainerArguments,
}

/// Sends one request for each container. Prints the name of each container whose request succeeded.
///
/// # Errors
/// If a request fails. The errors of all containers are joined.
pub(super) async fn for_each(
    client: &DockerClient,
    names: &[String],
    request: impl Fn(&str) -> ApiRequest,
) -> anyhow::Result<()> {
    let calls = names.iter().map(|name| {
        let request = request(name);
        async move { (name, client.call(request).await) }
    });
    let (mut results, mut errors) = (stream::iter(calls).buffered(PARALLEL_MAX), Vec::new());
    while let Some((name, result)) = results.next().await {
        match result {
            Ok(()) => print(&format!("{name}\n"))?,
            Err(error) => errors.push(error),
        }
    }
    all(errors)
}

/// Stops or restarts containers. `path` is the path of the API call.
///
/// # Errors
/// Same as [`for_each`].
pub(super) async fn stop(client: &DockerClient, path: &str, flags: &StopFlags) -> anyhow::Result<()> {
    let timeout = flags.timeout.map(|seconds| seconds.to_string()).unwrap_or_default();
    let request =
        |name: &str| ApiRequest::post(path, name).with_non_empty("signal", &flags.signal).with_non_empty("t", &timeout);
    for_each(client, &flags.names.containers, request).await
}

/// Sends a signal to containers.
///
/// # Errors
/// Same as [`for_each`].
pub(super) async fn kill(client: &DockerClient, flags: &KillFlags) -> anyhow::Result<()> {
    let request = |name: &str| ApiRequest::post("/containers/{}/kill", name).with_non_empty("signal", &flags.signal);
    for_each(client, &flags.names.containers, request).await
}

/// Removes containers.
///
/// # Errors
/// Same as [`for_each`].
pub(super) async fn remove(client: &DockerClient, flags: &RemoveFlags) -> anyhow::Result<()> {
    let request = |name: &str| {
        let request = ApiRequest::new(hyper::Method::DELETE, "/containers/{}", name);
        request.with_flag("force", flags.force).with_flag("v", flags.volumes)
    };
    for_each(client, &flags.names.containers, request).await
}

/// Renames a container.
///
/// # Errors
/// If the name is invalid or in use.
pub(super) async fn rename(client: &DockerClient, flags: &RenameFlags) -> anyhow::Result<()> {
    client.call(ApiRequest::post("/containers/{}/rename", &flags.container).with("name", &flags.name)).await?;
    Ok(())
}

/// Waits until containers exit, and prints their exit codes in the order of the command line.
///
/// # Errors
/// If a container does not exist. The errors of all containers are joined.
pub(super) async fn wait(client: &DockerClient, names: &ContainerArguments) -> anyhow::Result<()> {
    let calls =
        names.containers.iter().map(|name| client.json::<Waited>(ApiRequest::post("/containers/{}/wait", name)));
    let (mut results, mut errors) = (stream::iter(calls).buffered(PARALLEL_MAX), Vec::new());
    while let Some(result) = results.next().await {
        match result {
            Ok(ended) => print(&format!("{}\n", ended.status_code))?,
            Err(error) => errors.push(error),
        }
    }
    all(errors)
}

impl UpdateFlags {
    fn body(&self) -> anyhow::Result<HostConfig> {
        let restart_policy = self.restart.as_deref().map(restart_policy).transpose()?.unwrap_or_default();
        let body = HostConfig { restart_policy, ..self.resources.resources() };
        if body == HostConfig::default() {
            return Err(usage("failed to update the containers: give at least one flag with a new value"));
        }
        Ok(body)
    }
}

/// Changes the limits or the restart policy of containers.
///
/// # Errors
/// If a limit is invalid. The errors of all containers are joined.
pub(super) async fn update(client: &DockerClient, flags: &UpdateFlags) -> anyhow::Result<()> {
    let (body, mut errors) = (flags.body()?, Vec::new());
    for name in &flags.names.containers {
        match client.json::<Updated>(ApiRequest::post("/containers/{}/update", name).json(&body)).await {
            Ok(updated) => {
                print(&format!("{name}\n"))?;
                for text in updated.warnings.iter().flatten() {
                    print_to_stderr(&format!("WARNING: {}", sentence(text)))?;
                }
            }
            Err(error) => errors.push(error),
        }
    }
    all(errors)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: UpdateFlags,
    }

    #[test]
    fn update_leaves_unspecified_limits_unchanged() {
        let body = |line: &[&str]| {
            let flags = TestCommand::try_parse_from([&["update"], line].concat()).unwrap().flags;
            flags.body().map(|body| serde_json::to_value(body).unwrap())
        };
        let sent = body(&["--memory", "80m", "--memory-swap", "160m", "c1"]).unwrap();
        assert_eq!((&sent["Memory"], &sent["MemorySwap"]), (&json!(83_886_080), &json!(167_772_160)));
        assert_eq!(sent["RestartPolicy"], json!({"Name": "", "MaximumRetryCount": 0}));
        assert_eq!((&sent["NanoCpus"], &sent["PidsLimit"]), (&json!(0), &json!(null)));
        assert!(body(&["c1"]).is_err());
    }
}
