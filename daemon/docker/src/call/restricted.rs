//! Restricts a connection to one container. Users on other machines reach the tasks of a swarm
//! through such restricted connections.

use http::Method;
use skep_engine::container::Containers;
use skep_proto::model::{TaskId, one_off};

use crate::error::HttpError;
use crate::request::{match_path, split_version};

/// The container API calls that are needed for the commands `exec`, `attach`, `logs`, `cp` and
/// `port-forward`.
const CONTAINER_CALLS: [&str; 9] = ["json", "logs", "archive", "exec", "attach", "wait", "resize", "kill", "forward"];

/// The API calls for a program that was started with `exec`.
const EXEC_CALLS: [&str; 3] = ["start", "resize", "json"];

/// A client that may use only one container.
#[derive(Clone, Debug)]
pub struct RestrictedClient {
    /// The task whose container the client may use.
    pub task: TaskId,
    /// The name of the client in the daemon's log.
    pub user: String,
    /// If true, the client must not run privileged programs in the container.
    pub denies_privileges: bool,
}

impl RestrictedClient {
    /// Checks that the client may run a program in its container.
    pub(crate) fn admit_program(&self, is_privileged: bool) -> Result<(), HttpError> {
        if is_privileged && self.denies_privileges {
            return Err(HttpError::forbidden(if self.user.starts_with("token:") {
                "this token may not run privileged programs: they need the role admin, in a swarm that allows \
                 them; leave out --privileged"
            } else {
                "the swarm denies privileged programs in tasks; leave out --privileged, or run \
                 `skep swarm update --allow-option privileged,capabilities`"
            }));
        }
        Ok(())
    }

    /// Translates the task id in `name` to the container id. The client knows only the task id.
    pub(crate) fn container_for(&self, containers: &Containers, name: String) -> String {
        if name != self.task.to_string() {
            return name;
        }
        let exists = |id: &String| containers.get(id).is_ok_and(|found| found.id == *id);
        self.task.container_ids().into_iter().find(exists).unwrap_or(name)
    }

    /// Returns whether the client's container is a one-off container, which the client itself starts.
    pub(crate) fn has_one_off(&self, containers: &Containers) -> bool {
        let found = containers.get(&self.task.container_id());
        found.is_ok_and(|found| one_off::of_container(&found.id, &found.config.spec.labels).is_some())
    }

    /// Authorizes and logs an API call from the client.
    pub(crate) fn admit(&self, containers: &Containers, method: &Method, path: &str) -> Result<(), HttpError> {
        let (_, path) = split_version(path)?;
        let starts_one_off = method == Method::POST
            && path == format!("/containers/{}/start", self.task)
            && self.has_one_off(containers);
        let is_allowed =
            starts_one_off || self.may_call(method, path, |exec| containers.exec(exec).ok().map(|exec| exec.container));
        tracing::info!(user = ?self.user, %method, path, is_allowed, "a user of a manager calls the API for a task");
        if is_allowed {
            Ok(())
        } else {
            Err(HttpError::forbidden("this connection can only use the container of its task"))
        }
    }

    /// Returns whether the client may make a call. `container_of` finds the container of an exec.
    fn may_call(&self, method: &Method, path: &str, container_of: impl Fn(&str) -> Option<String>) -> bool {
        let container = CONTAINER_CALLS.iter().find_map(|call| match_path(&format!("/containers/{{}}/{call}"), path));
        let exec = || EXEC_CALLS.iter().find_map(|call| match_path(&format!("/exec/{{}}/{call}"), path));
        let is_own = |name: String| self.task.container_ids().contains(&name);
        // Reject `DELETE` explicitly. Names can contain slashes, so `DELETE /containers/ID/json`
        // would match the route that removes a container.
        method != Method::DELETE && container.or_else(|| container_of(&exec()?)).is_some_and(is_own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restricted_client_can_access_only_the_container_of_its_task() {
        let guest = RestrictedClient { task: TaskId::new(77), user: "root@m1".into(), denies_privileges: false };
        let may_call = |method, path: &str| {
            let path = path.replace("own", &guest.task.container_id()).replace("task", &guest.task.to_string());
            guest.may_call(&method, &path, |exec| exec.strip_prefix("in-").map(Into::into))
        };
        for path in ["/containers/own/exec", "/containers/task/archive", "/exec/in-own/start"] {
            assert!(may_call(Method::POST, path), "{path}");
        }
        for path in [
            "/containers/other/exec",
            "/containers/0000/exec",
            "/containers/own/update",
            "/containers/create",
            "/containers/own/../other/exec",
            "/exec/in-other/start",
            "/exec/unknown/start",
            "/images/own/json",
        ] {
            assert!(!may_call(Method::POST, path), "{path}");
        }
        assert!(!may_call(Method::DELETE, "/containers/own/json"));
    }
}
