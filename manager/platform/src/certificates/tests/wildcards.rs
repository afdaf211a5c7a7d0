//! Tests of the rules for wildcards: which hosts share a certificate, and when an order may start.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{PublishMode, ServiceId, ServiceName, ServiceSpec};
use skep_proto::pb::{self, NameReach};

use super::orders::{DIRECTORY, choose};
use crate::certificates::attempts::{self, NameCheck};
use crate::certificates::error::OrderFailure;
use crate::certificates::records::RecordPlanner;
use crate::certificates::schedule::next_call;
use crate::certificates::settings::AcmeChoice;
use crate::fixture::{World, port, replicated};
use skep_manager_state::store::Change;

const WILDCARD: &str = "*.a.example";
const DAY: Duration = Duration::from_secs(24 * 3600);

fn swarm() -> World {
    let mut world = World::new(1);
    world.create_cluster(7);
    world.apply(vec![choose(&world.state, DIRECTORY)]);
    world.wait(DAY);
    world
}

fn deploy(world: &mut World, stack: &str, routes: &str) -> ServiceId {
    let routes = routes.split(' ').map(|text| text.parse().unwrap()).collect();
    let mut spec = ServiceSpec { name: ServiceName::new(format!("{stack}_web")).unwrap(), routes, ..replicated(0) };
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), stack.to_owned());
    world.create(spec)
}

/// Updates the records. Returns the hosts for which the leader would call the CA.
fn ordered(world: &mut World) -> String {
    for _ in 0..3 {
        let update = RecordPlanner::new(&world.state, world.now, rcgen::KeyPair::generate).plan(DIRECTORY).unwrap();
        world.apply(vec![Change::certificates(update)]);
    }
    let table = &world.state.certificates;
    let calls = table.hosts.values().filter(|it| next_call(table, &AcmeChoice::of(&table.issuers), it).is_some());
    Vec::from_iter(calls.map(|record| record.host.as_str())).join(" ")
}

/// Gives a host a certificate of 60 days, whose chain is the name of the host.
fn issue(world: &mut World, host: &str) {
    let pem = Some(pb::CertificateWithKey { chain: host.to_owned(), ..Default::default() });
    let (not_before, not_after) = (world.now.0, (world.now + DAY * 60).0);
    let acme = Some(pb::StoredCertificate { pem, not_before, not_after, ..Default::default() });
    let hosts = vec![pb::HostRecord { acme, ..Arc::unwrap_or_clone(world.state.certificates.hosts[host].clone()) }];
    world.apply(vec![Change::certificates(pb::CertificateUpdate { hosts, ..Default::default() })]);
}

fn served<'a>(world: &'a World, host: &str) -> &'a str {
    &world.state.served_certificates().find(|(name, _)| *name == host).unwrap().1.chain
}

#[test]
fn hosts_directly_below_a_wildcard_order_their_own_until_it_arrives() {
    for (own, other, before, after) in [
        ("*.a.example x.a.example", "b.example", "*.a.example b.example x.a.example", "*.a.example b.example"),
        ("*.a.example", "x.a.example", "*.a.example x.a.example", "*.a.example"),
        (
            "*.a.example a.example",
            "x.y.a.example",
            "*.a.example a.example x.y.a.example",
            "*.a.example a.example x.y.a.example",
        ),
        ("*.a.example,tls=internal x.a.example", "*.a.test", "x.a.example", "x.a.example"),
    ] {
        let mut world = swarm();
        deploy(&mut world, "own", own);
        deploy(&mut world, "other", other);
        assert_eq!(ordered(&mut world), before, "{own}");
        assert_eq!(world.state.challenge_zones().count(), before.matches('*').count(), "{own}");
        issue(&mut world, WILDCARD);
        assert_eq!(ordered(&mut world), after, "{own}");
    }
}

#[test]
fn host_keeps_a_good_certificate_while_its_wildcard_comes_and_goes() {
    let mut world = swarm();
    let own = deploy(&mut world, "own", "old.a.example");
    deploy(&mut world, "other", "new.a.example");
    ordered(&mut world);
    issue(&mut world, "old.a.example");
    world.update(own, |spec| spec.routes.push(WILDCARD.parse().unwrap()));
    assert_eq!(ordered(&mut world), "*.a.example new.a.example old.a.example");
    issue(&mut world, WILDCARD);
    assert_eq!(ordered(&mut world), WILDCARD);
    assert_eq!(["old.a.example", "new.a.example"].map(|host| served(&world, host)), [WILDCARD; 2]);
    let refusal = attempts::force(&world.state.certificates, "new.a.example", world.now).unwrap_err();
    assert!(refusal.to_string().contains("skep route retry '*.a.example'"), "{refusal}");
    // The renewal of the wildcard has failed for weeks.
    world.wait(DAY * 56);
    assert_eq!(ordered(&mut world), "*.a.example new.a.example old.a.example");
    world.update(own, |spec| drop(spec.routes.pop()));
    world.complete_update(own);
    assert_eq!(ordered(&mut world), "new.a.example old.a.example");
    assert_eq!((served(&world, "new.a.example"), world.state.challenge_zones().count()), (WILDCARD, 0));
}

#[test]
fn previews_share_the_wildcard_of_their_follower_outside_of_their_budget() {
    let mut world = swarm();
    let entry = pb::FollowedStack { stack: "p-x".into(), preview_id: "id".into(), ..Default::default() };
    let spec = Some(pb::FollowSpec { wildcard: Some(WILDCARD.into()), ..Default::default() });
    let follower = pb::Follower { name: "p-*".into(), spec, stacks: vec![entry], ..Default::default() };
    world.apply(vec![Change::SetFollower(Box::new(follower))]);
    let hosts = Vec::from_iter((0..21).map(|number| format!("x{number}.a.example")));
    deploy(&mut world, "p-x", &format!("{} z.b.example {WILDCARD},tls=internal", hosts.join(" ")));
    assert_eq!(ordered(&mut world), "*.a.example z.b.example");
    assert_eq!(world.state.certificate_status(&hosts[0], world.now).host, WILDCARD);
    issue(&mut world, WILDCARD);
    assert!(hosts.iter().all(|host| served(&world, host) == WILDCARD));
    world.apply(vec![choose(&world.state, "off")]);
    ordered(&mut world);
    assert_eq!((served(&world, &hosts[0]), world.state.challenge_zones().count()), (WILDCARD, 0));
}

#[test]
fn nodes_leave_port_53_to_a_service() {
    let mut world = swarm();
    deploy(&mut world, "own", WILDCARD);
    ordered(&mut world);
    world.create(ServiceSpec { ports: vec![port(53, 53, PublishMode::Host)], ..replicated(0) });
    assert_eq!(world.state.challenge_zones().count(), 0);
}

#[test]
fn first_order_waits_for_its_check_unless_a_user_asks_or_the_zone_stays_silent() {
    let world = swarm();
    let table = &world.state.certificates;
    for (reach, minutes, is_forced, expected) in [
        (NameReach::NoAddress, 600, false, false),
        (NameReach::NoAddress, 0, true, true),
        (NameReach::Elsewhere, 29, false, false),
        (NameReach::Elsewhere, 30, false, true),
    ] {
        let mut record = pb::HostRecord { host: WILDCARD.to_owned(), ..Default::default() };
        assert!(!attempts::may_order_unchecked(table, &record, world.now));
        let check = NameCheck { reach, error: "why".to_owned() };
        attempts::after_failure(&mut record, &AcmeChoice::default(), &check, &OrderFailure::Held, world.now);
        record.attempts.as_mut().unwrap().is_forced = is_forced;
        let later = world.now + Duration::from_secs(60 * minutes);
        assert_eq!(attempts::may_order_unchecked(table, &record, later), expected, "{reach:?} {minutes}");
    }
}
