//! Reboots a machine when its stand-in for `systemctl` asks for that, and remembers the times.

use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, thread};

use crate::cluster::{Cluster, NODES};
use crate::machine::hostname;
use crate::{Result, lock, say};

/// Time from the end of a shutdown to the next boot.
const OFF_TIME: Duration = Duration::from_secs(10);

/// A reboot whose machine has got its power again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reboot {
    pub(crate) node: usize,
    /// The start of the shutdown.
    pub(crate) begun: Instant,
    /// The start of the boot.
    pub(crate) booted: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Reboots(Mutex<Vec<Reboot>>);

impl Reboots {
    /// Follows the requests of all machines until the program ends.
    pub(crate) fn start(&'static self, cluster: &'static Cluster) {
        for node in 0..NODES {
            thread::spawn(move || {
                // The read waits until `ssh/systemctl` has written to the pipe.
                while fs::read(cluster.reboot_pipe(node)).is_ok() {
                    if let Err(error) = self.reboot(cluster, node) {
                        say(&format!("The reboot of {} has failed: {error}", hostname(node)));
                    }
                }
            });
        }
    }

    fn reboot(&self, cluster: &Cluster, node: usize) -> Result<()> {
        let begun = Instant::now();
        cluster.shut_down(node)?;
        thread::sleep(OFF_TIME);
        lock(&self.0).push(Reboot { node, begun, booted: Instant::now() });
        cluster.boot(node)
    }

    pub(crate) fn since(&self, since: Instant) -> Vec<Reboot> {
        lock(&self.0).iter().filter(|reboot| reboot.begun >= since).copied().collect()
    }
}
