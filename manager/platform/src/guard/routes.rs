//! The rights that routes need, and the filters of the calls that show them.

use skep_proto::model::route::wildcard_of;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Allowance, ObjectKind, ServiceSpec};
use skep_proto::pb;

use super::scope::{Decision, Passage, Scope};
use crate::routes::PauseTarget;
use skep_manager_state::store::Change;

impl Scope<'_> {
    /// Returns the exceptions that the routes of a spec need. `changes` may create their secrets.
    pub(super) fn route_needs(&self, spec: &ServiceSpec, changes: &[Change]) -> Vec<Allowance> {
        let mut needs = Vec::new();
        // An admin has chosen the login of a follower for the routes of its stacks.
        let login = stack_of(&spec.labels).and_then(|stack| self.state.follower_of(stack)).map(|it| it.spec());
        for route in spec.routes.iter().filter(|_| !self.rights.covers(None)) {
            let has_passwords = route.hide_password && login.is_some_and(|it| it.basic_auth() == route.basic_auth);
            let secrets = route.secrets().skip(has_passwords.into()).filter(|name| !self.owns_secret(name, changes));
            needs.extend(secrets.map(|name| Allowance::Object(ObjectKind::Secret, name.to_ascii_lowercase())));
            let auth = route.auth_service().filter(|auth| !self.owns_service_name(auth.service));
            let auth = auth.filter(|_| login.is_none_or(|it| it.forward_auth() != route.forward_auth));
            needs.extend(auth.map(|auth| Allowance::Service(auth.service.to_ascii_lowercase())));
        }
        let names_domains = self.rights.allowed.iter().any(|it| matches!(it, Allowance::Domain(_)));
        for route in &spec.routes {
            // Any free host is open to a token without limits, but the order of a wildcard is not.
            let is_limited = names_domains || !self.rights.covers(None);
            let hosts = route.hosts().filter(|host| is_limited || route.ordered_wildcards().any(|it| it == *host));
            needs.extend(hosts.filter(|host| !self.has_wildcard_for(host)).map(|it| Allowance::Domain(it.to_owned())));
        }
        needs
    }

    /// Returns whether a wildcard of the token includes a host. It does not if the host would take the
    /// requests of another stack's wildcard.
    fn has_wildcard_for(&self, host: &str) -> bool {
        let mut parents = host.match_indices('.').map(|(start, _)| Allowance::Domain(format!("*{}", &host[start..])));
        let wildcard = wildcard_of(host).unwrap_or_default();
        let mut others = self.state.routes().filter(|(service, _)| !self.owns_service(&service.spec));
        parents.any(|parent| self.rights.allows(&parent)) && !others.any(|(_, it)| it.hosts().any(|it| it == wildcard))
    }

    fn owns_secret(&self, name: &str, changes: &[Change]) -> bool {
        let creates = |change: &Change| match change {
            Change::CreateObject { spec, .. } => spec.content.kind() == ObjectKind::Secret && spec.name == name,
            _ => false,
        };
        match self.state.object_by_name(ObjectKind::Secret, name) {
            Some(secret) => self.require_object(&secret.spec).is_ok(),
            None => changes.iter().any(creates),
        }
    }

    fn owns_service_name(&self, name: &str) -> bool {
        self.state.service_by_name(name).map_or_else(|| self.owns_name(name), |it| self.owns_service(&it.spec))
    }
}

pub(super) fn listed_routes(scope: &Scope<'_>, list: &mut pb::RouteList) -> Decision {
    list.routes.retain(|entry| scope.rights.covers(Some(&entry.stack)));
    Ok(Passage::Edited)
}

/// Selects the caller's stacks for a log, which the requests of others would fill.
pub(super) fn route_logs(scope: &Scope<'_>, request: &mut pb::RouteLogsRequest) -> Decision {
    if request.refs.is_empty() {
        request.refs.clone_from(&scope.rights.stacks);
    }
    Ok(Passage::Edited)
}

pub(super) fn request_records(scope: &Scope<'_>, batch: &mut pb::RequestRecords) -> Decision {
    batch.records.retain(|record| scope.owns_service_name(&record.service));
    Ok(Passage::Edited)
}

/// Checks a request whose first field names a stack or a host. The refusal does not name the owner.
pub(super) fn paused_ref(scope: &Scope<'_>, request: &mut pb::RefRequest) -> Decision {
    let target = PauseTarget::find(scope.state, &request.r#ref);
    if !scope.rights.covers(Some(target.as_ref().map_or(&request.r#ref, |target| &target.stack))) {
        scope.require_stack(None, "host or stack", &request.r#ref)?;
    }
    Ok(Passage::Unchanged)
}
