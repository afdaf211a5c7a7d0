//! Builds the site: the machines, the stack, its data with a first snapshot, and the visitors.

use std::process::Command;
use std::sync::{Mutex, MutexGuard};
use std::{env, thread};

use crate::cluster::{Cluster, NODES};
use crate::machine::output;
use crate::reboots::Reboots;
use crate::shop::{Part, Shop};
use crate::sys::enter_network_of;
use crate::visitors::Visitors;
use crate::volume::Volume;
use crate::{Result, Scale, Settings, data, in_parallel, join, lock, say, wait_for};

/// The only node without data, which is the worker.
pub(crate) const NODE_WITHOUT_DATA: usize = 3;

/// The site lives until the program ends. The end of its PID namespace then removes all machines at once.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) scale: Scale,
    pub(crate) cluster: &'static Cluster,
    pub(crate) shop: Shop,
    pub(crate) visitors: Visitors,
    pub(crate) reboots: Reboots,
    /// The holder of this lock gets the next turn, so a row cannot take two turns in a row while another waits.
    next_turn: Mutex<()>,
    turn: Mutex<()>,
}

impl Site {
    pub(crate) fn build(settings: &Settings) -> Result<&'static Self> {
        let scale = settings.scale;
        say("Starting the machines.");
        let cluster: &Cluster = Box::leak(Box::new(Cluster::start(&settings.dir)?));
        // A new service goes to the node with its volume, so each run has the same placement.
        for volume in Volume::ALL {
            cluster.on_node(volume.first_node(), &format!("volume create {}", volume.name()))?;
        }
        say(&format!("Writing {} uploads.", scale.uploads));
        write_uploads(cluster, scale.uploads)?;
        say("Deploying the stack.");
        let (shop, visitors) = (Shop::open(cluster)?, Visitors::new(cluster, scale));
        let (reboots, next_turn, turn) = Default::default();
        let site: &Self = Box::leak(Box::new(Self { scale, cluster, shop, visitors, reboots, next_turn, turn }));
        site.reboots.start(cluster);
        site.load_data()?;
        site.visitors.start();
        Part::ALL.into_iter().try_for_each(|part| site.visitors.wait_for_answers(part))?;
        Ok(site)
    }

    fn load_data(&self) -> Result<()> {
        say(&format!("Loading {} accounts.", self.scale.accounts));
        self.as_client(|| {
            data::load_accounts(&mut wait_for("PostgreSQL", data::patient_session)?, self.scale.accounts)
        })?;
        say("Taking the first snapshots.");
        // The second snapshot has nothing to store, so the schedule does not begin with the whole volume.
        for _ in 0..2 {
            if let Err(error) = in_parallel(Volume::LARGE, |volume| volume.save(self.cluster, volume.first_node())) {
                say(&format!("The run goes on without a snapshot: {error}"));
            }
        }
        Ok(())
    }

    /// Waits until no other row uses the machines. The turn ends when the guard is dropped.
    pub(crate) fn turn(&self) -> MutexGuard<'_, ()> {
        let _next = lock(&self.next_turn);
        lock(&self.turn)
    }

    /// Runs `work` in a thread that is outside the swarm, like a visitor.
    pub(crate) fn as_visitor<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        in_network_of(self.cluster.switch.pid(), work)
    }

    /// Runs `work` in a thread that is in the network of the stack.
    pub(crate) fn as_client<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let client = wait_for("a client", || Ok(self.cluster.containers("client").pop().ok_or("none runs")?))?;
        in_network_of(client.pid, work)
    }

    /// Switches all machines on, and waits until the user's files run.
    pub(crate) fn return_to_normal(&self) -> Result<()> {
        (0..NODES).try_for_each(|node| self.cluster.boot(node))?;
        (0..NODES).try_for_each(|node| self.cluster.wait_for_status(node, "Ready"))?;
        self.shop.prepare()
    }
}

fn in_network_of<T: Send>(pid: u32, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| {
        join(scope.spawn(|| {
            enter_network_of(pid)?;
            work()
        }))
    })
}

/// Writes the uploads in a process of their machine, so that their page cache counts towards its memory.
fn write_uploads(cluster: &Cluster, count: u64) -> Result<()> {
    let (node, folder) = (Volume::Uploads.first_node(), Volume::Uploads.first_folder(cluster)?);
    let mut command = Command::new("env");
    command.args(&cluster.machine(node).launcher).arg(env::current_exe()?);
    output(command.arg("--write-uploads").arg(folder).arg(count.to_string())).map(drop)
}
