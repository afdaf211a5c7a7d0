//! Tests of the owners of hosts, and of routes that move between services.

use skep_proto::pb::edge_item::Item;

use super::*;
use crate::routes::table::{chosen_routes, items};

fn routed(name: &str, image: &str, routes: &str) -> pb::StackService {
    edited(service(name, image), |spec| spec.routes = routes.split(' ').map(|text| text.parse().unwrap()).collect())
}

fn after(mut service: pb::StackService, other: &str) -> pb::StackService {
    let condition = pb::DependencyCondition::Healthy.into();
    service.dependencies.push(pb::Dependency { service: other.into(), condition, optional: false });
    service
}

fn bank(routes: &str) -> pb::DeployStackRequest {
    let mut request = request(vec![routed("bank_web", "1", routes)]);
    request.spec.as_mut().unwrap().name = "bank".to_owned();
    request
}

fn shop() -> World {
    let mut world = world();
    world.deploy(&request(vec![service("db", "1"), routed("web", "1", "a.test:80,redirect-from=www.a.test")]));
    world
}

fn problems(world: &mut World, request: &pb::DeployStackRequest) -> String {
    world.stack_plan(request).plan.problems.into_iter().map(|problem| problem.message).collect()
}

fn server(world: &World) -> String {
    chosen_routes(&world.state)["a.test"].service.spec.name.to_string()
}

#[test]
fn host_belongs_to_one_stack() {
    for route in ["A.test.", "a.test/api", "www.a.test", "b.test,redirect-from=a.test"] {
        assert!(problems(&mut shop(), &bank(route)).contains("belongs to another stack"), "{route}");
    }
    assert_eq!(problems(&mut shop(), &bank("b.a.test *.a.test")), "");
}

#[test]
fn second_of_two_simultaneous_deploys_of_a_host_is_refused() {
    let mut world = shop();
    let waiting = request(vec![service("db", "slow"), after(routed("web", "2", "b.test"), "db")]);
    let late = Transaction { changes: world.stack_plan(&waiting).changes, at: world.now };
    world.begin_deploy(&bank("b.test"));
    let results = world.state.apply(world.state.index() + 1, vec![late], &mut world.changed);
    assert!(matches!(results[..], [Err(Refusal::Route(_))]), "{results:?}");
}

#[test]
fn unfinished_deploy_reserves_the_hosts_of_its_end_and_of_its_rollback() {
    let mut world = shop();
    world.begin_deploy(&request(vec![after(routed("db", "2", "b.test"), "web"), service("web", "2")]));
    for host in ["a.test", "b.test"] {
        assert!(problems(&mut world, &bank(host)).contains("unfinished deploy"), "{host}");
    }
    world.run_stack(60);
    assert_eq!(problems(&mut world, &bank("a.test")), "");
}

#[test]
fn two_services_of_a_file_share_a_host_but_no_route() {
    let both = |route| request(vec![routed("web", "1", "a.test"), routed("api", "1", route)]);
    assert_eq!(problems(&mut shop(), &both("a.test/api")), "");
    assert!(problems(&mut shop(), &both("a.test")).contains("already has this route"));
    let renamed = pb::DeployStackRequest { prune: false, ..request(vec![routed("front", "1", "a.test")]) };
    assert!(problems(&mut shop(), &renamed).contains("--prune"));
}

#[test]
fn route_stays_with_its_old_service_until_the_new_one_runs() {
    for old in [None, Some(service("web", "1"))] {
        let moved = |image| request(old.clone().into_iter().chain([routed("front", image, "a.test")]).collect());
        let mut world = shop();
        world.deploy(&moved("slow"));
        assert_eq!(server(&world), "web");
        let mut world = shop();
        world.deploy(&moved("1"));
        assert_eq!((server(&world).as_str(), world.state.routes().count()), ("front", 1));
    }
}

#[test]
fn route_that_moves_to_a_waiting_service_is_served_at_all_times() {
    let mut world = shop();
    world.begin_deploy(&request(vec![service("web", "1"), after(routed("db", "2", "a.test"), "web")]));
    assert_eq!((server(&world).as_str(), world.state.networks().has_ingress()), ("web", true));
    world.run_stack(60);
    assert_eq!(server(&world), "db");
}

#[test]
fn renamed_service_for_forward_auth_stays_while_the_old_route_asks_it() {
    let mut world = world();
    world.deploy(&request(vec![service("auth", "1"), routed("web", "1", "a.test,forward-auth=auth:80")]));
    world.deploy(&request(vec![service("login", "1"), routed("front", "slow", "a.test,forward-auth=login:80")]));
    assert_eq!(world.running_images(), ["auth=1", "login=1", "web=1"]);
}

#[test]
fn dropped_rule_for_access_stays_until_the_old_program_has_stopped() {
    for routes in ["a.test", "a.test a.test/admin"] {
        let is_guarded = |world: &World| {
            let table = items(&world.state, pb::EdgeIdentity::default);
            matches!(table.get("route a.test/admin"), Some(Item::Route(it)) if it.route.iter().all(|it| !it.allow.is_empty()))
        };
        let mut world = world();
        world.deploy(&request(vec![routed("web", "1", "a.test a.test/admin,allow=::1")]));
        world.begin_deploy(&request(vec![routed("web", "2", routes)]));
        assert!(is_guarded(&world), "{routes}");
        world.run_stack(40);
        assert!(!is_guarded(&world), "{routes}");
    }
}

#[test]
fn labels_for_a_missing_traefik_get_the_line_of_their_route() {
    let labels = [
        ("traefik.http.routers.a.rule", "Host(`a.test`) && Path(`/`)"),
        ("traefik.http.services.a.loadbalancer.server.port", "81"),
    ];
    let web =
        edited(service("web", "v1"), |spec| spec.labels.extend(labels.map(|(key, value)| (key.into(), value.into()))));
    for (other, is_told) in [("redis", true), ("traefik:3", false)] {
        let plan = world().stack_plan(&request(vec![web.clone(), service("other", other)])).plan;
        assert_eq!(plan.steps.iter().any(|step| step.notice.contains(r#"`x-skep: {http: "a.test:81"}`"#)), is_told);
    }
}
