//! Prepares the services of a stack whose data the leader may recover by itself.

use std::time::Duration;

use skep_common::duration::human_duration;
use skep_proto::model::settings::TimeSetting;
use skep_proto::model::stack::RECOVER_FORM;
use skep_proto::model::{Mode, OnDisconnect, Service, ServiceId, ServiceSpec};
use skep_proto::pb;

use super::draft::StackDraft;
use crate::backups::{MANAGERS_MIN, RecoveryOutlook};
use skep_manager_swarm::data::DataView;

const STANDBY_COST: &str = "a standby is a second, UNENCRYPTED copy of the volumes on another node; it takes their full \
                            size there, and all that is written to them crosses the network";

/// From this time on, the tasks stop early enough for the recovery to begin at the written time. With a shorter one,
/// they would stop in brief outages of the managers.
const EXACT_FROM: Duration = Duration::from_secs(120);

/// Returns the time without contact after which a task must stop. A long grace period takes at most half of `after`.
fn stop_time(after: Duration, stop_grace: Duration) -> Duration {
    if after < EXACT_FROM { after } else { OnDisconnect::stop_time_for(after, stop_grace).max(after / 2) }
}

impl StackDraft<'_> {
    /// Lets a service with data stop itself before its recovery can begin. A written time wins.
    pub(super) fn fence_data(&mut self, spec: &mut ServiceSpec, request: &pb::DeployStackRequest) {
        let (name, live) = (spec.name.to_string(), self.live.get(&spec.name.folded()).copied());
        let after = match spec.settings().recovery() {
            TimeSetting::Absent | TimeSetting::Never => return,
            TimeSetting::Invalid(text) => {
                return self.problem(&name, format!("use recover_after: {text:?} is not {RECOVER_FORM}"), false);
            }
            TimeSetting::After(after) => after,
        };
        if spec.task.is_single_writer() || !self.has_data(spec, live, request) {
            return;
        }
        if spec.update.start_first || spec.rollback.start_first {
            let text = format!(
                "use recover_after: service {name} has data, so two of its tasks must never run at once; remove its \
                 `order: start-first`"
            );
            return self.problem(&name, text, false);
        }
        spec.task.on_disconnect = OnDisconnect::StopAfter(stop_time(after, spec.task.container.stop_grace));
        if let Err(error) = skep_api::validate::service(spec) {
            self.refuse(&name, &skep_manager_swarm::requests::ApiError::from(error));
        }
    }

    fn has_data(&self, spec: &ServiceSpec, live: Option<&Service>, request: &pb::DeployStackRequest) -> bool {
        let view = DataView::of_spec(self.state, live.map_or(ServiceId::new(0), |it| it.id), spec);
        // A slow registry must not restart the service.
        let has_image_volume = match request.open_orders.get(spec.name.as_str()).map(|it| it.image) {
            Some(Some(image)) => image.has_unmounted_volume,
            Some(None) => live.is_some_and(|it| it.spec.task.is_single_writer()),
            None => false,
        };
        let can_follow = !matches!(spec.mode, Mode::Global | Mode::GlobalJob);
        let keeps_volume = has_image_volume && spec.mode.is_single() && !spec.mode.is_job();
        can_follow && (keeps_volume || view.runs_database() || view.written_targets().next().is_some())
    }

    /// Says once what the loss of a node will cost. Refuses to begin in a swarm that could not recover.
    pub(super) fn announce_recovery(&mut self) {
        let state = self.state;
        let asking = self.wanted.values().filter_map(|(id, spec)| Some((*id, spec, spec.settings().recover_after()?)));
        let asking = Vec::from_iter(asking);
        let is_new = !asking.is_empty() && self.live.values().all(|it| it.spec.settings().recover_after().is_none());
        let (mut notices, mut with_standby) = (Vec::new(), None);
        for (id, spec, after) in asking {
            let time = human_duration(spec.task.on_disconnect.stops_after().unwrap_or(after).max(after)).to_lowercase();
            let Some(outlook) = RecoveryOutlook::of(state, id, spec) else { continue };
            let fact = format!("if the node of {} is lost for {time}, {}", spec.name, outlook.gist());
            if outlook == RecoveryOutlook::Standby {
                with_standby = Some(spec.name.to_string());
            }
            notices.push((spec.name.to_string(), fact, outlook.figures()));
        }
        notices.iter().for_each(|(service, fact, figures)| self.notice_once_with(service, fact, figures, true));
        if let Some(service) = with_standby {
            self.notice_once(&service, STANDBY_COST, true);
        }
        let obstacles = [
            (
                state.managers().count() < MANAGERS_MIN,
                "the swarm needs three managers to survive one; add nodes, and run `skep node promote NODE`",
            ),
            (
                state.backup_targets().next().is_none(),
                "the swarm has no backup target; run `skep backup-target add peers nodes`",
            ),
        ];
        if let Some((_, reason)) = obstacles.iter().find(|(applies, _)| is_new && *applies) {
            self.problem(self.name, format!("use recover_after: {reason}"), false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_ends_at_the_written_time_from_two_minutes_on() {
        for (after, grace, stop, fence) in
            [(30, 10, 30, 47), (119, 10, 119, 138), (120, 10, 101, 119), (300, 60, 226, 299), (120, 300, 60, 375)]
        {
            let grace = Duration::from_secs(grace);
            let time = stop_time(Duration::from_secs(after), grace);
            assert_eq!((time.as_secs(), OnDisconnect::StopAfter(time).fence(grace).unwrap().as_secs()), (stop, fence));
        }
    }
}
