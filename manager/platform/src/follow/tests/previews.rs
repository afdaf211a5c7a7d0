//! Tests of which branches get a preview, and when it goes.

use super::*;

#[test]
fn preview_goes_with_its_branch_or_after_a_week() {
    let cases: [(&str, Event, &str); 5] = [
        ("the branch is gone", |site| site.heads.clear(), "Remove shop-x"),
        (
            "the branch is gone after the leader has created all services again, as in a rollback",
            |site| {
                let service = site.world.state.services().next().unwrap().clone();
                site.world.remove(service.id);
                site.world.create(service.spec.clone());
                site.heads.clear();
            },
            "Remove shop-x",
        ),
        ("almost a week", |site| site.world.wait(PREVIEW_LIFE - MINUTE), ""),
        ("a week", |site| site.world.wait(PREVIEW_LIFE), "Remove shop-x"),
        ("a removal by hand", |site| site.remove("root", "shop-x"), ""),
    ];
    for (what, happen, expected) in cases {
        let mut site = with_preview();
        happen(&mut site);
        assert_eq!([site.work(), site.work()], [expected, ""], "{what}");
    }
}

#[test]
fn failed_listing_removes_nothing() {
    let mut site = with_preview();
    site.world.wait(PREVIEW_LIFE);
    let order = site.report(&Step::Listed(pb::BranchListing { error: "refused".into(), ..Default::default() }));
    assert_eq!((order.task(), site.states()), (FollowerTask::None, vec![FollowState::Deployed]));
}

#[test]
fn follower_neither_deploys_nor_removes_what_it_has_not_created() {
    let cases: [(&str, Event); 9] = [
        ("a deploy by hand into the preview", |site| {
            site.work();
            site.deploy("root", "shop-x", "own");
        }),
        ("a service that a user adds to the preview", |site| {
            site.work();
            let mut spec = site.world.state.services().next().unwrap().spec.clone();
            spec.name = ServiceName::new("shop-x_own").unwrap();
            spec.labels.remove(PREVIEW_LABEL);
            site.world.create(spec);
        }),
        ("a volume without a label", |site| site.world.report_data(1, &[("shop-x_db", DataKind::Local)])),
        ("a stack that `docker` creates in place of the preview", |site| {
            site.work();
            let service = site.world.state.services().next().unwrap().clone();
            site.world.remove(service.id);
            let mut spec = service.spec.clone();
            spec.labels.remove(PREVIEW_LABEL);
            site.world.create(spec);
        }),
        ("a stack", |site| site.deploy("root", "shop-x", "own")),
        ("volumes", |site| {
            let Node { id, status, mut description, .. } = Node::clone(site.world.state.node(node_id(1)).unwrap());
            description.data.stacks.insert("shop-x".into());
            site.world.apply(vec![Change::SetNodeStatus {
                node: id,
                status,
                description: Some(Box::new(description)),
            }]);
        }),
        ("another follower", |site| site.follow(&request("shop-x", "main"))),
        ("a stack that a user creates during the build", |site| {
            site.next();
            site.deploy("root", "shop-x", "own");
        }),
        ("a stack that a user creates in place of the preview", |site| {
            site.work();
            site.remove("root", "shop-x");
            site.deploy("root", "shop-x", "own");
        }),
    ];
    for (what, create) in cases {
        let mut site = Site::new("shop-*", "feature/*");
        site.push("feature/x", "a");
        create(&mut site);
        site.push("feature/x", "b");
        assert_eq!((site.work().as_str(), site.states()), ("", vec![FollowState::Failed]), "{what}");
        site.heads.clear();
        assert_eq!(site.work(), "", "{what}");
    }
}

#[test]
fn eleventh_branch_waits_for_room() {
    let mut site = Site::new("p*", "*");
    ('a'..='k').for_each(|branch| site.push(&branch.to_string(), "a"));
    assert_eq!((site.work().matches("Deploy").count(), site.states()[10]), (10, FollowState::NoRoom));
    site.heads.remove("c");
    assert_eq!(site.work(), "Remove pc, Deploy pk");
}

#[test]
fn only_branches_that_are_older_than_the_follower_count_from_their_commit() {
    let mut site = Site { age: PREVIEW_LIFE, ..Site::new("shop-*", "*") };
    site.push("stale", "a");
    assert_eq!(site.work(), "");
    site.push("new", "a");
    assert_eq!(site.work(), "Deploy shop-new");
}

#[test]
fn other_address_is_refused_while_previews_exist() {
    let site = with_preview();
    let error = settings::follow(&site.world.state, &request("shop-*", "faeture/*"), node_id(1), site.world.now);
    assert!(error.unwrap_err().to_string().contains("the preview shop-x is from"));
}

#[test]
fn similar_branches_get_different_valid_names() {
    let follower = pb::Follower { name: "shop-*".into(), spec: request("", "f/*").spec, ..Default::default() };
    let name = |branch: &str| settings::stack_for(&follower, branch);
    assert_eq!(["f/log-in", "f/", "main"].map(name), [Some("shop-log-in".to_owned()), None, None]);
    let long = "x".repeat(200);
    let parts = ["a-b", "a_b", "a/b", "a.b", "A-b", "a--b", "ä", "ö", "_", &format!("{long}1"), &format!("{long}2")];
    let names = std::collections::BTreeSet::from(parts.map(|part| name(&format!("f/{part}")).unwrap()));
    assert_eq!(names.len(), parts.len());
    for name in names {
        assert!(ServiceName::new(&name).is_ok() && name.len() <= 29 && !name.contains(['_', 'A']), "{name}");
    }
}

#[test]
fn newer_head_replaces_only_the_step_of_its_own_branch() {
    let cases: [(Event, &str); 4] = [
        (|_| (), ""),
        (|site| site.push("x", "b"), "End x, Fetch x"),
        (|site| site.push("y", "a"), "Fetch y"),
        (|site| site.heads.clear(), "End x"),
    ];
    for (happen, expected) in cases {
        let mut site = Site::new("p*", "*");
        site.push("x", "a");
        site.next();
        happen(&mut site);
        assert_eq!(site.look_beside(&["x"]), expected);
    }
}

#[test]
fn newest_branches_get_the_room() {
    let mut site = Site::new("p*", "*");
    let mut one = request("p*", "*");
    one.spec.as_mut().unwrap().max_previews = 1;
    site.follow(&one);
    let ages = [("a", 60), ("b", 1), ("c", 30)].map(|(it, age)| (it.to_owned(), (site.world.now - MINUTE * age).0));
    ages.iter().for_each(|(branch, _)| site.push(branch, "a"));
    let (heads, committed_at) = (site.heads.clone(), ages.into());
    let listing = pb::BranchListing { heads, committed_at, ..Default::default() };
    let order = site.report(&Step::Listed(listing));
    assert_eq!((order.branch.as_str(), order.further.len()), ("b", 0));
}

#[test]
fn ready_preview_is_posted_once() {
    let mut site = with_preview();
    site.world.apply(vec![Change::notify(pb::NotifyState { url: "http://chat.test".into(), ..Default::default() })]);
    let (stored, mut follower) = (site.stored(), site.stored());
    let mut posts = || news::announce(&site.world.state, &stored, &mut follower, site.world.now).is_some();
    assert_eq!([posts(), posts()], [true, false]);
}

#[test]
fn follower_creates_no_preview_with_a_name_of_another_stack() {
    let mut site = deployed();
    "shop_*".clone_into(&mut site.name);
    let spec = Some(pb::FollowSpec { max_previews: 10, ..request("", "*").spec.unwrap() });
    site.store(pb::Follower { name: site.name.clone(), spec, ..Default::default() });
    site.heads = [("web".to_owned(), "a".to_owned())].into();
    assert_eq!(site.work(), "");
    assert!(site.stored().stacks[0].log.contains("belongs to the stack shop"));
}
