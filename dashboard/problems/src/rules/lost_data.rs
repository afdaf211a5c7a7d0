//! The problems of data on a node that is down, and of a copy that has returned with its node.

use skep_common::kept_volume::KEPT_SERVICE_ID;
use skep_proto::model::data::{ImageVolumeSource, is_path};
use skep_proto::pb::{self, NodeState, RecoveryStage};

use super::{Finding, Offer};
use crate::summary::{NodeSummary, id_text};
use crate::words::{Tone, duration, encode, quote, url};

/// Gives the problem of a node that is down the command for its data, if a service has snapshots of any.
pub(super) fn offer_recovery(
    found: &mut Vec<Finding>,
    node: &NodeSummary,
    (volumes, notes): (&[pb::VolumeBackup], &[pb::RecoveryNote]),
) {
    let is_saved = |it: &&pb::VolumeBackup| it.is_protected() && it.has_snapshot() && id_text(&it.node) == node.id;
    let names: Vec<&str> = volumes.iter().filter(is_saved).map(|it| it.volume.as_str()).collect();
    let id = format!("node/{}", node.id);
    let Some(problem) =
        found.iter_mut().find(|it| it.id == id && node.status.state() == NodeState::Down && !names.is_empty())
    else {
        return;
    };
    problem.reason += &format!("; it has the data in {}", names.join(", "));
    let is_handled = |volume: &pb::VolumeBackup| {
        let mut own = notes.iter().filter(|it| it.stack == volume.stack && it.node_name == node.name());
        own.any(|it| matches!(it.stage(), RecoveryStage::Scheduled | RecoveryStage::Running))
    };
    if volumes.iter().filter(is_saved).all(is_handled) {
        problem.advice = format!("check the machine at {}, its network and its daemon", node.status.address);
    } else {
        problem.advice = format!(
            "check the machine at {}; if it does not return soon, `skep node recover {}` starts its services \
             elsewhere, on their last snapshots",
            node.status.address,
            quote(node.name())
        );
        problem.offers.push(Offer::Recover(node.id.clone()));
    }
    // These snapshots fail for the same reason.
    let prefixes: Vec<String> = volumes.iter().filter(is_saved).map(|it| format!("snapshot/{}/", it.name)).collect();
    found.retain(|it| !prefixes.iter().any(|prefix| it.id.starts_with(prefix)));
}

/// Adds the problems of recoveries. They take the place of those of the services that wait for them.
pub(super) fn add_recoveries(found: &mut Vec<Finding>, notes: &[pb::RecoveryNote]) {
    for note in notes {
        let mut problem = of_recovery(note);
        if note.stage() != RecoveryStage::Done {
            let is_waiting = |it: &mut Finding| note.services.iter().any(|name| it.id == format!("service/{name}"));
            problem.tone = found.extract_if(.., is_waiting).map(|it| it.tone).fold(problem.tone, Tone::min);
        }
        found.push(problem);
    }
}

/// Returns the problem of a recovery that is ahead, under way, stuck, or just over.
pub fn of_recovery(note: &pb::RecoveryNote) -> Finding {
    let pb::RecoveryNote { stack, node_name: node, text, advice, .. } = note;
    let subject = if stack.is_empty() { note.services.join(", ") } else { stack.clone() };
    let (kind, tone, title) = match note.stage() {
        RecoveryStage::Scheduled => {
            ("recovery", Tone::Warning, format!("{subject} will be recovered from node {node}"))
        }
        RecoveryStage::Running => ("recovery", Tone::Warning, format!("{subject} is being recovered from node {node}")),
        RecoveryStage::Held if node.is_empty() => {
            ("unrecovered", Tone::Warning, format!("{subject} could not be recovered"))
        }
        RecoveryStage::Held => ("unrecovered", Tone::Bad, format!("{subject} is not recovered from node {node}")),
        RecoveryStage::Done => ("recovered", Tone::Warning, format!("{subject} was recovered from node {node}")),
    };
    let page = if stack.is_empty() { "/ui/nodes".to_owned() } else { url("stacks", stack) };
    Finding::new(format!("{kind}/{stack}/{node}"), tone, title, page).because(text, advice)
}

/// Returns the problem of a copy that its services gave up while its node was down.
pub(super) fn of_returned_copy(volume: &pb::VolumeBackup) -> Option<Finding> {
    let copy = volume.lost_copy.as_ref()?;
    let (node, service) = (quote(&volume.node_name), quote(&copy.service));
    let title = format!("Node {} has returned with its copy of volume {}", volume.node_name, volume.volume);
    let reason = match copy.saved_at {
        0 => format!("{} runs without the files of that copy", copy.service),
        saved_at => format!(
            "it may have writes that {} lacks; the last snapshot was {} old when the node was lost",
            copy.service,
            duration(copy.lost_at.saturating_sub(saved_at))
        ),
    };
    let snapshot = volume.repositories.iter().find(|it| it.saved_at > copy.lost_at).map(|it| &it.snapshot);
    let ways = match snapshot {
        Some(id) => {
            let restore = format!("skep volume snapshot restore {} {id:.8}", quote(&volume.name));
            format!("read it with `{restore} --as NAME`, or give up the writes since the recovery with `{restore}`")
        }
        None => format!(
            "read it on that node, or give up the present files with `skep service use-copy {service} --node {node}` \
             (and the same for each other service of the volume)"
        ),
    };
    let removal = match ImageVolumeSource::parse(&volume.source) {
        Some(source) => format!(
            "`skep rm $(skep ps -aq --filter status=exited --filter label=com.docker.swarm.service.id={0}); \
             skep volume rm $(skep volume ls -q --filter label={KEPT_SERVICE_ID}={0})` on that node",
            source.service
        ),
        None if is_path(&volume.source) => {
            // The path may also hold the files of the project.
            format!("`mv {} {}` on that node", quote(&volume.source), quote(&format!("{}.old", volume.source)))
        }
        None => format!("`skep volume rm --node {node} {}`", quote(&volume.volume)),
    };
    let advice = format!("{ways}, or drop it with {removal}");
    let page = format!("/ui/volumes?q={}", encode(&volume.volume));
    // Its snapshot follows within moments, and the notification should name it.
    let awaits_snapshot = snapshot.is_none() && volume.repositories.iter().any(|it| it.failures == 0);
    Some(
        Finding::new(format!("copy/{}", volume.name), Tone::Warning, title, page)
            .because(&reason, &advice)
            .passing(awaits_snapshot),
    )
}
