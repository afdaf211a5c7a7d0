use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const NOW: Moment = Moment(10_000);

fn session(managers: &[&str]) -> ManagerSession {
    ManagerSession::new(managers.iter().map(ToString::to_string).collect(), Seed::new(7), NOW)
}

fn welcome(managers: &[&str]) -> AgentSessionInput {
    let managers = managers.iter().map(ToString::to_string).collect();
    AgentSessionInput::Welcome { heartbeat: Duration::from_secs(1), managers }
}

fn farewell(leader: &str) -> AgentSessionInput {
    AgentSessionInput::EndSession { removed: false, leader: leader.to_owned() }
}

fn connect(address: &str) -> AgentSessionEffect {
    AgentSessionEffect::Connect(address.to_owned())
}

fn open(managers: &[&str]) -> ManagerSession {
    let mut session = session(managers);
    session.step(NOW, AgentSessionInput::Tick);
    session.step(NOW, welcome(managers));
    assert!(session.is_open());
    session
}

#[test]
fn agent_connects_to_the_first_known_manager_without_delay() {
    assert_eq!(session(&["a:1", "b:1"]).step(NOW, AgentSessionInput::Tick), [connect("a:1")]);
}

#[test]
fn reconnect_delay_doubles_up_to_a_limit() {
    let mut session = session(&["a:1"]);
    let (mut now, mut delays) = (NOW, Vec::new());
    for _ in 0..10 {
        assert_eq!(session.step(now, AgentSessionInput::Tick), [connect("a:1")]);
        assert_eq!(session.step(now, AgentSessionInput::Lost), [AgentSessionEffect::Disconnect]);
        let at = session.wake_at().unwrap();
        delays.push(at.since(now));
        now = at;
    }
    for (n, delay) in delays.iter().enumerate() {
        let ceiling = BACKOFF_MIN.saturating_mul(1 << n).min(BACKOFF_MAX);
        assert!((ceiling / 2..=ceiling).contains(delay), "{n}: {delay:?}");
    }
    session.step(now, AgentSessionInput::Tick);
    session.step(now, welcome(&["a:1"]));
    session.step(now, AgentSessionInput::Lost);
    assert!(session.wake_at().unwrap().since(now) <= BACKOFF_MIN);
}

/// Waits until the next connection attempt. Returns the manager that is tried, and the time waited.
fn next(session: &mut ManagerSession, now: &mut Moment) -> (String, Duration) {
    let at = session.wake_at().unwrap();
    let delay = at.since(*now);
    *now = at;
    let effects = session.step(at, AgentSessionInput::Tick);
    let [AgentSessionEffect::Connect(address)] = effects.as_slice() else { panic!("{effects:?}") };
    (address.clone(), delay)
}

#[test]
fn agent_tries_each_manager_once_per_round() {
    for seed in 0..50 {
        let managers: Vec<String> = ["a:1", "b:1", "c:1", "d:1", "e:1"].map(str::to_owned).to_vec();
        let mut session = ManagerSession::new(managers.clone(), Seed::new(seed), NOW);
        let mut now = NOW;
        session.step(now, AgentSessionInput::Tick);
        session.step(now, AgentSessionInput::Welcome { heartbeat: Duration::from_secs(1), managers: managers.clone() });
        session.step(now, AgentSessionInput::Lost);
        let mut tried = BTreeSet::new();
        for _ in 1..5 {
            let (address, delay) = next(&mut session, &mut now);
            assert!(delay <= NEXT_DELAY_MAX && address != "a:1" && tried.insert(address), "{tried:?}");
            session.step(now, AgentSessionInput::Lost);
        }
        let (_, delay) = next(&mut session, &mut now);
        assert!((BACKOFF_MIN / 2..=BACKOFF_MIN).contains(&delay), "{delay:?}");
    }
}

#[test]
fn agent_falls_back_to_the_configured_manager_address() {
    let mut session = session(&["given:1"]);
    let mut now = NOW;
    session.step(now, AgentSessionInput::Tick);
    session.step(now, welcome(&["a:1", "b:1"]));
    session.step(now, AgentSessionInput::EndSession { removed: false, leader: "b:1".to_owned() });
    assert_eq!(next(&mut session, &mut now).0, "b:1");
    session.step(now, welcome(&["a:1", "b:1"]));
    assert_eq!(session.managers(), ["b:1", "a:1"]);
    session.step(now, AgentSessionInput::Lost);
    let mut tried = Vec::new();
    for _ in 0..4 {
        tried.push(next(&mut session, &mut now).0);
        session.step(now, AgentSessionInput::Lost);
    }
    assert_eq!(tried[0], "a:1");
    assert!(tried.contains(&"given:1".to_owned()), "{tried:?}");
}

#[test]
fn retry_delay_stays_short_while_managers_have_no_leader() {
    let mut session = open(&["a:1", "b:1", "c:1"]);
    let mut now = NOW;
    session.step(now, AgentSessionInput::Lost);
    for _ in 0..30 {
        let (_, delay) = next(&mut session, &mut now);
        assert!(delay <= BACKOFF_MIN, "{delay:?}");
        session.step(now, farewell(""));
    }
}

#[test]
fn new_manager_addresses_are_stored_during_a_session() {
    let mut session = open(&["a:1", "b:1"]);
    let managers = |all: &[&str]| AgentSessionInput::Managers(all.iter().map(ToString::to_string).collect());
    let list = ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec();
    assert_eq!(session.step(NOW, managers(&["c:1", "b:1", "a:1"])), [AgentSessionEffect::StoreManagers(list)]);
    assert_eq!(session.step(NOW, managers(&["a:1", "b:1", "c:1"])), []);
    session.step(NOW, managers(&["a:1", "d:1"]));
    assert_eq!(session.managers(), ["a:1", "d:1"]);
    session.step(NOW, AgentSessionInput::Lost);
    assert_eq!(session.step(NOW, managers(&["e:1"])), [], "the session is closed");
}

#[test]
fn connection_times_out_without_a_welcome_message() {
    let mut session = session(&["a:1"]);
    session.step(NOW, AgentSessionInput::Tick);
    assert_eq!(session.step(NOW, AgentSessionInput::Tick), []);
    assert_eq!(session.step(NOW + WELCOME_TIMEOUT, AgentSessionInput::Tick), [AgentSessionEffect::Disconnect]);
}

#[test]
fn number_of_redirects_to_the_leader_is_limited() {
    let mut session = session(&["a:1", "b:1", "c:1"]);
    let mut now = NOW;
    session.step(now, AgentSessionInput::Tick);
    for _ in 0..REDIRECTS_MAX {
        assert_eq!(session.step(now, farewell("z:1")), [AgentSessionEffect::Disconnect]);
        let (address, delay) = next(&mut session, &mut now);
        assert!(address == "z:1" && delay <= NEXT_DELAY_MAX, "{address} {delay:?}");
    }
    assert_eq!(session.step(now, farewell("z:1")), [AgentSessionEffect::Disconnect]);
    assert_ne!(next(&mut session, &mut now).0, "z:1", "two managers name each other as the leader");
}

#[test]
fn agent_connects_to_the_new_leader_after_a_redirect() {
    let mut session = open(&["a:1", "b:1"]);
    let mut now = NOW;
    assert_eq!(session.step(now, farewell("b:1")), [AgentSessionEffect::Disconnect]);
    let (address, delay) = next(&mut session, &mut now);
    assert!(address == "b:1" && delay <= NEXT_DELAY_MAX);
}

#[test]
fn removed_node_does_not_reconnect() {
    let mut session = open(&["a:1"]);
    let removed = AgentSessionInput::EndSession { removed: true, leader: String::new() };
    assert_eq!(session.step(NOW, removed), [AgentSessionEffect::Disconnect, AgentSessionEffect::Removed]);
    assert_eq!(session.step(NOW + BACKOFF_MAX, AgentSessionInput::Tick), []);
    assert_eq!(session.wake_at(), None);
}

#[test]
fn agent_puts_the_connected_manager_first_in_its_list() {
    let mut session = session(&["b:1"]);
    session.step(NOW, AgentSessionInput::Tick);
    let effects = session.step(NOW, welcome(&["c:1", "a:1", "b:1"]));
    let list = ["b:1", "a:1", "c:1"].map(str::to_owned).to_vec();
    assert_eq!(effects, [AgentSessionEffect::Opened, AgentSessionEffect::StoreManagers(list)]);
    assert_eq!(session.managers(), ["b:1", "a:1", "c:1"]);
}

#[test]
fn unchanged_manager_list_is_not_stored_again() {
    let mut session = session(&["a:1", "b:1"]);
    session.step(NOW, AgentSessionInput::Tick);
    assert_eq!(session.step(NOW, welcome(&["b:1", "a:1"])), [AgentSessionEffect::Opened]);
}

#[test]
fn agent_without_a_manager_address_does_not_connect() {
    let mut session = session(&[]);
    assert_eq!(session.step(NOW, AgentSessionInput::Tick), []);
    assert_eq!(session.wake_at(), Some(NOW + BACKOFF_MAX));
}

#[test]
fn agent_of_a_large_swarm_waits_longer_for_a_new_leader() {
    for (period_s, max_period_s, wait_s) in [(1, None, 7), (5, None, 15), (5, Some(1), 7)] {
        let mut session = open(&["a:1", "b:1"]);
        session.step(NOW, AgentSessionInput::Heartbeat(Duration::from_secs(period_s)));
        session.set_max_period(NOW, max_period_s.map(Duration::from_secs));
        session.step(NOW, farewell("b:1"));
        let began = NOW + NEXT_DELAY_MAX;
        session.step(began, AgentSessionInput::Tick);
        assert_eq!(session.wake_at(), Some(began + Duration::from_secs(wait_s)));
    }
}

#[test]
fn session_applies_a_new_heartbeat_interval() {
    let mut session = open(&["a:1"]);
    session.step(NOW, AgentSessionInput::Heartbeat(Duration::from_secs(20)));
    let wait = session.wake_at().unwrap().since(NOW);
    assert!((Duration::from_secs(16)..=Duration::from_secs(19)).contains(&wait), "{wait:?}");
}

proptest! {
    #[test]
    fn heartbeat_is_sent_within_its_interval(seed: u128, period_ms in 50u64..60_000) {
        let period = Duration::from_millis(period_ms);
        let mut session = ManagerSession::new(vec!["a:1".into()], Seed::new(seed), NOW);
        session.step(NOW, AgentSessionInput::Tick);
        session.step(NOW, AgentSessionInput::Welcome { heartbeat: period, managers: Vec::new() });
        let mut now = NOW;
        for _ in 0..20 {
            let at = session.wake_at().unwrap();
            prop_assert!(at.since(now) < period && at.since(now) >= period / 2);
            now = at;
            prop_assert_eq!(session.step(now, AgentSessionInput::Tick), vec![AgentSessionEffect::Heartbeat]);
            session.message_received(now);
        }
    }

    #[test]
    fn session_ends_after_several_unanswered_heartbeats(
        seed: u128,
        period_ms in 50u64..60_000,
        asleep_ms in 0u64..600_000,
    ) {
        let period = Duration::from_millis(period_ms);
        let mut session = ManagerSession::new(vec!["a:1".into(), "b:1".into()], Seed::new(seed), NOW);
        session.step(NOW, AgentSessionInput::Tick);
        session.step(NOW, AgentSessionInput::Welcome { heartbeat: period, managers: Vec::new() });
        // Simulate an agent that is suspended for `asleep_ms` before its first heartbeat.
        let first = session.wake_at().unwrap() + Duration::from_millis(asleep_ms);
        let (mut now, mut beats) = (first, 0);
        while session.step(now, AgentSessionInput::Tick) == [AgentSessionEffect::Heartbeat] {
            beats += 1;
            now = session.wake_at().unwrap();
        }
        prop_assert!(!session.is_open() && beats >= UNANSWERED_MAX);
        prop_assert!(now.since(first) <= (period * 2).max(SILENCE_MIN + period), "{:?}", now.since(first));
    }
}

#[test]
fn disconnected_agent_tries_a_newly_added_manager_immediately() {
    let mut lost = session(&["a:1"]);
    lost.step(NOW, AgentSessionInput::Tick);
    lost.step(NOW, AgentSessionInput::Lost);
    assert_eq!(lost.step(NOW, AgentSessionInput::AddManager("n:1".to_owned())), [AgentSessionEffect::Disconnect]);
    assert_eq!(lost.step(NOW, AgentSessionInput::Tick), [connect("n:1")]);
    lost.step(NOW, AgentSessionInput::Lost);
    let mut now = NOW;
    let mut tried = BTreeSet::new();
    for _ in 0..8 {
        tried.insert(next(&mut lost, &mut now).0);
        lost.step(now, AgentSessionInput::Lost);
    }
    assert!(tried.contains("a:1") && tried.contains("n:1"), "{tried:?}");
    assert!(
        open(&["a:1"]).step(NOW, AgentSessionInput::AddManager("n:1".to_owned())).is_empty(),
        "an open session is kept"
    );
}

#[test]
fn manager_with_a_stale_epoch_is_rejected() {
    let mut session = session(&["a:1"]);
    assert!(
        session.observe_epoch(ClusterEpoch(5))
            && session.observe_epoch(ClusterEpoch(7))
            && session.observe_epoch(ClusterEpoch(7))
    );
    assert!(!session.observe_epoch(ClusterEpoch(5)) && !session.observe_epoch(ClusterEpoch(0)));
    assert_eq!(session.epoch(), ClusterEpoch(7));
}
