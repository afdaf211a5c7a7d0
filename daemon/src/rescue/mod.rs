//! Saves the managers' state and the cluster's images in each backup target, and brings a lost swarm back.
//!
//! - **Owns** the repository `PREFIX/cluster` of each target, and the status of this copy in Raft.
//! - **Saving** (`save.rs`) runs in the leader's daemon, because the manager knows no repository format.
//!   The state never touches a disk in clear, so autolock keeps its promise.
//! - **A restore** (`restore.rs`) takes the images first, then the state, then the volumes. The node is
//!   paused until then, so no task starts without its data. The manager chooses the moment of each volume,
//!   as for any restore, and repeats the migrations that this moment lacks.
//! - **Crash.** A restore stores no progress. Each step follows from what the machine still lacks.
//!
//! `archive.rs` defines the content of the repository, and `source.rs` finds it in a target.
//! `listing.rs` lists its moments. The rules without I/O are in `admission.rs`, `advice.rs` and `timing.rs`.

mod admission;
mod advice;
mod archive;
mod listing;
mod remembering;
mod restore;
mod save;
mod services;
mod source;
mod spares;
mod timing;
mod volumes;

use skep_proto::pb;
use skep_proto::pb::restore_swarm_event::Event;
use tokio::sync::mpsc;
use tonic::Status;

pub(crate) use save::run as save_regularly;

/// Interval at which a restore looks at its progress.
const POLL_EVERY: std::time::Duration = std::time::Duration::from_millis(250);

/// The messages to the client of a restore.
struct RestoreEvents(mpsc::Sender<Result<pb::RestoreSwarmEvent, Status>>);

impl RestoreEvents {
    async fn send(&self, event: Event) {
        // The restore ends by itself if its client is gone.
        drop(self.0.send(Ok(pb::RestoreSwarmEvent { event: Some(event) })).await);
    }

    async fn step(&self, subject: &str, text: String) {
        self.send(Event::Step(pb::RestoreSwarmStep { subject: subject.to_owned(), text, ..Default::default() })).await;
    }

    async fn download(&self, subject: &str, done_bytes: u64, total_bytes: u64) {
        let text = "restoring".to_owned();
        self.send(Event::Step(pb::RestoreSwarmStep { subject: subject.to_owned(), text, done_bytes, total_bytes }))
            .await;
    }
}

/// Returns a time in Unix milliseconds as an age, such as `2 minutes ago`.
fn ago(time: u64) -> String {
    let age = skep_manager::sys::now().since(skep_proto::model::Moment(time));
    format!("{} ago", skep_common::duration::human_duration(age).to_lowercase())
}
