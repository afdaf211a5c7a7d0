//! Defines all commands and subcommands, and runs them. Also creates the async runtime of the
//! client.

use std::path::PathBuf;

use anyhow::Context;
use clap::{Parser, Subcommand};
use skep_proto::model::ObjectKind;
use tokio::runtime::Builder;

use super::backup::{self, BackupFlags, RestoreFlags};
use super::build::{self, BuildFlags, BuilderCommand};
use super::completion::{self, CompleteFlags, CompletionFlags};
use super::connect::{Daemon, HOST_DEFAULT, docker_client};
use super::container::{self, ContainerAction, ContainerCommand, ContainersFlags};
use super::context::{self, CommandScope, ContextCommand, HostChoice};
use super::dashboard::{self, DashboardFlags};
use super::deferred::Deferred;
use super::docker::DockerClient;
use super::error::usage;
use super::host_commands::{HostFlags, is_client_only, refusal};
use super::image::{
    self, HistoryFlags, ImageCommand, ImageRemoveFlags, ImagesFlags, ImportFlags, LoadFlags, PullFlags, PushFlags,
    SaveFlags, TagFlags,
};
use super::info;
use super::inspect::{self, InspectArguments};
use super::list::InspectFlags;
use super::login::{self, LoginFlags, LogoutFlags};
use super::machines::add::{self, NodeAddFlags};
use super::machines::{reboot, uninstall, until_interrupted};
use super::network::{self, DoctorFlags, NetworkCommand};
use super::node::{self, NodeCommand};
use super::object::{self, ObjectCommand};
use super::remote::dial_stdio::{self, DialFlags};
use super::service::{self, ServiceCommand};
use super::stack::{self, StackCommand};
use super::swarm::{self, SwarmCommand};
use super::system::{self, EventFlags, SystemCommand};
use super::version;
use super::volume::{self, VolumeCommand};
use crate::exit::Exit;

/// A cluster orchestrator in one binary, with the commands of Docker's swarm mode
#[derive(Debug, Parser)]
#[command(name = "skep", version, disable_help_subcommand = true)]
pub(crate) struct Arguments {
    /// Address of the daemon: unix://PATH, ssh://[USER@]HOST[:PORT][/SOCKET], or tcp://HOST:PORT with
    /// a token in SKEP_TOKEN (default: SKEP_HOST, the current context, or unix:///run/skep/skep.sock)
    #[arg(short = 'H', global = true, value_name = "unix://PATH")]
    socket: Option<String>,
    /// Same as -H, but allowed only before the command, because `service create` has its own
    /// `--host`
    #[arg(long, value_name = "unix://PATH")]
    host: Option<String>,
    /// Use the address and the token of this context (default: SKEP_CONTEXT, or the current context)
    #[arg(long = "context", global = true, value_name = "NAME")]
    context_name: Option<String>,
    /// Same as --context, but allowed only before the command
    #[arg(short, value_name = "NAME")]
    context: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node in the foreground
    Daemon(Deferred<HostFlags>),
    /// Start a swarm on this machine, with an example service
    Up(Deferred<HostFlags>),
    /// Remove everything that `up` created
    Down(Deferred<HostFlags>),
    /// Stop all containers of this machine, after its daemon has stopped
    Halt(Deferred<HostFlags>),
    /// Print a completion script for a shell
    Completion(CompletionFlags),
    /// Show the help of a command
    Help {
        /// The command, such as "service create"
        #[arg(value_name = "COMMAND")]
        words: Vec<String>,
    },
    /// Print the possible words at the cursor, for the completion script
    #[command(name = "__complete", hide = true)]
    Complete(CompleteFlags),
    /// Write a manual page for each command, for the packages
    #[command(name = "__manual", hide = true)]
    Manual {
        /// Existing folder for the pages
        dir: PathBuf,
    },
    /// Manage contexts: the addresses and tokens of several swarms
    #[command(subcommand)]
    Context(Deferred<ContextCommand>),
    /// Log out from a registry
    Logout(LogoutFlags),
    /// Show the versions of the client and the daemon
    Version(InspectFlags),
    /// Manage swarm nodes
    #[command(subcommand)]
    Node(Deferred<NodeGroup>),
    /// Manage networks
    #[command(subcommand)]
    Network(Deferred<NetworkGroup>),
    /// Manage this machine
    #[command(subcommand)]
    System(Deferred<SystemGroup>),
    /// Manage stacks: groups of services from Compose files
    #[command(subcommand)]
    Stack(Deferred<StackCommand>),
    /// Move stacks, images, volumes and secrets from Docker Swarm to Skep
    Migrate(Deferred<HostFlags>),
    #[command(flatten)]
    Docker(DockerCommand),
    #[command(flatten)]
    Client(ClientCommand),
}

/// The subcommands of `node`. `add` also works without a daemon.
#[derive(Debug, Subcommand)]
enum NodeGroup {
    /// Install Skep on machines through SSH, and add them to the swarm or found one
    Add(NodeAddFlags),
    /// Drain and reboot one machine after the other, through SSH
    Reboot(reboot::NodeRebootFlags),
    #[command(flatten)]
    Client(NodeCommand),
}

/// The subcommands of `network`. Only `doctor` needs the gRPC API.
#[derive(Debug, Subcommand)]
enum NetworkGroup {
    #[command(flatten)]
    Docker(NetworkCommand),
    /// Check the connections between the nodes
    Doctor(DoctorFlags),
}

/// The subcommands of `system`. `check` needs no daemon, and `dial-stdio` opens its own connection.
#[derive(Debug, Subcommand)]
enum SystemGroup {
    /// Check whether this machine can run a node
    Check(Deferred<HostFlags>),
    #[command(flatten)]
    Client(SystemCommand),
    /// Connect standard input and output to the daemon, for clients that use ssh://
    #[command(hide = true)]
    DialStdio(DialFlags),
}

/// Commands that use only the Docker API of the daemon.
#[derive(Debug, Subcommand)]
enum DockerCommand {
    #[command(flatten)]
    Action(ContainerAction),
    /// Build an image from a Dockerfile
    Build(Deferred<BuildFlags>),
    /// Manage builds
    #[command(subcommand)]
    Builder(Deferred<BuilderCommand>),
    /// List containers
    Ps(ContainersFlags),
    /// Manage containers
    #[command(subcommand)]
    Container(Deferred<ContainerCommand>),
    /// Manage volumes
    #[command(subcommand)]
    Volume(Deferred<VolumeCommand>),
    /// Get real time events from the server
    Events(EventFlags),
    /// Show the history of an image
    History(HistoryFlags),
    /// Search Docker Hub or another registry for images
    Search(image::SearchFlags),
    /// Upload an image to a registry
    Push(PushFlags),
    /// Save one or more images to a tar archive (streamed to STDOUT by default)
    Save(SaveFlags),
}

/// Commands that use the gRPC API of the daemon.
#[derive(Debug, Subcommand)]
enum ClientCommand {
    /// Manage services
    #[command(subcommand)]
    Service(Deferred<ServiceCommand>),
    /// Manage the swarm
    #[command(subcommand)]
    Swarm(Deferred<SwarmCommand>),
    /// Manage configs
    #[command(subcommand, mut_subcommands(object::help_for(ObjectKind::Config)))]
    Config(ObjectCommand),
    /// Manage the images that the cluster stores
    #[command(subcommand)]
    Registry(crate::registry::RegistryCommand),
    /// Manage secrets
    #[command(subcommand, mut_subcommands(object::help_for(ObjectKind::Secret)))]
    Secret(ObjectCommand),
    /// Show the routes from host names to services, and their requests
    #[command(subcommand)]
    Route(Deferred<crate::route::RouteCommand>),
    /// Manage tokens for remote access
    #[command(subcommand)]
    Token(Deferred<crate::token::TokenCommand>),
    /// Show who changed what, refusals and execs
    Audit(crate::audit::AuditFlags),
    /// Show what is wrong in the swarm, and why
    Problems(crate::problems::ProblemsFlags),
    /// Show releases, failed tasks, problems and bad minutes of the past, in order
    Timeline(crate::history::timeline::TimelineFlags),
    /// Reach a port of a service from this machine, without publishing it
    PortForward(container::PortForwardFlags),
    /// Show the swarm in a web browser
    Dashboard(DashboardFlags),
    /// Save the state of the swarm in an encrypted file
    Backup(BackupFlags),
    /// Manage the places that get scheduled backups of volumes and the swarm
    #[command(subcommand)]
    BackupTarget(Deferred<crate::backup_target::TargetCommand>),
    /// Restore a swarm from a backup target or a file, with this machine as its only manager
    Restore(RestoreFlags),
    /// Manage images
    #[command(subcommand)]
    Image(Deferred<ImageCommand>),
    /// Return low-level information on objects
    Inspect(InspectArguments),
    /// List images
    Images(ImagesFlags),
    /// Download an image from a registry
    Pull(PullFlags),
    /// Load an image from a tar archive or STDIN
    Load(LoadFlags),
    /// Import the contents from a tarball to create a filesystem image
    Import(ImportFlags),
    /// Remove one or more images
    Rmi(ImageRemoveFlags),
    /// Create a tag TARGET_IMAGE that refers to SOURCE_IMAGE
    Tag(TagFlags),
    /// Authenticate to a registry
    Login(LoginFlags),
    /// Display system-wide information
    Info(InspectFlags),
}

/// Runs a command.
///
/// # Errors
/// Returns the error of the command.
pub(crate) fn run(arguments: Arguments) -> anyhow::Result<Exit> {
    let choice =
        HostChoice { host: arguments.host.or(arguments.socket), context: arguments.context_name.or(arguments.context) };
    if let Command::Client(ClientCommand::Token(command)) = &arguments.command
        && let crate::token::TokenCommand::Login(flags) = &**command
    {
        return block_on(context::log_in(&choice, flags));
    }
    let host = choose_host(&arguments.command, &choice)?;
    match arguments.command {
        Command::Daemon(flags) => flags.run("daemon", &host),
        Command::Up(flags) => flags.run("up", &host),
        Command::Down(flags) => flags.run("down", &host),
        Command::Halt(flags) => flags.run("halt", &host),
        Command::Completion(flags) => completion::run(&flags),
        Command::Manual { dir } => crate::manual::run(&dir),
        Command::Help { words } => Ok(crate::show_help(&words)),
        Command::Complete(flags) => block_on(completion::complete(&flags)),
        Command::Context(command) => block_on(context::run(&choice, command.into_inner())),
        Command::Logout(flags) => login::logout(&flags),
        Command::Version(flags) => block_on(version::run(&host, &flags)),
        Command::Node(group) => match group.into_inner() {
            NodeGroup::Add(flags) => block_on(until_interrupted(add::run(&host, &flags))),
            NodeGroup::Reboot(flags) => block_on(async { reboot::run(&host, &flags).await.map(|()| Exit::Done) }),
            NodeGroup::Client(NodeCommand::Rm(flags)) if flags.uninstall => {
                block_on(until_interrupted(uninstall::run(&host, &flags)))
            }
            NodeGroup::Client(command) => block_on(async { node::run(&Daemon::connect(&host).await?, command).await }),
        },
        Command::Network(group) => match group.into_inner() {
            NetworkGroup::Docker(command) => block_on(network::run(&docker_client(&host)?, command)),
            NetworkGroup::Doctor(flags) => block_on(network::doctor(&host, &flags)),
        },
        Command::System(group) => match group.into_inner() {
            SystemGroup::Check(flags) => flags.run("system check", &host),
            SystemGroup::Client(command) => {
                block_on(async { system::run(&Daemon::connect(&host).await?, command).await })
            }
            SystemGroup::DialStdio(_) if is_client_only() => Err(refusal("system dial-stdio")),
            SystemGroup::DialStdio(flags) => block_on(dial_stdio::run(&host, &flags)),
        },
        Command::Stack(command) => block_on(stack::run(&host, command.into_inner())),
        Command::Migrate(flags) => flags.run("migrate", &host),
        Command::Docker(command) => block_on(call_docker(&docker_client(&host)?, &host, command)),
        Command::Client(command) => block_on(call(&host, command)),
    }
}

/// Returns the address of the daemon, and activates the token if the command calls this daemon.
fn choose_host(command: &Command, choice: &HostChoice) -> anyhow::Result<String> {
    let without_context = || Ok(choice.address().unwrap_or_else(|| HOST_DEFAULT.to_owned()));
    let why = match command {
        Command::Daemon(_) | Command::Context(_) | Command::Help { .. } | Command::Logout(_) => {
            return without_context();
        }
        Command::Completion(_) | Command::Complete(_) | Command::Manual { .. } => return without_context(),
        Command::System(group) if matches!(**group, SystemGroup::DialStdio(_)) => return without_context(),
        Command::Stack(command) if matches!(**command, StackCommand::Config(_)) => return without_context(),
        Command::Up(_) | Command::Down(_) => "up and down change only this machine; run them on the node",
        // The shutdown of the machine must not depend on the current context of root.
        Command::Halt(_) if choice.address().is_none() && choice.context.is_none() => return without_context(),
        Command::Halt(_) => "halt changes only this machine; run it on the node",
        Command::System(group) if matches!(**group, SystemGroup::Check(_)) => {
            "system check examines only this machine; run it on the node"
        }
        _ => return choice.activate(scope(command)),
    };
    let (host, _) = choice.resolve()?;
    match host.split_once("://") {
        Some(("ssh" | "ssh+sudo", _)) => Err(usage(format!("failed to use an ssh:// host: {why}"))),
        Some(("tcp" | "https", _)) => Err(usage(format!("failed to use a tcp:// host: {why}, with --context default"))),
        _ => Ok(host),
    }
}

/// Returns whether a command concerns the swarm, or what only one machine has.
fn scope(command: &Command) -> CommandScope {
    use ContainerAction::{Attach, Cp, Exec, Logs};
    // These can name a task. They find no other container on another manager.
    let is_local = |action: &ContainerAction| !matches!(action, Attach(_) | Cp(_) | Exec(_) | Logs(_));
    let is_for_machine = match command {
        Command::Docker(DockerCommand::Action(action)) => is_local(action),
        Command::Docker(DockerCommand::Container(command)) => match &**command {
            ContainerCommand::Action(action) => is_local(action),
            _ => true,
        },
        Command::Docker(DockerCommand::Volume(command)) => command.is_for_one_machine(),
        Command::Client(ClientCommand::Swarm(command)) => matches!(
            **command,
            SwarmCommand::Init(_) | SwarmCommand::Join(_) | SwarmCommand::Leave(_) | SwarmCommand::Unlock
        ),
        Command::Docker(DockerCommand::Builder(command)) if matches!(**command, BuilderCommand::Build(_)) => false,
        Command::Client(ClientCommand::Image(command)) if matches!(**command, ImageCommand::Build(_)) => false,
        Command::Docker(
            DockerCommand::Builder(_) | DockerCommand::History(_) | DockerCommand::Push(_) | DockerCommand::Save(_),
        )
        | Command::Client(
            ClientCommand::Image(_)
            | ClientCommand::Images(_)
            | ClientCommand::Import(_)
            | ClientCommand::Load(_)
            | ClientCommand::Pull(_)
            | ClientCommand::Rmi(_)
            | ClientCommand::Tag(_),
        ) => return CommandScope::Images,
        Command::Network(group) => match &**group {
            NetworkGroup::Docker(NetworkCommand::Create(flags)) => !flags.is_overlay(),
            NetworkGroup::Docker(command) => {
                matches!(command, NetworkCommand::Connect(_) | NetworkCommand::Disconnect(_) | NetworkCommand::Prune(_))
            }
            NetworkGroup::Doctor(flags) => flags.is_for_one_machine(),
        },
        Command::System(group) => {
            matches!(**group, SystemGroup::Client(SystemCommand::Df(_) | SystemCommand::Prune(_)))
        }
        Command::Docker(DockerCommand::Ps(_)) | Command::Client(ClientCommand::Restore(_)) | Command::Migrate(_) => {
            true
        }
        _ => false,
    };
    if is_for_machine { CommandScope::Machine } else { CommandScope::Swarm }
}

/// Runs a command on one thread. One thread is enough for a call to the daemon, and starts faster
/// than several threads.
///
/// # Errors
/// Returns the error of the command.
pub fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build().context("start the client's runtime")?;
    let done = runtime.block_on(work);
    // A thread may still wait for standard input. The command is finished and must exit, so do not
    // wait for this thread.
    runtime.shutdown_background();
    done.map_err(context::explain)
}

async fn call_docker(client: &DockerClient, host: &str, command: DockerCommand) -> anyhow::Result<Exit> {
    match command {
        DockerCommand::Action(action) => return container::act(client, action).await,
        DockerCommand::Build(flags) => build::run(client, &flags).await?,
        DockerCommand::Builder(command) => build::manage(client, command.into_inner()).await?,
        DockerCommand::Ps(flags) => container::list(client, &flags).await?,
        DockerCommand::Container(command) => return container::run(client, command.into_inner()).await,
        DockerCommand::Volume(command) => volume::run(client, host, command.into_inner()).await?,
        DockerCommand::Events(flags) => system::events(client, &flags).await?,
        DockerCommand::History(flags) => image::history(client, &flags).await?,
        DockerCommand::Search(flags) => image::search(client, &flags).await?,
        DockerCommand::Push(flags) => image::push(client, &flags).await?,
        DockerCommand::Save(flags) => image::save(client, &flags).await?,
    }
    Ok(Exit::Done)
}

async fn call(host: &str, command: ClientCommand) -> anyhow::Result<Exit> {
    let daemon = &Daemon::connect(host).await?;
    match command {
        ClientCommand::Service(command) => return service::run(daemon, command.into_inner()).await,
        ClientCommand::Swarm(command) => swarm::run(daemon, command.into_inner()).await?,
        ClientCommand::Registry(command) => crate::registry::run(daemon, command).await?,
        ClientCommand::Config(command) => return object::run(daemon, ObjectKind::Config, command).await,
        ClientCommand::Secret(command) => return object::run(daemon, ObjectKind::Secret, command).await,
        ClientCommand::Route(command) => crate::route::run(daemon, command.into_inner()).await?,
        ClientCommand::Token(command) => crate::token::run(daemon, command.into_inner()).await?,
        ClientCommand::Audit(flags) => crate::audit::run(daemon, &flags).await?,
        ClientCommand::Problems(flags) => return crate::problems::run(daemon, &flags).await,
        ClientCommand::Timeline(flags) => crate::history::timeline::run(daemon, flags).await?,
        ClientCommand::PortForward(flags) => container::port_forward(daemon, &flags).await?,
        ClientCommand::Dashboard(flags) => dashboard::run(daemon, &flags).await?,
        ClientCommand::Backup(flags) => backup::take(daemon, &flags).await?,
        ClientCommand::BackupTarget(command) => crate::backup_target::run(daemon, command.into_inner()).await?,
        ClientCommand::Restore(flags) => backup::restore(daemon, &flags).await.inspect(|_| context::forget_swarm())?,
        ClientCommand::Image(command) => image::run(daemon, command.into_inner()).await?,
        ClientCommand::Inspect(flags) => inspect::run(&daemon.for_reading(), &flags).await?,
        ClientCommand::Images(flags) => image::list(daemon, &flags).await?,
        ClientCommand::Pull(flags) => image::pull(daemon, &flags).await?,
        ClientCommand::Load(flags) => image::load(daemon, &flags).await?,
        ClientCommand::Import(flags) => image::import(daemon, &flags).await?,
        ClientCommand::Rmi(flags) => image::remove(daemon, &flags).await?,
        ClientCommand::Tag(flags) => image::tag(daemon, flags).await?,
        ClientCommand::Login(flags) => login::login(daemon, &flags).await?,
        ClientCommand::Info(flags) => info::run(daemon, &flags).await?,
    }
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn all_command_definitions_are_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn host_option_works_before_and_after_the_command() {
        for line in [
            ["skep", "-H", "/a.sock", "info"],
            ["skep", "--host", "/a.sock", "info"],
            ["skep", "info", "-H", "/a.sock"],
        ] {
            let read = Arguments::try_parse_from(line).unwrap();
            assert_eq!(read.host.or(read.socket).unwrap(), "/a.sock", "{line:?}");
        }
    }

    #[test]
    fn docker_command_names_and_aliases_are_accepted() {
        let lines = [
            "service list",
            "service remove web",
            "service ps web",
            "node ls -q",
            "node ps",
            "swarm join-token worker",
            "image list",
            "images busybox",
            "rmi -f x",
            "container ls -a",
            "ps --no-trunc",
            "logs -f -n 10 x",
            "run --rm -it -h box -e A=1 -v /srv:/x:ro -p 8080:80 busybox sh -c ls -d",
            "container run -d busybox",
            "create --name c2 --pull never busybox sleep 1000",
            "exec -it -w /tmp c1 sh -c ls",
            "stop -t 1 a b",
            "rm -fv a b",
            "top c1 -ef",
            "cp -a c1:/x -",
            "container prune -f --filter until=24h",
            "network connect --alias a,b --gw-priority -1 n1 c1",
            "network ls -q --no-trunc -f driver=bridge",
            "volume create v1",
            "volume ls -q -f label=a",
            "volume prune -af",
            "system df -v",
            "system prune -af --volumes",
            "events --since 10m --until 0s",
            "image save -o x.tar a b",
            "push -q reg.io/a:1",
            "history --no-trunc busybox",
            "service logs --tail 3 web",
            "import - x:1 -c CMD",
            "load -i x.tar",
            "pull -q --platform linux/arm64 busybox:1",
            "login -u me --password-stdin localhost:5000",
            "logout",
            "inspect --type node self",
            "service create --host db:10.0.0.1 x",
            "service scale a=1 b=2",
            "service update --force web",
            "stack up -c a.yml,b.yml -c - --prune --detach=false --with-registry-auth --resolve-image changed s",
            "stack down a b",
            "config create -l a=b --template-driver golang site.conf -",
            "secret create db-password",
            "config list -f name=site",
            "secret remove a b",
            "config inspect --pretty site.conf",
        ];
        for line in lines {
            let words = ["skep"].into_iter().chain(line.split_whitespace());
            assert!(Arguments::try_parse_from(words).is_ok(), "{line}");
        }
    }
}
