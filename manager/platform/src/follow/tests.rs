//! Plays the daemon of a follower against the real rules of stacks.

mod options;
mod pauses;
mod previews;
mod variables;

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::backup_policy::POLICY_LABEL;
use skep_proto::model::settings::PREVIEW_LABEL;
use skep_proto::model::{Cluster, DataKind, Mode, Mount, Node, NodeRole, NodeState, ServiceName, Slot, TaskState};
use skep_proto::pb::follower_report::Step;
use skep_proto::pb::{self, FollowState, FollowerTask};

use super::facts::{changes_for, shown};
use super::steps::PREVIEW_LIFE;
use super::{deploys, news, release, settings, steps};
use crate::fixture::{World, node_id, replicated};
use crate::stack::{deploy, rollback};
use skep_manager_state::store::{Change, StateBuilder, Store};

/// Something that happens between two looks.
type Event = fn(&mut Site);

const FOLLOWER: &str = "token:follow/any";
const MINUTE: Duration = Duration::from_secs(60);

fn request(name: &str, branch: &str) -> pb::FollowStackRequest {
    let spec = pb::FollowSpec { url: "https://git.test/shop".into(), branch: branch.into(), ..Default::default() };
    pb::FollowStackRequest { name: name.into(), spec: Some(spec), secrets: None }
}

fn stack_request(stack: &str, image: &str) -> pb::DeployStackRequest {
    let mut spec = replicated(1);
    (spec.name, spec.task.container.image) = (ServiceName::new(format!("{stack}_web")).unwrap(), image.to_owned());
    let services = vec![pb::StackService { spec: Some((&spec).into()), dependencies: Vec::new() }];
    let spec = Some(pb::StackSpec { name: stack.to_owned(), services, objects: Vec::new() });
    pb::DeployStackRequest { spec, ..Default::default() }
}

/// A swarm with one follower, and the branches of its repository.
struct Site {
    world: World,
    name: String,
    heads: BTreeMap<String, String>,
    /// All commits that were pushed.
    known: Vec<String>,
    /// The age of all commits.
    age: Duration,
}

impl Site {
    fn new(name: &str, branch: &str) -> Self {
        let mut world = World::new(1);
        world.create_cluster(5);
        world.wait(PREVIEW_LIFE * 2);
        let mut site =
            Self { world, name: name.to_owned(), heads: BTreeMap::new(), known: Vec::new(), age: Duration::ZERO };
        site.follow(&request(name, branch));
        site
    }

    fn store(&mut self, follower: pb::Follower) {
        self.world.apply(changes_for(&self.world.state, follower));
    }

    fn follow(&mut self, request: &pb::FollowStackRequest) {
        self.store(settings::follow(&self.world.state, request, node_id(1), self.world.now).unwrap());
    }

    fn look_now(&self, name: &str, redeploys: bool) -> pb::Follower {
        settings::look_now(&self.world.state, &pb::FollowerRef { name: name.into(), redeploys }, self.world.now)
            .unwrap()
    }

    fn push(&mut self, branch: &str, commit: &str) {
        self.heads.insert(branch.to_owned(), commit.to_owned());
        self.known.push(commit.to_owned());
    }

    fn report(&mut self, step: &Step) -> pb::FollowerOrder {
        let mut follower = pb::Follower::clone(self.world.state.follower(&self.name).unwrap());
        let order = steps::take(&self.world.state, &mut follower, step, self.world.now);
        self.store(follower);
        order.unwrap_or_default()
    }

    /// Looks and fetches until the leader orders something else, or nothing.
    fn next(&mut self) -> pb::FollowerOrder {
        loop {
            let order =
                self.report(&Step::Listed(pb::BranchListing { heads: self.heads.clone(), ..Default::default() }));
            if order.task() != FollowerTask::Fetch {
                return order;
            }
            let commit = self.known.iter().find(|it| !order.commit.is_empty() && it.starts_with(&order.commit));
            let (commit, committed_at) =
                (commit.unwrap_or(&self.heads[&order.branch]).clone(), (self.world.now - self.age).0);
            let fetched = pb::FetchedCommit {
                branch: order.branch,
                commit,
                author: "ann".into(),
                subject: String::new(),
                committed_at,
            };
            let order = self.report(&Step::Fetched(fetched));
            if order.task() == FollowerTask::Deploy {
                return order;
            }
        }
    }

    fn end(&mut self, order: pb::FollowerOrder, exit_code: u32) {
        self.report(&Step::Ended(pb::FollowerResult {
            branch: order.branch,
            task: order.task,
            exit_code,
            log: String::new(),
        }));
    }

    fn deploy(&mut self, author: &str, stack: &str, image: &str) {
        let (mut request, seed) = (stack_request(stack, image), self.world.seed());
        deploys::restrict(&self.world.state, author, &mut request);
        let planned = deploy::deploy(&self.world.state, &request, self.world.now, seed).unwrap();
        let mut changes = deploys::record(&self.world.state, author, &request, planned, self.world.now).changes;
        deploys::accompany(&self.world.state, (stack, author), false, &mut changes).unwrap();
        self.world.apply(changes);
    }

    fn remove(&mut self, author: &str, stack: &str) {
        let seed = self.world.seed();
        let mut changes = deploy::remove(&self.world.state, stack, seed).unwrap();
        deploys::accompany(&self.world.state, (stack, author), true, &mut changes).unwrap();
        self.world.apply(changes);
    }

    /// Carries out all orders with success, and returns them.
    fn work(&mut self) -> String {
        let mut done = Vec::new();
        loop {
            let order = self.next();
            match order.task() {
                FollowerTask::None => return done.join(", "),
                FollowerTask::Deploy => self.deploy(FOLLOWER, &order.stack, &self.heads[&order.branch].clone()),
                FollowerTask::Remove => self.remove(FOLLOWER, &order.stack),
                FollowerTask::Await | FollowerTask::Fetch => {}
            }
            done.push(format!("{:?} {}", order.task(), order.stack));
            self.end(order, 0);
        }
    }

    /// Looks while steps run for these branches. Returns the outdated steps, and the new orders.
    fn look_beside(&mut self, busy: &[&str]) -> String {
        let busy = busy.iter().map(ToString::to_string).collect();
        let listing = pb::BranchListing { heads: self.heads.clone(), busy, ..Default::default() };
        let first = self.report(&Step::Listed(listing));
        let orders = [&first].into_iter().chain(&first.further).filter(|it| it.task() != FollowerTask::None);
        let outdated = first.outdated.iter().map(|branch| format!("End {branch}"));
        Vec::from_iter(outdated.chain(orders.map(|it| format!("{:?} {}", it.task(), it.branch)))).join(", ")
    }

    fn roll_back(&mut self) {
        let (request, seed) = (pb::RollbackStackRequest { name: "shop".into(), revision: 1 }, self.world.seed());
        self.world.apply(rollback::rollback(&self.world.state, &request, self.world.now, seed).unwrap().changes);
    }

    fn image(&self) -> &str {
        &self.world.state.services().next().unwrap().spec.task.container.image
    }

    fn stored(&self) -> pb::Follower {
        pb::Follower::clone(self.world.state.follower(&self.name).unwrap())
    }

    fn states(&self) -> Vec<FollowState> {
        let follower = shown(&self.world.state, self.world.state.follower(&self.name).unwrap(), self.world.now);
        follower.stacks.iter().map(pb::FollowedStack::state).collect()
    }
}

fn deployed() -> Site {
    let mut site = Site::new("shop", "main");
    site.push("main", "a");
    assert_eq!(site.work(), "Deploy shop");
    site
}

fn with_preview() -> Site {
    let mut site = Site::new("shop-*", "feature/*");
    site.push("feature/x", "a");
    assert_eq!(site.work(), "Deploy shop-x");
    site
}

#[test]
fn only_a_new_head_or_new_settings_cause_a_deploy() {
    let cases: [(&str, Event, &str); 6] = [
        ("time passes", |site| site.world.wait(PREVIEW_LIFE), ""),
        ("the same command again", |site| site.follow(&request("shop", "main")), ""),
        ("a look on request", |site| site.store(site.look_now("shop", false)), ""),
        ("a change by hand", |site| site.deploy("root", "shop", "hotfix"), ""),
        ("any other head", |site| site.push("main", "b"), "Deploy shop"),
        (
            "another env file",
            |site| {
                let secrets = Some(pb::FollowerSecrets { env_files: vec![b"A=1".to_vec()], ..Default::default() });
                site.follow(&pb::FollowStackRequest { secrets, ..request("shop", "main") });
            },
            "Deploy shop",
        ),
    ];
    for (what, happen, expected) in cases {
        let mut site = deployed();
        happen(&mut site);
        assert_eq!(site.work(), expected, "{what}");
    }
}

#[test]
fn stack_that_a_user_has_changed_is_not_shown_as_deployed() {
    let mut site = deployed();
    site.deploy("root", "shop", "hotfix");
    assert_eq!(site.states(), [FollowState::Replaced]);
}

#[test]
fn look_on_request_repeats_a_failed_commit_unless_a_user_has_replaced_it() {
    for (has_hotfix, expected) in [(false, "Deploy shop"), (true, "")] {
        let mut site = deployed();
        site.push("main", "b");
        let order = site.next();
        site.end(order, 3);
        if has_hotfix {
            site.deploy("root", "shop", "hotfix");
        }
        site.store(site.look_now("shop", false));
        assert_eq!(site.work(), expected);
    }
}

#[test]
fn five_pushes_during_a_deploy_cause_one_more() {
    let mut site = Site::new("shop", "main");
    site.push("main", "a");
    let order = site.next();
    ["b", "c", "d", "e", "f"].into_iter().for_each(|commit| site.push("main", commit));
    site.deploy(FOLLOWER, "shop", "a");
    site.end(order, 0);
    assert_eq!(site.work(), "Deploy shop");
    let revisions = &site.world.state.stack("shop").unwrap().1.revisions;
    assert_eq!(
        Vec::from_iter(revisions.iter().map(|it| format!("{} {}", it.commit, it.author))),
        ["a git:ann", "f git:ann"]
    );
}

#[test]
fn only_a_commit_that_has_changed_nothing_is_tried_again() {
    for (exit_code, is_changed_by_hand, expected) in [(1, false, 3), (1, true, 1), (3, false, 1), (4, false, 1)] {
        let mut site = deployed();
        site.push("main", "b");
        let mut tries = 0;
        for _ in 0..5 {
            let order = site.next();
            tries += u32::from(order.task() == FollowerTask::Deploy);
            site.end(order, exit_code);
            if is_changed_by_hand {
                site.deploy("root", "shop", "hotfix");
            }
            site.world.wait(MINUTE);
        }
        assert_eq!(tries, expected, "{exit_code} {is_changed_by_hand}");
    }
}

#[test]
fn interrupted_deploy_is_repeated_only_if_the_history_has_nothing_newer() {
    for (author, expected) in [(None, "Deploy shop"), (Some(FOLLOWER), "Await shop"), (Some("root"), "")] {
        let mut site = deployed();
        site.push("main", "b");
        site.next();
        author.into_iter().for_each(|author| site.deploy(author, "shop", "b"));
        assert_eq!(site.work(), expected, "{author:?}");
    }
}

#[test]
fn follower_cannot_allow_new_data_and_its_previews_have_no_backups() {
    let site = with_preview();
    let mut request = pb::DeployStackRequest {
        allow_new_data: true,
        allow_new_data_for: vec!["web".into()],
        allow_second_writer: true,
        commit: "forged".into(),
        ..stack_request("shop-x", "a")
    };
    let labels = |request: &mut pb::DeployStackRequest| {
        let spec = request.spec.as_mut().unwrap().services[0].spec.as_mut().unwrap();
        std::mem::replace(&mut spec.labels, [(format!("{POLICY_LABEL}./data"), "true".to_owned())].into())
    };
    labels(&mut request);
    deploys::restrict(&site.world.state, FOLLOWER, &mut request);
    let expected = [(POLICY_LABEL, "false"), (PREVIEW_LABEL, "shop-*")];
    assert_eq!(labels(&mut request), expected.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    assert_eq!(
        pb::DeployStackRequest { spec: None, ..request },
        pb::DeployStackRequest { commit: "a".into(), prune_services: vec!["shop-x_web".into()], ..Default::default() }
    );
}

#[test]
fn follower_learns_the_way_out_only_of_a_refusal_that_an_option_would_lift() {
    let mut site = deployed();
    let seed = site.world.seed();
    let problem = |author: &str, target: &str| {
        let mut spec = replicated(2);
        (spec.name, spec.task.container.image) = (ServiceName::new("shop_web").unwrap(), "postgres".to_owned());
        spec.task.container.mounts = vec![Mount { source: "db".into(), target: target.into(), ..Mount::default() }];
        let mut request = stack_request("shop", "b");
        request.spec.as_mut().unwrap().services[0].spec = Some((&spec).into());
        let planned = deploys::plan(&site.world.state, author, &request, site.world.now, seed).unwrap();
        planned.plan.problems[0].message.clone()
    };
    for (author, target, expected) in [
        (FOLLOWER, "/var/lib/postgresql/data", true),
        ("root", "/var/lib/postgresql/data", false),
        (FOLLOWER, "--allow-new-data", false),
    ] {
        let message = problem(author, target);
        assert_eq!(message.ends_with("one `skep stack deploy` by hand"), expected, "{message}");
    }
}

#[test]
fn removal_of_a_stack_ends_its_follower() {
    let mut site = deployed();
    site.remove("root", "shop");
    assert_eq!(site.world.state.followers().count(), 0);
}

#[test]
fn follower_is_vacant_only_while_its_manager_is_down() {
    let mut site = deployed();
    site.world.edit_node(1, |node| node.role = NodeRole::Manager);
    for (state, expected) in [(NodeState::Unknown, false), (NodeState::Disconnected, false), (NodeState::Down, true)] {
        site.world.set_node_state(1, state);
        assert_eq!(site.world.state.is_vacant(site.world.state.follower("shop").unwrap()), expected, "{state:?}");
    }
}

#[test]
fn restored_state_keeps_a_follower_and_a_trial_pauses_it() {
    let (site, (store, _)) = (with_preview(), Store::new());
    let before = site.world.state.follower("shop-*").cloned();
    store.install(site.world.state);
    let mut builder = StateBuilder::default();
    store.snapshot().for_each(|chunk| builder.add(chunk.unwrap()).unwrap());
    let mut copy = builder.finish(99);
    assert_eq!(copy.follower("shop-*"), before.as_ref());
    let fresh = Cluster::clone(copy.cluster().unwrap());
    copy.separate(fresh, |_, _| false, site.world.now).unwrap();
    assert!(copy.follower("shop-*").unwrap().is_paused);
}

#[test]
fn commit_waits_only_for_progress_a_running_job_or_a_rollback() {
    let cases: [(&str, Event, bool); 4] = [
        ("no progress", |_| (), false),
        ("a new release", |site| site.deploy("root", "shop", "c"), true),
        (
            "a rollback",
            |site| {
                site.deploy("root", "shop", "c");
                site.roll_back();
                site.world.wait(MINUTE);
            },
            true,
        ),
        (
            "a job",
            |site| {
                let mut spec = site.world.state.services().next().unwrap().spec.clone();
                spec.name = ServiceName::new("shop_migrate").unwrap();
                spec.mode = Mode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
                let job = site.world.create(spec);
                let task = site.world.task(job, Slot::Replica(1));
                site.world.place();
                site.world.report(task, TaskState::Running);
                site.world.wait(MINUTE);
            },
            true,
        ),
    ];
    for (what, happen, expected) in cases {
        let mut site = deployed();
        site.world.wait(release::PATIENCE);
        happen(&mut site);
        assert_eq!(release::wait_of(&site.world.state, "shop", site.world.now).is_some(), expected, "{what}");
    }
}

#[test]
fn path_is_stale_while_it_differs_from_the_files_that_were_sent() {
    let (site, mut entry) = (deployed(), pb::FollowedStack::default());
    for (hash, is_stale) in [("1", false), ("2", true), ("2", true), ("1", false)] {
        let request =
            pb::DeployStackRequest { unsent_files: [("./html".into(), hash.into())].into(), ..Default::default() };
        release::admit(&site.world.state, &mut entry, &request, site.world.now);
        assert_eq!(entry.stale_paths == ["./html"], is_stale);
    }
}
