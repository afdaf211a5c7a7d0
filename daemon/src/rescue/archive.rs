//! The content of a snapshot of the swarm, and the rule that says how long it stays.
//!
//! The file `state` has the parts of a backup, each after its length. `blobs/DIGEST` are the blobs of the
//! images, which include the files that deploys have sent.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use prost::Message;
use skep_backup::{ContentId, SnapshotInfo};
use skep_manager::store::{BackupReader, State, Store};
use skep_proto::pb;
use skep_proto::pb::backup_part::Part;
use skep_proto::pb::object_spec::Content;

pub(super) const STATE_FILE: &str = "state";

/// This many of the newest snapshots stay.
const NEWEST_KEPT: usize = 10;

/// So does the last snapshot of some hours, days and weeks. Each entry has the period in hours, and a count.
const PERIODS_KEPT: [(u64, usize); 3] = [(1, 24), (24, 14), (7 * 24, 8)];

/// The state at one moment.
pub(super) struct EncodedState {
    pub(super) bytes: Vec<u8>,
    pub(super) index: u64,
    /// The digest of each blob, with the name of an image that has it.
    pub(super) blobs: BTreeMap<String, String>,
}

pub(super) fn blob_file(digest: &str) -> String {
    format!("blobs/{digest}")
}

pub(super) fn encode(store: &Store) -> anyhow::Result<EncodedState> {
    let snapshot = store.snapshot();
    let index = snapshot.index();
    let mut bytes = Vec::new();
    let mut blobs = BTreeMap::new();
    let mut add = |part| pb::BackupPart { part: Some(part) }.encode_length_delimited(&mut bytes);
    add(Part::Header(pb::BackupHeader { version: env!("CARGO_PKG_VERSION").to_owned(), index, ..Default::default() }))?;
    let mut end = pb::BackupEnd::default();
    for chunk in snapshot {
        let chunk = chunk?;
        end.nodes += chunk.nodes.len() as u64;
        end.services += chunk.services.len() as u64;
        end.tasks += chunk.tasks.len() as u64;
        end.objects += chunk.objects.len() as u64;
        for content in chunk.objects.iter().filter_map(|object| object.spec.as_ref()?.content.as_ref()) {
            if let Content::Image(image) = content {
                let digests = image.parts.iter().flat_map(|parts| parts.blobs.keys());
                blobs.extend(digests.map(|digest| (digest.clone(), image.repository.clone())));
            }
        }
        add(Part::Chunk(Box::new(chunk)))?;
    }
    add(Part::End(end))?;
    Ok(EncodedState { bytes, index, blobs })
}

pub(super) fn decode(mut bytes: &[u8]) -> anyhow::Result<State> {
    let mut reader = BackupReader::default();
    while !bytes.is_empty() {
        reader.add(pb::BackupPart::decode_length_delimited(&mut bytes)?)?;
    }
    Ok(reader.finish()?)
}

pub(super) fn tags(target: &str, epoch: u64, index: u64) -> Vec<String> {
    vec![format!("target={target}"), format!("epoch={epoch}"), format!("index={index}")]
}

pub(super) fn tag<'a>(snapshot: &'a SnapshotInfo, key: &str) -> Option<&'a str> {
    snapshot.tags.iter().find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='))
}

/// Returns the time of a snapshot in Unix milliseconds.
pub(super) fn saved_at(snapshot: &SnapshotInfo) -> u64 {
    u64::try_from(snapshot.time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Returns the epoch and the Raft index of a snapshot. They order it, whatever the clocks say.
pub(super) fn position(snapshot: &SnapshotInfo) -> Option<(u64, u64)> {
    Some((tag(snapshot, "epoch")?.parse().ok()?, tag(snapshot, "index")?.parse().ok()?))
}

/// Returns Skep's own snapshots, the newest first.
pub(super) fn newest_first(mut all: Vec<SnapshotInfo>) -> Vec<SnapshotInfo> {
    all.retain(|it| position(it).is_some());
    all.sort_by_cached_key(|it| Reverse(position(it)));
    all
}

/// Returns the snapshots that may go. Only periods with a snapshot count, so a wrong clock expires none.
pub(super) fn expired(all: Vec<SnapshotInfo>) -> Vec<ContentId> {
    let all = newest_first(all);
    let mut kept = BTreeSet::<ContentId>::new();
    for (hours, count) in PERIODS_KEPT {
        let mut periods = BTreeSet::new();
        let last_ones = all.iter().filter(|it| periods.insert(saved_at(it) / (hours * 3_600_000)));
        kept.extend(last_ones.take(count).map(|it| it.id));
    }
    all.iter().skip(NEWEST_KEPT).map(|it| it.id).filter(|id| !kept.contains(id)).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn snapshot(epoch: u64, index: u64, minute: u64) -> SnapshotInfo {
        let tags = tags("offsite", epoch, index);
        let id = ContentId::of(tags.concat().as_bytes());
        let time = UNIX_EPOCH + Duration::from_secs(60 * minute);
        SnapshotInfo { id, time, hostname: String::new(), tags, files: 1, bytes: 1, added_bytes: 1 }
    }

    #[test]
    fn state_from_the_future_is_not_the_newest() {
        let all = [snapshot(0, 900, 999_999), snapshot(7, 10, 1), snapshot(7, 9, 2)];
        assert_eq!(newest_first(all.to_vec()), [1, 2, 0].map(|place| all[place].clone()));
    }

    #[test]
    fn many_deploys_do_not_displace_the_state_of_yesterday() {
        let today = (3..=100).map(|index| snapshot(0, index, 2_000));
        let all: Vec<_> = [snapshot(0, 1, 10), snapshot(0, 2, 20)].into_iter().chain(today).collect();
        let gone = expired(all.clone());
        let kept: Vec<_> = all.iter().filter(|it| !gone.contains(&it.id)).filter_map(|it| tag(it, "index")).collect();
        assert_eq!(kept.join(" "), "2 91 92 93 94 95 96 97 98 99 100");
    }
}
