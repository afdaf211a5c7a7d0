//! Tests of what a follower deploys after a decision of a user.

use skep_proto::pb::StackState;

use super::super::{pause, variables};
use super::*;

impl Site {
    /// Pushes a commit whose id repeats one digit.
    fn commit(&mut self, digit: &str) {
        self.push("main", &digit.repeat(40));
    }

    fn complete(&mut self) {
        let (object, _) = self.world.state.stack("shop").unwrap();
        let outcome = Some(pb::StackOutcome { state: StackState::Completed.into(), message: String::new() });
        let change = Box::new(pb::StackChange { name: "shop".into(), outcome, ..Default::default() });
        self.world.apply(vec![Change::ChangeStack { id: object.id, if_version: object.meta.version, change }]);
        self.world.wait(MINUTE);
    }

    /// Carries out all deploys, and returns the digits of their commits. The build of `f` fails.
    fn releases(&mut self) -> String {
        let mut digits = String::new();
        loop {
            let order = self.next();
            if order.task() == FollowerTask::None {
                return digits;
            }
            let digit = self.stored().stacks[0].commit[..1].to_owned();
            let code = [("f", 4), ("9", 3)].into_iter().find(|(it, _)| *it == digit).map_or(0, |(_, code)| code);
            if code == 0 {
                self.deploy(FOLLOWER, "shop", &format!("{digit}-{}", self.stored().generation));
                self.complete();
            }
            self.end(order, code);
            digits += &digit;
        }
    }

    fn undo(&mut self) {
        self.roll_back();
        self.complete();
    }

    fn undo_service(&mut self) {
        let web = self.world.state.services().next().unwrap();
        let (service, if_version, to) = (web.id, web.meta.version, web.spec_version - 1);
        self.world.apply(vec![Change::RollbackService { service, if_version, to, cause: None, keeps_replicas: false }]);
        self.world.wait(MINUTE);
    }

    fn pause(&mut self) {
        let pauses = [("shop".to_owned(), pb::FollowerPause { name: "shop".into(), ..Default::default() })].into();
        self.store(pb::Follower { pauses, ..self.stored() });
    }

    fn resume(&mut self) {
        let mut follower = self.stored();
        pause::resume(&self.world.state, &mut follower, "shop", self.world.now).unwrap();
        self.store(follower);
    }

    fn rotate(&mut self) {
        let set = [("KEY".to_owned(), self.world.now.0.to_string())].into();
        let request = pb::UpdateVariablesRequest { name: "shop".into(), set, unset: Vec::new() };
        let mut follower = settings::set_variables(&self.world.state, &request, self.world.now).unwrap();
        variables::record(&self.world.state, &mut follower, "bob", self.world.now);
        self.store(follower);
        self.world.wait(MINUTE);
    }

    fn cancel(&mut self) {
        let request = pb::ControlFollowerRequest { name: "shop".into(), ..Default::default() };
        let (mut follower, seed) = (self.stored(), self.world.seed());
        let changes = release::cancel(&self.world.state, &mut follower, &request, ("bob", self.world.now), seed);
        self.world.apply([changes_for(&self.world.state, follower), changes.unwrap()].concat());
    }

    fn entry(&self) -> pb::FollowedStack {
        shown(&self.world.state, &self.stored(), self.world.now).stacks.remove(0)
    }
}

/// Returns a site that has deployed the commits `a` and `b`.
fn with_two_releases() -> Site {
    let mut site = Site::new("shop", "main");
    for digit in ["a", "b"] {
        site.commit(digit);
        assert_eq!(site.releases(), digit);
    }
    site
}

#[test]
fn decision_of_a_user_outlasts_pushes_and_variables() {
    // Each step is an event, and after `>` the commits that it deploys.
    for (story, state) in [
        ("undo c d", "paused; dddddddddddd waits"),
        ("undo look", "paused"),
        ("undo key>a c key>a d resume>d e>e", "deployed"),
        ("undo resume look", "replaced by hand"),
        ("undo resume key>a key>a c>c", "deployed"),
        ("undo key>a resume look key>a", "held back; aaaaaaaaaaaa deployed"),
        ("undo key>a redeploy>b c>c", "deployed"),
        ("undo c redeploy>c", "deployed"),
        ("pause c key>b resume>c", "deployed"),
        ("pause key>b", "paused"),
        ("undo-web key c", "paused; cccccccccccc waits"),
        ("undo-web resume key c>c d>d", "deployed"),
        ("edit-web undo-web c>c", "deployed"),
        ("key>b", "deployed"),
        ("f>f key>bf", "failed"),
        ("9>9 key>b look", "held back; bbbbbbbbbbbb deployed"),
        ("9>9 key>b redeploy>9", "rolled back"),
        ("hotfix key c>c", "deployed"),
        ("build undo", "paused; cccccccccccc waits"),
        ("build pause resume>c", "deployed"),
        ("build cancel look", "cancelled"),
        ("build cancel key>b d>d", "deployed"),
        ("release cancel look", "cancelled"),
        ("release cancel d>d", "deployed"),
        ("pause unreleased undo", "paused"),
    ] {
        let mut site = with_two_releases();
        for step in story.split(' ') {
            let (event, expected) = step.split_once('>').unwrap_or((step, ""));
            match event {
                "undo" => site.undo(),
                "undo-web" => site.undo_service(),
                "edit-web" => {
                    let web = site.world.state.services().next().unwrap().id;
                    site.world.update(web, |spec| spec.task.container.env.push("DEBUG=1".into()));
                }
                "pause" => site.pause(),
                "resume" => site.resume(),
                "cancel" => site.cancel(),
                "key" | "unreleased" => site.rotate(),
                "hotfix" => site.deploy("root", "shop", "hotfix"),
                "look" | "redeploy" => site.store(site.look_now("shop", event == "redeploy")),
                "build" | "release" => {
                    site.commit("c");
                    site.next();
                }
                digit => site.commit(digit),
            }
            if event == "release" {
                site.deploy(FOLLOWER, "shop", "c");
            }
            if !["build", "release", "unreleased"].contains(&event) {
                assert_eq!(site.releases(), expected, "{step} in {story}");
            }
        }
        assert_eq!(site.entry().state_text(), state, "{story}");
    }
}

#[test]
fn rollback_during_a_build_refuses_its_deploy_and_ends_its_step() {
    let mut site = with_two_releases();
    site.commit("c");
    site.next();
    site.undo();
    assert!(deploys::accompany(&site.world.state, ("shop", FOLLOWER), false, &mut Vec::new()).is_err());
    assert_eq!(
        (site.look_beside(&["main"]).as_str(), site.image()),
        ("End main", format!("a-{}", site.stored().generation).as_str())
    );
}

#[test]
fn pause_outlasts_the_history_of_its_rollback() {
    let mut site = with_two_releases();
    site.undo();
    site.releases();
    for number in 0..12 {
        site.deploy("root", "shop", &format!("hotfix-{number}"));
        site.complete();
    }
    site.commit("c");
    assert_eq!(site.releases(), "");
}

#[test]
fn history_and_rollback_name_a_variable_and_who_has_changed_it() {
    let mut site = with_two_releases();
    site.rotate();
    assert_eq!(site.next().changed_variables, ["KEY"]);
    site.releases();
    let newest = site.world.state.stack("shop").unwrap().1.revisions.last().unwrap();
    assert_eq!([&newest.note, &newest.author], ["variables KEY", "bob"]);

    let (request, seed) = (pb::RollbackStackRequest { name: "shop".into(), revision: 0 }, site.world.seed());
    let planned = rollback::rollback(&site.world.state, &request, site.world.now, seed).unwrap();
    let planned = deploys::explain_rollback(&site.world.state, "shop", planned);
    let notices = String::from_iter(planned.plan.steps.iter().map(|step| step.notice.as_str()));
    assert!(
        notices.contains("shop --resume`") && notices.contains("KEY go back; `skep stack env apply shop`"),
        "{notices}"
    );
    site.world.apply(planned.changes);
    site.complete();
    assert_eq!(site.entry().unreleased_variables, ["KEY"]);
}

#[test]
fn follower_removes_only_the_services_that_have_left_its_files() {
    let mut site = with_two_releases();
    let web = site.world.state.services().next().unwrap().spec.clone();
    site.world.create(skep_proto::model::ServiceSpec { name: ServiceName::new("shop_own").unwrap(), ..web });
    for name in ["shop_queue", "shop_jobs"] {
        let (mut request, seed) = (stack_request("shop", "b"), site.world.seed());
        name.clone_into(&mut request.spec.as_mut().unwrap().services[0].spec.as_mut().unwrap().name);
        deploys::restrict(&site.world.state, FOLLOWER, &mut request);
        let mut planned = deploy::deploy(&site.world.state, &request, site.world.now, seed).unwrap();
        planned.sign("git:ann");
        site.world.apply(planned.changes);
        let live = site.world.state.services().filter(|it| !it.removing).map(|it| it.spec.name.as_str());
        assert_eq!(std::collections::BTreeSet::from_iter(live), [name, "shop_own"].into());
    }
}

#[test]
fn change_by_hand_that_a_commit_undoes_is_posted_once() {
    let mut site = with_two_releases();
    site.world.apply(vec![Change::notify(pb::NotifyState { url: "http://chat.test".into(), ..Default::default() })]);
    let id = site.world.state.services().next().unwrap().id;
    site.world.update(id, |spec| {
        spec.task.container.env.push("DEBUG=sesame".into());
        spec.routes.push("customer.test:80".parse().unwrap());
    });
    site.commit("c");
    site.releases();
    let (stored, mut follower) = (site.stored(), site.stored());
    let mut post = || news::announce(&site.world.state, &stored, &mut follower, site.world.now);
    let (first, second) = (post(), post());
    site.world.apply(Vec::from_iter(first));
    let reason = &site.world.state.notify().outbox[0].problem.as_ref().unwrap().reason;
    assert_eq!((reason.as_str(), second), ("shop_web: route customer.test:80, variable DEBUG", None));
}

#[test]
fn rollback_of_the_only_service_shows_the_earlier_commit_as_running() {
    let mut site = with_two_releases();
    site.undo_service();
    let entry = site.entry();
    assert_eq!((entry.running_commit.as_str(), entry.newest_commit()), ("aaaaaaaaaaaa", "bbbbbbbbbbbb"));
}
