//! Tests the roles of tokens and the audit log. A token has the same rights on each socket, so
//! these tests use the local one. `remote.rs` tests the way over TLS.

mod calls;
mod names;
mod specs;

use std::fs;
use std::io::Read;
use std::process::Stdio;

use skep_manager::limits::TOKEN_STREAMS_MAX;

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for};

/// The holder of a token.
struct User<'a> {
    machine: &'a Machine,
    token: String,
}

fn root(machine: &Machine, line: &str) -> String {
    machine.skep_with(&line.split(' ').collect::<Vec<_>>(), b"classified").ok()
}

impl<'a> User<'a> {
    fn new(machine: &'a Machine, flags: &str) -> Self {
        Self { machine, token: root(machine, &format!("token create -q {flags}")).trim().to_owned() }
    }

    fn skep(&self, line: &str) -> CommandResult {
        let mut command = self.machine.skep_command(&line.split(' ').collect::<Vec<_>>());
        CommandResult::of(command.env("SKEP_TOKEN", &self.token).output().unwrap())
    }

    #[track_caller]
    fn lacks(&self, line: &str, right: &str) {
        let result = self.skep(line);
        assert!(result.code != 0 && result.err.contains(right), "{line} must need {right}: {result:?}");
    }

    /// Returns the command that deploys this text.
    fn deploy(&self, stack: &str, text: &str) -> String {
        let file = self.machine.scratch("compose.yaml");
        fs::write(&file, text).unwrap();
        format!("stack deploy -d -c {} {stack}", file.display())
    }
}

const IN_SHOP: &str = "--label com.docker.stack.namespace=shop";

#[test]
fn viewers_and_operators_see_no_values_and_lose_none() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("busybox");
    let flags = "-e PASSWORD=classified --update-monitor 1ms --stop-grace-period 1ms";
    root(&machine, &format!("service create --name shop_web {IN_SHOP} {flags} busybox sleep 1000"));
    root(
        &machine,
        &format!("service create --name proxy {flags} --mount type=bind,src=/etc,dst=/host,ro busybox sleep 1000"),
    );
    root(&machine, "config create settings -");

    let viewer = User::new(&machine, "viewer --role viewer");
    viewer.lacks("exec shop_web.1 true", "--allow-exec");
    viewer.lacks("service scale -d shop_web=2", "role operator");
    viewer.lacks("swarm join-token worker", "role admin");
    let guest = User::new(&machine, "guest --role viewer --allow-exec");
    assert_eq!(guest.skep("exec shop_web.1 echo inside").ok(), "inside\n");
    guest.lacks("exec --privileged shop_web.1 true", "privileged");
    guest.lacks("exec proxy.1 true", "--allow bind=/etc");

    let operator = User::new(&machine, "operator --role operator");
    for line in [
        "scale -d shop_web=2",
        "update -d --force shop_web",
        "rollback -d --to 2 shop_web",
        "scale -d proxy=0",
        "rollback -d --to 1 proxy",
    ] {
        operator.skep(&format!("service {line}")).ok();
    }
    operator.lacks("service update -d --env-add PASSWORD=classified shop_web", "role deployer");
    operator.lacks("service update -d --args true shop_web", "role deployer");
    let format = "{{.Spec.Mode.Replicated.Replicas}}{{.Spec.TaskTemplate.ContainerSpec.Env}}";
    assert_eq!(root(&machine, &format!("service inspect -f {format} shop_web")), "2[PASSWORD=classified]\n");
    root(&machine, "service update -d --mount-rm /host proxy");
    operator.lacks("service rollback -d --to 3 proxy", "--allow bind=/etc");

    assert!(viewer.skep("service inspect shop_web").ok().contains("PASSWORD="));
    let admin = User::new(&machine, "admin --role admin");
    let (all, shown) = (calls::read_everything(&admin), calls::read_everything(&viewer));
    for secret in ["classified", "SWMTKN"] {
        assert!(all.contains(secret) && !shown.contains(secret), "{secret}");
    }
    let of_other = calls::read_everything(&User::new(&machine, "other --role deployer --stack other"));
    for name in ["shop_web", "proxy", "settings"] {
        assert!(shown.contains(name) && !of_other.contains(name), "{name}");
    }
}

#[test]
fn one_token_cannot_take_all_log_readers() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    root(&machine, "service create --name web skep/hello");
    let [greedy, other] = ["greedy", "other"].map(|name| User::new(&machine, &format!("{name} --role viewer")));
    let follow = |_| {
        let mut command = machine.skep_command(&["service", "logs", "-f", "web"]);
        let mut reader = command.env("SKEP_TOKEN", &greedy.token).stdout(Stdio::piped()).spawn().unwrap();
        reader.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        reader
    };
    let readers: Vec<_> = (0..TOKEN_STREAMS_MAX).map(follow).collect();
    greedy.lacks("service logs web", "end some of them");
    assert_ne!(other.skep("service logs web").ok(), "");
    for mut reader in readers {
        reader.kill().and(reader.wait()).unwrap();
    }
    wait_for("a free reader", SOON, || (greedy.skep("service logs web").code == 0).then_some(()));
}

#[test]
fn tokens_and_audit_log_survive_the_leader_and_a_restore() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::with(3, 0, Machine::serve_metrics);
    let leader = swarm.leader();
    let follower = (leader + 1) % 3;
    let machine = &swarm.machines[follower];
    let ci = User::new(machine, "ci --role deployer --stack shop");
    ci.skep(&format!("service create -d --name shop_web {IN_SHOP} --replicas 0 -e KEY=classified skep/hello")).ok();
    root(machine, "service update -d --env-add KEY=classified2 shop_web");
    root(machine, "secret create key -");

    let index = swarm.machines[leader].applied_index();
    for _ in 0..10 {
        ci.skep("service ls").ok();
        ci.lacks("token ls", "role admin");
    }
    assert!(swarm.machines[leader].applied_index() < index + 10, "reads or refusals have writes of their own");
    let counts = machine.column(&["audit", "-f", "kind=refusal", "-f", "actor=ci"], "{{.Count}}");
    assert_eq!(counts.iter().map(|count| count.parse::<u32>().unwrap()).sum::<u32>(), 10);

    let brief = User::new(machine, "brief --role viewer");
    let mut logs = machine.skep_command(&["service", "logs", "-f", "shop_web"]);
    let mut logs = logs.env("SKEP_TOKEN", &brief.token).stderr(Stdio::null()).spawn().unwrap();
    let last_use = || machine.column(&["token", "ls", "-f", "name=brief"], "{{.LastUsed}}");
    wait_for("the use of the token", SOON, || (last_use() != ["never"]).then_some(()));
    root(machine, "token rm brief");
    assert!(!wait_for("the end of the stream", SOON, || logs.try_wait().unwrap()).success());

    let token = ci.token;
    swarm.machines[leader].lose_power();
    let check = |machine: &Machine| {
        let log = machine.skep_during_election(&["audit", "--format", "json"]).ok();
        assert!(!log.contains("classified") && !log.contains(&token[token.len() - 25..]), "{log}");
        assert_eq!(
            machine.column(&["audit", "-f", "stack=shop", "-f", "kind=change"], "{{.Actor}} {{.Action}} {{.Detail}}"),
            ["token:ci CreateService created with skep/hello", "root UpdateService variables KEY"]
        );
        assert_eq!(User { machine, token: token.clone() }.skep("service ls --format {{.Name}}").ok(), "shop_web\n");
    };
    check(&swarm.machines[follower]);

    let fresh = swarm.network.machine();
    let (file, key) = (fresh.scratch("backup"), fresh.scratch("key"));
    let flags = format!("--key-file {} {}", key.display(), file.display());
    fs::write(&key, root(&swarm.machines[follower], &format!("backup -q {}", file.display()))).unwrap();
    swarm.machines.clear();
    root(&fresh, &format!("restore {flags}"));
    check(&fresh);
}
