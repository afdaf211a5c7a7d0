//! Tells the leader about a task that has started, and is slow to pass its health check.

use std::convert::Infallible;
use std::time::Duration;

use skep_proto::model::TaskId;
use skep_proto::pb;
use skep_proto::pb::task_access_client::TaskAccessClient;
use tokio::time::{Instant, sleep, timeout};

use super::RuntimeExecutor;
use crate::executor::container::container_id;
use crate::executor::supervisor::with_output;

/// Time between two reports. Each repeats the last one, because the leader may have changed.
const PERIOD: Duration = Duration::from_secs(1);

/// Most programs fail their first checks, and that is no news.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// After this time, the dependents of the task start without it.
const PATIENCE_MAX: Duration = Duration::from_secs(30);

/// The dependents start this long before the check gives up, because the task may wait for them.
const TIME_TO_JOIN: Duration = Duration::from_secs(5);

/// Returns how long dependents wait for a task whose check fails it after the time `limit`.
fn patience(limit: Duration) -> Duration {
    limit.saturating_sub(TIME_TO_JOIN).min(PATIENCE_MAX)
}

impl RuntimeExecutor {
    /// Sends reports until the caller drops the future.
    pub(super) async fn report_slow_start(&self, task: TaskId) -> Infallible {
        let began = Instant::now();
        loop {
            sleep(PERIOD).await;
            if let Some((report, channel)) =
                self.slow_start(task, began.elapsed()).zip(self.supervisor.manager.current_channel())
            {
                drop(timeout(QUIET_TIME, TaskAccessClient::new(channel).report_slow_start(report)).await);
            }
        }
    }

    fn slow_start(&self, task: TaskId, age: Duration) -> Option<pb::SlowStart> {
        let details = self.containers.get(container_id(&self.runtime, task).as_str()).ok()?;
        let last = details.health?.log.pop().filter(|result| result.exit_code != 0);
        let is_overdue = age >= patience(details.config.health.as_ref()?.time_to_fail());
        let failure = last.map(|it| with_output("the health check fails".to_owned(), &it.output, &details.config.spec));
        let is_news = is_overdue || (failure.is_some() && age >= QUIET_TIME);
        is_news.then(|| pb::SlowStart { task: task.to_bytes(), check_failure: failure.unwrap_or_default(), is_overdue })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependents_start_after_half_a_minute_or_before_the_check_gives_up() {
        assert_eq!([90, 25, 6, 2].map(|limit| patience(Duration::from_secs(limit)).as_secs()), [30, 20, 1, 0]);
    }
}
