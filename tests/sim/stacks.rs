//! The user's requests for a stack, and the changes that the API proposes for them.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_manager::stack::{deploy, rollback};
use skep_manager::store::{Change, State};
use skep_proto::model::{
    FailureAction, FileContent, FileReference, Moment, NetworkAttachment, NetworkContent, ObjectContent, ObjectSpec,
    PublishMode, ServiceSpec, UpdateConfig,
};
use skep_proto::pb::{self, DependencyCondition, StackState};

use super::check;
use super::context::SimContext;
use super::executor::{CRASHING, MISSING, STEADY};
use super::requests::{plain_spec, port};
use super::rng::SimRng;
use super::workload::add_health_check;

/// Name of the only stack.
pub(crate) const STACK: &str = "shop";

/// An environment variable that lets the checker verify that a task got the right secret. Every
/// service in the stack has this variable. Its value equals the value of the secret in the same
/// Compose file.
pub(crate) const KEY_VARIABLE: &str = "KEY=";

const NETWORK: &str = "shop_net";
const SECRET: &str = "shop_key";

/// A request for the stack.
#[derive(Clone, Debug)]
pub(crate) enum StackRequest {
    Deploy(Box<pb::DeployStackRequest>),
    Rollback,
    Remove,
}

/// Sometimes returns a request for the stack. Requests are rare during a deploy, so that most
/// deploys can finish.
pub(crate) fn random_request(rng: &mut SimRng, state: &State) -> Option<StackRequest> {
    let stack = state.stack(STACK).map(|(_, stack)| stack);
    let is_deploying = stack.is_some_and(|stack| stack.state() == Some(StackState::Deploying));
    if !rng.chance(if is_deploying { 100 } else { 600 }) {
        return None;
    }
    Some(match rng.below(10) {
        0 if stack.is_some() => StackRequest::Remove,
        1 | 2 if stack.is_some() => StackRequest::Rollback,
        _ => StackRequest::Deploy(Box::new(random_deploy(rng, if stack.is_some() { 250 } else { 60 }))),
    })
}

/// Returns a deploy of one to three services. Each service depends on the previous one.
/// `broken_permille` is the probability that a service gets a broken image.
pub(crate) fn random_deploy(rng: &mut SimRng, broken_permille: u64) -> pb::DeployStackRequest {
    let key = rng.below(3).to_string();
    let mut services: Vec<pb::StackService> = Vec::new();
    for name in ["shop_db", "shop_web", "shop_worker"] {
        if !services.is_empty() && rng.chance(400) {
            continue;
        }
        let mut spec = random_service(rng, name, &key);
        if rng.chance(broken_permille) {
            rng.pick(&[CRASHING, MISSING]).unwrap_or(MISSING).clone_into(&mut spec.task.container.image);
        }
        let condition = if rng.chance(500) { DependencyCondition::Started } else { DependencyCondition::Healthy };
        let dependency = |other: &pb::StackService| pb::Dependency {
            service: other.name().to_owned(),
            condition: condition.into(),
            optional: false,
        };
        let dependencies = services.last().map(dependency).into_iter().collect();
        services.push(pb::StackService { spec: Some((&spec).into()), dependencies });
    }
    let object = |name: &str, content| {
        pb::ObjectSpec::from(&ObjectSpec { name: name.to_owned(), labels: BTreeMap::new(), content })
    };
    let secret = ObjectContent::Secret(FileContent { data: key.into_bytes().into(), is_template: false });
    let objects = vec![object(SECRET, secret), object(NETWORK, ObjectContent::Network(NetworkContent::default()))];
    let spec = Some(pb::StackSpec { name: STACK.to_owned(), services, objects });
    pb::DeployStackRequest { spec, prune: rng.chance(700), no_rollback: rng.chance(150), ..Default::default() }
}

fn random_service(rng: &mut SimRng, name: &str, key: &str) -> ServiceSpec {
    let mut spec = plain_spec(name, rng.pick(&[1, 1, 2]).unwrap_or(1));
    STEADY.clone_into(&mut spec.task.container.image);
    spec.task.container.env = vec![format!("{KEY_VARIABLE}{key}")];
    spec.task.container.stop_grace = Duration::from_millis(500);
    spec.task.container.secrets = vec![FileReference::named(SECRET)];
    spec.task.networks = vec![NetworkAttachment { network: NETWORK.to_owned(), ..Default::default() }];
    (spec.task.restart.delay, spec.task.restart.max_delay) = (Duration::from_millis(300), Duration::from_secs(2));
    spec.rollback = UpdateConfig {
        monitor: Duration::from_millis(rng.between(1, 4) * 500),
        deadline: Duration::from_secs(6),
        start_first: rng.chance(300),
        ..UpdateConfig::default()
    };
    let failure_action = if rng.chance(300) { FailureAction::Rollback } else { FailureAction::Pause };
    spec.update = UpdateConfig { failure_action, ..spec.rollback };
    // This port tests two cases: a deploy is refused if two services publish it, and a later deploy
    // can move it to another service.
    spec.ports.extend(rng.chance(150).then(|| port(9_100, PublishMode::Ingress)));
    add_health_check(rng, &mut spec);
    spec
}

/// Returns the changes for a request, or `None` if the request is refused or changes nothing.
pub(crate) fn changes(ctx: &mut SimContext, request: &StackRequest, state: &State, now: Moment) -> Option<Vec<Change>> {
    let seed = ctx.rng.seed();
    let transaction = match request {
        StackRequest::Remove => return deploy::remove(state, STACK, seed),
        StackRequest::Deploy(request) => deploy::deploy(state, request, now, seed).expect("the request is valid"),
        StackRequest::Rollback => {
            rollback::rollback(state, &pb::RollbackStackRequest { name: STACK.to_owned(), revision: 0 }, now, seed)
                .ok()?
        }
    };
    if !transaction.plan.problems.is_empty() {
        ctx.log(format_args!("user: the stack cannot be changed: {:?}", transaction.plan.problems));
        return None;
    }
    if let StackRequest::Deploy(request) = request {
        let prunes = transaction.plan.steps.iter().any(|step| step.action() == pb::StackAction::Remove);
        ctx.scenarios.count_if(prunes, "stack deploys that prune");
        ctx.record_verdict(check::invariant_deploy_applies_its_file(state, request, &transaction.changes, now));
    }
    Some(transaction.changes).filter(|changes| !changes.is_empty())
}
