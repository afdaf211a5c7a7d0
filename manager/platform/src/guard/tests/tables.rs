//! A table of cases for each rule.

use prost::Message;
use skep_proto::model::danger::DangerousOption;
use skep_proto::model::{Mount, MountKind, PortConfig, Protocol, ServiceId, Slot};
use skep_proto::pb;

use super::*;
use crate::fixture::{node_id, service};
use crate::guard::{describe, scope, short_ids};
use skep_manager_swarm::data::DataView;

type Edit = fn(&mut ServiceSpec);

fn creation(short: &str, edit: impl FnOnce(&mut ServiceSpec)) -> Change {
    let mut spec = member("shop", short);
    edit(&mut spec);
    service(ServiceId::new(9), spec)
}

fn mount(spec: &mut ServiceSpec, source: &str) {
    let kind = if source.starts_with('/') { MountKind::Bind(Default::default()) } else { MountKind::default() };
    spec.task.container.mounts.push(Mount { kind, source: source.into(), target: "/data".into(), ..Mount::default() });
}

#[test]
fn spec_within_its_stack_needs_no_exception() {
    let table: &[Edit] = &[
        |it| it.task.container.cap_add = vec!["NET_BIND_SERVICE".into(), "cap_chown".into(), "SETFCAP".into()],
        |it| it.task.container.privileges.apparmor = "docker-default".into(),
        |it| it.task.container.privileges.no_new_privileges = true,
        |it| it.ports = vec![port(80, 80, PublishMode::Host), port(81, 0, PublishMode::Host)],
        |it| it.ports = vec![PortConfig::new(Protocol::Udp, 80, 443, PublishMode::Host)],
        |it| avoid(it, "shop_later", false),
        |it| avoid(it, "bank_api", true),
        |it| mount(it, "shop_data-{{.Task.Slot}}"),
    ];
    for (row, edit) in table.iter().enumerate() {
        assert_eq!(decide(&swarm(), &shop(&[]), &creation("web", edit)), Ok(()), "row {row}");
    }
}

#[test]
fn spec_beyond_its_stack_needs_exactly_the_named_exception() {
    let table: &[(Edit, &str)] = &[
        (|it| it.task.container.cap_add = vec!["CHOWN".into(), "SYS_ADMIN".into()], "capabilities"),
        (|it| it.task.container.cap_add = vec!["ALL".into()], "capabilities"),
        (|it| it.task.container.privileges.apparmor = "unconfined".into(), "privileged"),
        (|it| it.task.container.privileges.host_pid = true, "host-namespaces"),
        (|it| it.ports = vec![port(80, 22, PublishMode::Ingress)], "port=22"),
        (|it| it.task.placement.priority = 1, "priority"),
        (|it| avoid(it, "BANK_api", false), "priority"),
        (|it| avoid(it, "unknown_later", false), "priority"),
        (|it| mount(it, "bank_data"), "volume=bank_data"),
        (|it| mount(it, "/srv/"), "bind=/srv"),
        (|it| mount(it, "/srv/../etc"), "bind-mounts"),
    ];
    for (edit, exception) in table {
        let change = creation("web", edit);
        let refusal = GuardError::Beyond { service: "shop_web".into(), needed: vec![exception.parse().unwrap()] };
        assert_eq!(decide(&swarm(), &shop(&[]), &change), Err(refusal));
        assert_eq!(decide(&swarm(), &shop(&[exception]), &change), Ok(()));
    }
}

#[test]
fn allowed_target_includes_its_parts() {
    for (allowed, wanted, expected) in [
        ("reach=10.0.0.0/24", "10.0.0.5:5432", true),
        ("reach=10.0.0.0/24:5432", "10.0.0.4/30:5432", true),
        ("reach=10.0.0.0/24:5432", "10.0.0.5", false),
        ("reach=10.0.0.0/24", "10.0.0.0/16", false),
        ("reach=0.0.0.0/0", "fd00::1", false),
    ] {
        let mark = skep_proto::model::confine::ConfineMark::reaching(wanted);
        let change = creation("web", |it| mark.write(&mut it.task.container.labels));
        assert_eq!(decide(&swarm(), &shop(&[allowed]), &change).is_ok(), expected, "{allowed} {wanted}");
    }
}

#[test]
fn host_port_of_another_stack_is_reported_as_taken() {
    let change = creation("web", |it| it.ports = vec![port(80, 443, PublishMode::Host)]);
    let refusal = GuardError::PortTaken { service: "shop_web".into(), port: 443 };
    assert_eq!(decide(&swarm(), &shop(&[]), &change), Err(refusal));
    assert_eq!(decide(&swarm(), &shop(&["port=443"]), &change), Ok(()));
}

#[test]
fn request_without_a_stack_is_told_so() {
    let scope = Scope { state: &swarm().state, rights: &shop(&[]) };
    let refusal = scope::stack_ref(&scope, &mut pb::RefRequest::default()).err();
    assert_eq!(refusal, Some(GuardError::UnnamedStack("shop".into())));
}

#[test]
fn stacks_share_only_their_short_names() {
    let table: &[(&str, Edit, bool)] = &[
        ("api", |_| (), false),
        ("web", |it| alias(it, "store"), false),
        ("web", |it| it.task.container.hostname = "{{.Node.Hostname}}".into(), false),
        ("pay", |_| (), true),
        ("web", |it| alias(it, "PAY"), true),
        ("web", |it| alias(it, "bank_api"), true),
        ("web", |it| alias(it, "bank_later"), true),
        ("web", |it| alias(it, "tasks.pay.proxy"), true),
        ("web", |it| it.name = ServiceName::new("pay").unwrap(), true),
        ("web", |it| it.task.container.hostname = "pay{{.Service.Labels.none}}".into(), true),
    ];
    for (row, (short, edit, is_refused)) in table.iter().enumerate() {
        let refusal = decide(&swarm(), &shop(&[]), &creation(short, edit)).err();
        assert_eq!(refusal.map(|it| matches!(it, GuardError::DnsName { .. })), is_refused.then_some(true), "row {row}");
    }
}

#[test]
fn alias_of_another_stack_does_not_block_a_full_name() {
    let mut world = swarm();
    world.create(member("bank", "shop_web"));
    assert_eq!(decide(&world, &shop(&[]), &creation("web", |_| ())), Ok(()));
}

#[test]
fn refusal_of_an_object_without_a_stack_names_the_label() {
    let table = [
        (creation("web", |it| it.labels.clear()), "`com.docker.stack.namespace=shop`"),
        (create_network(ObjectId::new(6), "back", &[]), "`skep.owner=shop`"),
    ];
    for (change, label) in table {
        let text = decide(&swarm(), &shop(&[]), &change).unwrap_err().to_string();
        assert!(text.ends_with(label), "{text}");
    }
}

#[test]
fn each_change_needs_its_role() {
    let mut world = swarm();
    let service = world.create(member("shop", "web"));
    let if_version = world.service(service).meta.version;
    let update = |edit: Edit| {
        let mut spec = Box::new(member("shop", "web"));
        edit(&mut spec);
        Change::UpdateService { service, if_version, spec }
    };
    let table = [
        (update(|it| it.task.force_update = 1), ApiRole::Operator),
        (update(|it| it.mode = replicated(3).mode), ApiRole::Operator),
        (update(|it| it.task.container.user = "0".into()), ApiRole::Deployer),
        (Change::RemoveService { service, if_version }, ApiRole::Deployer),
        (world.ingress_removal(), ApiRole::Admin),
    ];
    for (change, lowest) in table {
        for role in ApiRole::ALL {
            assert_eq!(decide(&world, &ApiRights::of(role), &change).is_ok(), role >= lowest, "{role}: {change:?}");
        }
    }
}

#[test]
fn plan_lists_the_missing_rights_of_all_services() {
    let changes = [creation("a", |it| mount(it, "/a")), creation("b", |_| ()), creation("c", |it| alias(it, "pay"))];
    let stack = Change::ChangeStack { id: ObjectId::new(7), if_version: 0, change: Box::default() };
    let changes = [&changes[..], &[stack]].concat();
    let problems = changes::problems(&Scope { state: &swarm().state, rights: &shop(&[]) }, &changes);
    assert_eq!(problems.iter().map(|it| &it.subject).collect::<Vec<_>>(), ["shop_a", "shop_c"]);
}

/// Checks that the reader sees all of a text except the parts between two `*`.
fn assert_hidden(world: &World, rights: &ApiRights, marked: &str) {
    let mut text = marked.replace('*', "");
    Scope { state: &world.state, rights }.censor([&mut text]);
    assert_eq!(text, marked.split('*').step_by(2).collect::<Vec<_>>().join("<hidden>"));
}

#[test]
fn messages_name_no_service_or_data_of_another_stack() {
    let mut world = swarm();
    world.create(ServiceSpec { name: ServiceName::new("data").unwrap(), ..replicated(0) });
    for (stack, source) in [("bank", "ledger"), ("bank", "/srv/bank"), ("bank", "common"), ("shop", "shop_data")] {
        let spec = member(stack, "db");
        let view = DataView::of_spec(&world.state, ServiceId::new(9), &spec);
        let claim = view.new_claim(source, source, Slot::Replica(1), node_id(1));
        world.apply(vec![Change::SetDataClaims(vec![claim])]);
    }
    for text in [
        "a new, empty volume shop_data at /data, while the data is in volume *ledger* on node n1",
        "its data is in path */srv/bank* on node n1",
        "service shop_db writes volume common beside service *bank_db*; use `skep service rm *bank_api*`",
        "services shop_db and *data* share volume common",
    ] {
        assert_hidden(&world, &shop(&["volume=common"]), text);
        assert_hidden(&world, &ApiRights::of(ApiRole::Viewer), &text.replace('*', ""));
    }
}

#[test]
fn errors_show_the_values_of_options_only_to_deployers() {
    for text in [
        "mount volume v: the address of *files.example* cannot be found: timed out",
        "mount volume v: mount the nfs filesystem *:/exports/a b*: No such device",
        "configure the log of container 1: connect to the syslog *server at [10.0.0.1:514]*: refused",
        "exit code 1",
    ] {
        assert_hidden(&swarm(), &ApiRights::of(ApiRole::Operator), text);
        assert_hidden(&swarm(), &shop(&[]), &text.replace('*', ""));
    }
}

#[test]
fn deploy_of_another_stack_is_refused_before_its_image_is_read() {
    let world = swarm();
    for (stack, may_pass) in [("shop", true), ("bank", false)] {
        let spec = Some(Box::new((&member(stack, "db")).into()));
        let mut request =
            pb::CreateServiceRequest { spec, deployed_with: Some(Default::default()), ..Default::default() };
        let decision = scope::creation(&Scope { state: &world.state, rights: &shop(&[]) }, &mut request);
        assert_eq!(decision.is_ok(), may_pass, "{stack}");
    }
}

#[test]
fn short_prefix_is_completed_only_to_a_visible_service() {
    let world = swarm();
    let id = world.state.service_by_name("bank_api").unwrap().id.to_string();
    let complete = short_ids::filter("/skep.v1.Control/GetService").unwrap();
    for (rights, expected) in [(ApiRights::of(ApiRole::Viewer), &id[..]), (shop(&[]), &id[..2])] {
        let request = pb::RefRequest { r#ref: id[..2].to_owned() }.encode_to_vec();
        let passed = complete(&Scope { state: &world.state, rights: &rights }, request.into()).unwrap().unwrap();
        assert_eq!(pb::RefRequest::decode(passed).unwrap().r#ref, expected);
    }
}

#[test]
fn audit_record_names_the_changed_settings_of_the_swarm() {
    let mut world = swarm();
    for (option, detail) in
        [(DangerousOption::Devices, "deny devices"), (DangerousOption::Privileged, "deny privileged, allow devices")]
    {
        let mut cluster = Box::new(world.state.cluster().unwrap().as_ref().clone());
        cluster.spec.denied = [option].into_iter().collect();
        let changes = vec![Change::PutCluster(cluster)];
        assert_eq!(describe::describe(&world.state, &changes).detail, detail);
        world.apply(changes);
    }
}

#[test]
fn route_needs_its_domains_and_an_exception_for_what_others_own() {
    let mut world = World::with_networks(1);
    world.apply(vec![create_network(PROXY, "proxy", &[])]);
    world.create(ServiceSpec { routes: vec!["*.bank.a.test".parse().unwrap()], ..member("bank", "api") });
    for (route, exception) in [
        ("x.y.a.test,forward-auth=shop_auth:80", None),
        ("a.test", Some("domain=a.test")),
        ("xa.test", Some("domain=xa.test")),
        ("x.a.test,redirect-from=b.test", Some("domain=b.test")),
        ("x.bank.a.test", Some("domain=x.bank.a.test")),
        ("x.a.test,basic-auth=bank_users", Some("secret=bank_users")),
        ("x.a.test,tls-secret=bank_pem", Some("secret=bank_pem")),
        ("x.a.test,forward-auth=BANK_api:80", Some("service=bank_api")),
    ] {
        let change = creation("web", |spec| spec.routes = vec![route.parse().unwrap()]);
        let mut allowed = vec!["domain=*.a.test"];
        assert_eq!(decide(&world, &shop(&allowed), &change).is_err(), exception.is_some(), "{route}");
        allowed.extend(exception);
        assert_eq!(decide(&world, &shop(&allowed), &change), Ok(()), "{route}");
    }
}

#[test]
fn wildcard_with_another_certificate_does_not_grant_its_order() {
    let world = swarm();
    let rights = shop(&[]);
    let spec = |route: &str| ServiceSpec { routes: vec![route.parse().unwrap()], ..member("shop", "web") };
    let may_order = |old| {
        Scope { state: &world.state, rights: &rights }
            .require_needs(&spec("*.a.example"), Some(&spec(old)), &[])
            .is_ok()
    };
    assert_eq!(["*.a.example", "*.a.example,tls=internal"].map(may_order), [true, false]);
}
