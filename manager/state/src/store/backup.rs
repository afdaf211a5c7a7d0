//! Rebuilds a state from the parts of a backup and checks that the backup is complete.

use skep_proto::pb;
use skep_proto::pb::backup_part::Part;

use super::chunk::{StateBuildError, StateBuilder};
use super::state::State;

/// The reason why a backup cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The parts are not in the order in which they were written.
    #[error("read the backup: its parts are out of order")]
    Order,
    /// An object cannot be read.
    #[error("read the backup")]
    Object(#[from] StateBuildError),
    /// Objects are missing.
    #[error("read the backup: {missing} of its objects are missing")]
    Missing {
        /// Number of missing objects.
        missing: u64,
    },
    /// The end of the backup is missing.
    #[error("read the backup: it was cut short")]
    Cut,
}

/// Reads a backup part by part.
#[derive(Debug, Default)]
pub struct BackupReader {
    header: Option<pb::BackupHeader>,
    builder: StateBuilder,
    read: u64,
    ended: bool,
}

impl BackupReader {
    /// Adds the next part.
    ///
    /// # Errors
    /// If the part is out of order or not valid, or if objects are missing. The backup is then
    /// unusable.
    pub fn add(&mut self, part: pb::BackupPart) -> Result<(), BackupError> {
        match (part.part, &self.header, self.ended) {
            (Some(Part::Header(header)), None, _) => self.header = Some(header),
            (Some(Part::Chunk(chunk)), Some(_), false) => {
                let objects = chunk.nodes.len() + chunk.services.len() + chunk.tasks.len() + chunk.objects.len();
                self.read += objects as u64;
                self.builder.add(*chunk)?;
            }
            (Some(Part::End(end)), Some(_), false) => {
                self.ended = true;
                let counts = [end.nodes, end.services, end.tasks, end.objects];
                let expected = counts.into_iter().fold(0, u64::saturating_add);
                if expected != self.read {
                    return Err(BackupError::Missing { missing: expected.saturating_sub(self.read) });
                }
            }
            _ => return Err(BackupError::Order),
        }
        Ok(())
    }

    /// Returns the state from the backup. The state has the Raft index at which the backup was
    /// made.
    ///
    /// # Errors
    /// If the end of the backup is missing.
    pub fn finish(self) -> Result<State, BackupError> {
        match self.header {
            Some(header) if self.ended => Ok(self.builder.finish(header.index)),
            _ => Err(BackupError::Cut),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::fixture::records::node;

    fn part(part: Part) -> pb::BackupPart {
        pb::BackupPart { part: Some(part) }
    }

    fn header() -> pb::BackupPart {
        part(Part::Header(pb::BackupHeader { index: 7, ..Default::default() }))
    }

    fn chunk() -> pb::BackupPart {
        let nodes = vec![(&node(1)).into()];
        part(Part::Chunk(Box::new(pb::SnapshotChunk { nodes, ..Default::default() })))
    }

    fn end(nodes: u64) -> pb::BackupPart {
        part(Part::End(pb::BackupEnd { nodes, ..Default::default() }))
    }

    fn read(parts: &[pb::BackupPart]) -> Result<State, BackupError> {
        let mut reader = BackupReader::default();
        parts.iter().try_for_each(|part| reader.add(part.clone()))?;
        reader.finish()
    }

    #[test]
    fn complete_backup_can_be_restored() {
        let state = read(&[header(), chunk(), end(1)]).unwrap();
        assert_eq!((state.index(), state.nodes().count()), (7, 1));
    }

    #[test]
    fn backup_with_parts_out_of_sequence_is_refused() {
        for (parts, expected) in [
            (vec![], BackupError::Cut),
            (vec![header(), chunk()], BackupError::Cut),
            (vec![header(), end(1)], BackupError::Missing { missing: 1 }),
            (vec![chunk()], BackupError::Order),
            (vec![header(), header()], BackupError::Order),
            (vec![header(), end(0), chunk()], BackupError::Order),
            (vec![header(), end(0), end(0)], BackupError::Order),
            (vec![header(), pb::BackupPart::default()], BackupError::Order),
        ] {
            assert_eq!(read(&parts).unwrap_err(), expected);
        }
        assert_matches!(read(&[header(), chunk(), chunk(), end(2)]), Err(BackupError::Object(_)));
    }
}
