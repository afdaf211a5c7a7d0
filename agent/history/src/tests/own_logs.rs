//! Tests the reader of the files of existing tasks.

use super::*;

const ALL: pb::LogOptions = pb::LogOptions { follow: false, tail: -1, since: 0, stdout: true, stderr: true };

fn of_web(options: pb::LogOptions) -> pb::HistoryQuestion {
    let selectors = vec![pb::HistorySelector { service_id: "shop_web".into(), ..Default::default() }];
    pb::HistoryQuestion { options: Some(options), selectors, ..Default::default() }
}

fn read(node: &TestNode, question: &pb::HistoryQuestion, goes_on: impl FnMut() -> bool) -> Vec<pb::HistoryAnswer> {
    let mut answers = Vec::new();
    let mut keep = |answer| {
        answers.push(answer);
        Ok(())
    };
    node.history.read_own_logs(question, goes_on, &mut keep).unwrap();
    assert!(answers.last().unwrap().is_last);
    answers
}

fn lines(answer: &pb::HistoryAnswer) -> &[pb::PastLine] {
    &answer.page.as_ref().unwrap().lines
}

/// Returns the lines, with `|` for the marker.
fn text(answers: &[pb::HistoryAnswer]) -> String {
    let mut words = Vec::new();
    for answer in answers {
        words.extend(lines(answer).iter().map(|line| String::from_utf8_lossy(&line.data)));
        words.extend((answer.caught_up_at != 0).then(|| "|".into()));
    }
    words.join(" ")
}

#[test]
fn own_logs_have_the_lines_of_existing_tasks_whatever_the_history_has_kept() {
    let node = TestNode::new(DEFAULT);
    node.run("shop_web.1", &[(0, "removed")]);
    for (task, times) in [("shop_web.2", [1, 4, 5]), ("shop_web.3", [2, 3, 6]), ("shop_db.1", [7, 8, 9])] {
        let mut log = node.start(task, FileLimits::default());
        times.iter().for_each(|at| node.write(&mut log, *at, &at.to_string()));
    }
    node.history.purge(&SeriesName { stack: "shop".into(), service: "shop_web".into() }).unwrap();
    let read_until_ns = BTreeMap::from([("shop_web.2".to_owned(), (node.start + 1) * MS_NS)]);
    for (question, wanted) in [
        (of_web(ALL), "1 2 3 4 5 6"),
        (of_web(pb::LogOptions { tail: 1, ..ALL }), "5 6"),
        (of_web(pb::LogOptions { since: node.start + 4, ..ALL }), "4 5 6"),
        (of_web(pb::LogOptions { stdout: false, ..ALL }), ""),
        (pb::HistoryQuestion { read_until_ns, ..of_web(pb::LogOptions { tail: 0, ..ALL }) }, "4 5"),
    ] {
        assert_eq!(text(&read(&node, &question, || true)), wanted, "{question:?}");
    }
}

#[test]
fn follower_gets_all_lines_of_new_tasks_and_the_last_lines_of_removed_ones() {
    let node = TestNode::new(DEFAULT);
    let mut first = node.start("shop_web.1", FileLimits::default());
    node.write(&mut first, 1, "old");
    let mut round = 0;
    let goes_on = || {
        round += 1;
        if round == 2 {
            node.write(&mut node.start("shop_web.2", FileLimits::default()), 2, "new\ntask");
        } else if round == 3 {
            node.write(&mut first, 3, "last");
            node.remove("shop_web.1");
        }
        round < 3
    };
    let answers = read(&node, &of_web(pb::LogOptions { follow: true, tail: 0, ..ALL }), goes_on);
    assert_eq!(text(&answers), "| new task last");
}

#[test]
fn lines_of_one_time_stay_in_one_page_and_only_pieces_of_a_long_line_are_partial() {
    let node = TestNode::new(DEFAULT);
    let mut log = node.start("shop_web.1", FileLimits::default());
    (0..3).for_each(|at| node.write(&mut log, at, &["x"; 10_000].join("\n")));
    let (mut records, mut splitter) = (Vec::new(), LineSplitter::new(Stream::Stdout));
    splitter.push(&[b'y'; codec::LINE_MAX + 1], now_ns(), &mut records);
    splitter.finish(now_ns(), &mut records);
    log.append(&records).unwrap();
    let answers = read(&node, &of_web(ALL), || true);
    assert_eq!(Vec::from_iter(answers.iter().map(|it| lines(it).len())), [10_000, 10_000, 10_000, 2]);
    assert_eq!(Vec::from_iter(lines(&answers[3]).iter().map(|line| line.is_partial)), [true, false]);
}
