//! Measures, finds, removes and restores volumes at the request of the leader.
#![expect(clippy::missing_errors_doc, reason = "each error is a sentence for the user")]

use std::time::Duration;

use skep_engine::container::{ContainerState, Containers, RemoveRequest};
use skep_engine::volume::{ANONYMOUS, Volume, VolumeError, Volumes};
use skep_proto::chain::chain;
use skep_proto::model::stack::stack_of;
use skep_proto::pb;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::orders::is_task;

/// A removal fails after this many attempts. The node learns a moment after the leader that a service
/// is gone, and may then still be removing its containers.
const TRIES_MAX: usize = 40;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the sizes and the containers of the named volumes.
pub async fn measure(containers: Containers) -> pb::VolumeUsageReport {
    let volumes = containers.volumes().clone();
    let measure = move |volumes: &Volumes| {
        let named = volumes.list().into_iter().filter(|volume| !volume.labels.contains_key(ANONYMOUS));
        let usages = named.map(|volume| {
            // A mount is not measured, because its server may hang.
            let size_bytes = volume.options.is_empty().then(|| volumes.size_bytes(&volume.name).ok()).flatten();
            let users = volume.users.iter().filter_map(|id| containers.get(id).ok());
            let containers = users.filter(|user| !is_task(user)).map(|user| user.name).collect();
            (volume.name, pb::NodeVolumeUsage { size_bytes, containers })
        });
        pb::VolumeUsageReport { volumes: usages.collect() }
    };
    blocking(&volumes, measure).await
}

fn stack(volume: &Volume) -> &str {
    stack_of(&volume.labels).unwrap_or_default()
}

/// Returns the volumes that match a request.
#[must_use]
pub fn find(volumes: &Volumes, request: &pb::VolumeRequest) -> Vec<pb::FoundVolume> {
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

/// Makes the old copy of a moved volume current again.
pub async fn restore(volumes: &Volumes, request: &pb::VolumeRequest) -> Result<(), String> {
    let volume = requested(volumes, request)?;
    if !volume.is_old() {
        return Err("it is not the old copy of a moved volume".to_owned());
    }
    blocking(volumes, move |volumes| volumes.restore(&volume.name)).await.map_err(|error| failure(&error))
}

/// Removes a volume, and the ended tasks that have it.
pub async fn remove(containers: &Containers, request: &pb::VolumeRequest) -> Result<(), String> {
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
