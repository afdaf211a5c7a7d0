//! Tests of the settings of a follower, and of their changes.

use super::*;

#[test]
fn wrong_settings_are_refused_without_the_login() {
    let site = deployed();
    for (name, url, branch, reason) in [
        ("shop-*", "https://git.test/a", "main", "one * in the stack"),
        ("shop", "https://git.test/a/b/tree/main/api", "", "write 'https://git.test/a/b#main:api'"),
        ("shop", "https://git.test/b/-/tree/main?ref_type=heads", "", "write 'https://git.test/b#main'"),
        ("shop", "https://git.test/b?tab=readme", "main", "write 'https://git.test/b#main'"),
        ("shop", "https://sesame@git.test/a/tree/main", "", "GIT_AUTH_TOKEN"),
        ("shop_*", "https://git.test/a", "*", "write 'shop-*'"),
        ("a b", "https://git.test/a", "main", "name of a stack"),
        ("shop", "-oProxyCommand=x@git.test:a.git", "main", "git@HOST"),
        ("shop", "file:///srv/a.git", "main", "https://HOST"),
        ("shop", "https://me:sesame@git.test/a", "main", "GIT_AUTH_TOKEN"),
        ("shop", "https://git.test/a", "", "#main"),
    ] {
        let mut request = request(name, branch);
        url.clone_into(&mut request.spec.as_mut().unwrap().url);
        let error = settings::follow(&site.world.state, &request, node_id(1), site.world.now).unwrap_err().to_string();
        assert!(error.contains(reason) && !error.contains("sesame"), "{error}");
    }
}

#[test]
fn update_keeps_what_it_does_not_name() {
    // A name and its capital stand for two files with the same variable. A digit is its value.
    let content = |name: &&str| format!("{}={}\n", name[..1].to_lowercase(), &name[1..]).into_bytes();
    let files = |names: &[&str]| pb::FollowerSecrets {
        env_files: names.iter().map(content).collect(),
        env_sources: names.iter().map(|it| pb::EnvFileSource { name: it[..1].into(), ..Default::default() }).collect(),
        ..Default::default()
    };
    let mut site = deployed();
    site.follow(&pb::FollowStackRequest { secrets: Some(files(&["a", "b"])), ..request("shop", "main") });
    for (has_address, given, force, expected) in [
        (false, &[][..], false, Some("a=\nb=\n")),
        (false, &["b2"], false, Some("a=\nb=2\n")),
        (false, &["c"], false, None),
        (true, &["a"], false, None),
        (false, &["b", "c"], false, None),
        (true, &["c", "d"], false, None),
        (true, &["A", "B"], false, Some("a=\nb=\n")),
        (true, &[], true, Some("")),
    ] {
        let (spec, secrets) = (request("", "main").spec.filter(|_| has_address), Some(files(given)));
        let update = pb::UpdateFollowerRequest { name: "shop".into(), spec, secrets, force, ..Default::default() };
        let updated = settings::update(&site.world.state, &update, node_id(1), site.world.now).ok();
        assert_eq!(updated.map(|it| it.secrets.unwrap().env_files.concat()), expected.map(Vec::from), "{given:?}");
    }
}

#[test]
fn wildcard_of_a_follower_allows_its_domain() {
    let site = with_preview();
    for (text, expected) in
        [("*.P.example.", Some("domain=*.p.example")), ("", Some("")), ("p.example", None), ("*.p.test", None)]
    {
        let spec = Some(pb::FollowSpec { wildcard: Some(text.into()), ..request("", "feature/*").spec.unwrap() });
        let request = pb::FollowStackRequest { spec, ..request("shop-*", "") };
        let follower = settings::follow(&site.world.state, &request, node_id(1), site.world.now).ok();
        assert_eq!(follower.map(|it| it.spec().allowed.concat()).as_deref(), expected, "{text}");
    }
}

#[test]
fn no_branch_supplies_the_login_of_its_follower() {
    let mut site = with_preview();
    let with = |spec: pb::FollowSpec| pb::FollowStackRequest { spec: Some(spec), ..request("shop-*", "") };
    let plain = request("", "feature/*").spec.unwrap();
    let own_service = with(pb::FollowSpec { forward_auth: Some("shop-x_web:9000/".into()), ..plain.clone() });
    let error = settings::follow(&site.world.state, &own_service, node_id(1), site.world.now).unwrap_err();
    assert!(error.to_string().contains("a commit could change the service"), "{error}");

    let users = "ann:$2b$04$vqDmQWm6PCzzj5ofVxX91uJerNPlAALur7H.TBBjJw1XLoGrh6Imm";
    let content = pb::object_spec::Content::Secret(pb::FileContent { data: users.into(), ..Default::default() });
    let secret = pb::ObjectSpec { name: "team".into(), content: Some(content), ..Default::default() };
    let spec = Box::new(secret.clone().try_into().unwrap());
    site.world.apply(vec![Change::CreateObject { id: skep_proto::model::ObjectId::new(77), spec }]);
    site.follow(&with(pb::FollowSpec { basic_auth: Some("team".into()), ..plain }));
    let mut stack = pb::StackSpec { objects: vec![secret], ..stack_request("shop-x", "a").spec.unwrap() };
    let error = deploys::add_login(&site.world.state, FOLLOWER, &mut stack).unwrap_err();
    assert!(error.to_string().contains("declare the secret team"), "{error}");
}

#[test]
fn command_without_the_flag_keeps_the_wildcard() {
    let mut site = with_preview();
    for (given, expected) in [(Some("*.p.example"), "*.p.example"), (None, "*.p.example"), (Some(""), "")] {
        let spec = Some(pb::FollowSpec { wildcard: given.map(Into::into), ..request("", "feature/*").spec.unwrap() });
        let request = pb::FollowStackRequest { spec, ..request("shop-*", "") };
        let follower = settings::follow(&site.world.state, &request, node_id(1), site.world.now).unwrap();
        assert_eq!(follower.spec().wildcard(), expected);
        site.world.apply(vec![Change::SetFollower(Box::new(follower))]);
    }
}
