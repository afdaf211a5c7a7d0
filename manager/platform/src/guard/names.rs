//! Looks up the names in the requests of a viewer or an operator as if only its stacks existed.
//!
//! So an object of another stack gets the same answer as a missing one, and makes no id prefix ambiguous. A deployer
//! gets a refusal with the missing right instead. It can learn anyway which names are taken, because it can create objects.

use skep_proto::convert::object_kind;
use skep_proto::model::{Object, ServiceId, Task};
use skep_proto::pb;

use super::GuardError;
use super::scope::{Decision, Filter, Passage, Scope, edited};
use skep_manager_swarm::requests::lookup::{self, LookupError};

/// Returns the filter for the requests of an RPC, if they name services, tasks or objects.
pub(super) fn filter(path: &str) -> Option<Filter> {
    macro_rules! filter {
        ($message:ident, $edit:expr) => {
            Some(|scope, bytes| edited::<pb::$message>(scope, bytes, $edit))
        };
    }
    macro_rules! one_service {
        ($message:ident) => {
            filter!($message, |scope, it| service(scope, &mut it.r#ref))
        };
    }
    match path.strip_prefix("/skep.v1.")? {
        "Control/GetService" | "Control/GetServiceHistory" | "Control/GetServiceUsage" => one_service!(RefRequest),
        "Control/RestartService" | "Control/RunJob" => one_service!(RefRequest),
        "Control/WatchService" => one_service!(WatchServiceRequest),
        "Control/UpdateService" => one_service!(UpdateServiceRequest),
        "Control/ScaleService" => one_service!(ScaleServiceRequest),
        "Control/RebalanceService" => one_service!(RebalanceRequest),
        "Control/RollbackService" => one_service!(RollbackServiceRequest),
        "Control/ControlUpdate" => one_service!(ControlUpdateRequest),
        "Control/ListServices" => filter!(ListServicesRequest, |scope, it| each(&mut it.refs, |it| service(scope, it))),
        "Control/ListTasks" => filter!(ListTasksRequest, |scope, it| each(&mut it.services, |it| service(scope, it))),
        "Control/GetTask" => filter!(RefRequest, |scope, it| task(scope, &mut it.r#ref)),
        "Control/ServiceLogs" => {
            filter!(ServiceLogsRequest, |scope, it| each(&mut it.refs, |it| log_source(scope, it)))
        }
        "Control/GetObject" => filter!(ObjectRequest, |scope, it| object(scope, it.kind, &mut it.r#ref)),
        "Control/ListObjects" => filter!(ListObjectsRequest, objects),
        "Tunnels/GetTunnelTarget" => filter!(RefRequest, |scope, it| entry(scope, &it.r#ref)),
        "Tunnels/CreateOneOff" => filter!(OneOffRequest, |scope, it| service_name(scope, &it.service)),
        _ => None,
    }
}

impl Scope<'_> {
    /// Returns whether the caller must not learn which objects other stacks have.
    pub(super) fn finds_only_its_own(&self) -> bool {
        self.hides_values() && !self.rights.covers(None)
    }

    fn sees_task(&self, task: &Task) -> bool {
        self.require_service_id(task.service).is_ok()
    }
}

fn each(words: &mut [String], resolve: impl Fn(&mut String) -> Decision) -> Decision {
    let mut passage = Passage::Unchanged;
    for word in words {
        if let Passage::Edited = resolve(word)? {
            passage = Passage::Edited;
        }
    }
    Ok(passage)
}

/// Compares the id that a word means among the caller's objects with the id that it means among all.
fn settle<I: PartialEq + ToString>(word: &mut String, own: Result<I, LookupError>, any: Option<I>) -> Decision {
    match own {
        Err(answer) => Err(GuardError::NotFound { answer, is_foreign: any.is_some() }),
        Ok(id) if any.as_ref() == Some(&id) => Ok(Passage::Unchanged),
        Ok(id) => {
            *word = id.to_string();
            Ok(Passage::Edited)
        }
    }
}

fn service(scope: &Scope<'_>, word: &mut String) -> Decision {
    // The lookup skips a service that is being removed, but a watch finds it by its id.
    if word.parse::<ServiceId>().is_ok_and(|id| scope.require_service_id(id).is_ok()) {
        return Ok(Passage::Unchanged);
    }
    let own = lookup::service_among(scope.state, word, |it| scope.owns_service(&it.spec)).map(|it| it.id);
    let any = lookup::service(scope.state, word).ok().map(|it| it.id);
    settle(word, own, any)
}

fn task(scope: &Scope<'_>, word: &mut String) -> Decision {
    let own = lookup::task_among(scope.state, word, |it| scope.sees_task(it)).map(|it| it.id);
    let any = lookup::task(scope.state, word).ok().map(|it| it.id);
    settle(word, own, any)
}

fn log_source(scope: &Scope<'_>, word: &mut String) -> Decision {
    service(scope, word).or_else(|no_service| task(scope, word).map_err(|_| no_service))
}

fn object(scope: &Scope<'_>, kind: i32, word: &mut String) -> Decision {
    let Ok(kind) = object_kind(kind) else { return Ok(Passage::Unchanged) };
    let sees = |object: &Object| scope.sees_object(&object.spec);
    let own = lookup::object_among(scope.state, kind, word, sees).map(|it| it.id);
    let any = lookup::object(scope.state, kind, word).ok().map(|it| it.id);
    settle(word, own, any)
}

fn objects(scope: &Scope<'_>, request: &mut pb::ListObjectsRequest) -> Decision {
    let kind = request.kind;
    each(&mut request.refs, |word| object(scope, kind, word))
}

fn service_name(scope: &Scope<'_>, name: &str) -> Decision {
    if scope.sees_service(name) {
        return Ok(Passage::Unchanged);
    }
    let is_foreign = scope.state.service_by_name(name).is_some();
    Err(GuardError::NotFound { answer: lookup::not_found("service", &name), is_foreign })
}

/// Checks the word for a task that the caller enters. It can also name a service, or a slot that has no task yet.
fn entry(scope: &Scope<'_>, word: &str) -> Decision {
    let (task, service) = (scope.state.task_by_name(word), word.split('.').next().unwrap_or_default());
    if task.map_or_else(|| scope.sees_service(service), |task| scope.sees_task(task)) {
        return Ok(Passage::Unchanged);
    }
    let is_foreign = task.is_some() || scope.state.service_by_name(service).is_some();
    Err(GuardError::NotFound { answer: lookup::not_found("task", &word), is_foreign })
}
