//! Keeps the output of the last deploy of each followed stack, in the memory of the leader.

use std::collections::BTreeMap;

use skep_proto::pb::{self, FollowState, FollowedStack};

/// Beyond this size of all logs, the oldest ones are emptied. Their ends are in the state.
const BYTES_MAX: usize = 64 << 20;

/// A longer log loses its start.
const LOG_BYTES_MAX: usize = 1 << 20;

/// The logs by the names of their stacks.
#[derive(Debug, Default)]
pub(super) struct FollowerLogs(BTreeMap<String, pb::FollowerLog>);

impl FollowerLogs {
    /// Replaces a log from the offset of `part` on.
    pub(super) fn add(&mut self, part: pb::FollowerLog) {
        let log = self.0.entry(part.stack.clone()).or_default();
        let kept = part.offset.checked_sub(log.offset).and_then(|count| usize::try_from(count).ok());
        match kept.filter(|count| log.run == part.run && log.commit == part.commit && *count <= log.text.len()) {
            Some(count) => log.text.splice(count.., part.text).for_each(drop),
            None => *log = part,
        }
        let surplus = log.text.len().saturating_sub(LOG_BYTES_MAX);
        log.text.drain(..surplus);
        log.offset += surplus as u64;
        while self.0.values().map(|log| log.text.len()).sum::<usize>() > BYTES_MAX {
            let oldest = self.0.values_mut().filter(|log| !log.text.is_empty()).min_by_key(|log| log.run);
            oldest.into_iter().for_each(|log| log.text = Vec::new());
        }
    }

    /// Forgets the log of a stack.
    pub(super) fn remove(&mut self, stack: &str) {
        self.0.remove(stack);
    }

    fn of(&self, entry: &FollowedStack) -> Option<&pb::FollowerLog> {
        self.0.get(&entry.stack).filter(|log| log.commit == entry.commit)
    }

    /// Returns whether the daemon should send the log of an ended deploy again.
    pub(super) fn lacks(&self, entry: &FollowedStack) -> bool {
        !entry.log.is_empty() && entry.state() != FollowState::Deploying && self.of(entry).is_none()
    }

    /// Returns the requested part of the log of an entry. A result without a command has only its stored text.
    pub(super) fn read(&self, entry: &FollowedStack, request: &pb::FollowerLogRequest) -> pb::FollowerLog {
        let is_running = entry.state() == FollowState::Deploying;
        let is_current =
            |log: &&pb::FollowerLog| is_running || log.text.trim_ascii_end().ends_with(entry.log.as_bytes());
        let text = if is_running || entry.log.is_empty() { Vec::new() } else { format!("{}\n", entry.log).into() };
        let stored = pb::FollowerLog { run: entry.ended_at, text, ..Default::default() };
        let log = self.of(entry).filter(is_current).unwrap_or(&stored);
        let known = if log.run == request.run { request.offset.saturating_sub(log.offset) } else { 0 };
        let skipped = usize::try_from(known).unwrap_or(usize::MAX).min(log.text.len());
        pb::FollowerLog {
            stack: entry.stack.clone(),
            commit: entry.commit.clone(),
            run: log.run,
            offset: log.offset + skipped as u64,
            text: log.text[skipped..].to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_gets_each_byte_of_the_current_try_once() {
        let mut logs = FollowerLogs::default();
        let entry = FollowedStack { state: FollowState::Deploying.into(), ..Default::default() };
        let mut request = pb::FollowerLogRequest::default();
        for (run, offset, text, expected) in [(1, 0, "a", "a"), (1, 1, "b", "b"), (1, 0, "abc", "c"), (2, 0, "x", "x")]
        {
            logs.add(pb::FollowerLog { run, offset, text: text.into(), ..Default::default() });
            let read = logs.read(&entry, &request);
            assert_eq!(read.text, expected.as_bytes());
            (request.run, request.offset) = (read.run, read.offset + read.text.len() as u64);
        }
    }
}
