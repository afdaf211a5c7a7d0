//! Decides which routes a limited client may use. A route without a rule is refused.

use skep_proto::model::ApiRole;

use super::Route;
use crate::error::HttpError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteRule {
    /// The handler only makes gRPC calls in the client's name, so the leader decides.
    Leader,
    /// The daemon answers by itself, from this role on.
    From(ApiRole),
    /// The route controls or shows this machine, so no role may use it.
    Machine,
}

/// The rules with their routes. A path without a method stands for all routes that begin with it.
const RULES: [(RouteRule, &str); 4] = [
    (RouteRule::From(ApiRole::Viewer), "GET /_ping, HEAD /_ping, GET /version, GET /info, GET /events"),
    (RouteRule::From(ApiRole::Deployer), "POST /auth, POST /skep/build, POST /skep/files, GET /distribution/{}/json"),
    (
        RouteRule::Leader,
        "GET /swarm, GET /swarm/unlockkey, POST /swarm/update, \
         GET /nodes, GET /nodes/{}, DELETE /nodes/{}, POST /nodes/{}/update, \
         GET /services, POST /services/create, GET /services/{}, DELETE /services/{}, POST /services/{}/update, \
         GET /services/{}/logs, GET /services/{}/endpoints, GET /tasks, GET /tasks/{}, GET /tasks/{}/logs, \
         GET /secrets, POST /secrets/create, GET /secrets/{}, DELETE /secrets/{}, POST /secrets/{}/update, \
         GET /configs, POST /configs/create, GET /configs/{}, DELETE /configs/{}, POST /configs/{}/update, \
         GET /networks, POST /networks/create, POST /networks/prune, GET /networks/{}, DELETE /networks/{}",
    ),
    (
        RouteRule::Machine,
        "/containers, /exec, /commit, /images, /volumes, /plugins, /build, /session, /grpc, /system, \
         POST /networks/{}/connect, POST /networks/{}/disconnect, \
         POST /swarm/init, POST /swarm/join, POST /swarm/leave, POST /swarm/unlock",
    ),
];

impl Route {
    pub(crate) fn rule(&self) -> Option<RouteRule> {
        let fits = |entry: &str| match entry.split_once(' ') {
            Some(exact) => exact == (self.method.as_str(), self.pattern),
            None => self.pattern.starts_with(entry),
        };
        RULES.iter().find(|(_, routes)| routes.split(", ").any(fits)).map(|(rule, _)| *rule)
    }

    /// Returns whether the route asks the leader for a change.
    pub(crate) fn changes_swarm(&self) -> bool {
        self.method.as_str() != "GET" && matches!(self.rule(), Some(RouteRule::Leader))
    }

    /// Returns the method and the pattern, for messages.
    pub(crate) fn title(&self) -> String {
        format!("{} {}", self.method, self.pattern.replace("{}", "NAME"))
    }

    /// Checks that a limited client with this role may use the route.
    pub(crate) fn admit(&self, role: ApiRole) -> Result<(), HttpError> {
        match self.rule() {
            Some(RouteRule::From(needed)) if role < needed => Err(HttpError::forbidden(format!(
                "failed to call {}: it needs the role {needed}, but this client has the role {role}",
                self.title()
            ))),
            Some(RouteRule::From(_) | RouteRule::Leader) => Ok(()),
            Some(RouteRule::Machine) | None => {
                let mut error = only_swarm(&format!("call {}", self.title()));
                if self.pattern.starts_with("/containers/{}/") {
                    error.message += "; to enter a task, use `skep exec SERVICE.1`";
                }
                Err(error)
            }
        }
    }
}

/// Returns the refusal of a call about the machine. After the words "not supported", `docker inspect`
/// continues with the next kind of object.
pub(super) fn only_swarm(action: &str) -> HttpError {
    HttpError::forbidden(format!(
        "failed to {action}: this client has rights only in the swarm, so calls about one machine are not supported; \
         use the node's own socket or ssh://, without a token"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::TABLES;
    use super::*;

    #[test]
    fn every_route_has_a_rule_for_every_role() {
        let shared = ["_ping", "version", "info", "events", "nodes", "services", "tasks", "secrets", "configs"];
        for route in TABLES.iter().copied().flatten() {
            let words: Vec<&str> = route.pattern.split('/').skip(1).collect();
            assert_eq!(route.rule().is_none(), words[0] == "test", "{} needs a rule", route.title());
            let expected = match words[..] {
                [first, ..] if shared.contains(&first) => [true; 4],
                ["swarm" | "networks"] | ["swarm", "update" | "unlockkey"] | ["networks", _] => [true; 4],
                ["auth" | "distribution", ..] | ["skep", "build" | "files"] => [false, false, true, true],
                _ => [false; 4],
            };
            assert_eq!(ApiRole::ALL.map(|role| route.admit(role).is_ok()), expected, "{}", route.title());
        }
    }
}
