//! Runs the leader's loop against a fake CA, in simulated time. No node confirms a challenge here, so
//! each order also waits for the edges as long as it may.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{Moment, ServiceName, ServiceSpec};
use skep_proto::pb::{self, CertificateState};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::fake_ca::{FakeCa, FakeCaState, Pointing};
use crate::certificates::records::RecordPlanner;
use crate::certificates::run::run_with;
use crate::certificates::{attempts, settings};
use crate::client::WebAccess;
use crate::fixture::run::trial::Trial;
use crate::fixture::{World, replicated};
use skep_manager_state::store::{Change, State, Store, Transaction, testing};
use skep_manager_state::sys::PlanningClock;

const SHOP: &str = "shop.example.com";
pub(super) const DIRECTORY: &str = "https://ca.test/directory";
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

fn routed(hosts: &[&str]) -> ServiceSpec {
    let route = |host: &&str| pb::HttpRoute { host: (*host).to_owned(), port: 80, ..Default::default() };
    ServiceSpec { routes: hosts.iter().map(route).collect(), ..replicated(0) }
}

pub(super) fn choose(state: &State, directory: &str) -> Change {
    let mut issuers = state.certificates.issuers.clone();
    let directory = Some(directory.to_owned());
    let request = pb::UpdateAcmeRequest { directory, profile: Some("short".to_owned()), ..Default::default() };
    settings::update(&mut issuers, &request).unwrap();
    Change::certificates(pb::CertificateUpdate { issuers: Some(issuers), ..Default::default() })
}

fn prepare(world: &mut World) {
    world.create_cluster(5);
    world.apply(vec![choose(&world.state, DIRECTORY)]);
    world.create(routed(&[SHOP]));
}

struct Shop {
    store: Store,
    clock: Arc<Mutex<PlanningClock>>,
    ca: Arc<Mutex<FakeCaState>>,
    leader: JoinSet<()>,
}

impl Shop {
    fn start(ca: FakeCaState) -> Self {
        let mut world = World::new(1);
        prepare(&mut world);
        let store = testing::start();
        store.install(world.state);
        let clock = Arc::new(Mutex::new(PlanningClock::start()));
        let ca = Arc::new(Mutex::new(ca));
        store.set_web(Arc::new(FakeCa { store: store.clone(), clock: Arc::clone(&clock), state: Arc::clone(&ca) }));
        let mut shop = Self { store, clock, ca, leader: JoinSet::new() };
        shop.replace_leader();
        shop
    }

    async fn certified(ca: FakeCaState) -> Self {
        let shop = Self::start(ca);
        shop.expect(CertificateState::Valid, MINUTE * 2).await;
        shop
    }

    fn replace_leader(&mut self) {
        self.leader.abort_all();
        self.leader.spawn(run_with(self.store.clone(), Arc::clone(&self.clock), CancellationToken::new()));
    }

    fn now(&self) -> Moment {
        self.clock.lock().now()
    }

    fn write(&self, change: impl FnOnce(&State) -> Change) {
        let changes = vec![change(&self.store.read())];
        let index = self.store.read().index() + 1;
        self.store.apply(index, vec![Transaction { changes, at: self.now() }]).remove(0).unwrap();
    }

    fn route(&self, hosts: &[&str]) {
        self.write(|state| {
            let service = state.services().next().unwrap();
            Change::UpdateService { service: service.id, if_version: service.meta.version, spec: routed(hosts).into() }
        });
    }

    fn retry(&self) -> Result<(), String> {
        let record = attempts::force(&self.store.read().certificates, SHOP, self.now()).map_err(|it| it.to_string())?;
        self.write(|_| Change::certificates(pb::CertificateUpdate { hosts: vec![record], ..Default::default() }));
        Ok(())
    }

    fn status(&self) -> pb::CertificateStatus {
        self.store.read().certificate_status(SHOP, self.now())
    }

    async fn expect(&self, state: CertificateState, within: Duration) {
        let end = self.now() + within;
        while self.status().state() != state {
            assert!(self.now() < end, "{:?}", self.status());
            sleep(SECOND).await;
        }
    }

    async fn stays_valid(&self, time: Duration) {
        for _ in 0..time.as_secs() {
            assert_eq!(self.status().state(), CertificateState::Valid, "{:?}", self.status());
            sleep(SECOND).await;
        }
    }
}

fn pointing(pointing: Pointing) -> FakeCaState {
    FakeCaState { pointing, ..Default::default() }
}

fn living(life: Duration) -> FakeCaState {
    FakeCaState { life: Some(life), ..Default::default() }
}

#[test]
fn order_gives_one_certificate_despite_any_interruption() {
    let ca = Arc::new(Mutex::new(FakeCaState::default()));
    let [for_loop, for_reset] = [&ca, &ca].map(Arc::clone);
    Trial::new("certificates", move |bed| {
        let clock = Arc::new(Mutex::new(PlanningClock::start()));
        let web = FakeCa { store: bed.store.clone(), clock: Arc::clone(&clock), state: Arc::clone(&for_loop) };
        bed.store.set_web(Arc::new(web));
        run_with(bed.store(), clock, bed.stop())
    })
    .given(move |world| {
        *for_reset.lock() = FakeCaState::default();
        prepare(world);
    })
    .within(MINUTE)
    .run(move |bed| {
        assert!(ca.lock().signed <= 1);
        bed.store.read().certificates.hosts.values().any(|record| record.acme.is_some())
    });
}

#[tokio::test(start_paused = true)]
async fn corrected_name_gets_its_certificate_within_a_minute() {
    let mut shop = Shop::start(pointing(Pointing::Elsewhere));
    sleep(MINUTE * 55).await;
    assert!(shop.status().error.starts_with("the name points to 203.0.113.7, "), "{:?}", shop.status());
    shop.replace_leader();
    sleep(MINUTE).await;
    shop.ca.lock().pointing = Pointing::Here;
    shop.expect(CertificateState::Valid, MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn ca_that_sees_a_correction_late_is_asked_again_within_minutes() {
    let shop = Shop::start(pointing(Pointing::Elsewhere));
    sleep(HOUR * 6).await;
    shop.ca.lock().pointing = Pointing::OnlyForLeader;
    sleep(MINUTE * 2).await;
    shop.ca.lock().pointing = Pointing::Here;
    shop.expect(CertificateState::Valid, MINUTE * 6).await;
}

#[tokio::test(start_paused = true)]
async fn move_to_an_address_behind_nat_is_noticed() {
    let shop = Shop::start(pointing(Pointing::Elsewhere));
    sleep(HOUR * 6).await;
    shop.ca.lock().pointing = Pointing::BehindOtherNat;
    shop.expect(CertificateState::Valid, MINUTE * 2).await;
}

#[tokio::test(start_paused = true)]
async fn name_that_only_the_ca_reaches_is_tried_at_growing_intervals() {
    let shop = Shop::start(pointing(Pointing::Elsewhere));
    sleep(HOUR * 40).await;
    shop.ca.lock().pointing = Pointing::BehindNat;
    shop.expect(CertificateState::Valid, HOUR * 24).await;
    let tries: Vec<Moment> = shop.ca.lock().orders.iter().step_by(2).map(|order| order.at).collect();
    let hours: Vec<u64> = tries.windows(2).map(|pair| pair[1].since(pair[0]).as_secs() / 3600).collect();
    assert_eq!(hours, [0, 1, 3, 9, 24, 24]);
}

#[tokio::test(start_paused = true)]
async fn pause_of_the_ca_outlives_the_leader_and_the_route() {
    for status in [429, 503] {
        let mut shop = Shop::start(FakeCaState { refusal: Some((status, "rateLimited")), ..Default::default() });
        shop.expect(CertificateState::Missing, MINUTE).await;
        shop.route(&[]);
        sleep(MINUTE).await;
        shop.replace_leader();
        shop.route(&[SHOP, "other.example.com"]);
        sleep(MINUTE * 118).await;
        assert!(shop.retry().unwrap_err().contains("limits of the CA"));
        assert_eq!(shop.ca.lock().orders.len(), usize::from(status == 429), "only a 503 concerns the other name");
        shop.expect(CertificateState::Valid, MINUTE * 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn impatient_user_causes_only_five_failed_validations() {
    let shop = Shop::start(pointing(Pointing::Elsewhere));
    for _ in 0..12 {
        sleep(MINUTE).await;
        drop(shop.retry());
    }
    assert_eq!(shop.ca.lock().orders.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn twenty_removals_and_deploys_order_once() {
    let shop = Shop::start(FakeCaState::default());
    for _ in 0..20 {
        sleep(SECOND * 3).await;
        shop.route(&[]);
        sleep(SECOND * 3).await;
        shop.route(&[SHOP]);
    }
    shop.expect(CertificateState::Valid, SECOND).await;
    assert_eq!(shop.ca.lock().orders.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn unused_certificate_is_neither_served_nor_renewed() {
    let shop = Shop::certified(living(HOUR)).await;
    shop.route(&[]);
    sleep(SECOND).await;
    assert_eq!(shop.store.read().served_certificates().count(), 0);
    sleep(HOUR * 24 * 8).await;
    assert_eq!(shop.ca.lock().orders.len(), 1);
    assert!(shop.store.read().certificates.hosts.is_empty());
}

#[tokio::test(start_paused = true)]
async fn dead_names_delay_no_renewal_and_leave_orders_for_others() {
    let shop = Shop::certified(living(MINUTE * 2)).await;
    let dead: Vec<String> = (0..300).map(|number| format!("dead{number}.example.com")).collect();
    shop.route(&dead.iter().map(String::as_str).chain([SHOP]).collect::<Vec<_>>());
    shop.stays_valid(MINUTE * 10).await;
    assert!((30..50).contains(&shop.ca.lock().orders.len()));
}

#[tokio::test(start_paused = true)]
async fn advice_in_the_past_renews_at_once_even_if_the_ca_refuses_a_replacement() {
    for refusal in [None, Some((409, "alreadyReplaced"))] {
        let shop = Shop::certified(FakeCaState { advises_renewal: true, ..Default::default() }).await;
        shop.ca.lock().refusal = refusal;
        sleep(HOUR * 6 + MINUTE).await;
        let ca = shop.ca.lock();
        assert_eq!((ca.signed, ca.orders[1].request["replaces"].is_string()), (2, refusal.is_none()));
    }
}

#[tokio::test(start_paused = true)]
async fn certificate_without_advice_renews_after_two_thirds_with_its_profile() {
    let shop = Shop::certified(living(HOUR)).await;
    shop.stays_valid(HOUR).await;
    let ca = shop.ca.lock();
    assert_eq!(ca.orders[1].at.since(ca.orders[0].at).as_secs() / 60, 40);
    assert_eq!(ca.orders[1].request["profile"], "short");
}

#[tokio::test(start_paused = true)]
async fn closed_http_port_leads_to_the_tls_challenge() {
    let shop = Shop::certified(pointing(Pointing::OnlyTls)).await;
    assert_eq!(shop.ca.lock().orders.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn failed_challenge_of_a_pending_order_leads_to_the_tls_challenge() {
    for status in ["pending", "invalid"] {
        let shop = Shop::certified(FakeCaState { failed_challenge: Some(status), ..pointing(Pointing::OnlyTls) }).await;
        assert_eq!(shop.ca.lock().orders.len(), 2, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn corrected_name_does_not_wait_for_a_pending_order_whose_challenge_has_failed() {
    let shop = Shop::start(FakeCaState { failed_challenge: Some("invalid"), ..pointing(Pointing::Elsewhere) });
    sleep(MINUTE * 10).await;
    assert!(shop.status().error.contains("the CA says: connection"), "{:?}", shop.status());
    shop.ca.lock().pointing = Pointing::Here;
    shop.expect(CertificateState::Valid, MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn failing_renewal_is_late_before_it_is_expired() {
    let shop = Shop::certified(living(HOUR)).await;
    shop.ca.lock().pointing = Pointing::Elsewhere;
    shop.expect(CertificateState::Late, MINUTE * 42).await;
    shop.expect(CertificateState::Expired, MINUTE * 20).await;
}

#[tokio::test(start_paused = true)]
async fn other_directory_replaces_the_certificate_without_a_gap() {
    let shop = Shop::certified(FakeCaState::default()).await;
    let old = shop.status().serial;
    shop.write(|state| choose(state, "https://other.test/directory"));
    sleep(SECOND).await;
    assert_eq!((shop.status().state(), &shop.status().serial), (CertificateState::Pending, &old));
    shop.expect(CertificateState::Valid, MINUTE).await;
    assert_ne!(shop.status().serial, old);
}

#[tokio::test(start_paused = true)]
async fn snapshot_has_the_account_and_the_certificates() {
    let shop = Shop::certified(FakeCaState::default()).await;
    let mut builder = skep_manager_state::store::StateBuilder::default();
    for chunk in shop.store.snapshot() {
        // The service of the fixture has no image, so it cannot be read back.
        builder.add(pb::SnapshotChunk { services: Vec::new(), ..chunk.unwrap() }).unwrap();
    }
    let restored = builder.finish(1).certificates;
    let live = Arc::clone(&shop.store.read().certificates);
    assert_eq!((&restored.issuers, &restored.hosts), (&live.issuers, &live.hosts));
}

#[tokio::test(start_paused = true)]
async fn forgotten_account_is_replaced() {
    let shop = Shop::certified(FakeCaState { refusal: Some((400, "accountDoesNotExist")), ..Default::default() }).await;
    assert_eq!(shop.ca.lock().accounts, 2);
}

#[tokio::test(start_paused = true)]
async fn swarm_without_acme_sends_nothing_and_renews_with_the_internal_ca() {
    let shop = Shop::certified(living(HOUR)).await;
    shop.write(|state| choose(state, "off"));
    shop.ca.lock().requests = 0;
    sleep(HOUR * 2).await;
    let first = shop.status();
    sleep(HOUR * 24 * 61).await;
    assert_eq!((first.source(), shop.ca.lock().requests), (pb::CertificateSource::Internal, 0));
    assert!(shop.status().not_after > first.not_after);
}

#[test]
fn previews_get_twenty_certificates_a_week() {
    let mut world = World::new(1);
    prepare(&mut world);
    world.wait(HOUR);
    let entry = pb::FollowedStack { stack: "p-x".into(), preview_id: "id".into(), ..Default::default() };
    let follower = pb::Follower { name: "p-*".into(), stacks: vec![entry], ..Default::default() };
    world.apply(vec![Change::SetFollower(Box::new(follower))]);
    let mut spec = ServiceSpec { name: ServiceName::new("p-x_web").unwrap(), ..replicated(0) };
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), "p-x".to_owned());
    let preview = world.create(spec);
    // Each commit names fifteen new hosts. The hosts of the CA include that of the shop.
    for (commit, days, expected) in [("a", 0, 16), ("b", 1, 6), ("c", 1, 1), ("c", 5, 16)] {
        world.wait(HOUR * 24 * days);
        let hosts = Vec::from_iter((0..15).map(|number| format!("{commit}{number}.example.com")));
        world.update(preview, |spec| spec.routes = routed(&Vec::from_iter(hosts.iter().map(String::as_str))).routes);
        world.complete_update(preview);
        for _ in 0..4 {
            let update = RecordPlanner::new(&world.state, world.now, rcgen::KeyPair::generate).plan(DIRECTORY).unwrap();
            world.apply(vec![Change::certificates(update)]);
        }
        let ordered = world.state.certificates.hosts.values().filter(|it| it.source() == pb::CertificateSource::Acme);
        assert_eq!(ordered.count(), expected, "{commit} {days}");
    }
}
