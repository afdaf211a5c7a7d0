//! Tells users when the data of a lost node returns, how far it is, and what it has cost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_common::duration::human_duration;
use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, NodeState};
use skep_proto::pb::{self, BackupJobPhase as Phase, RecoveryStage as Stage};

use super::choice::short_id;
use super::restored::utc_time;
use super::unattended::{Decision, Hold, LostStack, MANAGERS_MIN};
use skep_manager_state::store::State;
use skep_manager_swarm::requests::Handover;

/// An ended recovery is listed for this time.
pub(super) const SHOWN: Duration = Duration::from_secs(3_600);

/// The two sentences of a note.
struct NoteTexts {
    text: String,
    advice: String,
}

fn note(stack: &str, node: &str, stage: Stage, NoteTexts { text, advice }: NoteTexts) -> pb::RecoveryNote {
    let (stack, node_name) = (stack.to_owned(), node.to_owned());
    pb::RecoveryNote { stack, node_name, stage: stage.into(), text, advice, ..Default::default() }
}

/// Returns the note on a stack that no job restores. `failure` is that of the leader's last attempt.
pub(super) fn of_waiting(
    state: &State,
    lost: &LostStack<'_>,
    decision: &Decision,
    failure: Option<&str>,
    now: Moment,
) -> Option<pb::RecoveryNote> {
    let node = &lost.node.description.hostname;
    let scheduled = |when: String| {
        let text = format!("node {node} is down; {when}, the data returns elsewhere without its newest writes");
        let advice =
            format!("`skep node update --availability pause {node}` prevents this; make it `active` when it is back");
        (Stage::Scheduled, NoteTexts { text, advice })
    };
    let held = |reason: &str, way: &str| {
        let text = format!("the data of node {node} does not return by itself, because {reason}");
        (Stage::Held, NoteTexts { text, advice: format!("{way}start the node, or run `skep node recover {node}`") })
    };
    let (stage, texts) = match (decision, failure) {
        (Decision::Running | Decision::Held(Hold::Withdrawn), _) => return None,
        (Decision::Held(Hold::Paused), _) => {
            let text = format!("node {node} is down, and its data waits for it while the node is not active");
            let advice = format!(
                "start the node before you make it `active`, or give up {} with `skep node recover {node}`",
                lost_writes(state, lost)
            );
            (Stage::Held, NoteTexts { text, advice })
        }
        (Decision::Held(hold), _) => held(&hold.to_string(), ""),
        (_, Some(reason)) => held(reason, "wait for the next attempt, "),
        (Decision::DueAt(at), _) if *at > now => {
            scheduled(format!("at about {} (in {})", utc_time(at.0), human_duration(at.since(now)).to_lowercase()))
        }
        _ => scheduled("in a moment".to_owned()),
    };
    let services = lost.claims.iter().filter_map(|it| Some(state.claimant(it)?.spec.name.to_string()));
    let services = BTreeSet::from_iter(services).into_iter().collect();
    let is_paused = *decision == Decision::Held(Hold::Paused);
    let loss = if is_paused { lost_writes(state, lost) } else { String::new() };
    Some(pb::RecoveryNote { services, is_paused, loss, ..note(lost.name, node, stage, texts) })
}

/// Names the writes that a recovery would give up.
fn lost_writes(state: &State, lost: &LostStack<'_>) -> String {
    let part = |(volume, time): (&str, Moment)| format!("to {volume} after {}", utc_time(time.0));
    let parts = Vec::from_iter(lost.newest_copies(state).into_iter().map(part));
    if parts.is_empty() { "the newest writes".to_owned() } else { format!("the writes {}", parts.join(" and ")) }
}

/// The data of one stack in one outage of a node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StackOutage<'a> {
    stack: &'a str,
    node: &'a str,
    lost_at: u64,
}

/// Returns one note for each stack and node that restores are recovering, or have lately recovered.
pub(super) fn of_jobs(state: &State, done_bytes: impl Fn(&str) -> u64, now: Moment) -> Vec<pb::RecoveryNote> {
    let mut outages = BTreeMap::<StackOutage<'_>, Vec<&pb::BackupJob>>::new();
    for job in state.backup_jobs().filter(|job| !job.has_ended() || now < Moment(job.ended_at) + SHOWN) {
        let Some(cause) = &job.recovery else { continue };
        let record = job.volumes.first().and_then(|it| state.volume_backup(&it.backup));
        let stack = record.map_or("", |it| it.stack.as_str());
        outages.entry(StackOutage { stack, node: &cause.node_name, lost_at: cause.lost_at }).or_default().push(job);
    }
    outages.iter().filter_map(|(outage, jobs)| of_outage(state, outage, jobs, &done_bytes)).collect()
}

fn of_outage(
    state: &State,
    outage: &StackOutage<'_>,
    all: &[&pb::BackupJob],
    done_bytes: impl Fn(&str) -> u64,
) -> Option<pb::RecoveryNote> {
    let StackOutage { stack, node, lost_at } = *outage;
    // A later attempt takes the place of a failed one.
    let is_repeated = |job: &pb::BackupJob| {
        all.iter().any(|later| later.version > job.version && later.volumes[0].backup == job.volumes[0].backup)
    };
    let mut jobs = Vec::from_iter(all.iter().copied().filter(|job| !is_repeated(job)));
    let (stage, texts) = if jobs.iter().any(|job| !job.has_ended()) {
        jobs.retain(|job| !job.has_ended());
        (Stage::Running, progress(&jobs, done_bytes))
    } else if let Some(failed) = jobs.iter().find(|job| job.phase() == Phase::Failed) {
        let is_back = state.nodes().any(|it| it.description.hostname == node && it.status.state != NodeState::Down);
        // `of_waiting` tells about the leader's own attempts.
        if is_back || failed.attempt().is_some() || failed.has_failed_for(pb::BackupFailure::Cancelled) {
            return None;
        }
        let advice = format!("start the node, or remove the cause and run `skep node recover {node}`");
        let text = format!("the recovery of {} has failed: {}", Handover::Restore(failed).subject(), failed.error);
        (Stage::Held, NoteTexts { text, advice })
    } else {
        (Stage::Done, loss(&jobs, lost_at))
    };
    let services = jobs.iter().flat_map(|job| job.services.clone()).collect();
    let is_by_user = jobs.iter().all(|job| job.attempt().is_none());
    Some(pb::RecoveryNote { services, is_by_user, ..note(stack, node, stage, texts) })
}

/// Returns what a plan of the leader gives up.
pub(super) fn of_plan(stack: &str, plan: &pb::NodeRecovery, lost_at: Moment) -> pb::RecoveryNote {
    let mut texts = loss(&Vec::from_iter(&plan.jobs), lost_at.0);
    if plan.jobs.is_empty() {
        texts.text = plan.notices.join("; ");
    }
    pb::RecoveryNote { services: plan.services.clone(), ..note(stack, &plan.node_name, Stage::Done, texts) }
}

/// Adds a note on an ended recovery. A stack has only one for each node.
pub(super) fn add_done(notes: &mut Vec<pb::RecoveryNote>, new: &pb::RecoveryNote) {
    match notes.iter_mut().find(|it| (it.stage, &it.stack, &it.node_name) == (new.stage, &new.stack, &new.node_name)) {
        Some(known) => known.text += &format!("; {}", new.text),
        None => notes.push(new.clone()),
    }
}

fn progress(jobs: &[&pb::BackupJob], done_bytes: impl Fn(&str) -> u64) -> NoteTexts {
    let part = |job: &&pb::BackupJob| {
        let done = if job.phase() > Phase::Running { job.total_bytes } else { done_bytes(&job.id) };
        let percent = (done.saturating_mul(100) / job.total_bytes.max(1)).min(100);
        format!("{} on node {} ({percent}%)", Handover::Restore(job).subject(), job.node_name)
    };
    let text = format!("waits for the recovery of {}", Vec::from_iter(jobs.iter().map(part)).join(" and "));
    let advice =
        format!("`skep volume snapshot restore --cancel {}` ends it", jobs[0].volumes[0].volume.escape_debug());
    NoteTexts { text, advice }
}

fn loss(jobs: &[&pb::BackupJob], lost_at: u64) -> NoteTexts {
    let part = |(job, volume): (&pb::BackupJob, &pb::BackupJobVolume)| {
        let pb::JobRepository { snapshot, saved_at, .. } = volume.repositories.first()?;
        let copy = if volume.standby.is_empty() {
            format!("snapshot {}", short_id(snapshot))
        } else {
            "its standby".to_owned()
        };
        let (from, to) = (utc_time(*saved_at), utc_time(lost_at.max(*saved_at)));
        Some(format!(
            "volume {} went to {} with {copy}, without the writes from {from} to {to}",
            volume.volume, job.node_name
        ))
    };
    let volumes = jobs.iter().flat_map(|job| job.volumes.iter().map(move |it| (*job, it)));
    let advice = "the lost machine keeps its copy, with any later writes; this note ends after an hour".to_owned();
    let mut text = Vec::from_iter(volumes.filter_map(part)).join("; ");
    text += &match jobs.iter().filter_map(|job| job.recovery.as_ref()).map(|cause| cause.stopped_at).max() {
        None => String::new(),
        Some(0) => " (or later, if the machine was only cut off)".to_owned(),
        Some(time) => format!(" (or to {}, if the machine was only cut off)", utc_time(time)),
    };
    NoteTexts { text, advice }
}

/// Returns a note for each stack with the label, if the loss of a manager would leave no leader.
pub(super) fn of_few_managers(state: &State) -> Vec<pb::RecoveryNote> {
    if state.managers().count() >= MANAGERS_MIN {
        return Vec::new();
    }
    let asking = state.services().filter(|it| it.spec.settings().recover_after().is_some());
    let text = "the swarm has fewer than three managers, so the loss of one stops its services with data";
    let advice = "add nodes and run `skep node promote NODE`, or remove `recover_after`";
    let stacks = BTreeSet::from_iter(asking.filter_map(|it| stack_of(&it.spec.labels)));
    let texts = || NoteTexts { text: text.to_owned(), advice: advice.to_owned() };
    stacks.into_iter().map(|stack| note(stack, "", Stage::Held, texts())).collect()
}
