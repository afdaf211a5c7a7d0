//! Fetches the secrets, configs and registry logins of tasks from the connected manager.

use std::convert::Infallible;
use std::time::Duration;

use skep_engine::registry::Credentials;
use skep_proto::model::TaskId;
use skep_proto::pb;
use skep_proto::pb::task_access_client::TaskAccessClient;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::transport::Channel;
use tonic::{Code, Status};
use zeroize::Zeroizing;

use super::tunnel::{self, GuestApi};

/// Delay before a call is retried after the connection to the manager was lost.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Delay before a long-lived stream is reopened. Without a delay, the agent would retry in a busy
/// loop, because older versions of the manager refuse every attempt.
const LISTEN_DELAY: Duration = Duration::from_secs(5);

/// The content of one secret or config of a task.
pub(super) struct ReceivedFile {
    /// Position in [`ContainerSpec::files`](skep_proto::model::ContainerSpec::files).
    pub(super) position: u32,
    pub(super) data: Zeroizing<Vec<u8>>,
    /// The signal to send to the program when the file changes. If the string is empty, no signal
    /// is sent.
    pub(super) signal: String,
}

/// The connection to the manager, while there is a session.
#[derive(Debug, Default)]
pub(super) struct ManagerLink {
    /// The connection of the newest session. It is valid only while `serve` runs for this session.
    session: watch::Sender<(u64, Option<Channel>)>,
    /// Whether a task of this node has ever waited for new versions of its files.
    has_followers: watch::Sender<bool>,
    /// Changes whenever a secret or config may have a new version.
    file_changes: watch::Sender<()>,
}

/// Clears the connection when its session ends.
struct SessionGuard<'a>(&'a ManagerLink, u64);

impl Drop for SessionGuard<'_> {
    fn drop(&mut self) {
        // The next session can begin before tokio has dropped the future of the old session.
        self.0.session.send_if_modified(|(number, channel)| *number == self.1 && channel.take().is_some());
    }
}

impl ManagerLink {
    /// Uses the connection of a session for all calls to the manager. Runs until the caller drops
    /// the future.
    pub(super) async fn serve(&self, channel: Channel, api: &GuestApi) -> Infallible {
        let mut number = 0;
        self.session.send_modify(|session| {
            number = session.0 + 1;
            *session = (number, Some(channel.clone()));
        });
        let _guard = SessionGuard(self, number);
        tokio::select! {
            never = repeat(|| tunnel::listen(&channel, api)) => never,
            never = repeat(|| self.watch_files(&channel)) => never,
        }
    }

    /// Forwards the manager's notifications about new versions of secrets and configs. Opens the
    /// stream only when a task needs these notifications, which is rare.
    async fn watch_files(&self, channel: &Channel) -> Result<(), Status> {
        drop(self.has_followers.subscribe().wait_for(|has| *has).await);
        let mut notices = TaskAccessClient::new(channel.clone()).watch_files(pb::Empty {}).await?.into_inner();
        while notices.message().await?.is_some() {
            self.file_changes.send_replace(());
        }
        Ok(())
    }

    /// Returns a receiver that changes whenever a secret or config may have a new version.
    pub(super) fn file_changes(&self) -> watch::Receiver<()> {
        self.has_followers.send_replace(true);
        self.file_changes.subscribe()
    }

    pub(super) fn has_session(&self) -> bool {
        self.session.borrow().1.is_some()
    }

    /// Waits until a manager answers, and returns the secrets and configs of a task.
    pub(super) async fn files(&self, task: TaskId, only_followed: bool) -> Result<Vec<ReceivedFile>, Status> {
        self.ask(|mut client| async move {
            let request = pb::TaskFilesRequest { task: task.to_bytes(), only_followed };
            let (mut stream, mut files) = (client.get_task_files(request).await?.into_inner(), Vec::new());
            while let Some(pb::TaskFile { position, data, signal }) = stream.message().await? {
                files.push(ReceivedFile { position, data: data.into(), signal });
            }
            Ok(files)
        })
        .await
    }

    /// Waits until a manager answers, and returns the registry login of a task. Returns `None` if
    /// the task's service has no login for this registry.
    pub(super) async fn login(&self, task: TaskId, registry: &str) -> Option<Credentials> {
        let request = || pb::TaskLoginRequest { task: task.to_bytes(), registry: registry.to_owned() };
        let reply = self.ask(|mut client| async move { client.get_registry_login(request()).await }).await;
        Some(match reply.ok()?.into_inner().login? {
            login if !login.identity_token.is_empty() => Credentials::IdentityToken(login.identity_token),
            pb::RegistryLogin { username, password, .. } => Credentials::Password { username, password },
        })
    }

    /// Retries a call until a manager answers it or refuses it permanently.
    async fn ask<T, F>(&self, call: impl Fn(TaskAccessClient<Channel>) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut session = self.session.subscribe();
        loop {
            let channel = session.borrow_and_update().1.clone();
            let Some(channel) = channel else {
                let _ = session.changed().await;
                continue;
            };
            let result = tokio::select! {
                result = call(TaskAccessClient::new(channel)) => result,
                // If the manager hangs, the agent ends the session. The call is then retried.
                _ = session.changed() => continue,
            };
            match result {
                Err(status) if !matches!(status.code(), Code::FailedPrecondition | Code::Unimplemented) => {
                    tracing::debug!(%status, "the manager did not send the data of a task; will try again");
                    sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }
}

async fn repeat<F: Future<Output = Result<(), Status>>>(listen: impl Fn() -> F) -> Infallible {
    loop {
        if let Err(status) = listen().await {
            tracing::debug!(%status, "a stream from the manager has ended; will try again");
        }
        sleep(LISTEN_DELAY).await;
    }
}
