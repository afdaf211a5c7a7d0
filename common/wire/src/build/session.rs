//! Names the calls with which the daemon gets files, secrets and logins from the client of a build.

use super::FolderQuery;
use super::rpc::RpcHead;

/// The call that transfers a folder to the daemon.
pub const READ_FOLDER: &str = "/moby.filesync.v1.FileSync/DiffCopy";
/// The call that transfers the standard input of the client.
pub const READ_UPLOAD: &str = "/moby.upload.v1.Upload/Pull";
/// The call that returns a secret.
pub const READ_SECRET: &str = "/moby.buildkit.secrets.v1.Secrets/GetSecret";
/// The call that returns the login for a registry.
pub const READ_LOGIN: &str = "/moby.filesync.v1.Auth/Credentials";
/// The call that succeeds if an SSH agent exists.
pub const CHECK_AGENT: &str = "/moby.sshforward.v1.SSH/CheckAgent";
/// The call that connects to an SSH agent.
pub const FORWARD_AGENT: &str = "/moby.sshforward.v1.SSH/ForwardAgent";
/// The call that transfers the files of the result to the client.
pub const WRITE_OUTPUT: &str = "/moby.filesync.v1.FileSend/DiffCopy";
/// The call that sends [`super::BuildReport`]s to `skep build`.
pub const REPORT: &str = "/skep.build.Client/Report";

/// The metadata of [`FORWARD_AGENT`] that names the agent.
pub const AGENT_KEY: &str = "buildkit.ssh.id";
/// The metadata of [`WRITE_OUTPUT`] with the position of the output in the request.
pub const OUTPUT_KEY: &str = "buildkit-attachable-exporter-id";
/// The start of the URL of a context that comes through [`READ_UPLOAD`].
pub const UPLOAD_URL: &str = "http://buildkit-session/";

/// Returns the query of a [`READ_FOLDER`] call.
#[must_use]
pub fn folder_query(head: &RpcHead) -> FolderQuery {
    FolderQuery {
        name: head.value("dir-name"),
        excludes: head.values("exclude-patterns"),
        paths: head.values("followpaths"),
    }
}
