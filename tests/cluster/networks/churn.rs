//! Scenarios in which many tasks come and go.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, ensure};
use skep_agent::identity::client::{JoinOptions, join};
use skep_agent::order::Exited;
use skep_agent::sim::{SimConfig, SimExecutor};
use skep_agent::sys::Executor;
use skep_agent::vault::Vault;
use skep_agent::{Agent, AgentConfig};
use skep_proto::model::TaskId;

use super::lab::{ALL, Lab, check_service, of_service};
use super::probe::eventually;
use crate::support::{Machine, SKEP, soak_rounds};

/// Number of tasks that fill a /24 subnet. The service's virtual address takes one more address.
const FULL: usize = 252;

/// A job's task must be able to resolve its own DNS names as soon as it starts. In other
/// orchestrators, the DNS records do not exist yet at that time. The test needs no assertion,
/// because `service create` fails if a lookup fails.
pub(super) fn new_task_resolves_its_own_names_immediately(lab: &mut Lab) {
    let script = "busybox nslookup -type=a own. && busybox nslookup -type=a web. && hostname -i";
    lab.create("--name own --mode replicated-job --replicas 3 --backoff-limit 0 --network plain", script);
    lab.skep("service rm own");
}

/// A script deploys and removes a stack without waiting. In other orchestrators, a deploy fails
/// because the old network still exists, or a service name resolves to the wrong service.
pub(super) fn stack_can_be_deployed_and_removed_many_times(lab: &mut Lab) {
    let common = format!(
        "image: box, command: [/skep, hello], volumes: ['{SKEP}:/skep:ro'], networks: [shop], \
         deploy: {{replicas: 2, update_config: {{monitor: 1ms}}}}"
    );
    // A task keeps its address until it has stopped. So use a subnet that is large enough for the
    // tasks of all rounds.
    let file = format!(
        "services: {{front: {{{common}, ports: ['8090:80']}}, api: {{{common}}}}}\n\
         networks: {{shop: {{name: shop, ipam: {{config: [{{subnet: 10.3.0.0/23}}]}}}}}}\n"
    );
    let deploy = |option: &str| {
        let words = ["stack", "deploy", option, "--resolve-image", "never", "-c", "-", "shop"];
        lab.manager().skep_with(&words, file.as_bytes()).ok();
    };
    let interfaces = || Vec::from_iter(lab.swarm.machines.iter().map(count_interfaces));
    lab.wait_until_current(ALL);
    let before = interfaces();
    for _ in 0..soak_rounds(100) {
        deploy("--detach");
        lab.skep("stack rm --detach shop");
    }
    deploy("--timeout=2m");
    eventually("the last deploy to work", || {
        let all = lab.containers(ALL);
        let (front, api) = (of_service(&all, "shop_front"), of_service(&all, "shop_api"));
        ensure!(front.len() == 2 && api.len() == 2, "wrong tasks: {all:?}");
        for client in front.iter().chain(&api) {
            check_service(client, "shop_front", ("shop", 3), &front)?;
            check_service(client, "shop_api", ("shop", 3), &api)?;
        }
        lab.check_ingress(&lab.addresses(ALL), 8090, &front)
    });
    lab.skep("stack rm --timeout 2m shop");
    eventually("the interfaces of the stack to be removed", || {
        let after = interfaces();
        ensure!(after.iter().zip(&before).all(|(after, before)| after <= before), "{after:?}, before {before:?}");
        Ok(())
    });
}

fn count_interfaces(machine: &Machine) -> usize {
    String::from_utf8_lossy(&machine.run(&["ip", "-o", "link"]).stdout).lines().count()
}

/// Runs up to ten thousand tasks in one /24 subnet, in batches. In other orchestrators, some addresses
/// are never released. Each batch needs every address, so a single leak fails the test.
///
/// The tasks run on two extra nodes with real agents and simulated containers.
pub(super) fn thousands_of_tasks_leak_no_address(lab: &mut Lab) {
    let runtime =
        lab.outside(|| Ok(tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?));
    let runtime = runtime.unwrap();
    let (manager, token) = (format!("{}:2377", lab.manager().address), lab.skep("swarm join-token -q worker"));
    let nodes = ["sim1", "sim2"].map(|name| {
        let executor = Arc::new(SimExecutor::new(SimConfig { hostname: name.to_owned(), ..SimConfig::default() }));
        let start = start_agent(manager.clone(), token.clone(), lab.manager().scratch(name), Arc::clone(&executor));
        (runtime.block_on(runtime.spawn(start)).unwrap().unwrap(), executor)
    });
    let mut seen = BTreeSet::<TaskId>::new();
    let mut wait_for_generation = |what: &str| {
        let tasks = eventually(what, || {
            let running = nodes.iter().flat_map(|(_, executor)| executor.running());
            let new: Vec<TaskId> = running.filter(|task| !seen.contains(task)).collect();
            ensure!(new.len() == FULL, "{} new tasks run, after {} earlier ones", new.len(), seen.len());
            Ok(new)
        });
        seen.extend(tasks);
        seen.len()
    };
    lab.skep("service rm client web");
    lab.skep("network create --driver overlay --subnet 10.8.0.0/24 full");
    let options = format!(
        "-d --name many --replicas {FULL} --network full --constraint engine.labels.simulated==yes \
         --restart-delay 1ms --restart-max-delay 0 --update-parallelism 0"
    );
    let mut count = 0;
    while count < soak_rounds(10_000) {
        lab.create(&options, "true");
        wait_for_generation("the tasks of a new service");
        for (_, executor) in &nodes {
            for task in executor.running() {
                executor.exit(task, Exited { code: 1, ..Exited::default() });
            }
        }
        wait_for_generation("the successors of crashed tasks");
        lab.skep("service update -d --force many");
        count = wait_for_generation("the tasks of an update");
        eventually("a different address for each task", || check_addresses(lab));
        lab.skep("service rm many");
    }
    eprintln!("  {count} tasks have run on one /24");
}

fn check_addresses(lab: &Lab) -> Result<()> {
    let networks: serde_json::Value = serde_json::from_str(&lab.skep("network inspect --verbose full"))?;
    let service = &networks[0]["Services"]["many"];
    let of_tasks = service["Tasks"].as_array().into_iter().flatten().map(|task| &task["EndpointIP"]);
    let addresses: BTreeSet<&str> = of_tasks.chain([&service["VIP"]]).filter_map(serde_json::Value::as_str).collect();
    ensure!(addresses.len() == FULL + 1, "the service has {} different addresses", addresses.len());
    Ok(())
}

async fn start_agent(manager: String, token: String, data_dir: PathBuf, executor: Arc<SimExecutor>) -> Result<Agent> {
    let options = JoinOptions { description: executor.describe().await?, ..JoinOptions::new(&manager, token.trim())? };
    let config = AgentConfig {
        identity: Arc::new(join(&options).await?.identity),
        vault: Vault::at(&data_dir),
        data_dir,
        named: Vec::new(),
        managers: vec![manager],
        address: String::new(),
        data_path_address: None,
        hostname: None,
        labels: BTreeMap::from([("simulated".to_owned(), "yes".to_owned())]),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    Ok(Agent::start(config, executor).await?)
}
