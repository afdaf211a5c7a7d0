//! Keeps a change of a service from closing or opening a site unnoticed.

pub use skep_api::edge::access_rules;
use skep_proto::model::ServiceSpec;
use skep_proto::model::stack::stack_of;
use skep_proto::pb::{self, Zeros};

use skep_manager_state::store::State;

/// Keeps the routes that an update leaves out, and returns a warning. A client of an earlier release
/// drops them when it reads the spec.
pub fn keep_omitted(state: &State, spec: &mut pb::ServiceSpec, zeros: Zeros) -> Option<String> {
    let live = state.service_by_name(&spec.name).filter(|_| zeros == Zeros::Unspecified && spec.routes.is_empty())?;
    spec.routes.extend(live.spec.routes.iter().filter(|route| !route.from_label).cloned());
    let warning = "the request has no routes, so the service keeps its own; to remove them, set `zeros` in the request";
    (!spec.routes.is_empty()).then(|| warning.to_owned())
}

/// Returns a warning for each route of `before` whose requests pass fewer rules with the specs `after`.
pub(crate) fn lost_rules(before: &ServiceSpec, after: &[&ServiceSpec]) -> Vec<String> {
    let warning = |old: &pb::HttpRoute| {
        let mut lost = Some(access_rules(old)).filter(|rules| !rules.is_empty())?;
        let covers = |new: &&pb::HttpRoute| {
            new.host == old.host
                && old.path.strip_prefix(&new.path).is_some_and(|it| it.is_empty() || it.starts_with('/'))
        };
        let kept =
            access_rules(after.iter().flat_map(|spec| &spec.routes).filter(covers).max_by_key(|it| it.path.len())?);
        lost.retain(|rule| !kept.contains(rule));
        (!lost.is_empty()).then(|| format!("{} is no longer protected by {}", old.key(), lost.join(" and ")))
    };
    before.routes.iter().filter_map(warning).collect()
}

/// Returns the warnings of [`lost_rules`] for the last change of a service.
pub fn just_lost_rules(state: &State, name: &str) -> Vec<String> {
    let Some(service) = state.service_by_name(name) else { return Vec::new() };
    service.previous_spec.as_ref().map(|before| lost_rules(before, &[&service.spec])).unwrap_or_default()
}

/// Returns a warning if a service gets other tasks while a release has left the routes of its stack broken.
pub fn unjudged_update(state: &State, spec: &ServiceSpec) -> Option<String> {
    state.service_by_name(spec.name.as_str()).filter(|live| live.spec.task != spec.task)?;
    let stack = stack_of(&spec.labels).filter(|stack| state.has_broken_routes(stack))?;
    Some(format!(
        "a release has broken a route of stack {stack}, and this update succeeds even if it does not cure that"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, replicated};

    fn routed(routes: &str) -> ServiceSpec {
        ServiceSpec { routes: routes.split(' ').map(|text| text.parse().unwrap()).collect(), ..replicated(1) }
    }

    #[test]
    fn route_that_stays_reachable_without_its_rule_gets_a_warning() {
        let before = routed("a a/admin,basic-auth=x");
        for (after, warns) in [("a a/admin", true), ("a", true), ("a/adm b", false), ("a a/admin,basic-auth=y", false)]
        {
            assert_eq!(!lost_rules(&before, &[&routed(after)]).is_empty(), warns, "{after}");
        }
    }

    #[test]
    fn client_that_does_not_know_routes_keeps_them() {
        let mut world = World::with_networks(1);
        world.create(routed("a"));
        for (zeros, count) in [(Zeros::Unspecified, 1), (Zeros::Literal, 0)] {
            let mut spec = pb::ServiceSpec::from(&replicated(1));
            keep_omitted(&world.state, &mut spec, zeros);
            assert_eq!(spec.routes.len(), count);
        }
    }
}
