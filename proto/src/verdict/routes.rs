//! Decides whether the routes of a service work. The leader applies these rules, and clients read the result.

use std::time::Duration;

use super::Verdict;
use crate::pb::{self, CertificateState, ReleaseWait, RouteState};

/// After this time, a pending route is a failure, and a pending certificate is a warning.
pub(crate) const PENDING_TIME_MAX: Duration = Duration::from_secs(20);

impl pb::RouteProgress {
    /// Judges the routes of a service whose tasks have matched its spec for the time `waited`.
    #[must_use]
    pub fn judged(entries: Vec<pb::RouteEntry>, waited: Duration) -> Self {
        let is_late = waited >= PENDING_TIME_MAX;
        let in_state = |state| {
            let entry = entries.iter().find(|entry| entry.state() == state)?;
            Some(format!("serve {}: {}", entry.url, entry.message))
        };
        let failure = in_state(RouteState::Failed).or_else(|| in_state(RouteState::Pending).filter(|_| is_late));
        let waits = failure.is_none() && !is_late;
        let pending = in_state(RouteState::Pending).filter(|_| waits).unwrap_or_default();
        let mut certificates = entries.iter().flat_map(|entry| &entry.certificates);
        let awaits_certificates = waits && certificates.any(|it| it.state() == CertificateState::Pending);
        Self { entries, pending, awaits_certificates, failure: failure.unwrap_or_default() }
    }

    /// Returns whether the verdict is still open.
    #[must_use]
    pub fn waits(&self) -> bool {
        !self.pending.is_empty() || self.awaits_certificates
    }
}

impl pb::ReleaseReport {
    /// Says why the release waits, if it does.
    #[must_use]
    pub fn wait_line(&self) -> Option<String> {
        let reason = match self.wait() {
            ReleaseWait::None => return None,
            ReleaseWait::Probe => "an answer to its probe",
            ReleaseWait::OldTasks => "the end of the old tasks",
            ReleaseWait::Failures => "more requests, because some have failed",
            ReleaseWait::SlowRequest => "the answer to a slow request",
            ReleaseWait::Task => "a task of its service",
        };
        Some(format!("route {} waits for {reason}", self.route))
    }
}

impl pb::ServiceProgress {
    /// Ends the wait for certificates. Their absence is only a warning, also for a client that has no more time.
    pub fn forgo_certificates(&mut self) {
        if let Some(routes) = &mut self.routes {
            routes.awaits_certificates = false;
        }
    }
}

impl pb::StackProgress {
    /// Says why requests hold the release of the stack, or of one of its services.
    #[must_use]
    pub fn release_wait(&self) -> Option<String> {
        let of_services = self.services.iter().filter_map(|it| it.progress.as_ref()?.release.as_ref());
        of_services.chain(&self.release).find_map(pb::ReleaseReport::wait_line)
    }

    /// Does the same as [`pb::ServiceProgress::forgo_certificates`] for all services.
    pub fn forgo_certificates(&mut self) {
        self.services.iter_mut().flat_map(|it| &mut it.progress).for_each(pb::ServiceProgress::forgo_certificates);
    }
}

/// Returns the verdict on the routes of converged services. `undo` is the command that undoes the change.
pub fn verdict<'a>(routes: impl IntoIterator<Item = &'a pb::RouteProgress>, undo: &str) -> Verdict {
    let mut verdict = Verdict::Done;
    for progress in routes {
        if !progress.failure.is_empty() {
            let why = &progress.failure;
            return Verdict::Failed(format!("{why}; the change stays in force, and `{undo}` undoes an update"));
        }
        if progress.waits() {
            verdict = Verdict::Waiting;
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_route_fails_after_a_time_and_a_pending_certificate_does_not() {
        let failed =
            || Verdict::Failed("serve u: m; the change stays in force, and `undo` undoes an update".to_owned());
        for (state, certificate, early, late) in [
            (RouteState::Ready, CertificateState::Valid, Verdict::Done, Verdict::Done),
            (RouteState::Ready, CertificateState::Pending, Verdict::Waiting, Verdict::Done),
            (RouteState::Stopped, CertificateState::Missing, Verdict::Done, Verdict::Done),
            (RouteState::Pending, CertificateState::Valid, Verdict::Waiting, failed()),
            (RouteState::Failed, CertificateState::Pending, failed(), failed()),
        ] {
            let entry = pb::RouteEntry {
                url: "u".to_owned(),
                message: "m".to_owned(),
                state: state.into(),
                certificates: vec![pb::CertificateStatus { state: certificate.into(), ..Default::default() }],
                ..Default::default()
            };
            let after = |waited| verdict([&pb::RouteProgress::judged(vec![entry.clone()], waited)], "undo");
            assert_eq!([Duration::ZERO, PENDING_TIME_MAX].map(after), [early, late], "{state:?} {certificate:?}");
        }
    }
}
