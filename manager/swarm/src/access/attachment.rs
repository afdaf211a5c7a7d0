//! Parses a node's requests to connect containers to attachable networks.

use skep_proto::model::id::prefix_range;
use skep_proto::model::{AttachedContainer, NetworkAddress, ObjectId, ObjectKind};
use skep_proto::pb;

use super::AccessError;
use skep_manager_state::limits::{ATTACHMENT_NAMES_BYTES_MAX, ATTACHMENT_NAMES_MAX, ATTACHMENT_TEXT_LEN_MAX};
use skep_manager_state::store::State;

/// Parses a node's request to attach a container to a network.
///
/// # Errors
/// If the network does not exist, or if the request is malformed or too large.
pub fn attachment(state: &State, request: pb::AttachmentRequest) -> Result<AttachedContainer, AccessError> {
    let pb::AttachmentRequest { container_id: id, network: word, names, addresses, mac } = request;
    let network = find_network(state, &word).ok_or(AccessError::NoNetwork)?;
    let read = |text: &String| Some(NetworkAddress { network, address: text.parse::<std::net::IpAddr>().ok()?.into() });
    let addresses: Option<Vec<NetworkAddress>> = addresses.iter().map(read).collect();
    let is_short = |text: &String| (1..=ATTACHMENT_TEXT_LEN_MAX).contains(&text.len());
    let bytes: usize = names.iter().map(String::len).sum();
    let fits = names.len() <= ATTACHMENT_NAMES_MAX
        && [0, 6].contains(&mac.len())
        && bytes <= ATTACHMENT_NAMES_BYTES_MAX
        && names.iter().chain([&id]).all(is_short);
    let addresses = addresses.filter(|addresses| fits && addresses.len() <= 2).ok_or(AccessError::Attachment)?;
    Ok(AttachedContainer { id, network, names, addresses, mac: mac.try_into().ok() })
}

/// Finds a network by name, or else by unique id prefix.
fn find_network(state: &State, word: &str) -> Option<ObjectId> {
    if let Some(object) = state.object_by_name(ObjectKind::Network, word) {
        return Some(object.id);
    }
    let (low, high) = prefix_range(word)?;
    let mut ids = state.objects(ObjectKind::Network).map(|it| it.id).filter(|id| (low..=high).contains(&id.bits()));
    ids.next().filter(|_| ids.next().is_none() && state.is_id_prefix("network", word))
}
