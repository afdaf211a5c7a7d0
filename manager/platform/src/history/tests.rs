//! Tests the facts of a diary, the timeline that is read from them, and the plans of queries.

use std::time::Duration;

use skep_proto::model::history::MINUTE_MS;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{Mode, ServiceName, Slot, TaskState};
use skep_proto::pb::{self, DiaryEntry, DiaryKind, HistoryTopic, TimelineKind};

use super::selection::HistoryPlan;
use super::timeline::MergedDiary;
use super::{DiaryKeeper, HistoryError, problem_entry};
use crate::fixture::{World, replicated};
use skep_manager_state::store::{Change, ChangedObjects};

fn entry(kind: DiaryKind, subject: &str, minute: u64) -> DiaryEntry {
    let (subject, text) = (subject.to_owned(), subject.to_owned());
    DiaryEntry { kind: kind.into(), subject, text, at: minute * MINUTE_MS, stack: "shop".into(), ..Default::default() }
}

fn revision(number: u64, minute: u64) -> DiaryEntry {
    DiaryEntry {
        revision: number,
        finished_at: (minute + 1) * MINUTE_MS,
        ..entry(DiaryKind::Revision, &format!("r{number}"), minute)
    }
}

fn of_web(kind: DiaryKind, subject: &str, spec_version: u64, minute: u64) -> DiaryEntry {
    DiaryEntry { service_id: "web".into(), service: "shop_web".into(), spec_version, ..entry(kind, subject, minute) }
}

/// Revision 2 leaves the service alone, and version 2 only scales it.
fn releases() -> Vec<DiaryEntry> {
    let version = |number, minute| of_web(DiaryKind::Version, "web", number, minute);
    vec![revision(1, 10), version(1, 10), revision(2, 20), revision(3, 30), version(3, 30)]
}

/// Returns the text, the minutes, the revision and the count of each event of a kind.
fn events(entries: Vec<DiaryEntry>, kind: TimelineKind) -> Vec<String> {
    let all = MergedDiary::new(entries).events().into_iter().filter(|event| event.kind() == kind);
    let end = |event: &pb::TimelineEvent| {
        if event.is_open { "open".to_owned() } else { (event.until / MINUTE_MS).to_string() }
    };
    all.map(|it| format!("{} {}-{} r{} x{}", it.text, it.at / MINUTE_MS, end(&it), it.revision, it.count)).collect()
}

fn world_with_web() -> (World, skep_proto::model::ServiceId) {
    let mut world = World::new(1);
    world.create_cluster(5);
    let mut spec = replicated(1);
    spec.name = ServiceName::new("shop_web").unwrap();
    spec.labels.insert(NAMESPACE_LABEL.into(), "shop".into());
    let id = world.create(spec);
    (world, id)
}

#[test]
fn keeper_tells_each_fact_once() {
    let (mut world, id) = world_with_web();
    let mut keeper = DiaryKeeper::default();
    let mut news = |world: &World| {
        let changed = ChangedObjects { services: [id].into(), ..Default::default() };
        Vec::from_iter(keeper.news(&world.state, &changed, world.now).iter().map(|it| (it.kind(), it.spec_version)))
    };
    assert_eq!(news(&world), [(DiaryKind::Version, 1)]);
    world.wait(Duration::from_secs(1));
    world.update(id, |spec| spec.mode = Mode::Replicated { replicas: 2 });
    assert_eq!(news(&world), []);
    let task = world.task(id, Slot::Replica(1));
    world.place();
    world.report(task, TaskState::Failed);
    assert_eq!(news(&world), [(DiaryKind::Failure, 2)]);
    world.update(id, |spec| spec.task.container.image = "other".into());
    assert_eq!(news(&world), [(DiaryKind::Version, 3)]);
}

#[test]
fn keeper_repeats_the_facts_of_the_state_each_week() {
    let (mut world, _) = world_with_web();
    let mut keeper = DiaryKeeper::default();
    keeper.news(&world.state, &ChangedObjects { all: true, ..Default::default() }, world.now);
    for (days, repeats) in [(6, false), (1, true), (1, false), (6, true)] {
        world.wait(Duration::from_secs(days * 24 * 3_600));
        let news = keeper.news(&world.state, &ChangedObjects::default(), world.now);
        assert_eq!(news.iter().any(|it| it.kind() == DiaryKind::Version), repeats);
    }
}

#[test]
fn problem_belongs_to_the_stack_that_its_id_names() {
    let (mut world, _) = world_with_web();
    let volume = pb::VolumeBackup { name: "db-1".into(), stack: "shop".into(), ..Default::default() };
    world.apply(vec![Change::put_backup(pb::backup_record::Record::Volume(volume))]);
    for (id, stack) in [
        ("service/shop_web", "shop"),
        ("deploy/shop/3", "shop"),
        ("service/shop_eu", ""),
        ("target/shop", ""),
        ("memory/shop_web", "shop"),
        ("unprotected/shop//srv", "shop"),
        ("snapshot/db-1/s3", "shop"),
        ("snapshot/shop/s3", ""),
        ("standby/db-1", "shop"),
    ] {
        assert_eq!(
            problem_entry(&world.state, &pb::SwarmProblem { id: id.into(), ..Default::default() }).stack,
            stack,
            "{id}"
        );
    }
}

#[test]
fn failures_of_two_managers_fold_into_one_event_for_each_revision_and_burst() {
    let failure =
        |task, version, minute| DiaryEntry { text: "exit".into(), ..of_web(DiaryKind::Failure, task, version, minute) };
    let own =
        [releases(), vec![failure("a", 1, 25), failure("b", 2, 31), failure("c", 3, 32), failure("d", 3, 50)]].concat();
    let wanted = ["exit 25-31 r1 x2", "exit 32-0 r3 x1", "exit 50-0 r3 x1"];
    assert_eq!(events([own.clone(), own].concat(), TimelineKind::Task), wanted);
}

#[test]
fn release_has_its_last_text_and_a_version_shows_only_outside_a_deploy() {
    let later = DiaryEntry { index: 9, text: "failed".into(), ..revision(2, 20) };
    let all = [vec![later, of_web(DiaryKind::Version, "web", 4, 40)], releases()].concat();
    assert_eq!(
        events(all, TimelineKind::Release),
        ["r1 10-0 r1 x1", "failed 20-0 r2 x1", "r3 30-0 r3 x1", "web 40-0 r0 x1"]
    );
}

#[test]
fn problem_has_one_beginning_and_one_end_across_leaders() {
    let begin = |id, minute| entry(DiaryKind::Problem, id, minute);
    let end = |id, minute| DiaryEntry { is_end: true, ..begin(id, minute) };
    let new_leader = DiaryEntry { open: vec!["b".into(), "c".into()], ..entry(DiaryKind::OpenProblems, "", 6) };
    let all = vec![begin("a", 1), begin("b", 2), begin("c", 3), begin("b", 5), new_leader, end("b", 8), end("d", 9)];
    assert_eq!(events(all, TimelineKind::Problem), ["a 1-6 r0 x1", "b 2-8 r0 x1", "c 3-open r0 x1"]);
}

#[test]
fn drain_and_move_are_one_event_each_for_all_managers() {
    let drain = entry(DiaryKind::Outage, "drain/n2", 1);
    let step = |text: &str, minute, is_end| DiaryEntry {
        text: text.into(),
        index: minute,
        is_end,
        ..entry(DiaryKind::Outage, "move/1", minute)
    };
    let mut entries = vec![drain.clone(), drain, step("is moving", 2, false), step("is moving", 3, false)];
    assert_eq!(events(entries.clone(), TimelineKind::Node), ["drain/n2 1-0 r0 x1", "is moving 2-open r0 x1"]);
    entries.extend([step("has moved", 5, false), step("", 5, true), step("has moved", 6, false), step("", 6, true)]);
    assert_eq!(events(entries, TimelineKind::Node), ["drain/n2 1-0 r0 x1", "has moved 2-5 r0 x1"]);
}

#[test]
fn revision_names_the_versions_that_it_has_brought() {
    let diary = MergedDiary::new(releases());
    let of = |number| {
        diary
            .tasks_of_revision("Shop", number, 0)
            .map(|it| (it.since / MINUTE_MS, Vec::from_iter(it.changed.iter().map(|it| (it.first, it.last)))))
    };
    assert_eq!(
        [1, 2, 3, 4].map(of),
        [Some((10, vec![(1, 2)])), Some((20, vec![])), Some((30, vec![(3, u64::MAX)])), None]
    );
}

#[test]
fn bad_minutes_fold_and_good_ones_are_left_out() {
    let point = |(minute, server_errors)| pb::SamplePoint {
        at: minute * MINUTE_MS,
        server_errors,
        latencies: vec![100],
        ..Default::default()
    };
    let series =
        pb::SampleSeries { points: [(1, 30), (2, 5), (4, 10), (40, 50)].map(point).into(), ..Default::default() };
    let found =
        MergedDiary::bad_minutes(&series).into_iter().map(|it| (it.at / MINUTE_MS, it.until / MINUTE_MS, it.text));
    assert_eq!(
        Vec::from_iter(found),
        [(1, 5, "40 of 200 requests failed".into()), (40, 41, "50 of 100 requests failed".into())]
    );
}

#[test]
fn words_select_the_lines_of_services_slots_and_tasks() {
    let (world, id) = world_with_web();
    let source = pb::LineSource {
        stack: "shop".into(),
        service: "shop_web".into(),
        slot: 2,
        task: "abcdef".into(),
        ..Default::default()
    };
    let id = id.to_string();
    for (stack, word, is_selected) in [
        ("", "shop_web", true),
        ("", &id, true),
        ("shop", "web", true),
        ("blog", "shop_web", false),
        ("", "shop", false),
        ("", "shop_web.2", true),
        ("", "shop_web.1", false),
        ("", "abcd", true),
        ("", "shop_web.2.abcde", true),
    ] {
        let query = pb::HistoryQuery { stack: stack.into(), refs: vec![word.into()], ..Default::default() };
        let plan = HistoryPlan::new(&world.state, &query, (HistoryTopic::Lines, &[]), world.now).unwrap();
        assert_eq!(plan.question.selects("shop", |it| it.has_source(&source)), is_selected, "{stack} {word}");
    }
}

#[test]
fn purge_needs_names_and_takes_no_other_condition() {
    let (world, _) = world_with_web();
    let shop = pb::HistoryQuery { stack: "shop".into(), ..Default::default() };
    let empty_name = pb::HistoryQuery { refs: vec![String::new()], ..Default::default() };
    for (query, is_refused) in [
        (shop.clone(), false),
        (Default::default(), true),
        (empty_name, true),
        (pb::HistoryQuery { until: 5, ..shop }, true),
    ] {
        let plan = HistoryPlan::new(&world.state, &query, (HistoryTopic::Purge, &[]), world.now);
        assert_eq!(matches!(plan, Err(HistoryError::Invalid(_))), is_refused, "{query:?}");
    }
}

#[test]
fn token_of_a_stack_sees_its_own_events_and_lost_nodes() {
    let (world, _) = world_with_web();
    let query = pb::HistoryQuery { since: 1, until: 9, ..Default::default() };
    let plan = HistoryPlan::new(&world.state, &query, (HistoryTopic::Diary, &["shop".to_owned()]), world.now).unwrap();
    for (kind, stack, node, is_shown) in [
        (TimelineKind::Release, "shop", "", true),
        (TimelineKind::Release, "shop_eu", "", false),
        (TimelineKind::Node, "", "n1", true),
        (TimelineKind::Problem, "", "n1", false),
        (TimelineKind::Problem, "", "", false),
    ] {
        let event = pb::TimelineEvent {
            at: 5,
            kind: kind.into(),
            stack: stack.into(),
            node: node.into(),
            ..Default::default()
        };
        assert_eq!(plan.shows(&event, &[], None), is_shown, "{event:?}");
    }
}
