//! Sends the daemon's pulses, and the keeper's reports.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use rustls::ClientConfig;
use serde_json::{Value, json};
use skep_proto::model::moment::millis;
use skep_proto::model::{Moment, TaskId, TaskState, TaskStatus};
use skep_proto::pb;
use skep_proto::pb::keeper_client::KeeperClient;
use skep_proto::tls::client_config;
use skep_runtime::keeper::{self, Keeper, Pulse};
use skep_runtime::{ContainerExit, ContainerId};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::AgentView;
use crate::client::{ConnectError, connect_with};
use crate::executor::container::exited;
use crate::identity::Identity;
use crate::run::clock::uptime;
use crate::task::status::{exit_reason, state_text};

const PULSES_PER_PERIOD: u32 = 3;

/// A new leader may wait only half a period for the node of its predecessor.
const REPORTS_PER_PERIOD: u32 = 4;

/// Maximum time between two reports, so that an ended task soon loses its traffic.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Timeout for one report. The keeper then connects again. A manager may hold a report for three
/// seconds during an election.
const REPORT_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of ended tasks in one report. The others follow in the next reports.
const ENDED_MAX: usize = 256;

/// Runs the keeper process.
pub fn main() -> ExitCode {
    keeper::main(report_to_all)
}

/// Keeps the keeper's instructions up to date, and sends it pulses. Returns when the agent has ended.
pub async fn inform(keeper: Keeper, mut view: watch::Receiver<AgentView>) {
    let mut last_pulse: Option<Pulse> = None;
    let mut sent = None;
    loop {
        let AgentView { identity, managers, period, manager, .. } = view.borrow_and_update().clone();
        let current = Some((Arc::clone(&identity), managers.clone(), period));
        if sent != current {
            let Identity { certificate, key, root, .. } = &*identity;
            keeper.set_instructions(Some(json!({
                "certificate": certificate, "key": key, "root": root, "managers": managers, "period_ms": millis(period),
            })));
            sent = current;
        }
        let at = uptime();
        // After a pause of this process, the keeper must continue until there is a session again.
        if manager.is_some() || last_pulse.is_some_and(|last| at < last.next_due) {
            let pulse = Pulse { at, next_due: at + period * 4 / 5 };
            keeper.pulse(pulse);
            last_pulse = Some(pulse);
        }
        if let Ok(Err(_)) = timeout(period / PULSES_PER_PERIOD, view.changed()).await {
            return;
        }
    }
}

/// Reports to every manager until the leader wants no more reports. `since` is the time of the last
/// pulse, measured since boot.
async fn report_to_all(instructions: Value, since: Duration) {
    let text = |name| instructions[name].as_str().unwrap_or_default();
    let Ok(tls) = client_config(text("certificate"), text("key"), text("root")) else { return };
    let Some(period) = instructions["period_ms"].as_u64().map(Duration::from_millis) else { return };
    let interval = (period / REPORTS_PER_PERIOD).min(REPORT_INTERVAL_MAX);
    let report = async |address| {
        while report_to(address, Arc::clone(&tls), interval, since).await.is_err() {
            sleep(interval).await;
        }
    };
    let managers = instructions["managers"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let loops: Vec<_> = managers.map(|address| Box::pin(report(address))).collect();
    if !loops.is_empty() {
        select_all(loops).await;
    }
}

/// Reports on one connection until it fails, or until the manager wants no more reports.
async fn report_to(
    address: &str,
    tls: Arc<ClientConfig>,
    interval: Duration,
    since: Duration,
) -> Result<(), ConnectError> {
    let mut client = KeeperClient::new(connect_with(address, tls).await?);
    let mut running: Vec<Vec<u8>> = Vec::new();
    loop {
        let ended = running.iter().filter_map(|task| final_report(task)).take(ENDED_MAX).collect();
        let report = pb::AbsenceReport { away_ms: millis(uptime().saturating_sub(since)), ended };
        let reply = timeout(REPORT_TIME_MAX, client.report_absence(report)).await??.into_inner();
        if reply.is_over {
            return Ok(());
        }
        running = reply.running;
        sleep(interval).await;
    }
}

/// Returns the final status of a task, if its container has ended.
fn final_report(task: &[u8]) -> Option<pb::TaskReport> {
    let id = TaskId::from_bytes(task).ok()?;
    let mut containers = id.container_ids().into_iter().filter_map(|text| ContainerId::new(text).ok());
    let status = final_status(containers.find_map(|container| keeper::container_exit(&container))?);
    Some(pb::TaskReport { task: task.to_vec(), status: Some((&status).into()) })
}

fn final_status(exit: ContainerExit) -> TaskStatus {
    // Only the daemon can tell whose memory has run out.
    let (at, exit) = (Moment(exit.at_ms), exited(exit).killed_because("it or its node ran out of memory"));
    let (state, error) = match (exit.code, &exit.error) {
        (0, None) => (TaskState::Complete, String::new()),
        _ if exit.is_halted() => (TaskState::Shutdown, exit_reason(&exit)),
        _ => (TaskState::Failed, exit_reason(&exit)),
    };
    TaskStatus { error: error.into(), exit_code: Some(exit.code), ..TaskStatus::new(state, at, state_text(state)) }
}
