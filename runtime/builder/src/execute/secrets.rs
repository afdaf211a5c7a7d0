//! Provides the secrets and the SSH agents of a client as files in memory.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_common::disk::TempPath;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use crate::BuildClient;
use crate::plan::MountAccess;

/// The start of the names of the folders in the run directory.
const PREFIX: &str = "build-";

/// Further connections of a step to its agent wait.
const CONNECTIONS_MAX: usize = 64;

/// Removes the secrets that a crashed daemon has left.
pub(crate) fn remove_old_secrets(run_dir: &Path) {
    for entry in fs::read_dir(run_dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if name.to_str().and_then(|name| name.strip_prefix(PREFIX)).is_some_and(|id| uuid::Uuid::parse_str(id).is_ok())
        {
            drop(TempPath { path: entry.path() });
        }
    }
}

/// The secrets of one step. Dropping the value removes the files and closes the connections.
pub(super) struct SecretFiles {
    folder: TempPath,
    count: usize,
    agents: JoinSet<()>,
}

impl SecretFiles {
    pub(super) fn new(run_dir: &Path) -> Self {
        let path = run_dir.join(format!("{PREFIX}{}", uuid::Uuid::new_v4().simple()));
        Self { folder: TempPath { path }, count: 0, agents: JoinSet::new() }
    }

    fn next_path(&mut self) -> io::Result<PathBuf> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder.path)?;
        self.count += 1;
        Ok(self.folder.path.join(self.count.to_string()))
    }

    pub(super) fn add_file(&mut self, content: &[u8], access: MountAccess) -> io::Result<PathBuf> {
        let path = self.next_path()?;
        fs::write(&path, content)?;
        set_access(&path, access).map(|()| path)
    }

    /// Returns a socket that leads to an SSH agent of the client.
    pub(super) fn add_agent(
        &mut self,
        client: &Arc<dyn BuildClient>,
        id: &str,
        access: MountAccess,
    ) -> io::Result<PathBuf> {
        let path = self.next_path()?;
        // The real path can be too long for the address of a socket.
        let folder = File::open(&self.folder.path)?;
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/{}", folder.as_raw_fd(), self.count))?;
        self.agents.spawn(serve_agent(listener, Arc::clone(client), id.to_owned()));
        set_access(&path, access).map(|()| path)
    }
}

async fn serve_agent(listener: UnixListener, client: Arc<dyn BuildClient>, id: String) {
    let mut connections = JoinSet::new();
    while let Ok((connection, _)) = listener.accept().await {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let (client, id) = (Arc::clone(&client), id.clone());
        connections.spawn(async move { client.forward_ssh_agent(&id, connection).await });
    }
}

pub(super) fn set_access(path: &Path, access: MountAccess) -> io::Result<()> {
    chown(path, Some(access.uid), Some(access.gid))?;
    fs::set_permissions(path, Permissions::from_mode(access.mode))
}
