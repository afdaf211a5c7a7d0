//! Good and bad releases of `shop.py`, with their visitors and their verdicts.
//!
//! `verdicts.rs` plays the rows with real daemons. The unit tests of the manager's judge play them without any.

use std::time::Duration;

use Visitor::{Absent, Alternates, Bursts, Crawls, Crowds, Exports, Polls, Repeats, Returns, Scans};

/// The behaviour of the visitors. Each client waits for an answer before its next request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Visitor {
    Absent,
    /// Repeats a request with a pause of so many milliseconds. `#` stands for a new number.
    Repeats(&'static str, u64),
    /// Gets one answer, and then repeats a query that both versions fail, from the start of the release.
    Crawls,
    /// Sends that query five times when it first meets the new version.
    Bursts,
    /// Asks for the first page and for an order, in turn.
    Alternates,
    /// Asks for orders. The first of each so many requests is an export, which takes three seconds.
    Exports(usize),
    /// Several patient clients ask for orders.
    Crowds,
    /// Asks for so many orders at the end of an earlier release, and for further ones only when the new task is ready.
    Returns(usize),
    /// Several patient clients poll a path. Most polls end at once, but during the release each takes 14 seconds.
    Polls,
    /// Asks for orders, and in between fails ever new paths with the query that both versions fail.
    Scans,
}

const ORDERS: Visitor = Repeats("GET /orders/#", 300);

/// Each row has the fault, the visitor, the exit code, and a part of the output.
pub(super) const TABLE: [(&str, Visitor, i32, &str); 23] = [
    ("hang", ORDERS, 3, "/orders/* hung"),
    ("raise", ORDERS, 3, "/orders/* got 500"),
    ("raise", Repeats("POST /cart", 1_000), 3, "/cart got 500"),
    ("raise", Repeats("POST /cart", 2_000), 3, "/cart got 500"),
    ("drop", Repeats("POST /item", 300), 3, "/item got 502"),
    ("insecure", ORDERS, 3, "is redirected in a loop"),
    ("login", Absent, 3, "led to /login, which got 500"),
    ("all", Absent, 3, "/ got 500"),
    ("forbidden", ORDERS, 0, "/orders/* got 403"),
    ("missing", ORDERS, 0, "/orders/* got 404"),
    ("none", Crawls, 0, "Judged by"),
    ("none", Bursts, 0, "Judged by"),
    ("hang", Alternates, 3, "/orders/* hung"),
    ("hang", Exports(usize::MAX), 3, "/orders/* hung"),
    ("hang", Crowds, 3, "/orders/* hung"),
    ("hang", Returns(3), 3, "/orders/* hung"),
    ("raise", Returns(3), 3, "/orders/* got 500"),
    ("raise", Returns(1), 3, "/orders/* got 500"),
    ("unauthorized", Absent, 0, "refuses requests that had an answer"),
    ("unauthorized", Returns(3), 0, "refuses requests that had an answer"),
    ("none", Exports(4), 0, "Judged by"),
    ("none", Polls, 0, "Judged by"),
    ("none", Scans, 0, "Judged by"),
];

/// What a client does in one round.
pub(super) enum VisitorRound {
    /// Sends a request such as `GET /`, and then pauses for this time.
    Ask(String, Duration),
    AwaitNewTask,
    Leave,
}

impl Visitor {
    pub(super) fn clients(self) -> usize {
        match self {
            Absent => 0,
            Crowds | Polls => 4,
            _ => 1,
        }
    }

    /// Returns the time after which a client leaves a request without an answer.
    pub(super) fn patience(self) -> Duration {
        Duration::from_secs(if matches!(self, Crowds | Polls) { 50 } else { 10 })
    }

    /// Returns whether the first requests come at the end of an earlier release.
    pub(super) fn follows_release(self) -> bool {
        matches!(self, Returns(_))
    }

    /// Returns the round that each client has begun when the release begins.
    pub(super) fn round_of_release(self) -> usize {
        if let Returns(orders) = self { orders } else { 10 }
    }

    /// Returns a round of a client. `first_new` is the round in which the new version has first answered it.
    pub(super) fn round(self, number: usize, first_new: Option<usize>) -> VisitorRound {
        let scan = format!("GET /{}?page=abc", "x".repeat(1 + number % 200));
        let (line, pause_ms) = match self {
            Absent => return VisitorRound::Leave,
            Repeats(line, pause_ms) => (line, pause_ms),
            Crawls if number >= 10 => ("GET /search?page=abc", 1_400),
            Bursts if first_new.is_some_and(|first| number > first + 5) => return VisitorRound::Leave,
            Bursts if first_new.is_some() => ("GET /search?page=abc", 0),
            Crawls | Bursts => ("GET /search", 300),
            Alternates if number.is_multiple_of(2) => ("GET /", 300),
            Exports(period) if number.is_multiple_of(period) => ("GET /orders/#?wait=3", 300),
            Returns(orders) if number == orders => return VisitorRound::AwaitNewTask,
            Polls if number == 2 || number >= 10 => ("GET /poll?wait=14", 100),
            Polls => ("GET /poll", 100),
            Scans if number.is_multiple_of(2) => (scan.as_str(), 200),
            Alternates | Exports(_) | Crowds | Returns(_) | Scans => ("GET /orders/#", 200),
        };
        VisitorRound::Ask(line.replace('#', &number.to_string()), Duration::from_millis(pause_ms))
    }
}
