//! The problems of data on a node that is down, and of a copy that has returned with its node.

use skep_common::kept_volume::KEPT_SERVICE_ID;
use skep_proto::model::data::{ImageVolumeSource, is_path};
use skep_proto::pb::{self, NodeState, RecoveryStage, StandbyState};

use super::standbys::{self, has_state};
use super::{Finding, Offer};
use crate::summary::{NodeSummary, id_text};
use crate::words::{Tone, duration, encode, quote, url};

/// Gives the problem of a node that is down the command for its data, if any has a standby or a snapshot.
pub(super) fn offer_recovery(
    found: &mut Vec<Finding>,
    node: &NodeSummary,
    (volumes, notes): (&[pb::VolumeBackup], &[pb::RecoveryNote]),
) {
    let is_saved = |it: &&pb::VolumeBackup| {
        let has_copy = has_state(it, StandbyState::Waiting) || (it.is_protected() && it.has_snapshot());
        has_copy && id_text(&it.node) == node.id
    };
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
             elsewhere, on their {}",
            node.status.address,
            quote(node.name()),
            copies_word(&Vec::from_iter(volumes.iter().filter(is_saved)))
        );
        problem.offers.push(Offer::Recover(node.id.clone()));
    }
    // These snapshots and standbys fail for the same reason.
    let prefixes: Vec<String> = volumes.iter().filter(is_saved).map(|it| format!("snapshot/{}/", it.name)).collect();
    let standby_ids = Vec::from_iter(volumes.iter().filter(is_saved).flat_map(standbys::ids));
    found.retain(|it| !prefixes.iter().any(|prefix| it.id.starts_with(prefix)) && !standby_ids.contains(&it.id));
}

/// Names the kinds of copies that a recovery of these volumes would take.
fn copies_word(volumes: &[&pb::VolumeBackup]) -> &'static str {
    match volumes.iter().filter(|it| has_state(it, StandbyState::Waiting)).count() {
        0 => "last snapshots",
        count if count == volumes.len() => "standbys",
        _ => "standbys and last snapshots",
    }
}

/// Adds the problems of recoveries. They take the place of those of the services that wait for them.
pub(super) fn add_recoveries(found: &mut Vec<Finding>, notes: &[pb::RecoveryNote]) {
    for note in notes.iter().filter(|it| !(it.is_by_user && it.stage() == RecoveryStage::Done)) {
        let mut problem = of_recovery(note);
        if note.stage() != RecoveryStage::Done {
            let is_waiting = |it: &mut Finding| note.services.iter().any(|name| it.id == format!("service/{name}"));
            let worst = found.extract_if(.., is_waiting).map(|it| it.tone).fold(problem.tone, Tone::min);
            // A user has chosen the pause, so the wait is no failure.
            if !note.is_paused {
                problem.tone = worst;
            }
        }
        found.push(problem);
    }
}

/// Returns the problems that name the writes which a stack, or one of some services, has lost in a recovery.
pub fn of_ended_recoveries(notes: &[pb::RecoveryNote], stack: Option<&str>, services: &[&str]) -> Vec<Finding> {
    let is_own = |note: &&pb::RecoveryNote| {
        stack == Some(note.stack.as_str()) || note.services.iter().any(|name| services.contains(&name.as_str()))
    };
    notes.iter().filter(|note| note.stage() == RecoveryStage::Done).filter(is_own).map(of_recovery).collect()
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
        RecoveryStage::Held if note.is_paused => {
            ("unrecovered", Tone::Warning, format!("The pause of node {node} holds back the recovery of {subject}"))
        }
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
            "it may have writes that {} lacks; the recovered copy was {} old when the node was lost",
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

#[cfg(test)]
mod tests {
    use super::*;

    fn note(stage: RecoveryStage, is_paused: bool) -> pb::RecoveryNote {
        pb::RecoveryNote {
            stack: "shop".into(),
            node_name: "n2".into(),
            stage: stage.into(),
            services: vec!["shop_db".into()],
            is_paused,
            ..Default::default()
        }
    }

    fn volume(has_snapshot: bool, standby: Option<StandbyState>) -> pb::VolumeBackup {
        let snapshot = pb::RepositoryStatus { saved_at: 1, snapshot: "s1".into(), ..Default::default() };
        pb::VolumeBackup {
            name: "db".into(),
            node: vec![7; 16],
            protected_since: 1,
            repositories: if has_snapshot { vec![snapshot] } else { Vec::new() },
            standby: standby.map(|state| pb::Standby { state: state.into(), ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn offer_names_the_copies_that_a_recovery_takes() {
        use StandbyState::{Filling, Missing, Waiting};
        let status = pb::NodeStatus { state: NodeState::Down.into(), ..Default::default() };
        let node = NodeSummary { id: id_text(&[7; 16]), status, ..Default::default() };
        for (volumes, expected) in [
            (vec![volume(false, None)], None),
            (vec![volume(false, Some(Filling))], None),
            (vec![volume(true, Some(Missing))], Some("last snapshots")),
            (vec![volume(false, Some(Waiting))], Some("standbys")),
            (vec![volume(true, Some(Waiting))], Some("standbys")),
            (vec![volume(true, None), volume(false, Some(Waiting))], Some("standbys and last snapshots")),
        ] {
            let mut found = vec![Finding::new(format!("node/{}", node.id), Tone::Bad, "", "")];
            found.extend(standbys::of_volumes(&volumes, 0));
            offer_recovery(&mut found, &node, (&volumes, &[]));
            assert_eq!(found.len(), 1, "{found:?}");
            assert_eq!(found[0].advice.split_once("on their ").map(|(_, copies)| copies), expected);
            assert_eq!(found[0].offers.len(), usize::from(expected.is_some()));
        }
    }

    #[test]
    fn recovery_that_a_pause_holds_is_a_warning() {
        for (is_paused, tone, title) in [
            (true, Tone::Warning, "The pause of node n2 holds back the recovery of shop"),
            (false, Tone::Bad, "shop is not recovered from node n2"),
        ] {
            let mut found = vec![Finding::new("service/shop_db", Tone::Bad, "", "")];
            add_recoveries(&mut found, &[note(RecoveryStage::Held, is_paused)]);
            assert_eq!(Vec::from_iter(found.iter().map(|it| (it.tone, it.title.as_str()))), [(tone, title)]);
        }
    }

    #[test]
    fn ended_recovery_belongs_to_its_stack_and_its_services() {
        for (stage, stack, service, count) in [
            (RecoveryStage::Done, Some("shop"), "shop_web", 1),
            (RecoveryStage::Done, None, "shop_db", 1),
            (RecoveryStage::Done, None, "shop_web", 0),
            (RecoveryStage::Done, Some("blog"), "blog_db", 0),
            (RecoveryStage::Running, Some("shop"), "shop_db", 0),
        ] {
            assert_eq!(of_ended_recoveries(&[note(stage, false)], stack, &[service]).len(), count, "{service}");
        }
    }

    #[test]
    fn age_of_a_recovered_copy_is_not_rounded_up_to_minutes() {
        for (age_ms, age) in [(55_000, "55 seconds"), (119_999, "about a minute"), (120_000, "2 minutes")] {
            let copy = pb::LostCopy { saved_at: 1_000, lost_at: 1_000 + age_ms, service: "shop_db".into() };
            let found = of_returned_copy(&pb::VolumeBackup { lost_copy: Some(copy), ..Default::default() }).unwrap();
            assert!(found.reason.ends_with(&format!("the recovered copy was {age} old when the node was lost")));
        }
    }
}
