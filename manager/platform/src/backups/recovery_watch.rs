//! Follows the lost nodes during one term of a leader, and says when to begin the recovery of a stack.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::{Moment, NodeId, Seed};
use skep_proto::pb;

use super::recovery::{EmptySlot, LostNode, RecoveryDraft};
use super::steps::RestoreFacts;
use super::unattended::{Decision, LostStack, lost_stacks};
use super::{StandbyReports, recovery_notes};
use skep_manager_state::store::State;

/// Delay after the leader's first attempt. It doubles up to about an hour.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// The data of a stack in one outage of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LostData {
    node: NodeId,
    since: Moment,
    stack: String,
    /// The number of claims falls with each step forward, which then begins without a delay.
    claims: usize,
}

impl LostData {
    fn of(lost: &LostStack<'_>) -> Self {
        Self {
            node: lost.node.id,
            since: lost.node.status.since,
            stack: lost.name.to_owned(),
            claims: lost.claims.len(),
        }
    }

    /// Returns the names of the records whose snapshots the recovery needs. A slow target must not delay a standby.
    #[must_use]
    pub fn records(&self, state: &State, standbys: &StandbyReports) -> Vec<String> {
        let node = state.node(self.node).map(|node| LostNode::of_stack(node, &self.stack));
        let mut names = node.map(|node| node.records(state)).unwrap_or_default();
        names.retain(|name| state.volume_backup(name).is_some_and(|it| !standbys.outdates_snapshots(state, it)));
        names
    }
}

/// The attempts of this leader to end an outage.
#[derive(Debug, Default)]
struct Attempts {
    count: u32,
    next_at: Moment,
    failure: Option<String>,
}

/// The next step of a recovery. The slots that start empty wait until no restore is left, so that all data is back.
#[derive(Debug)]
pub struct RecoveryStep {
    /// The restores to begin, in one transaction.
    pub jobs: Vec<pb::BackupJob>,
    /// The slots to release. Empty while there are jobs.
    pub empty: Vec<EmptySlot>,
    /// What the step gives up, if anything.
    pub note: Option<pb::RecoveryNote>,
}

/// The memory of a leader about the recoveries that it begins by itself.
#[derive(Debug)]
pub struct RecoveryWatch {
    leading_since: Moment,
    attempts: BTreeMap<LostData, Attempts>,
    /// The notes on slots that have started empty, with their times. No job tells of them.
    emptied: Vec<(Moment, pb::RecoveryNote)>,
}

impl RecoveryWatch {
    /// Begins the watch of a new leader.
    #[must_use]
    pub fn new(now: Moment) -> Self {
        Self { leading_since: now, attempts: BTreeMap::new(), emptied: Vec::new() }
    }

    /// Returns the notes for users, and the data whose turn has come. `done_bytes` has the progress of a job.
    pub fn review(
        &mut self,
        state: &State,
        standbys: &StandbyReports,
        done_bytes: impl Fn(&str) -> u64,
        now: Moment,
    ) -> (Vec<pb::RecoveryNote>, Vec<LostData>) {
        let all = lost_stacks(state, standbys);
        self.attempts.retain(|known, _| all.iter().any(|lost| LostData::of(lost) == *known));
        self.emptied.retain(|(at, _)| now < *at + recovery_notes::SHOWN);
        let mut notes = recovery_notes::of_jobs(state, done_bytes, now);
        for (_, note) in &self.emptied {
            recovery_notes::add_done(&mut notes, note);
        }
        let mut due = Vec::new();
        for lost in &all {
            let (data, decision) = (LostData::of(lost), lost.decide(state, self.leading_since, now));
            let attempts = self.attempts.get(&data);
            notes.extend(recovery_notes::of_waiting(state, lost, &decision, last_failure(state, lost, attempts), now));
            if decision == Decision::Due && attempts.is_none_or(|it| it.next_at <= now) {
                due.push(data);
            }
        }
        notes.extend(recovery_notes::of_few_managers(state));
        (notes, due)
    }

    /// Returns the next step for some data, or `None` if its node has returned or a user has decided meanwhile.
    ///
    /// # Errors
    /// The reason, if the snapshots that the targets have do not allow a recovery.
    pub fn plan(
        &self,
        state: &State,
        data: &LostData,
        facts: &RestoreFacts,
        seed: Seed,
    ) -> Result<Option<RecoveryStep>, String> {
        let now = facts.now;
        let Some(lost) = lost_stacks(state, &facts.standbys).into_iter().find(|lost| LostData::of(lost) == *data)
        else {
            return Ok(None);
        };
        if lost.decide(state, self.leading_since, now) != Decision::Due {
            return Ok(None);
        }
        let node = &LostNode::of_stack(lost.node, lost.name);
        let RestoreFacts { found, disks, standbys, .. } = facts;
        let plan = RecoveryDraft { state, node, found, disks, standbys, now }.plan(seed);
        if let Some(hold) = lost.refusal(state, &plan, &facts.found) {
            return Err(hold.to_string());
        }
        let note = Some(recovery_notes::of_plan(&data.stack, &plan.reply, data.since)).filter(|it| !it.text.is_empty());
        let empty = if plan.reply.jobs.is_empty() { plan.empty } else { Vec::new() };
        Ok(Some(RecoveryStep { jobs: plan.reply.jobs, empty, note }))
    }

    /// Notes the end of an attempt. A success has the note on the slots that have started empty, if there are any.
    pub fn note_attempt(&mut self, data: LostData, result: Result<Option<pb::RecoveryNote>, String>, now: Moment) {
        let attempts = self.attempts.entry(data).or_default();
        attempts.next_at = now + RETRY_DELAY * (1 << attempts.count.min(8));
        attempts.count += 1;
        attempts.failure = result.as_ref().err().cloned();
        if let Ok(Some(note)) = result {
            self.emptied.push((now, note));
        }
    }
}

/// Returns why the last attempt of this leader has not begun, or else why the last one of any leader has failed.
fn last_failure<'a>(state: &'a State, lost: &LostStack<'a>, attempts: Option<&'a Attempts>) -> Option<&'a str> {
    let last_job = lost.jobs(state).filter(|job| job.attempt().is_some()).max_by_key(|job| job.version);
    let failure = attempts.and_then(|it| it.failure.as_deref()).or(last_job.map(|job| job.error.as_str()));
    failure.filter(|text| !text.is_empty())
}
