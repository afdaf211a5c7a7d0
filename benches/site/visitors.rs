//! The load of the site. Each node has a visitor for each route, and a writer for PostgreSQL. They run
//! until the program ends, and never repeat a request.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, NODES};
use crate::data::{patient_session, scatter, upload};
use crate::http::{BadStatus, Browser};
use crate::machine::hostname;
use crate::protocols::Database;
use crate::shop::Part;
use crate::site::Site;
use crate::sys::enter_network_of;
use crate::{Result, Scale, lock, time_of_day, wait_for};

/// Time from the start of one request of a visitor to the start of its next one.
const VISIT_PERIOD: Duration = Duration::from_millis(500);

/// The same time for a writer. The four writers make 20 transactions a second.
const WRITE_PERIOD: Duration = Duration::from_millis(200);

/// A visitor of the application stores an upload with one of this many requests.
const VISITS_PER_UPLOAD: usize = 10;

/// A request of a visitor that has ended.
#[derive(Clone, Debug)]
pub(crate) struct Visit {
    part: Part,
    pub(crate) node: usize,
    pub(crate) begun: Instant,
    pub(crate) time: Duration,
    pub(crate) outcome: Outcome,
}

impl Visit {
    pub(crate) fn ended(&self) -> Instant {
        self.begun + self.time
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.outcome != Outcome::Success
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Success,
    BadStatus,
    NoAnswer,
}

impl Outcome {
    fn of(result: &Result<()>) -> Self {
        match result {
            Ok(()) => Self::Success,
            Err(error) if error.is::<BadStatus>() => Self::BadStatus,
            Err(_) => Self::NoAnswer,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Store {
    Postgres,
    Uploads,
}

/// A write that its server has acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Receipt {
    id: u64,
    store: Store,
    pub(crate) begun: Instant,
    pub(crate) ended: Instant,
}

#[derive(Debug)]
pub(crate) struct Visitors {
    cluster: &'static Cluster,
    accounts: u64,
    next_id: AtomicU64,
    visits: Mutex<Vec<Visit>>,
    receipts: Mutex<Vec<Receipt>>,
}

impl Visitors {
    pub(crate) fn new(cluster: &'static Cluster, scale: Scale) -> Self {
        let (visits, receipts) = Default::default();
        Self { cluster, accounts: scale.accounts, next_id: scale.uploads.into(), visits, receipts }
    }

    pub(crate) fn start(&'static self) {
        for node in 0..NODES {
            for part in Part::ALL {
                thread::spawn(move || self.repeat(&part.host(), node, || self.visit(part, node)));
            }
            thread::spawn(move || self.repeat("postgres", node, || self.write(node)));
        }
    }

    /// Runs a client again after each failure, and logs a failure that differs from the one before.
    fn repeat(&self, server: &str, node: usize, client: impl Fn() -> Result<()>) -> ! {
        let mut last = String::new();
        loop {
            if let Err(error) = client().map_err(|error| error.to_string())
                && error != last
            {
                self.cluster.log(&format!("{} {server} at {}: {error}", time_of_day(), hostname(node)));
                last = error;
            }
            thread::sleep(VISIT_PERIOD);
        }
    }

    /// Sends requests over one connection, until one fails.
    fn visit(&self, part: Part, node: usize) -> Result<()> {
        enter_network_of(self.cluster.switch.pid())?;
        let mut browser = Browser::new(node, part.host());
        for number in 1.. {
            let begun = Instant::now();
            let result = if part == Part::App && number % VISITS_PER_UPLOAD == 0 {
                self.record(Store::Uploads, |id| {
                    browser.request("PUT", &format!("/uploads/{id}"), &upload(id))?.success().map(drop)
                })
            } else {
                browser.get("/").and_then(|response| response.success().map(drop))
            };
            lock(&self.visits).push(Visit { part, node, begun, time: begun.elapsed(), outcome: Outcome::of(&result) });
            result?;
            thread::sleep(VISIT_PERIOD.saturating_sub(begun.elapsed()));
        }
        Ok(())
    }

    /// Changes random accounts from the container `client` of a node, until a transaction fails.
    fn write(&self, node: usize) -> Result<()> {
        // The thread must not keep the network namespace of an ended container alive.
        enter_network_of(self.cluster.switch.pid())?;
        if !self.cluster.is_on(node) {
            return Err("the machine is off".into());
        }
        let client = self.cluster.containers("client").into_iter().find(|container| container.node == node);
        enter_network_of(client.ok_or("the node has no client")?.pid)?;
        let mut session = Database::Postgres.connect()?;
        loop {
            let begun = Instant::now();
            self.record(Store::Postgres, |id| {
                let change =
                    format!("UPDATE accounts SET balance = balance + 1 WHERE id = {}", scatter(id) % self.accounts);
                session.sql(&format!("{change}; INSERT INTO writes VALUES ({id})")).map(drop)
            })?;
            thread::sleep(WRITE_PERIOD.saturating_sub(begun.elapsed()));
        }
    }

    /// Makes a write with a new number, and remembers it if it succeeds.
    fn record(&self, store: Store, write: impl FnOnce(u64) -> Result<()>) -> Result<()> {
        let (id, begun) = (self.next_id.fetch_add(1, Ordering::Relaxed), Instant::now());
        write(id)?;
        lock(&self.receipts).push(Receipt { id, store, begun, ended: Instant::now() });
        Ok(())
    }

    /// Waits until a new request for a part has succeeded at each node. So no earlier one is still open.
    pub(crate) fn wait_for_answers(&self, part: Part) -> Result<()> {
        let since = Instant::now();
        wait_for(&format!("answers of {}", part.host()), || {
            let visits = self.visits_since(part, since);
            let has_answer = |node: &usize| visits.iter().any(|visit| visit.node == *node && !visit.has_failed());
            let silent = (0..NODES).find(|node| !has_answer(node));
            silent.map_or(Ok(()), |node| Err(format!("{} has none", hostname(node)).into()))
        })
    }

    /// Waits until a store has acknowledged a new write.
    pub(crate) fn wait_for_write(&self, store: Store) -> Result<()> {
        let since = Instant::now();
        wait_for("a write", || Ok(self.first_write_since(store, since).ok_or("none has succeeded")?)).map(drop)
    }

    /// Returns the first acknowledged write that has begun after a moment.
    pub(crate) fn first_write_since(&self, store: Store, since: Instant) -> Option<Receipt> {
        lock(&self.receipts).iter().find(|receipt| receipt.store == store && receipt.begun >= since).copied()
    }

    pub(crate) fn visits_since(&self, part: Part, since: Instant) -> Vec<Visit> {
        lock(&self.visits).iter().filter(|visit| visit.part == part && visit.begun >= since).cloned().collect()
    }

    /// Returns the acknowledged writes to a store, the oldest first.
    pub(crate) fn receipts(&self, store: Store) -> Vec<Receipt> {
        lock(&self.receipts).iter().filter(|receipt| receipt.store == store).copied().collect()
    }

    /// Reads a store. Returns the acknowledged writes that it lacks, the oldest first, and forgets them.
    pub(crate) fn take_lost(&self, site: &Site, store: Store) -> Result<Vec<Receipt>> {
        let mut lost = self.receipts(store);
        let stored = match store {
            Store::Postgres => site.as_client(|| wait_for("the rows of PostgreSQL", stored_rows))?,
            Store::Uploads => site.as_visitor(|| wait_for("the uploads", || stored_uploads(&lost)))?,
        };
        lost.retain(|receipt| !stored.contains(&receipt.id));
        let ids = BTreeSet::from_iter(lost.iter().map(|receipt| receipt.id));
        lock(&self.receipts).retain(|receipt| !ids.contains(&receipt.id));
        Ok(lost)
    }
}

fn stored_rows() -> Result<BTreeSet<u64>> {
    Ok(patient_session()?.read_all()?.into_iter().collect())
}

/// Returns the numbers of these uploads that the application serves with their right content.
fn stored_uploads(receipts: &[Receipt]) -> Result<BTreeSet<u64>> {
    let mut browser = Browser::new(0, Part::App.host());
    let mut stored = BTreeSet::new();
    for &Receipt { id, .. } in receipts {
        let response = browser.get(&format!("/uploads/{id}"))?;
        if response.status != 404 && response.success()? == upload(id) {
            stored.insert(id);
        }
    }
    Ok(stored)
}
