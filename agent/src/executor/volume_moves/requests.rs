//! Finds, removes and restores volumes at the request of the leader.

use std::time::Duration;

use skep_engine::container::{ContainerState, Containers, RemoveRequest};
use skep_engine::volume::{ANONYMOUS, Volume, VolumeError, Volumes};
use skep_proto::chain::chain;
use skep_proto::model::stack::stack_of;
use skep_proto::pb::volume_agent_client::VolumeAgentClient;
use skep_proto::pb::{self, VolumeAction};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tonic::transport::Channel;

use super::orders::is_task;

/// A removal fails after this many attempts. The node learns a moment after the leader that a service
/// is gone, and may then still be removing its containers.
const TRIES_MAX: usize = 40;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Carries out a request, and answers it.
pub(super) async fn serve(containers: &Containers, mut client: VolumeAgentClient<Channel>, request: pb::VolumeRequest) {
    let result = match request.action.try_into() {
        Ok(VolumeAction::Find) => Ok(find(containers.volumes(), &request)),
        Ok(VolumeAction::Remove) => remove(containers, &request).await.map(|()| Vec::new()),
        Ok(VolumeAction::Restore) => restore(containers.volumes(), &request).await.map(|()| Vec::new()),
        Err(_) => Err("the node does not know this request; upgrade it".to_owned()),
    };
    let (number, error) = (request.number, result.clone().err().unwrap_or_default());
    let answer = pb::VolumeAnswer { number, error, volumes: result.unwrap_or_default() };
    if let Err(status) = client.answer_volume_request(answer).await {
        tracing::debug!(%status, "the manager does not accept the answer about a volume");
    }
}

fn stack(volume: &Volume) -> &str {
    stack_of(&volume.labels).unwrap_or_default()
}

fn find(volumes: &Volumes, request: &pb::VolumeRequest) -> Vec<pb::FoundVolume> {
    let fits = |wanted: &str, found: &str| wanted.is_empty() || wanted == found;
    let all = volumes.list();
    let found = all.iter().filter(|it| fits(&request.volume, &it.name) && fits(&request.stack, stack(it)));
    // An anonymous volume without data goes with its container, so a removed stack does not leave it.
    let goes =
        |it: &Volume| it.labels.contains_key(ANONYMOUS) && !it.users.is_empty() && !volumes.has_kept_data(&it.name);
    found
        .filter(|it| !request.volume.is_empty() || !goes(it))
        .map(|it| pb::FoundVolume {
            name: it.name.clone(),
            stack: stack(it).to_owned(),
            is_old: it.is_old(),
            labels: if request.volume.is_empty() { Default::default() } else { it.labels.clone() },
        })
        .collect()
}

/// Returns the volume of a request. The leader has checked the user's rights for its stack.
fn requested(volumes: &Volumes, request: &pb::VolumeRequest) -> Result<Volume, String> {
    let volume = volumes.get(&request.volume).ok().filter(|volume| stack(volume) == request.stack);
    volume.ok_or_else(|| "it was removed or replaced meanwhile".to_owned())
}

async fn restore(volumes: &Volumes, request: &pb::VolumeRequest) -> Result<(), String> {
    let volume = requested(volumes, request)?;
    if !volume.is_old() {
        return Err("it is not the old copy of a moved volume".to_owned());
    }
    blocking(volumes, move |volumes| volumes.restore(&volume.name)).await.map_err(|error| failure(&error))
}

async fn remove(containers: &Containers, request: &pb::VolumeRequest) -> Result<(), String> {
    let mut volume = requested(containers.volumes(), request)?;
    let mut tries = 1;
    loop {
        let users: Vec<_> = volume.users.iter().filter_map(|id| containers.get(id).ok()).collect();
        let runs = |state| matches!(state, ContainerState::Running | ContainerState::Paused);
        if let Some(user) = users.iter().find(|user| !is_task(user) || runs(user.state)) {
            let advice = if is_task(user) { "stop its service" } else { "remove the container" };
            return Err(format!("container {} uses it; {advice} first", user.name));
        }
        // Force comes late, because only a removal without it lets a removed service start anew.
        let (name, force) = (volume.name, request.force && tries > TRIES_MAX / 2);
        match blocking(containers.volumes(), move |volumes| volumes.remove(&name, force)).await {
            Ok(()) => return Ok(()),
            Err(error) if tries == TRIES_MAX => return Err(failure(&error)),
            Err(VolumeError::InUse { .. }) => {
                for user in users {
                    // The next attempt reports a container that stays.
                    drop(containers.remove(&user.id, RemoveRequest { force: false, volumes: true }).await);
                }
            }
            Err(_) => {}
        }
        tries += 1;
        sleep(RETRY_DELAY).await;
        // An anonymous volume may have gone with its containers.
        let Ok(left) = containers.volumes().get(&request.volume) else { return Ok(()) };
        volume = left;
    }
}

async fn blocking<T: Send + 'static>(volumes: &Volumes, work: impl FnOnce(&Volumes) -> T + Send + 'static) -> T {
    let volumes = volumes.clone();
    spawn_blocking(move || work(&volumes)).await.expect("the engine does not panic")
}

fn failure(error: &VolumeError) -> String {
    format!("the node has failed to {}", chain(error))
}
