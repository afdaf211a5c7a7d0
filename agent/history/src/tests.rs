//! Tests the history with real files, which the runtime's own writer fills.

mod own_logs;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;
use skep_proto::model::history::{DAY_MS, MINUTE_MS, MS_NS};
use skep_proto::pb::{self, DiaryKind, HistoryTopic};
use skep_runtime::logs::file::LogWriter;
use skep_runtime::logs::{FileLimits, LineSplitter, Stream, codec};

use crate::node::now_ns;
use crate::ring::SampleSlot;
use crate::segments::{SegmentKind, SeriesName, segments};
use crate::{HistorySettings, NodeHistory, ServiceUse};

const DEFAULT: HistorySettings = HistorySettings { days: 14, bytes: Some(1 << 30) };

struct TestNode {
    dir: tempfile::TempDir,
    settings: HistorySettings,
    history: Arc<NodeHistory>,
    /// The time that the tests call 0, in milliseconds.
    start: u64,
}

impl TestNode {
    fn new(settings: HistorySettings) -> Self {
        // The disk of the machine may be almost full.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let history = NodeHistory::open(dir.path(), settings);
        history.enter_swarm("one").unwrap();
        Self { dir, settings, history, start: now_ns() / MS_NS - DAY_MS }
    }

    fn restart(&mut self) {
        self.history = NodeHistory::open(self.dir.path(), self.settings);
    }

    fn home(&self, task: &str) -> PathBuf {
        self.dir.path().join("containers").join(task)
    }

    /// Starts a task with a name such as `shop_web.3`. The stack ends at the last `_`, and the number is its version.
    fn start(&self, task: &str, limits: FileLimits) -> LogWriter {
        let (service, version) = task.split_once('.').unwrap();
        let source = pb::LineSource {
            stack: service.rsplit_once('_').unwrap().0.into(),
            service: service.into(),
            service_id: service.into(),
            task: task.into(),
            spec_version: version.parse().unwrap(),
            ..Default::default()
        };
        fs::create_dir_all(self.home(task)).unwrap();
        self.history.follow(task, source, &[self.home(task)]);
        LogWriter::open(&self.home(task), limits)
    }

    fn write(&self, log: &mut LogWriter, at_ms: u64, text: &str) {
        let mut records = Vec::new();
        LineSplitter::new(Stream::Stdout).push(
            format!("{text}\n").as_bytes(),
            (self.start + at_ms) * MS_NS,
            &mut records,
        );
        log.append(&records).unwrap();
    }

    fn first_file(&self, task: &str) -> fs::File {
        fs::OpenOptions::new().write(true).open(self.home(task).join(codec::file_name(1))).unwrap()
    }

    fn remove(&self, task: &str) {
        self.history.hold(task);
        fs::remove_dir_all(self.home(task)).unwrap();
    }

    /// Runs a task that writes these lines, and seals them.
    fn run(&self, task: &str, lines: &[(u64, &str)]) {
        let mut log = self.start(task, FileLimits::default());
        lines.iter().for_each(|(at, text)| self.write(&mut log, *at, text));
        self.remove(task);
        self.history.maintain();
    }

    fn ask(&self, question: &pb::HistoryQuestion) -> pb::HistoryPage {
        self.answer(question).page.unwrap_or_default()
    }

    /// Returns the texts of the diary that a token for the stack `shop` gets.
    fn diary(&self) -> Vec<String> {
        let kinds = [DiaryKind::Failure, DiaryKind::Revision, DiaryKind::Problem].map(i32::from).into();
        let own = pb::HistoryQuestion { kinds, stacks: vec!["shop".into()], ..question(HistoryTopic::Diary, grep("")) };
        self.answer(&own).entries.into_iter().map(|entry| entry.text).collect()
    }

    fn answer(&self, question: &pb::HistoryQuestion) -> pb::HistoryAnswer {
        let mut all = pb::HistoryAnswer::default();
        self.history.answer(question, &mut |part| Ok(all.merge(&part.encode_to_vec()[..])?)).unwrap();
        assert_eq!((all.is_last, &*all.failure, &*all.refusal), (true, "", ""));
        all
    }

    /// Returns the lines with spaces between them, and the warnings.
    fn search(&self, query: pb::HistoryQuery) -> (String, String) {
        self.lines_of(question(HistoryTopic::Lines, query))
    }

    fn lines_of(&self, question: pb::HistoryQuestion) -> (String, String) {
        let page = self.ask(&question);
        let lines = Vec::from_iter(page.lines.iter().map(|line| String::from_utf8_lossy(&line.data)));
        (lines.join(" "), page.warnings.join("\n"))
    }

    fn all(&self) -> (String, String) {
        self.search(pb::HistoryQuery::default())
    }

    fn segments(&self, stack: &str, service: &str) -> Vec<(u64, PathBuf)> {
        let dir = SeriesName::new(stack, service).dir(&self.history.root);
        [SegmentKind::Lines, SegmentKind::LastLines].map(|kind| segments(&dir, kind)).concat()
    }

    fn pass_an_hour(&self) {
        self.history.budget.lock().hour_begun = Instant::now().checked_sub(Duration::from_secs(3_600)).unwrap();
        self.history.maintain();
    }
}

fn question(topic: HistoryTopic, query: pb::HistoryQuery) -> pb::HistoryQuestion {
    pb::HistoryQuestion { topic: topic.into(), query: Some(query), ..Default::default() }
}

fn grep(pattern: &str) -> pb::HistoryQuery {
    pb::HistoryQuery { pattern: pattern.into(), ..Default::default() }
}

fn clean(lines: &str) -> (String, String) {
    (lines.to_owned(), String::new())
}

/// Returns about 100 KB of lines that compress only by half.
fn noise(seed: u64) -> String {
    let word = |number: u64| crc32fast::hash(&(seed << 20 | number).to_le_bytes()).wrapping_mul(2_654_435_761);
    Vec::from_iter(
        (0..1_000).map(|line| (0..12).map(|part| format!("{:08x}", word(line * 12 + part))).collect::<String>()),
    )
    .join("\n")
}

#[test]
fn first_error_outlives_its_task_and_the_daemon() {
    let mut node = TestNode::new(DEFAULT);
    (0..50).for_each(|run| node.run(&format!("shop_web.{run}"), &[(run, &format!("error-{run}"))]));
    node.restart();
    assert_eq!(node.search(grep("^error-(0|49)$")), clean("error-0 error-49"));
    assert_eq!(fs::read_dir(node.history.root.join("live")).unwrap().count(), 0);
}

#[test]
fn lines_of_sealed_and_running_tasks_come_once_and_in_order() {
    let node = TestNode::new(DEFAULT);
    let mut log = node.start("shop_db.1", FileLimits { file_bytes: 1, files: 2 });
    node.run("shop_web.1", &[(2, "b"), (4, "d")]);
    for (at, text) in [(1, "a"), (3, "c"), (5, "e"), (6, "f")] {
        node.write(&mut log, at, text);
        node.history.maintain();
    }
    node.write(&mut log, 7, "g");
    assert_eq!(node.all(), clean("a b c d e f g"));
}

#[test]
fn query_selects_lines() {
    let node = TestNode::new(DEFAULT);
    node.run("shop_web.1", &[(1, "a"), (2, "b"), (4, "KeyError"), (5, "c"), (6, "d"), (DAY_MS / 2, "late")]);
    node.run("shop_db.1", &[(3, "other")]);
    let range = pb::HistoryQuery { since: node.start + 2, until: node.start + 4, ..Default::default() };
    for (query, lines) in [
        (grep("keyerror"), ""),
        (pb::HistoryQuery { ignore_case: true, ..grep(r"\bkeyerror\b") }, "KeyError"),
        (pb::HistoryQuery { before: 1, after: 2, ..grep("Error") }, "b KeyError c d"),
        (pb::HistoryQuery { before: 9, ..grep("^[bc]$") }, "a b KeyError c"),
        (pb::HistoryQuery { tail: 2, ..range.clone() }, "other KeyError"),
        (range, "b other KeyError"),
        (pb::HistoryQuery { tail: 1, ..Default::default() }, "late"),
        (pb::HistoryQuery { tail: 3, ..Default::default() }, "c d late"),
    ] {
        assert_eq!(node.search(query.clone()), clean(lines), "{query:?}");
    }
}

#[test]
fn pattern_matches_a_line_as_a_terminal_shows_it() {
    let node = TestNode::new(DEFAULT);
    let line = "\x1b[1;31mERROR\x1b[0m at the end\r";
    node.run("shop_web.1", &[(1, line)]);
    for (pattern, lines) in [("^ERROR at", line), ("end$", line), ("31m", line), ("ERRORat", "")] {
        assert_eq!(node.search(grep(pattern)), clean(lines), "{pattern}");
    }
}

#[test]
fn search_for_a_task_warns_only_of_its_own_service() {
    let node = TestNode::new(DEFAULT);
    node.run("shop_web.1", &[(1, "a")]);
    node.run("blog_web.1", &[(2, "b")]);
    node.history.note_gap(
        (&SeriesName::new("blog", "blog_web"), SegmentKind::Lines),
        (1, 2),
        0,
        crate::node::GapCause::Disk,
    );
    for (task, warns) in [("shop_web.1", false), ("blog_web.1", true)] {
        let selectors = vec![pb::HistorySelector { task_prefix: task.into(), ..Default::default() }];
        let page = node.ask(&pb::HistoryQuestion { selectors, ..question(HistoryTopic::Lines, grep("")) });
        assert_eq!((page.lines.len(), page.warnings.len()), (1, usize::from(warns)), "{task}");
    }
}

#[test]
fn pattern_matches_across_the_pieces_of_a_long_line() {
    let node = TestNode::new(DEFAULT);
    let line = format!("start{}end", "x".repeat(600_000));
    node.run("shop_web.1", &[(1, &line)]);
    assert!(node.search(grep("^startx+end$")) == clean(&line));
}

#[test]
fn range_finds_every_line_after_the_clock_has_stepped_back() {
    let node = TestNode::new(DEFAULT);
    node.run("shop_web.1", &[(60_000, "before"), (10_000, "after")]);
    node.run("shop_web.2", &[(11_000, "later")]);
    let range =
        |since, until| pb::HistoryQuery { since: node.start + since, until: node.start + until, ..Default::default() };
    assert_eq!(
        [node.search(range(9_000, 12_000)), node.search(range(50_000, 70_000))],
        [clean("after later"), clean("before")]
    );
}

#[test]
fn revision_has_its_own_tasks_and_the_time_of_unchanged_ones() {
    let node = TestNode::new(DEFAULT);
    node.run("shop_web.1", &[(11, "old")]);
    node.run("shop_web.2", &[(12, "new"), (25, "draining")]);
    node.run("shop_db.1", &[(5, "early"), (13, "db"), (21, "late")]);
    let changed = vec![pb::VersionRange { service_id: "shop_web".into(), first: 2, last: 2 }];
    let revision = Some(pb::RevisionTasks { since: node.start + 10, until: node.start + 20, changed });
    assert_eq!(
        node.lines_of(pb::HistoryQuestion { revision, ..question(HistoryTopic::Lines, grep("")) }),
        clean("new db draining")
    );
}

#[test]
fn stack_sees_only_what_was_stored_under_its_name() {
    let node = TestNode::new(DEFAULT);
    node.run("shop_web.1", &[(1, "own")]);
    node.run("shop_eu_web.1", &[(2, "sealed")]);
    node.write(&mut node.start("shop_eu_db.1", FileLimits::default()), 3, "live");
    let limited = pb::HistoryQuestion { stacks: vec!["Shop".into()], ..question(HistoryTopic::Lines, grep("")) };
    assert_eq!(node.lines_of(limited), clean("own"));
}

#[test]
fn crash_before_the_position_is_stored_repeats_no_line() {
    let mut node = TestNode::new(DEFAULT);
    let mut log = node.start("shop_web.1", FileLimits { file_bytes: 1, files: 9 });
    node.write(&mut log, 1, "a");
    node.history.maintain();
    let file = node.history.root.join("live/shop_web.1/state");
    let early = fs::read(&file).unwrap();
    node.write(&mut log, 2, "b");
    node.history.maintain();
    fs::write(&file, early).unwrap();
    node.restart();
    assert_eq!(node.all(), clean("a b"));
    node.remove("shop_web.1");
    node.history.maintain();
    assert_eq!((node.all(), node.segments("shop", "shop_web").len()), (clean("a b"), 3));
}

#[test]
fn log_that_a_power_loss_has_shortened_repeats_no_line() {
    for (topic, lines) in [(HistoryTopic::Lines, "first second"), (HistoryTopic::Purge, "")] {
        let mut node = TestNode::new(DEFAULT);
        let mut log = node.start("shop_web.1", FileLimits::default());
        node.write(&mut log, 1, "first\nsecond");
        node.pass_an_hour();
        node.ask(&question(topic, grep("")));
        node.first_file("shop_web.1").set_len(30).unwrap();
        node.restart();
        assert_eq!(node.all(), clean(lines));
        node.remove("shop_web.1");
        node.history.maintain();
        assert_eq!(node.all(), clean(lines));
    }
}

#[test]
fn log_that_an_operator_has_emptied_is_read_from_its_beginning() {
    let node = TestNode::new(DEFAULT);
    node.write(&mut node.start("shop_web.1", FileLimits::default()), 1, "a-long-line");
    node.pass_an_hour();
    node.first_file("shop_web.1").set_len(0).unwrap();
    node.write(&mut node.start("shop_web.1", FileLimits::default()), 2, "b");
    assert_eq!(node.all(), clean("a-long-line b"));
}

#[test]
fn lines_of_a_quiet_task_are_sealed_each_hour() {
    let node = TestNode::new(DEFAULT);
    node.write(&mut node.start("shop_web.1", FileLimits::default()), 1, "a");
    node.history.maintain();
    assert_eq!(node.segments("shop", "shop_web").len(), 0);
    node.pass_an_hour();
    assert_eq!((node.segments("shop", "shop_web").len(), node.all()), (1, clean("a")));
}

#[test]
fn container_that_is_created_after_the_start_of_the_daemon_has_a_history() {
    let node = TestNode::new(DEFAULT);
    let source = pb::LineSource { service: "shop_web".into(), ..Default::default() };
    node.history.follow("shop_web.1", source, &[node.home("kept")]);
    node.run("shop_web.1", &[(1, "a")]);
    assert_eq!(node.all(), clean("a"));
}

#[test]
fn zeros_in_a_log_file_cause_a_warning() {
    let node = TestNode::new(DEFAULT);
    node.write(&mut node.start("shop_web.1", FileLimits::default()), 1, "a\nb\nc");
    node.first_file("shop_web.1").write_all_at(&[0; 18], 18).unwrap();
    node.remove("shop_web.1");
    node.history.maintain();
    let (lines, warnings) = node.all();
    assert!(lines == "a" && warnings.starts_with("some lines of shop_web are missing"), "{lines}; {warnings}");
}

#[test]
fn diary_keeps_an_old_release_that_was_written_again() {
    let node = TestNode::new(DEFAULT);
    let entry = |kind: DiaryKind| pb::DiaryEntry {
        kind: kind.into(),
        at: node.start - 40 * DAY_MS,
        stack: "shop".into(),
        text: kind.as_str_name().into(),
        ..Default::default()
    };
    node.history.add_entries(&[DiaryKind::Failure, DiaryKind::Revision].map(entry)).unwrap();
    node.pass_an_hour();
    assert_eq!(node.diary(), ["DIARY_KIND_REVISION"]);
}

#[test]
fn stack_learns_the_end_of_a_problem_whose_service_is_gone() {
    let node = TestNode::new(DEFAULT);
    let entry = |(stack, is_end, text): (&str, bool, &str)| pb::DiaryEntry {
        kind: DiaryKind::Problem.into(),
        stack: stack.into(),
        is_end,
        text: text.into(),
        ..Default::default()
    };
    let all = [("shop", false, "own"), ("", true, "end"), ("", false, "of the swarm"), ("blog", true, "other")];
    node.history.add_entries(&all.map(entry)).unwrap();
    assert_eq!(node.diary(), ["own", "end"]);
}

#[test]
fn zeros_in_a_segment_cost_one_frame_and_cause_a_warning() {
    for place in [0, 25, 80] {
        let node = TestNode::new(DEFAULT);
        node.run("shop_web.1", &[(1, "a")]);
        let path = node.segments("shop", "shop_web").remove(0).1;
        let second = path.metadata().unwrap().len();
        node.run("shop_web.2", &[(2, "b")]);
        let end = path.metadata().unwrap().len();
        node.run("shop_web.3", &[(3, "c")]);
        let offset = if place == 80 { end - 10 } else { second + place };
        fs::OpenOptions::new().write(true).open(&path).unwrap().write_all_at(&[0; 10], offset).unwrap();
        let (lines, warnings) = node.all();
        assert!(lines == "a c" && warnings.contains("last-1 is damaged"), "{place}: {lines}; {warnings}");
    }
}

#[test]
fn file_that_the_shim_has_removed_too_early_is_a_gap() {
    let node = TestNode::new(DEFAULT);
    let mut log = node.start("shop_web.1", FileLimits { file_bytes: 1, files: 1 });
    node.write(&mut log, 1, "a");
    node.history.maintain();
    node.write(&mut log, 2, "lost");
    node.write(&mut log, 3, "c");
    for _ in ["in the live files", "in the segments"] {
        let (lines, warnings) = node.all();
        assert!(lines == "a c" && warnings.starts_with("some lines of shop_web are missing"), "{lines}; {warnings}");
        node.history.maintain();
    }
}

#[test]
fn flood_displaces_only_its_own_oldest_lines_and_no_crash() {
    let node = TestNode::new(HistorySettings { bytes: Some(2 << 20), ..DEFAULT });
    node.run("shop_db.1", &[(0, "quiet")]);
    let mut log = node.start("shop_web.1", FileLimits::default());
    node.write(&mut log, 1, "beginning");
    let mut flood = |seconds: std::ops::Range<u64>| {
        seconds.for_each(|second| node.write(&mut log, second * 1_000, &noise(second)));
        node.history.maintain();
    };
    flood(1..10);
    node.run("shop_web.2", &[(10_000, "crash")]);
    assert_eq!(node.search(grep("^(quiet|beginning|crash)")), clean("quiet beginning crash"));
    flood(11..80);
    node.history.maintain();
    let (lines, warnings) = node.search(grep("^(quiet|beginning|crash)"));
    assert!(lines == "quiet crash" && warnings.contains("were removed to make room"), "{lines}; {warnings}");
    let usage = node.history.usage();
    assert!((1 << 20..=2 << 20).contains(&usage.bytes) && usage.hours_that_fit() < Some(48), "{usage:?}");
}

#[test]
fn failed_write_loses_nothing_that_the_task_still_has() {
    let node = TestNode::new(DEFAULT);
    let obstacle = node.history.root.join("services");
    fs::write(&obstacle, "").unwrap();
    let mut log = node.start("shop_web.1", FileLimits { file_bytes: 1, files: 9 });
    node.write(&mut log, 1, "a");
    node.write(&mut log, 2, "b");
    node.history.maintain();
    let (lines, warnings) = node.all();
    assert!(lines == "a b" && warnings.starts_with("it fails to store"), "{lines}; {warnings}");
    fs::remove_file(obstacle).unwrap();
    node.remove("shop_web.1");
    node.history.maintain();
    assert_eq!(node.all(), clean("a b"));
}

#[test]
fn lines_expire_after_their_days() {
    let mut node = TestNode::new(HistorySettings { days: 2, ..DEFAULT });
    node.run("shop_db.1", &[(0, "kept")]);
    node.start -= 2 * DAY_MS;
    node.run("shop_web.1", &[(0, "expired")]);
    node.pass_an_hour();
    assert_eq!(node.all(), clean("kept"));
    assert_eq!(
        node.search(pb::HistoryQuery { since: node.start, ..grep("") }).1,
        "the history has only the last 2 days"
    );
}

#[test]
fn purge_erases_one_service_and_its_running_task_brings_nothing_back() {
    let mut node = TestNode::new(DEFAULT);
    node.run("shop_web.1", &[(1, "secret")]);
    node.run("shop_db.1", &[(2, "other")]);
    let mut log = node.start("shop_web.2", FileLimits::default());
    node.write(&mut log, 3, "secret");
    let selectors = vec![pb::HistorySelector { service: "shop_web".into(), ..Default::default() }];
    node.ask(&pb::HistoryQuestion { selectors, ..question(HistoryTopic::Purge, grep("")) });
    node.restart();
    node.write(&mut log, 4, "later");
    node.remove("shop_web.2");
    node.history.maintain();
    assert_eq!(node.all(), clean("other later"));
}

#[test]
fn history_that_is_off_stores_nothing_and_searches_existing_tasks() {
    let node = TestNode::new(HistorySettings { days: 0, ..DEFAULT });
    node.run("shop_web.1", &[(1, "gone")]);
    node.write(&mut node.start("shop_web.2", FileLimits::default()), 2, "running");
    node.history.count_requests("shop", "shop_web", 1, [1; 8]);
    node.history.maintain();
    assert_eq!(node.all().0, "running");
    for (stack, count) in [("shop", 1), ("blog", 0)] {
        let selectors = vec![pb::HistorySelector { stack: stack.into(), ..Default::default() }];
        let page = node.ask(&pb::HistoryQuestion { selectors, ..question(HistoryTopic::Lines, grep("")) });
        assert_eq!(page.warnings.len(), count, "{stack}");
    }
    assert!(!node.history.root.join("services").exists());
}

#[test]
fn another_swarm_finds_no_history() {
    let node = TestNode::new(DEFAULT);
    node.run("shop_web.1", &[(1, "a")]);
    for (swarm, lines) in [("one", "a"), ("two", "")] {
        node.history.enter_swarm(swarm).unwrap();
        assert_eq!(node.all(), clean(lines));
    }
}

#[test]
fn json_files_count_through_their_rotation() {
    let node = TestNode::new(DEFAULT);
    node.start("shop_web.1", FileLimits::default());
    let file = node.home("shop_web.1").join("id-json.log");
    for (text, second) in [("a", 1), ("b", 2), ("c", 3)] {
        drop(fs::rename(&file, file.with_extension("log.1")));
        fs::write(
            &file,
            format!("{{\"log\":\"{text}\\n\",\"stream\":\"stderr\",\"time\":\"2099-01-01T00:00:0{second}Z\"}}\n"),
        )
        .unwrap();
        node.history.maintain();
    }
    assert_eq!(node.all(), clean("a b c"));
}

#[test]
fn slow_requests_beyond_600_a_minute_displace_no_error_and_concern_only_their_service() {
    let node = TestNode::new(DEFAULT);
    let record =
        |ms| pb::RequestRecord { time_ns: (node.start + ms) * MS_NS, client: "10.1.2.3".into(), ..Default::default() };
    node.history.add_requests("shop", "shop_web", (0..500).map(record).collect(), 0);
    node.history.add_requests("shop", "shop_web", (500..700).map(record).collect(), 5);
    let page = node.ask(&question(HistoryTopic::Requests, pb::HistoryQuery { tail: 1, ..Default::default() }));
    assert_eq!(page.requests[0].record, Some(pb::RequestRecord { client: "10.1.2.0/24".into(), ..record(599) }));
    assert!(page.requests.len() == 1 && page.warnings[0].starts_with("at least 105 requests of shop_web"), "{page:?}");

    let error = pb::RequestRecord { status: 500, host: "shop.test".into(), path: "/orders/17".into(), ..record(800) };
    node.history.add_requests("shop", "shop_web", vec![error], 0);
    for (host, status, path, expected) in [
        ("shop.test", "5xx", "/orders/*", (1, 1)),
        ("shop.test", "502", "", (0, 1)),
        ("shop.test", "", "/order", (0, 1)),
        ("chat.test", "", "", (0, 0)),
    ] {
        let query = pb::HistoryQuery { status: status.into(), path: path.into(), ..Default::default() };
        let selectors = vec![pb::HistorySelector { host: host.into(), ..Default::default() }];
        let page = node.ask(&pb::HistoryQuestion { selectors, ..question(HistoryTopic::Requests, query) });
        assert_eq!((page.requests.len(), page.warnings.len()), expected, "{host} {status} {path}");
    }
}

#[test]
fn peak_keeps_its_height_and_time_at_every_step() {
    let node = TestNode::new(DEFAULT);
    let first = u32::try_from(node.start / MINUTE_MS).unwrap();
    for minute in first..first + 200 {
        let peak_memory = if minute == first + 77 { 900 } else { 10 };
        let slot = SampleSlot { minute, peak_memory, ..Default::default() };
        slot.write(&SeriesName::new("shop", "shop_web").dir(&node.history.root)).unwrap();
    }
    for step_ms in [MINUTE_MS, 7 * MINUTE_MS, 90 * MINUTE_MS] {
        // The ring has the same slots 30 days later.
        for (later, count) in [(0, 200), (30 * DAY_MS, 0)] {
            let query = pb::HistoryQuery {
                since: node.start + later,
                until: node.start + later + DAY_MS,
                ..Default::default()
            };
            let page = node.ask(&pb::HistoryQuestion { step_ms, ..question(HistoryTopic::Samples, query) });
            let points = Vec::from_iter(page.samples.iter().flat_map(|series| &series.points));
            assert_eq!(points.iter().map(|point| point.minutes).sum::<u32>(), count);
            let peaks =
                Vec::from_iter(points.iter().filter(|it| it.peak_memory_bytes == 900 << 12).map(|it| it.at / step_ms));
            assert_eq!(peaks, Vec::from_iter((count > 0).then_some(u64::from(first + 77) * MINUTE_MS / step_ms)));
        }
    }
}

#[test]
fn samples_of_the_current_minute_outlive_a_stop() {
    let mut node = TestNode::new(DEFAULT);
    node.start("shop_web.1", FileLimits::default());
    let used = ServiceUse { nano_cpus: 5_000, memory_bytes: 8 << 10, limit_nano_cpus: 0, limit_memory_bytes: 1 << 20 };
    node.history.add_use(BTreeMap::from([("shop_web".to_owned(), used)]), None);
    node.history.maintain();
    node.history.store_minutes(true);
    node.restart();
    let query = pb::HistoryQuery { since: node.start, until: u64::MAX, ..Default::default() };
    let point = node.ask(&question(HistoryTopic::Samples, query)).samples.remove(0).points.remove(0);
    assert_eq!((point.peak_nano_cpus, point.peak_memory_bytes, point.limit_memory_bytes), (5_000, 8 << 10, 1 << 20));
}

/// `formats/1` has one file of each kind in format 1. Never write them again: every later version must read them.
#[test]
fn files_of_format_1_can_be_read() {
    let mut node = TestNode::new(DEFAULT);
    let fixtures = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("formats/1");
    for (dir, names) in [
        ("services/shop_web@shop", &["lines-1", "requests-1", "samples-1"][..]),
        ("node", &["events-1", "failures-1"]),
        ("live/shop_db.1", &["state"]),
    ] {
        let dir = node.history.root.join(dir);
        fs::create_dir_all(&dir).unwrap();
        for name in names {
            fs::copy(fixtures.join(name), dir.join(name)).unwrap();
        }
    }
    // The state has passed the first line of this log.
    node.write(&mut node.start("shop_db.1", FileLimits::default()), 1, "purged\nthird");
    node.restart();
    assert_eq!(node.all(), clean("first second third"));
    assert_eq!(node.diary(), ["shop_web.1 failed", "created shop_web"]);
    let requests = node.ask(&question(HistoryTopic::Requests, grep(""))).requests;
    assert_eq!(requests[0].record.as_ref().map(|record| (record.status, &*record.path)), Some((500, "/cart")));
    let samples = node.ask(&question(HistoryTopic::Samples, pb::HistoryQuery { until: DAY_MS, ..grep("") })).samples;
    assert_eq!(
        Vec::from_iter(samples[0].points.iter().map(|it| (it.at, it.server_errors, it.requests()))),
        [(MINUTE_MS, 6, 84)]
    );
}
