//! The loss of all machines, and the restore from the target.

use std::collections::BTreeSet;

use super::backups::TARGET;
use super::{Outcome, REPAIRS};
use crate::operator::knowledge::{Operator, SHOP, Storage};
use crate::operator::reports::services;
use crate::operator::site::Client::Skep;
use crate::operator::site::{MACHINES, MANAGER};
use crate::support::{SOON, wait_for};

impl Operator {
    /// The volumes return to their newest snapshots, and that of the shop lacks the last migration. Host paths are
    /// excluded, so the operator brings their files, as the restore advises.
    pub(super) fn lose_all_machines(&mut self) -> Outcome {
        for action in REPAIRS {
            while self.act(*action).is_some() {}
        }
        while self.remove_unrelated_stack().is_some() {}
        self.check();
        if !self.databases.iter().all(|database| database.runs) {
            return None;
        }
        self.snapshot_of(SHOP);
        let shop_rows = self.databases[SHOP].rows.clone();
        self.release()?;
        // This snapshot also waits until the target has the state with the release.
        let orders = self.databases.iter().position(|database| database.storage == Storage::Volume)?;
        self.snapshot_of(orders);
        let order_rows = self.databases[orders].rows.clone();
        self.check();

        let lost = self.site.ask("node ls -q");
        (0..MACHINES).for_each(|node| self.cut_power(node));
        (0..MACHINES).for_each(|node| self.site.reinstall(node));
        let lacking = self.restore_from_target();
        // A scheduled snapshot can have later rows, so these are not given up.
        for (index, rows) in [(SHOP, shop_rows), (orders, order_rows)] {
            let database = &mut self.databases[index];
            database.rows = rows;
            database.home = Some(MANAGER);
            database.abandoned = None;
        }
        (1..MACHINES).for_each(|node| self.site.join(node));
        self.bring_host_paths(&lacking);
        for id in lost.split_whitespace() {
            self.command(MANAGER, &format!("node rm --force {id}"));
        }
        self.command(MANAGER, &format!("backup-target resume {TARGET}"));
        self.has_leftovers = false;
        self.check();
        // Older backups lead to the lost nodes.
        self.back_up()
    }

    /// Returns the services whose host paths the restore has named.
    fn restore_from_target(&mut self) -> BTreeSet<String> {
        let address = &self.site.hosts[MANAGER].machine.address;
        let line = format!("restore --timeout 2s --advertise-addr {address} --from {}", self.target_access());
        let result = self.run(Skep, &line);
        assert_eq!(result.code, 1, "seed {}: the restore must name the host paths: {result:?}", self.seed);
        self.site.record_id(MANAGER);
        let paths = result.err.lines().filter(|line| line.contains("its backup is turned off"));
        paths.filter_map(|line| Some(line.strip_prefix("Not back: service ")?.split(' ').next()?.to_owned())).collect()
    }

    fn bring_host_paths(&self, lacking: &BTreeSet<String>) {
        for service in services(&self.site).into_iter().filter(|service| lacking.contains(&service.name)) {
            let database = self.databases.iter().find(|database| database.name == service.database);
            let node = database.and_then(|database| database.home).unwrap_or(MANAGER);
            let line =
                format!("service use-copy {} --node {}", service.name, self.site.hosts[node].id.as_ref().unwrap());
            // A new node needs a moment to report its paths.
            wait_for(&line, SOON, || (self.run(Skep, &line).code == 0).then_some(()));
        }
    }
}
