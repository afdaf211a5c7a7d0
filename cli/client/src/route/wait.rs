//! Prints the URLs and warnings of the routes after a change has converged.

use skep_proto::model::route::ROUTES_LABEL;
use skep_proto::pb::{self, CertificateSource, RouteState};
use std::collections::BTreeSet;

use super::list::certificate_problem;
use crate::output::{print, print_to_stderr};
use crate::wait::warn;

/// Returns whether a service has routes, or has just lost them.
pub(crate) fn has_routes(service: &pb::Service) -> bool {
    let mut specs = service.spec.iter().chain(&service.previous_spec);
    specs.any(|spec| !spec.routes.is_empty() || spec.labels.contains_key(ROUTES_LABEL))
}

/// Prints the routes in the last progress of services, and what has judged their release.
pub(crate) fn announce(
    services: Vec<pb::ServiceProgress>,
    release: Option<pb::ReleaseReport>,
    is_quiet: bool,
) -> anyhow::Result<()> {
    let judged = services.into_iter().filter(|it| it.converged).filter_map(|it| it.routes);
    let mut entries = Vec::from_iter(judged.flat_map(|routes| routes.entries));
    entries.sort_by_key(|entry| entry.route.as_ref().map(|route| (route.host.clone(), route.path.clone())));
    if let Some(release) = &release {
        if !is_quiet && !release.judged.is_empty() {
            print(&format!("Judged by {}\n", release.judged))?;
        }
        warn(&release.warnings)?;
    }
    let mut warnings = BTreeSet::new();
    for entry in &entries {
        if entry.state() != RouteState::Ready {
            warnings.insert(format!("{} does not lead to service {}: {}", entry.url, entry.service, entry.message));
            continue;
        }
        warnings.extend((!entry.message.is_empty()).then(|| entry.message.clone()));
        warnings.extend((!entry.failures.is_empty() && release.is_none()).then(|| entry.failures.clone()));
        if !is_quiet {
            print(&format!("Service {} is at {}\n", entry.service, entry.url))?;
        }
        warnings.extend(entry.certificates.iter().filter_map(certificate_problem));
    }
    warnings.iter().try_for_each(|text| print_to_stderr(&format!("WARNING: {text}; see `skep route ls`")))?;
    let mut certificates = entries.iter().flat_map(|entry| &entry.certificates);
    if !is_quiet && certificates.any(|status| status.source() == CertificateSource::Internal) {
        print("Clients must trust the internal CA; `skep route root` prints its certificate\n")?;
    }
    Ok(())
}
