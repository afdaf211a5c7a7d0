//! Decides what to write to the file that stores the network view.
//!
//! The file contains a snapshot of the network view, followed by the pages (messages) of later
//! updates. Each page has a length prefix. A new snapshot is written only when the appended pages
//! have grown as large as the last snapshot. So large snapshots are rare, and the average number of
//! bytes written per change does not depend on the view's size.

use prost::Message;
use skep_proto::pb;

use super::view::NetworkView;

/// Number of changes that may always be appended after a snapshot. A large view allows more changes
/// before the next snapshot is needed.
const ROOM_MIN: usize = 1_000;

/// The pages of network updates that are not written to the file yet.
#[derive(Debug, Default)]
pub(super) struct ViewJournal {
    waiting: Vec<pb::NetworkUpdate>,
    /// Number of changes that may still be appended. `None` if the file needs a new snapshot.
    room: Option<usize>,
}

/// One write of the file.
#[derive(Debug)]
pub(super) struct JournalWrite {
    /// Whether the pages replace the file. Otherwise they are appended.
    pub(super) replaces: bool,
    pages: Vec<pb::NetworkUpdate>,
}

impl ViewJournal {
    /// Records an update page before it is applied to the view.
    pub(super) fn record(&mut self, page: &pb::NetworkUpdate) {
        // A new session begins with a snapshot.
        self.room = self.room.filter(|_| !page.complete).and_then(|room| room.checked_sub(page.changes.len().max(1)));
        match self.room {
            Some(_) => self.waiting.push(page.clone()),
            None => self.waiting.clear(),
        }
    }

    /// Returns the data that must be written to bring the file up to date with `view`. If the write
    /// fails, the caller must discard this journal and create a new one.
    pub(super) fn next_write(&mut self, view: &NetworkView) -> JournalWrite {
        if self.room.is_some() {
            return JournalWrite { replaces: false, pages: std::mem::take(&mut self.waiting) };
        }
        let copy = view.to_update();
        self.room = Some(copy.changes.len().max(ROOM_MIN));
        JournalWrite { replaces: true, pages: vec![copy, pb::NetworkUpdate { more: true, ..view.unfinished.clone() }] }
    }
}

impl JournalWrite {
    /// Returns the bytes for the file.
    pub(super) fn encode(&self) -> Vec<u8> {
        self.pages.iter().map(Message::encode_length_delimited_to_vec).collect::<Vec<_>>().concat()
    }
}

/// Parses the network view from the file content. Returns `None` if the file does not begin with a
/// snapshot. Ignores a truncated last page, which a crash can cause.
pub(super) fn read_view(mut bytes: &[u8]) -> Option<NetworkView> {
    let mut pages = std::iter::from_fn(|| pb::NetworkUpdate::decode_length_delimited(&mut bytes).ok());
    let copy = pages.next().filter(|copy| copy.complete && !copy.more)?;
    let mut view = NetworkView::default();
    for page in std::iter::once(copy).chain(pages) {
        view.receive(page);
    }
    Some(view)
}

#[cfg(test)]
mod tests {
    use skep_proto::pb::network_change::Change;

    use super::*;

    #[derive(Default)]
    struct StoredView {
        view: NetworkView,
        journal: ViewJournal,
        file: Vec<u8>,
        copies: usize,
    }

    impl StoredView {
        /// Receives a page with one new peer, and writes the file.
        fn add_peer(&mut self, number: u32, more: bool) {
            let peer = pb::NetworkPeer { number, address: "192.0.2.1".into(), ..Default::default() };
            let changes = vec![pb::NetworkChange { change: Some(Change::Peer(peer)) }];
            let page = pb::NetworkUpdate { changes, more, ..Default::default() };
            self.journal.record(&page);
            self.view.receive(page);
            let write = self.journal.next_write(&self.view);
            if write.replaces {
                self.file.clear();
                self.copies += 1;
            }
            self.file.extend(write.encode());
        }
    }

    #[test]
    fn journal_file_is_rarely_rewritten() {
        let mut stored = StoredView::default();
        (0..5_000).for_each(|number| stored.add_peer(number, false));
        assert_eq!(stored.copies, 4);
        assert_eq!(read_view(&stored.file).unwrap().to_update(), stored.view.to_update());
    }

    #[test]
    fn partly_written_network_update_is_not_restored() {
        let mut stored = StoredView::default();
        stored.add_peer(1, true);
        stored.add_peer(2, false);
        let peers = |bytes: &[u8]| read_view(bytes).map(|view| view.peers.len());
        assert_eq!(peers(&stored.file), Some(2));
        assert_eq!(peers(&stored.file[..stored.file.len() - 1]), Some(0));
        assert_eq!(peers(&[]), None);
    }
}
