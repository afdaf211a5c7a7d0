//! Tests of the plan of a deploy: its changes, problems and warnings.

use super::*;

#[test]
fn unchanged_stack_causes_no_write() {
    let mut world = world();
    assert!(world.deploy(&with_secret("one", "v1")).changes);
    let again = world.stack_plan(&with_secret("one", "v1"));
    assert_eq!((again.changes, again.plan.changes, again.plan.revision), (Vec::new(), false, 1));
    assert_eq!(world.stack_states(), [StackState::Completed]);
}

#[test]
fn omitted_image_tag_equals_the_default_tag() {
    let mut world = world();
    world.deploy(&request(vec![service("web", "web:latest")]));
    assert_eq!(world.stack_plan(&request(vec![service("web", "web")])).changes, []);
}

#[test]
fn deploy_ignores_an_image_digest_added_by_docker() {
    let [old, new] = ["a", "b"].map(|digit| format!("sha256:{}", digit.repeat(64)));
    let web = |written: &str, image: &str, digest: &str| {
        request(vec![edited(service("web", image), |spec| {
            spec.labels.insert(IMAGE_LABEL.to_owned(), written.to_owned());
            digest.clone_into(&mut spec.task.as_mut().unwrap().container.as_mut().unwrap().image_digest);
        })])
    };
    let (mut world, pinned) = (world(), format!("web:latest@{old}"));
    world.deploy(&web("web", &pinned, ""));
    for (digest, changes) in [("", false), (old.as_str(), false), (new.as_str(), true)] {
        assert_eq!(world.stack_plan(&web("web", "web", digest)).plan.changes, changes, "{digest}");
    }
    world.deploy(&web(&pinned, &pinned, ""));
    let after = world.stack_plan(&web("web", "web", "")).plan.steps.remove(0).after.unwrap();
    assert_eq!(after.task.unwrap().container.unwrap().image, "web");
}

#[test]
fn deploy_ignores_the_order_of_aliases() {
    let with_aliases = |aliases: [&str; 2]| {
        let mut request = with_secret("one", "v1");
        let web = request.spec.as_mut().unwrap().services[0].spec.as_mut().unwrap();
        web.task.as_mut().unwrap().networks[0].aliases = aliases.map(str::to_owned).to_vec();
        request
    };
    let mut world = world();
    world.deploy(&with_aliases(["shop", "www"]));
    assert!(!world.stack_plan(&with_aliases(["www", "shop"])).plan.changes);
    assert!(world.stack_plan(&with_aliases(["www", "store"])).plan.changes);
}

#[test]
fn stack_name_that_differs_only_in_case_is_refused() {
    let (mut world, mut request) = (world(), request(vec![service("web", "v1")]));
    world.deploy(&request);
    request.spec.as_mut().unwrap().name = "Shop".to_owned();
    let seed = world.seed();
    let error = deploy(&world.state, &request, world.now, seed).unwrap_err().to_string();
    assert!(error.contains("write shop"), "{error}");
}

#[test]
fn stack_plan_shows_which_service_has_each_problem() {
    let mut world = world();
    let mut other = replicated(1);
    (other.name, other.ports) = (ServiceName::new("other").unwrap(), vec![port(80, 8080, PublishMode::Ingress)]);
    world.create(other);
    let mut request = with_secret("one", "v1");
    let spec = request.spec.as_mut().unwrap();
    spec.objects.remove(0);
    spec.services.extend([service("a", "NOT AN IMAGE"), service("other", "v1"), with_port(service("c", "v1"), 8080)]);
    let problems = world.stack_plan(&request).plan.problems;
    let subjects: Vec<_> = problems.iter().map(|problem| (problem.subject.as_str(), problem.missing)).collect();
    assert_eq!(subjects, [("web", true), ("a", false), ("other", false), ("c", false)], "{problems:?}");
}

#[test]
fn stack_plan_finds_conflicts_that_the_store_would_reject() {
    let mut world = world();
    let tiny = world.network("tiny", &["10.9.0.0/29"]);
    for number in 0..world.state.free_addresses(tiny, 0).unwrap() {
        world.service_on(&format!("user{number}"), &[tiny]);
    }
    let mut problem = |request: &pb::DeployStackRequest| {
        let problems = world.stack_plan(request).plan.problems;
        assert_eq!(problems.len(), 1, "{problems:?}");
        format!("{}: {}", problems[0].subject, problems[0].message)
    };
    let mut overlapping = with_secret("one", "v1");
    let Change::CreateObject { spec, .. } = create_network(tiny, "net", &["10.9.0.0/24"]) else { unreachable!() };
    overlapping.spec.as_mut().unwrap().objects[1] = (&*spec).into();
    assert!(problem(&overlapping).starts_with("net: create network net: its subnet 10.9.0.0/24 overlaps"));

    let on_host = edited(service("b", "v1"), |spec| spec.ports = vec![(&port(80, 81, PublishMode::Host)).into()]);
    let same_port = request(vec![with_port(service("a", "v1"), 81), on_host]);
    assert!(problem(&same_port).starts_with("b: publish port 81/tcp: service a already"));

    let on_full_network = edited(service("a", "v1"), |spec| {
        let attachment = pb::NetworkAttachment { network: "tiny".to_owned(), ..Default::default() };
        spec.task.as_mut().unwrap().networks = vec![attachment];
    });
    assert!(problem(&request(vec![on_full_network])).starts_with("a: get an address on network tiny"));
}

#[test]
fn one_deploy_can_move_a_port_between_services() {
    let mut world = world();
    world.deploy(&request(vec![service("a", "v1"), with_port(service("b", "v1"), 8080)]));
    world.deploy(&request(vec![with_port(service("a", "v1"), 8080), service("b", "v1")]));
    assert_eq!([world.named("a").ports.len(), world.named("b").ports.len()], [1, 0]);
}

#[test]
fn port_error_includes_the_port_number() {
    let taken = request(vec![with_port(service("a", "v1"), 81), with_port(service("b", "v1"), 81)]);
    let unreachable = edited(with_port(service("a", "v1"), 82), |spec| {
        let none = pb::NetworkAttachment { network: "none".to_owned(), ..Default::default() };
        spec.task.as_mut().unwrap().networks = vec![none];
    });
    for (refused, port) in [(taken, 81), (request(vec![unreachable]), 82)] {
        let problems = world().stack_plan(&refused).plan.problems;
        assert_eq!((problems[0].port, problems[0].protocol()), (port, pb::Protocol::Tcp), "{problems:?}");
    }
}

#[test]
fn offline_validation_finds_an_invalid_alias() {
    let mut spec = replicated(1);
    let (network, aliases) = ("back".to_owned(), vec!["a b".to_owned()]);
    spec.task.networks = vec![skep_proto::model::NetworkAttachment { network, aliases, ..Default::default() }];
    spec.task.container.image = "web".to_owned();
    let problem = service_problem(&spec).unwrap();
    assert!(problem.starts_with("use \"a b\" as an alias"), "{problem}");
}

#[test]
fn two_services_can_swap_their_ports() {
    let mut world = world();
    let with_ports = |a, b| request(vec![with_port(service("a", "v1"), a), with_port(service("b", "v1"), b)]);
    let owners = |world: &World| [81, 82].map(|port| world.state.published_by(Protocol::Tcp, port).unwrap());
    world.deploy(&with_ports(81, 82));
    let [a, b] = owners(&world);
    world.deploy(&with_ports(82, 81));
    assert_eq!(owners(&world), [b, a]);
    world.roll_stack_back(0);
    assert_eq!(owners(&world), [a, b]);

    let mut changes = world.stack_plan(&with_ports(82, 81)).changes;
    let Change::UpdateService { spec, .. } = &mut changes[1] else { panic!("{changes:?}") };
    spec.ports[0].published = 82;
    let transaction = Transaction { changes, at: world.now };
    let results = world.state.apply(world.state.index() + 1, vec![transaction], &mut world.changed);
    assert!(matches!(results[..], [Err(Refusal::PortTaken { port: 82, .. })]), "{results:?}");
    assert_eq!(owners(&world), [a, b]);
}

#[test]
fn service_is_replaced_when_its_mode_changes() {
    let mut world = world();
    world.deploy(&request(vec![service("a", "v1")]));
    let global = edited(service("a", "v1"), |spec| spec.mode = Some(pb::service_spec::Mode::Global(pb::Global {})));
    assert_eq!(world.deploy(&request(vec![global])).steps[0].action(), pb::StackAction::Replace);
    assert_eq!(world.running_images(), ["a=v1", "a=v1"]);
}

#[test]
fn plan_warns_about_a_changed_volume_and_a_changed_mode() {
    let files = |size: &str, mode: Mode| {
        let driver_options = (!size.is_empty()).then(|| ("o".to_owned(), size.to_owned())).into_iter().collect();
        let volume = Some(pb::VolumeOptions { driver_options, ..Default::default() });
        let (kind, source, target) = (pb::MountKind::Volume.into(), "data".to_owned(), "/data".to_owned());
        let mount = pb::Mount { kind, source, target, volume, ..Default::default() };
        request(vec![edited(service("db", "v1"), |spec| {
            spec.task.as_mut().unwrap().container.as_mut().unwrap().mounts = vec![mount];
            spec.mode = Some(mode.into());
        })])
    };
    let (mut world, one) = (world(), Mode::Replicated { replicas: 1 });
    world.deploy(&files("size=1m", one));
    for (size, mode, words) in
        [("size=2m", one, "rejects"), ("", one, "keeps its old"), ("size=1m", Mode::Global, "stop at once")]
    {
        let notice = world.stack_plan(&files(size, mode)).plan.steps.remove(0).notice;
        assert!(notice.contains(words), "{notice}");
    }
}

#[test]
fn port_number_becomes_free_if_the_files_leave_it_out() {
    let mut world = world();
    world.deploy(&request(vec![with_port(service("web", "v1"), 8080)]));
    world.begin_deploy(&request(vec![with_port(service("web", "v1"), 0), with_port(service("proxy", "v1"), 8080)]));
    assert!(world.named("web").ports.is_empty(), "the allocator chooses a new number");
}

#[test]
fn plan_warns_about_settings_that_have_no_effect() {
    let mut spec = replicated(1);
    spec.task.container.image = "v1".to_owned();
    spec.task.placement.max_replicas_per_node = Some(1);
    let notice = |spec: &skep_proto::model::ServiceSpec| {
        let web = pb::StackService { spec: Some(spec.into()), dependencies: Vec::new() };
        world().stack_plan(&request(vec![web])).plan.steps.remove(0).notice
    };
    assert_eq!(notice(&spec), "");
    spec.mode = Mode::Global;
    assert!(notice(&spec).starts_with("a limit of replicas per node has no effect on service"), "{}", notice(&spec));
}

#[test]
fn plan_shows_whether_a_paused_update_will_be_retried() {
    let mut world = world();
    let deploy = |web| pb::DeployStackRequest { no_rollback: true, ..request(vec![web]) };
    world.deploy(&deploy(service("web", "v1")));
    world.deploy(&deploy(service("web", "bad")));
    let mut notice = |web| world.stack_plan(&deploy(web)).plan.steps.remove(0).notice;
    assert!(notice(service("web", "bad")).contains("stays paused"));
    let scaled = edited(service("web", "bad"), |spec| spec.mode = pb::ServiceSpec::from(&replicated(2)).mode);
    assert!(notice(scaled).ends_with("this change starts it again"));
    assert_eq!(notice(service("web", "v2")), "");
}

#[test]
fn plan_warns_about_a_global_service_that_fits_on_no_node() {
    let mut spec = replicated(1);
    (spec.mode, spec.task.placement.constraints) = (Mode::Global, vec!["node.labels.a==b".parse().unwrap()]);
    spec.task.container.image = "v1".to_owned();
    let service = pb::StackService { spec: Some((&spec).into()), dependencies: Vec::new() };
    let plan = world().stack_plan(&request(vec![service])).plan;
    assert!(plan.steps[0].notice.starts_with("no task of global service"), "{plan:?}");
}

#[test]
fn port_conflict_with_a_renamed_service_suggests_pruning() {
    for name in ["api", "www"] {
        let mut world = world();
        world.deploy(&request(vec![with_port(service("web", "v1"), 8080)]));
        let renamed = request(vec![with_port(service(name, "v1"), 8080)]);
        let problems = world.stack_plan(&pb::DeployStackRequest { prune: false, ..renamed.clone() }).plan.problems;
        let [only] = &problems[..] else { panic!("{problems:?}") };
        assert_eq!((only.subject.as_str(), only.port), (name, 8080));
        assert!(only.message.contains("service web still publishes it") && only.message.contains("--prune"));
        assert_eq!(world.stack_plan(&renamed).plan.problems, []);
    }
}
