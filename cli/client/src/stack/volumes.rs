//! Removes the volumes that a stack leaves behind, or names them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::anyhow;
use skep_proto::model::backup::{NODES, REMOVED_KEPT_DAYS};
use skep_proto::model::stack::stack_of;
use skep_proto::pb;

use super::list::specs_of;
use super::running::container;
use crate::connect::Daemon;
use crate::error;
use crate::json::id_text;
use crate::output::{print, print_to_stderr};
use crate::volume::undo::{Forcing, remove_on_node};

/// Maximum number of volumes in a notice. The others are only counted.
const NAMED_MAX: usize = 10;

/// Returns the volumes that a stack declares as external. One that an earlier version of the stack has
/// created still has its label.
pub(super) async fn external(daemon: &Daemon, stack: &str) -> anyhow::Result<BTreeSet<String>> {
    let specs = specs_of(daemon, stack).await?;
    let mounts = specs.iter().filter_map(container).flat_map(|container| &container.mounts);
    let is_labelled = |mount: &pb::Mount| mount.volume.as_ref().is_some_and(|it| stack_of(&it.labels).is_some());
    let external = mounts.filter(|mount| mount.kind() == pb::MountKind::Volume && !is_labelled(mount));
    Ok(external.map(|mount| mount.source.clone()).collect())
}

async fn list(daemon: &Daemon, stack: &str) -> anyhow::Result<pb::StackVolumes> {
    let mut client = daemon.volumes().max_decoding_message_size(usize::MAX);
    let reply = client.list_stack_volumes(pb::ListStackVolumesRequest { stack: stack.to_owned() }).await;
    Ok(reply?.into_inner())
}

/// Returns the records of the backups, or none if the caller cannot read them.
async fn records(daemon: &Daemon) -> Vec<pb::VolumeBackup> {
    let mut client = daemon.backups().max_decoding_message_size(usize::MAX);
    let reply = client.list_volume_backups(pb::ListVolumeBackupsRequest {}).await;
    reply.map(|it| it.into_inner().volumes).unwrap_or_default()
}

/// Removes the volumes of a removed stack on all nodes, and prints each. Fails if one may be left.
pub(super) async fn remove(
    daemon: &Daemon,
    stack: &str,
    external: &BTreeSet<String>,
    force: bool,
) -> anyhow::Result<()> {
    let (pb::StackVolumes { mut volumes, unasked }, mut errors) = (list(daemon, stack).await?, Vec::new());
    if volumes.is_empty() && unasked.is_empty() {
        return print_to_stderr(&format!("No volumes found in stack: {stack}"));
    }
    let advice = format!("run `skep stack rm --volumes --force {stack}`");
    let forcing = Forcing { is_given: force, advice: &advice };
    let mut saved = BTreeSet::new();
    let records = records(daemon).await;
    let is_unsaved = |it: &pb::ClusterVolume| {
        let mut own = records.iter().filter(|record| record.volume == it.name && record.node == it.node);
        !own.any(|record| !record.repositories.is_empty())
    };
    // Old and replaced copies get no snapshots. They may be the only other ones of a volume whose snapshot fails.
    volumes.sort_by_cached_key(is_unsaved);
    let mut is_held_back = false;
    for volume in volumes {
        let (is_unsaved, pb::ClusterVolume { name, node, node_name, state, .. }) = (is_unsaved(&volume), volume);
        if is_unsaved && is_held_back {
            break;
        }
        if external.contains(&name) {
            print_to_stderr(&format!("NOTICE: volume {name} stays on {node_name}, because it is external"))?;
            continue;
        }
        // With a stack, `force` only accepts that the volume is already gone.
        let (volume, node, stack) = (name.clone(), id_text(&node), stack.to_owned());
        let mut request = pb::RemoveClusterVolumeRequest { volume, node, stack, force: true, ..Default::default() };
        // The volumes of a task get one snapshot together.
        if saved.contains(&(request.node.clone(), name.clone())) {
            request.set_snapshot(pb::RemovalSnapshot::Skip);
        }
        let copy = if state == "old" { "the old copy of " } else { "" };
        match remove_on_node(daemon, &request, forcing).await {
            Ok(volumes) => {
                saved.extend(volumes.into_iter().map(|volume| (request.node.clone(), volume)));
                print(&format!("Removed {copy}volume {name} on {node_name}\n"))?;
            }
            Err(error) => {
                is_held_back |= !is_unsaved && !force;
                errors.push(error);
            }
        }
    }
    for pb::UnaskedNode { node_name, reason, mut volumes } in unasked {
        volumes.retain(|name| !external.contains(name));
        errors.push(match &volumes[..] {
            [] => anyhow!("look for volumes of stack {stack} on node {node_name}: {reason}"),
            _ => anyhow!("remove volume {} on node {node_name}: {reason}", volumes.join(", ")),
        });
    }
    error::all(errors)
}

/// Says when the automatic target drops the snapshots of a removed stack, if it has any.
pub(super) async fn name_expiry(daemon: &Daemon, stack: &str) -> anyhow::Result<()> {
    let records = records(daemon).await;
    let statuses = records.iter().filter(|it| it.stack == stack).filter_map(|it| it.status(NODES));
    let held = statuses.filter(|it| !it.holder.is_empty() && (it.has_snapshot() || it.is_beside_data));
    let Some(days) = held.map(|it| REMOVED_KEPT_DAYS.saturating_sub(it.removed_days)).min() else { return Ok(()) };
    print_to_stderr(&format!(
        "NOTICE: the target {NODES} deletes the snapshots of stack {stack} in {days} days, unless you \
         deploy it again; `skep volume snapshot export VOLUME >FILE.tar` saves the files of one"
    ))
}

/// Prints which volumes of a removed stack stay, as far as the managers can tell.
pub(super) async fn name_staying(daemon: &Daemon, stack: &str) -> anyhow::Result<()> {
    let pb::StackVolumes { volumes, unasked } = list(daemon, stack).await.unwrap_or_default();
    let reported = unasked.iter().flat_map(|node| node.volumes.iter().map(|name| (name, &node.node_name)));
    let mut places: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    // The removal would refuse a volume that other services use.
    for (name, node) in
        volumes.iter().filter(|it| it.users.is_empty()).map(|it| (&it.name, &it.node_name)).chain(reported)
    {
        places.entry(name).or_default().push(node);
    }
    if places.is_empty() {
        return Ok(());
    }
    let named = places.iter().take(NAMED_MAX).map(|(name, nodes)| format!("{name} ({})", nodes.join(", ")));
    let more = (places.len() > NAMED_MAX).then(|| format!("and {} more", places.len() - NAMED_MAX));
    let names = named.chain(more).collect::<Vec<_>>().join(", ");
    print_to_stderr(&format!("NOTICE: these volumes stay: {names}; `skep stack rm --volumes {stack}` removes them"))
}
