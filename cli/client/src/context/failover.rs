//! Gives a command its connections to one manager of its context, and stores what that manager knows.

use std::sync::Arc;

use hyper::StatusCode;
use parking_lot::Mutex;
use skep_proto::pb;
use skep_proto::reason::Reason;
use tokio::net::UnixStream;
use tonic::{Code, Status};

use super::choice::token;
use super::identity;
use super::managers::KnownSwarm;
use super::probe::{ManagerRace, ProbedDaemon, Standing, ask, open, probe};
use super::store::{ContextFile, StoredContext};
use crate::connect::Daemon;
use crate::error::{CommandError, all, exit, message};
use crate::host::DaemonHost;
use crate::json::id_text;
use crate::output::print_to_stderr;
use crate::remote::dial_stdio::DaemonApi;
use crate::remote::ssh::Prompts;

/// A context remembers this many builds on another manager. An older image needs its id.
const BUILT_MAX: usize = 64;

/// The managers of this command.
static ACTIVE: Mutex<Option<Arc<ManagerChoice>>> = Mutex::new(None);

/// What a command concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandScope {
    /// The containers, the volumes or the membership of the context's own machine.
    Machine,
    /// The swarm, so that any manager can answer.
    Swarm,
    /// The images of the context's own machine. Unlike its other objects, they are open to a token.
    Images,
    /// The swarm, for the completion of a shell. It prints no warning and stores nothing.
    Completion,
}

/// The managers of a context, or of a list of `tcp://` addresses.
#[derive(Debug)]
pub(crate) struct ManagerChoice {
    /// The name of the context.
    name: Option<String>,
    /// The address as it is stored.
    address: String,
    /// The machines of this address. The first is the context's own one.
    given: Vec<DaemonHost>,
    scope: CommandScope,
    known: Mutex<KnownSwarm>,
    in_use: Mutex<Option<DaemonHost>>,
    /// Why the other managers were of no use. It is set only while the manager in use does not work either.
    faults: Mutex<Option<Vec<String>>>,
    /// An unused connection to the manager in use. The lock is held during a choice.
    fresh: tokio::sync::Mutex<Option<UnixStream>>,
}

impl ManagerChoice {
    /// Makes these the managers of the command, if the address leaves a choice.
    pub(super) fn activate(name: Option<String>, stored: &StoredContext, scope: CommandScope) {
        // The first connection reports a wrong address.
        let Ok(host) = DaemonHost::parse(&stored.host) else { return };
        let given = host.machines();
        let scope = match scope {
            // A token has no rights on a single machine, and a list names its machines as equals.
            CommandScope::Machine if token().is_some() => CommandScope::Swarm,
            CommandScope::Images if given.len() > 1 => CommandScope::Swarm,
            CommandScope::Images => CommandScope::Machine,
            scope => scope,
        };
        let has_choice = !matches!(host, DaemonHost::Local(_)) && (name.is_some() || given.len() > 1);
        let (address, known) = (stored.host.clone(), Mutex::new(stored.swarm.clone()));
        let (in_use, faults, fresh) = Default::default();
        *ACTIVE.lock() =
            has_choice.then(|| Arc::new(Self { name, address, given, scope, known, in_use, faults, fresh }));
    }

    /// Returns the managers of the command, if `address` is the address of its context.
    pub(crate) fn of(address: &str) -> Option<Arc<Self>> {
        active().filter(|choice| choice.address == address)
    }

    /// Returns the manager that was chosen last.
    pub(crate) fn in_use(&self) -> Option<DaemonHost> {
        self.in_use.lock().clone()
    }

    /// Returns whether the manager in use can be another machine than the user means.
    pub(crate) fn is_at_other_manager(&self) -> bool {
        self.given.len() > 1 || self.in_use().is_some_and(|host| host != self.given[0])
    }

    /// Returns why the manager in use may not answer for a machine, if the user has not named it.
    pub(crate) fn substitution(&self) -> Option<String> {
        let used = self.in_use().filter(|host| !self.given.contains(host))?;
        Some(format!(
            "the manager at {used} answers in place of {}, and only for the swarm; name a machine with -H, or \
             replace that of the context with `skep context update`",
            self.given[0]
        ))
    }

    /// Returns the ids of the images that the context has built since it has moved to another manager. No
    /// other machine has a newer one of them. Returns `None` if the user has named the machine in use.
    pub(crate) fn built_since_move(&self) -> Option<Vec<String>> {
        self.substitution().map(|_| self.known.lock().built.clone())
    }

    /// Adds an image to [`Self::built_since_move`].
    pub(crate) fn record_build(&self, id: &str) {
        let Some(name) = self.name.as_ref().filter(|_| self.substitution().is_some()) else { return };
        let mut known = self.known.lock();
        known.built.retain(|other| other != id);
        known.built.insert(0, id.to_owned());
        known.built.truncate(BUILT_MAX);
        ContextFile::remember(name, &self.address, &known);
    }

    /// Opens a connection. Each new one for gRPC chooses the manager again, because the last one has broken.
    /// Those for the Docker API stay with the manager in use, which has the state of a build.
    ///
    /// # Errors
    /// If no manager works.
    pub(crate) async fn connect(&self, api: DaemonApi) -> anyhow::Result<UnixStream> {
        if matches!(api, DaemonApi::Grpc) && self.scope != CommandScope::Machine {
            let mut fresh = self.fresh.lock().await;
            return match fresh.take() {
                Some(stream) => Ok(stream),
                None => self.choose().await.map(|daemon| daemon.fresh),
            };
        }
        open(&self.machine().await?, api, Prompts::Allowed).await.map_err(|error| self.with_advice(&error))
    }

    /// Returns the manager in use, and chooses one if there is none.
    ///
    /// # Errors
    /// If no manager works.
    pub(crate) async fn machine(&self) -> anyhow::Result<DaemonHost> {
        let mut fresh = self.fresh.lock().await;
        if let Some(host) = self.in_use() {
            return Ok(host);
        }
        // A user who may open only the socket of the Docker API would fail the probe.
        let knows_nothing = self.given.len() == 1 && self.known.lock().hosts().next().is_none();
        if self.scope == CommandScope::Machine || knows_nothing {
            return Ok(self.in_use.lock().insert(self.given[0].clone()).clone());
        }
        let daemon = self.choose().await?;
        *fresh = Some(daemon.fresh);
        Ok(daemon.host)
    }

    async fn choose(&self) -> anyhow::Result<ProbedDaemon> {
        let mut known = self.known.lock().clone();
        let hosts = known.candidates(&self.given);
        let (daemon, faults) = if let [only] = hosts.as_slice() {
            // The only machine stays in use whatever it has become, also as a worker or in another swarm.
            known.id.clear();
            match probe(only, &known, Prompts::Allowed, true).await {
                Ok(daemon) => (Some(daemon), Vec::new()),
                Err(error) => (None, vec![error]),
            }
        } else {
            ManagerRace::new(&hosts, &known).run().await
        };
        let Some(daemon) = daemon else {
            return Err(self.with_advice(&all(faults).expect_err("each address has a fault")));
        };
        *self.in_use.lock() = Some(daemon.host.clone());
        let works = matches!(daemon.standing, Standing::Works { .. } | Standing::Refuses);
        *self.faults.lock() = (!works && hosts.len() > 1).then(|| faults.iter().map(message).collect());
        self.remember(&daemon.standing, Some(&daemon.host));
        Ok(daemon)
    }

    /// Stores the answer of a manager that works, and tells the user of a change.
    fn remember(&self, standing: &Standing, used: Option<&DaemonHost>) {
        let (Some(name), Standing::Works { id, managers }) = (&self.name, standing) else { return };
        let (old, own) = (self.known.lock().clone(), &self.given[0]);
        let mut new = old.clone();
        new.id.clone_from(id);
        if let Some(managers) = managers {
            new.learn(own, managers, used == Some(own));
        }
        if let Some(used) = used.map(ToString::to_string).filter(|used| *used != old.last_used) {
            new.last_used = used;
            new.built.clear();
        }
        if self.scope != CommandScope::Completion {
            if let Some(text) = new.notice(&old, own) {
                // The command also works if its standard error is closed.
                let _ = print_to_stderr(&format!("WARNING: the context {name} {text}"));
            }
            if new != old {
                ContextFile::remember(name, &self.address, &new);
            }
        }
        *self.known.lock() = new;
    }

    /// Adds the name of the context and the next step to the failure of a connection.
    fn with_advice(&self, error: &anyhow::Error) -> anyhow::Error {
        let Some(name) = &self.name else { return with_lines(error, &[]) };
        let update = format!("`skep context update {name} --host ADDRESS`");
        let others = self.known.lock().candidates(&self.given).into_iter().find(|host| *host != self.given[0]);
        let advice = match others.filter(|_| self.scope == CommandScope::Machine) {
            Some(other) => format!(
                "this command concerns only the machine of the context {name}; name another one, as with -H {other}, \
                 or replace it with {update}"
            ),
            None => format!(
                "the context {name} cannot be used; check the machine and your network, or give it the address of a \
                 manager that works with {update}"
            ),
        };
        with_lines(error, &[advice])
    }
}

fn active() -> Option<Arc<ManagerChoice>> {
    ACTIVE.lock().clone()
}

fn with_lines(error: &anyhow::Error, lines: &[String]) -> anyhow::Error {
    CommandError { exit: exit(error), message: [&[message(error)][..], lines].concat().join("\n") }.into()
}

/// Stores the managers in the context after a command has changed them, because the machine in use can be
/// lost before the next command.
pub(crate) async fn learn(swarm: &Daemon) {
    let Some(choice) = active().filter(|choice| choice.name.is_some()) else { return };
    let (known, own) = (choice.known.lock().clone(), &choice.given[0]);
    // A swarm that this command has founded has not been probed.
    let is_new = known.id.is_empty() && swarm.docker().host().to_string() == own.to_string();
    choice.remember(&ask(swarm.channel(), &known, false).await, is_new.then_some(own));
}

/// Makes the context learn its swarm anew, after a command has put a new one on its machine.
pub(crate) fn forget_swarm() {
    if let Some(ManagerChoice { name: Some(name), address, .. }) = active().as_deref() {
        ContextFile::remember(name, address, &KnownSwarm::default());
    }
}

/// Like [`forget_swarm`], if the machine has joined another swarm. Later commands would change the old one.
pub(crate) async fn forget_other_swarm(machine: &Daemon) {
    let known = active().map(|choice| choice.known.lock().id.clone()).unwrap_or_default();
    if !known.is_empty()
        && let Ok(info) = machine.local().info(pb::InfoRequest {}).await
        && id_text(&info.get_ref().cluster_id) != known
    {
        forget_swarm();
    }
}

/// Names the context and its machine in the error of a command, if that machine is the cause.
/// Says so if a login is the cause.
pub(crate) fn explain(error: anyhow::Error) -> anyhow::Error {
    if let Some(advice) = identity::advice(&error) {
        return with_lines(&error, &[advice.to_owned()]);
    }
    let Some(choice) = active() else { return error };
    let (Some(name), Some(host), faults) = (&choice.name, choice.in_use(), choice.faults.lock().clone()) else {
        return error;
    };
    let is_about_machine = |status: &Status| {
        status.code() == Code::Unavailable
            || Reason::of(status) == Some(Reason::NotAManager)
            || std::error::Error::source(status).is_some()
    };
    let is_cause = faults.is_some()
        || error.downcast_ref::<Status>().is_some_and(is_about_machine)
        || error.chain().any(|cause| cause.is::<hyper::Error>())
        || crate::docker::error::status(&error) == Some(StatusCode::SERVICE_UNAVAILABLE);
    if !is_cause || message(&error).is_empty() {
        return error;
    }
    let is_other = host != choice.given[0] && matches!(host, DaemonHost::Ssh(_));
    let flag = if is_other { format!("; a command about this machine needs -H {host}") } else { String::new() };
    let place = format!("the context {name} has used the machine at {host}{flag}");
    with_lines(&error, &[vec![place], faults.unwrap_or_default()].concat())
}
