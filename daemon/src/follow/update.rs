//! Tries the new settings of a follower, before the leader stores them.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;

use http::Request;
use http_body_util::Full;
use parking_lot::Mutex;
use prost::Message;
use skep_api::link::ApiLink;
use skep_manager::follow::merged;
use skep_proto::pb;
use skep_proto::pb::followers_client::FollowersClient;
use tokio::process::Command;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::repository::{LISTING_TIME_MAX, Repository, failure};
use super::workspace::{Workspace, private_folder};
use crate::gate::ResponseFuture;
use crate::grpc::public::{encoded, first_message, read_request};
use crate::grpc::router::Router;

/// The private and the public key for each address that no follower has yet. The user adds the public key
/// to the server, and repeats the command.
static OFFERED_KEYS: Mutex<BTreeMap<String, (String, String)>> = Mutex::new(BTreeMap::new());

/// Answers `UpdateFollower`.
pub(crate) async fn update_follower(router: Router, request: Request<Body>) -> Result<ResponseFuture, Status> {
    let (mut head, body) = request.into_parts();
    let body = read_request(body).await?;
    let Some(mut update) = first_message(&body).and_then(|message| pb::UpdateFollowerRequest::decode(message).ok())
    else {
        // The leader refuses it, after it has checked the rights.
        return Ok(router.gate.call(Request::from_parts(head, Body::new(Full::new(body)))));
    };
    head.headers.remove(http::header::CONTENT_LENGTH);
    if !update.dry_run {
        // The leader first checks the rights, so that only an admin can make this manager call a server.
        let (gate, headers) = (router.gate.clone(), head.headers.clone());
        let link = ApiLink::Inside(Arc::new(move |mut request: Request<Body>| {
            request.headers_mut().extend(headers.clone());
            gate.call(request)
        }));
        FollowersClient::new(link)
            .update_follower(pb::UpdateFollowerRequest { dry_run: true, ..update.clone() })
            .await?;
        Box::pin(complete(&router, &mut update)).await.map_err(Status::failed_precondition)?;
    }
    Ok(router.gate.call(Request::from_parts(head, encoded(&update))))
}

/// Returns the settings on which the fetch of a commit depends.
fn access(follower: &pb::Follower) -> impl PartialEq {
    let secrets = follower.secrets.as_ref().map(|it| [&it.git_token, &it.git_header, &it.known_hosts]);
    (follower.spec().address(), &follower.spec().compose_files, secrets)
}

/// Tries what the update changes. Adds the default branch and the keys for SSH to it.
async fn complete(router: &Router, update: &mut pb::UpdateFollowerRequest) -> Result<(), String> {
    let read = |manager: &skep_manager::Manager| Vec::from_iter(manager.store().read().followers().cloned());
    let all = router.local.membership.read_manager(read).await.unwrap_or_default();
    let stored = all.iter().find(|it| it.name.eq_ignore_ascii_case(&update.name)).map(Arc::as_ref);
    let pb::FollowStackRequest { name, spec, secrets } = merged(stored.unwrap_or(&pb::Follower::default()), update);
    let mut wanted = pb::Follower { name, spec, secrets, ..Default::default() };
    let (url, is_partial) = (wanted.spec().url.clone(), update.spec.as_ref().is_none_or(|it| it.url.is_empty()));
    if wanted.spec().uses_ssh() {
        let twin = stored.into_iter().chain(all.iter().map(Arc::as_ref)).find(|it| it.spec().url == url);
        let keys = keys_for(router, &url, twin).await;
        let (keys, own) = (
            keys.map_err(|error| format!("failed to make a deploy key: {error}"))?,
            wanted.secrets.get_or_insert_default(),
        );
        (own.ssh_key, own.deploy_key) = (keys.ssh_key, keys.deploy_key);
        own.known_hosts = if update.accepts_host_key { String::new() } else { keys.known_hosts };
    }
    let is_complete = !wanted.spec().uses_ssh() && !wanted.spec().branch.is_empty();
    if !stored.map_or(update.may_be_unreachable && is_complete, |it| access(it) == access(&wanted)) {
        let has_other_paths = |it: &pb::Follower| {
            (it.spec().address(), &it.spec().compose_files) != (wanted.spec().address(), &wanted.spec().compose_files)
        };
        let checks_paths = !wanted.makes_previews() && stored.is_some_and(has_other_paths);
        try_settings(router, &mut wanted, checks_paths).await.map_err(|error| {
            let end = if stored.is_some() { "the follower keeps its settings" } else { "no follower was created" };
            format!("{}\n{end}", failure(router, &wanted, ("look at", is_partial), &error))
        })?;
    }
    if is_partial {
        update.secrets.get_or_insert_default().known_hosts = wanted.secrets.unwrap_or_default().known_hosts;
    } else {
        (update.spec, update.secrets) = (wanted.spec, wanted.secrets);
    }
    Ok(())
}

async fn try_settings(router: &Router, wanted: &mut pb::Follower, checks_paths: bool) -> io::Result<()> {
    let mut repository = Repository::open(router, Arc::new(wanted.clone()))?;
    if wanted.spec().branch.is_empty() {
        wanted.spec.get_or_insert_default().branch =
            timeout(LISTING_TIME_MAX, repository.remote.default_branch()).await??;
        repository.follower = Arc::new(wanted.clone());
    }
    let heads = repository.heads().await?;
    wanted.secrets.get_or_insert_default().known_hosts = repository.known_hosts()?;
    let Some(head) = heads.values().next().filter(|_| checks_paths) else { return Ok(()) };
    let workspace = Workspace::new(router);
    repository.checkout(head, None, workspace.files()).await?;
    let folder = workspace.files().join(&wanted.spec().folder);
    let missing = wanted.spec().compose_files.iter().find(|file| folder.join(file).symlink_metadata().is_err());
    missing.map_or(Ok(()), |file| Err(io::Error::other(format!("the commit has no file {file:?}"))))
}

/// Returns the keys for an address. `twin` is a follower that has this address.
async fn keys_for(router: &Router, url: &str, twin: Option<&pb::Follower>) -> io::Result<pb::FollowerSecrets> {
    if let Some(secrets) = twin.and_then(|it| it.secrets.clone()).filter(|it| !it.ssh_key.is_empty()) {
        OFFERED_KEYS.lock().remove(url);
        return Ok(secrets);
    }
    let offered = OFFERED_KEYS.lock().get(url).cloned();
    let pair = match offered {
        Some(pair) => pair,
        None => new_key(router).await?,
    };
    let (ssh_key, deploy_key) = OFFERED_KEYS.lock().entry(url.to_owned()).or_insert(pair).clone();
    Ok(pb::FollowerSecrets { ssh_key, deploy_key, ..Default::default() })
}

async fn new_key(router: &Router) -> io::Result<(String, String)> {
    let folder = private_folder(router);
    DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
    let arguments = ["-q", "-t", "ed25519", "-N", "", "-C", "skep", "-f", "key"];
    let ran = Command::new("ssh-keygen").args(arguments).current_dir(&folder).output().await;
    let [private, public] = ["key", "key.pub"].map(|name| fs::read_to_string(folder.join(name)));
    fs::remove_dir_all(&folder)?;
    let output =
        ran.map_err(|error| io::Error::other(format!("ssh-keygen: {error}; install OpenSSH on the managers")))?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok((private?, public?.trim().to_owned()))
}
