//! The idle HTTP/1.1 connections to one task.
//!
//! A POST that crosses the close of its connection cannot be repeated. Some programs, such as uWSGI, close
//! each connection after its response, and do not say so. So a task must first show that it keeps them.

use std::time::Duration;

use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;

use super::upload::UploadReader;
use crate::clock::uptime;

/// Programs close idle connections after two seconds or more. The edge must be the first to close them.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// Until a task has answered twice on one connection, a connection must stay open for this time before it
/// is used again.
const TRIAL_TIME: Duration = Duration::from_millis(100);
const TRIAL_STEP: Duration = Duration::from_millis(2);

pub(super) struct PooledSender {
    pub(super) sender: SendRequest<UploadReader>,
    pub(super) responses: u32,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum TaskHabit {
    #[default]
    Unknown,
    KeepsConnections,
    ClosesSilently,
}

#[derive(Default)]
pub(super) struct IdlePool(Mutex<PoolState>);

#[derive(Default)]
struct PoolState {
    /// Each connection has the time of its last use.
    idle: Vec<(PooledSender, Duration)>,
    habit: TaskHabit,
}

impl IdlePool {
    /// Returns the newest connection that can take a request.
    pub(super) async fn take(&self) -> Option<PooledSender> {
        let (pooled, used, habit) = {
            let PoolState { idle, habit } = &mut *self.0.lock();
            while idle.pop_if(|(it, _)| it.sender.is_closed()).is_some() {}
            let newest = idle.iter().rposition(|(it, _)| it.sender.is_ready())?;
            let (pooled, used) = idle.remove(newest);
            (pooled, used, *habit)
        };
        while habit == TaskHabit::Unknown && uptime() < used + TRIAL_TIME {
            Box::pin(tokio::time::sleep(TRIAL_STEP)).await;
            if pooled.sender.is_closed() {
                self.note_silent_close();
                return None;
            }
        }
        (uptime() < used + IDLE_MAX).then_some(pooled)
    }

    fn note_silent_close(&self) {
        let mut state = self.0.lock();
        if state.habit == TaskHabit::Unknown {
            *state = PoolState { idle: Vec::new(), habit: TaskHabit::ClosesSilently };
        }
    }

    pub(super) fn put(&self, pooled: PooledSender) {
        let mut state = self.0.lock();
        if pooled.responses > 1 {
            state.habit = TaskHabit::KeepsConnections;
        }
        if state.habit != TaskHabit::ClosesSilently {
            state.idle.push((pooled, uptime()));
        }
    }

    pub(super) fn close_expired(&self, now: Duration) {
        self.0.lock().idle.retain(|(_, used)| now < *used + IDLE_MAX);
    }

    pub(super) fn close_all(&self) {
        self.0.lock().idle.clear();
    }
}
