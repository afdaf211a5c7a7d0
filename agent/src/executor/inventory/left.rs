//! Removes the anonymous volumes that replicas have left behind. A volume that a single replica has used stays.

use skep_common::kept_volume::{KEPT_BY_REPLICA, KEPT_SLOT, USED_ONCE};
use skep_engine::volume::{Volume, Volumes};
use skep_proto::model::data::ImageVolumeSource;
use skep_proto::pb;

/// Removes the volumes without a container that no further task would get, or that the managers list as `left`.
pub(super) fn remove(volumes: &Volumes, left: &[pb::LeftVolume]) {
    let (all, bindings) = volumes.list_with_bindings();
    for Volume { name, labels, .. } in all.into_iter().filter(|it| it.users.is_empty()) {
        let Some(usage) = labels.get(KEPT_BY_REPLICA).filter(|it| !it.is_empty()) else { continue };
        let Some(source) = ImageVolumeSource::from_labels(&labels).map(|it| it.to_string()) else { continue };
        let is_listed =
            |it: &pb::LeftVolume| it.source == source && labels.get(KEPT_SLOT) == Some(&it.slot.to_string());
        let is_data = bindings.copies.iter().any(|it| it.source == source);
        if ((usage == USED_ONCE && !is_data) || left.iter().any(is_listed))
            && let Err(error) = volumes.remove(&name, true)
        {
            tracing::debug!(volume = %name, %error, "the anonymous volume of a replica cannot be removed");
        }
    }
}
