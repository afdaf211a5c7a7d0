//! Upgrades three managers one by one, while visitors write rows to PostgreSQL through
//! the route of each node.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use serde_json::json;
use skep_manager::feature::NEWEST;

use super::{build_last_release, containers, upgrade};
use crate::feature_levels::feature_level;
use crate::networks::probe::inside;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, can_run, wait_for, wait_for_value};
use crate::upgrade::machine::skep;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Pause between two requests of a visitor. It leaves processor time for the daemons.
const REQUEST_PAUSE: Duration = Duration::from_millis(50);

/// Each step of the test lasts for at least this number of requests.
const REQUESTS_PER_STEP: usize = 60;

/// Creates a database if there is none, as the official image does. So lost data is an empty table.
const DATABASE: &str = "if [ ! -e /data/main ]; then
  chown postgres: /data
  su postgres -c 'initdb --no-sync --auth=trust /data/main'
  echo 'host all all all trust' >>/data/main/pg_hba.conf
  echo 'CREATE TABLE rows (id bigint)' | su postgres -c 'postgres --single -D /data/main postgres'
fi
exec su postgres -c 'exec postgres -D /data/main -h 0.0.0.0 -k /tmp'";

/// Stores the number in the query of a request. Each request resolves `db`, and connects to it.
const WEB: &str = r#"busybox mkdir -p /srv/cgi-bin
cat >/srv/cgi-bin/add <<'END'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
psql -h db -U postgres -c "INSERT INTO rows VALUES ($QUERY_STRING)" 2>&1
END
chmod +x /srv/cgi-bin/add
exec httpd -f -h /srv"#;

/// Returns a swarm of the last release, which has deployed the stack `shop` with its own command.
fn swarm_with_shop() -> Swarm {
    let (old, images) = (build_last_release(), format!("{ROOT}/target/operator"));
    let mut prepare = Command::new(format!("{ROOT}/tests/endurance/prepare"));
    assert!(prepare.args([&images, "databases"]).stdin(Stdio::null()).status().unwrap().success());
    let swarm = Swarm::with(3, 0, |machine| machine.binary.clone_from(&old));
    for machine in &swarm.machines {
        skep(machine, &format!("image import {images}/databases.tar databases")).ok();
    }
    let command = |script: &str| json!(["sh", "-ec", script.replace('$', "$$")]);
    let file = json!({
        "services": {
            "db": {
                "image": "databases", "command": command(DATABASE), "volumes": ["data:/data"], "stop_signal": "INT",
                "healthcheck": {"test": ["CMD", "pg_isready", "-h", "127.0.0.1"], "interval": "2s", "start_period": "1m"},
            },
            "web": {
                "image": "databases", "command": command(WEB), "stop_signal": "KILL", "deploy": {"replicas": 3},
                "x-skep": {"http": {"host": "shop.test", "port": 80, "tls": "off"}},
            },
        },
        "volumes": {"data": {}},
    });
    let manager = &swarm.machines[0];
    fs::write(manager.scratch("shop.yml"), file.to_string()).unwrap();
    let mut deploy = Command::new(old);
    deploy.arg("-H").arg(format!("unix://{}/skep.sock", manager.run_dir().display()));
    deploy.args("stack deploy --resolve-image never --timeout 3m shop -c".split(' ')).arg(manager.scratch("shop.yml"));
    CommandResult::of(deploy.output().unwrap()).ok();
    swarm
}

/// The outcomes of all requests.
#[derive(Default)]
struct Visits {
    rows: Mutex<BTreeSet<u64>>,
    failures: Mutex<Vec<String>>,
}

impl Visits {
    /// Adds rows through one node, until the channel `keep` is closed. No request is repeated.
    fn send(&self, address: &str, first_row: u64, keep: &Receiver<()>) {
        for row in (first_row..).take_while(|_| keep.recv_timeout(REQUEST_PAUSE) == Err(RecvTimeoutError::Timeout)) {
            match add_row(address, row) {
                Ok(()) => drop(self.rows.lock().unwrap().insert(row)),
                Err(error) => self.failures.lock().unwrap().push(format!("row {row} through {address}: {error}")),
            }
        }
    }

    #[track_caller]
    fn wait_for_more(&self, step: &str) {
        let count = || self.rows.lock().unwrap().len();
        let before = count();
        wait_for(step, SOON, || {
            let failures = self.failures.lock().unwrap().clone();
            assert!(failures.is_empty(), "{step}: {failures:#?}");
            (count() >= before + REQUESTS_PER_STEP).then_some(())
        });
    }
}

fn add_row(address: &str, row: u64) -> Result<()> {
    let mut stream = TcpStream::connect((address, 80))?;
    stream.set_read_timeout(Some(SOON))?;
    stream.write_all(format!("GET /cgi-bin/add?{row} HTTP/1.0\r\nHost: shop.test\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.split(' ').nth(1) == Some("200") && response.ends_with("INSERT 0 1\n"), "{response:?}");
    Ok(())
}

/// Runs `work` while a visitor calls each node. Returns the acknowledged rows, if no request has failed.
fn under_requests(network: &Path, addresses: &[String], work: impl FnOnce(&Visits)) -> BTreeSet<u64> {
    let visits = Visits::default();
    thread::scope(|scope| {
        // The visitors end when these senders are dropped, even after a panic.
        let mut senders = Vec::new();
        for (address, number) in addresses.iter().zip(1..) {
            let (visits, (sender, keep)) = (&visits, channel());
            senders.push(sender);
            let visit = move || {
                visits.send(address, number * 1_000_000, &keep);
                Ok(())
            };
            scope.spawn(move || inside(network, visit).unwrap());
        }
        work(&visits);
    });
    assert_eq!(visits.failures.into_inner().unwrap(), [""; 0]);
    visits.rows.into_inner().unwrap()
}

fn stored_rows(manager: &Machine) -> BTreeSet<u64> {
    let select =
        ["exec", "shop_db", "psql", "-h", "127.0.0.1", "-U", "postgres", "-Atc", "SELECT id FROM rows WHERE id > 0"];
    manager.skep_during_election(&select).ok().lines().map(|row| row.parse().unwrap()).collect()
}

#[test]
#[ignore = "builds a release; `tests/run --all` runs it"]
fn upgrade_fails_no_request_and_loses_no_row() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm_with_shop();
    let network = swarm.network.namespace();
    let addresses = Vec::from_iter(swarm.machines.iter().map(|machine| machine.address.clone()));
    let wait_for_routes = || {
        for address in &addresses {
            let outcome = || inside(&network, || add_row(address, 0)).map_err(|error| error.to_string());
            wait_for_value("the route", Ok(()), outcome);
        }
    };
    wait_for_routes();
    let (before, old_level) = (containers(&swarm), feature_level(&swarm.machines[0]));
    assert_eq!(before.len(), 4, "{before:?}");

    let rows = under_requests(&network, &addresses, |visits| {
        visits.wait_for_more("requests before the upgrade");
        for index in 0..3 {
            assert_eq!(feature_level(&swarm.machines[index]), old_level);
            upgrade(&mut swarm, index);
            visits.wait_for_more(&format!("requests after the upgrade of m{}", index + 1));
        }
        for machine in &swarm.machines {
            wait_for_value("the feature level", NEWEST.0, || feature_level(machine));
        }
        visits.wait_for_more("requests at the new level");
    });
    eprintln!("{} requests, none failed; the feature level went from {old_level} to {NEWEST}", rows.len());
    assert_eq!(containers(&swarm), before, "no task may restart");
    assert_eq!(stored_rows(&swarm.machines[0]), rows);

    skep(&swarm.machines[0], "service update --force --timeout 2m shop_db").ok();
    assert_eq!(containers(&swarm).iter().filter(|it| !before.contains(it)).count(), 1);
    assert_eq!(stored_rows(&swarm.machines[0]), rows);
    wait_for_routes();
}
