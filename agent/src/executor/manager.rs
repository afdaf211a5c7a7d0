//! Fetches the secrets, configs and registry logins of tasks from the connected manager.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use skep_image::registry::Credentials;
use skep_proto::model::TaskId;
use skep_proto::pb;
use skep_proto::pb::task_access_client::TaskAccessClient;
use tokio::sync::{broadcast, watch};
use tokio::time::sleep;
use tonic::transport::Channel;
use tonic::{Code, Status};
use zeroize::Zeroizing;

/// Delay before a call is retried after the connection to the manager was lost.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Capacity of each task's queue of file change notices. If the queue overflows, the task fetches
/// its files again, even though they may be unchanged.
const NOTICES_MAX: usize = 64;

/// The number of the newest session, and its connection to the leader while it lasts.
pub type Sessions = watch::Receiver<(u64, Option<Channel>)>;

/// The content of one secret or config of a task.
pub(super) struct ReceivedFile {
    /// Position in [`ContainerSpec::files`](skep_proto::model::ContainerSpec::files).
    pub(super) position: u32,
    pub(super) data: Zeroizing<Vec<u8>>,
    /// The signal to send to the program when the file changes. If the string is empty, no signal
    /// is sent.
    pub(super) signal: String,
    /// Ids of the secrets and configs from which the content was built.
    pub(super) sources: Vec<Vec<u8>>,
}

/// The notices about changed secrets and configs, for one task.
pub(super) struct FileNotices(broadcast::Receiver<Arc<pb::FileChanges>>);

impl FileNotices {
    /// Waits for a notice that a secret or config in `sources` may have changed. If `sources` is
    /// empty, waits for any notice.
    pub(super) async fn changed(&mut self, sources: &[Vec<u8>]) {
        // The sender outlives all tasks, so an error means that notices were lost.
        while let Ok(notice) = self.0.recv().await {
            let is_unknown = sources.is_empty() || notice.objects.is_empty();
            if is_unknown || notice.objects.iter().any(|id| sources.contains(id)) {
                break;
            }
        }
        // Drop the queued notices, because the next fetch gets the newest files anyway.
        self.0 = self.0.resubscribe();
    }
}

/// The connection to the manager, while there is a session.
#[derive(Debug)]
pub(super) struct ManagerLink {
    /// The newest session's sequence number and its connection. The connection is valid only while
    /// `serve` runs for that session.
    session: watch::Sender<(u64, Option<Channel>)>,
    /// The notices about changed secrets and configs.
    file_changes: broadcast::Sender<Arc<pb::FileChanges>>,
}

impl Default for ManagerLink {
    fn default() -> Self {
        Self { session: Default::default(), file_changes: broadcast::Sender::new(NOTICES_MAX) }
    }
}

/// Clears the connection when its session ends.
struct SessionGuard<'a>(&'a ManagerLink, u64);

impl Drop for SessionGuard<'_> {
    fn drop(&mut self) {
        // Check the session number: a new session can begin before tokio drops the old session's
        // future.
        self.0.session.send_if_modified(|(number, channel)| *number == self.1 && channel.take().is_some());
    }
}

impl ManagerLink {
    /// Uses the connection of a session for all calls to the manager. Runs until the caller drops
    /// the future.
    pub(super) async fn serve(&self, channel: Channel) -> Infallible {
        let mut number = 0;
        self.session.send_modify(|session| {
            number = session.0 + 1;
            *session = (number, Some(channel.clone()));
        });
        let _guard = SessionGuard(self, number);
        std::future::pending().await
    }

    /// Passes a notice of the leader on to the tasks that follow their files, if there are any.
    pub(super) fn note_file_changes(&self, notice: pb::FileChanges) {
        drop(self.file_changes.send(Arc::new(notice)));
    }

    /// Subscribes to notices about changed secrets and configs.
    pub(super) fn file_changes(&self) -> FileNotices {
        FileNotices(self.file_changes.subscribe())
    }

    /// Waits for a session, and returns its connection.
    pub(super) async fn channel(&self) -> Channel {
        let mut session = self.session.subscribe();
        let channel = session.wait_for(|(_, channel)| channel.is_some()).await.ok().and_then(|it| it.1.clone());
        channel.expect("the link owns the sender")
    }

    pub(super) fn sessions(&self) -> Sessions {
        self.session.subscribe()
    }

    pub(super) fn current_channel(&self) -> Option<Channel> {
        self.session.borrow().1.clone()
    }

    /// Waits until a manager answers, and returns the secrets and configs of a task.
    pub(super) async fn files(&self, task: TaskId, only_followed: bool) -> Result<Vec<ReceivedFile>, Status> {
        self.ask(|mut client| async move {
            let request = pb::TaskFilesRequest { task: task.to_bytes(), only_followed };
            let (mut stream, mut files) = (client.get_task_files(request).await?.into_inner(), Vec::new());
            while let Some(pb::TaskFile { position, data, signal, sources }) = stream.message().await? {
                files.push(ReceivedFile { position, data: data.into(), signal, sources });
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
        reply.ok()?.into_inner().login.map(credentials_of)
    }

    /// Retries a call until a manager answers it or refuses it permanently.
    pub(super) async fn ask<T, F>(&self, call: impl Fn(TaskAccessClient<Channel>) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let is_final = |status: &Status| status.code() == Code::FailedPrecondition;
        ask_leader(self.sessions(), |channel| call(TaskAccessClient::new(channel)), is_final).await
    }
}

/// Repeats a call until a leader answers it.
///
/// # Errors
/// If the leader refuses it with a status that `is_final`.
pub async fn ask_leader<T, F: Future<Output = Result<T, Status>>>(
    mut sessions: Sessions,
    call: impl Fn(Channel) -> F,
    is_final: fn(&Status) -> bool,
) -> Result<T, Status> {
    loop {
        let channel = sessions.borrow_and_update().1.clone();
        let attempt = async {
            match OptionFuture::from(channel.map(&call)).await {
                Some(Err(status)) if !is_final(&status) => tracing::debug!(%status, "the leader does not answer yet"),
                Some(result) => return Some(result),
                None => {}
            }
            sleep(RETRY_DELAY).await;
            None
        };
        tokio::select! {
            result = attempt => if let Some(result) = result { return result },
            // If the manager hangs, the agent ends the session. Retry in the next session.
            Ok(()) = sessions.changed() => {}
        }
    }
}

/// Converts the login of a service.
pub(super) fn credentials_of(login: pb::RegistryLogin) -> Credentials {
    match login {
        login if !login.identity_token.is_empty() => Credentials::IdentityToken(login.identity_token),
        pb::RegistryLogin { username, password, .. } => Credentials::Password { username, password },
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn task_ignores_changes_to_unrelated_secrets() {
        let link = ManagerLink::default();
        let mut notices = link.file_changes();
        let mut wakes = |objects: &[u8], count: usize| {
            let notice = Arc::new(pb::FileChanges { objects: objects.iter().map(|id| vec![*id]).collect() });
            for _ in 0..count {
                link.file_changes.send(Arc::clone(&notice)).unwrap();
            }
            notices.changed(&[vec![1]]).now_or_never().is_some()
        };
        assert!(wakes(&[2, 1], 2));
        assert!(!wakes(&[2], 1));
        assert!(wakes(&[], 1), "a new session begins with a notice without ids");
        assert!(wakes(&[2], NOTICES_MAX + 1), "a lost notice may have named the source");
    }
}
