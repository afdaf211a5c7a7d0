//! The volumes of the stack, and their snapshots.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use crate::Result;
use crate::cluster::Cluster;
use crate::machine::{hostname, output};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Volume {
    Rabbitmq,
    Postgres,
    Uploads,
}

#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub(crate) created: SystemTime,
    pub(crate) is_scheduled: bool,
    /// The path of its repository below the folder `backups` of its holder.
    pub(crate) repository: String,
}

impl Snapshot {
    pub(crate) fn age(&self) -> Duration {
        self.created.elapsed().unwrap_or_default()
    }
}

impl Volume {
    pub(crate) const ALL: [Self; 3] = [Self::Rabbitmq, Self::Postgres, Self::Uploads];
    pub(crate) const LARGE: [Self; 2] = [Self::Postgres, Self::Uploads];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Rabbitmq => "shop_rabbitmq",
            Self::Postgres => "shop_postgres",
            Self::Uploads => "shop_uploads",
        }
    }

    /// Returns the node that has the volume until a machine dies.
    pub(crate) fn first_node(self) -> usize {
        match self {
            Self::Rabbitmq => 0,
            Self::Postgres => 1,
            Self::Uploads => 2,
        }
    }

    /// Returns the folder with its files on that node.
    pub(crate) fn first_folder(self, cluster: &Cluster) -> Result<PathBuf> {
        let inspect = format!("volume inspect --format {{{{.Mountpoint}}}} {}", self.name());
        Ok(cluster.on_node(self.first_node(), &inspect)?.trim().into())
    }

    /// Takes a snapshot of the copy on a node, and waits for it.
    pub(crate) fn save(self, cluster: &Cluster, node: usize) -> Result<()> {
        let line = format!("volume snapshot create -q --from {} {}", hostname(node), self.name());
        cluster.command(&[], &line)?.success().map(drop)
    }

    /// Returns the snapshots of the copy on a node, the oldest first.
    pub(crate) fn snapshots(self, cluster: &Cluster, node: usize) -> Result<Vec<Snapshot>> {
        let format = "{{.CreatedAt}},{{.Reason}},{{.Repository}}";
        let list = format!("volume snapshot ls --format {format} --from {} {}", hostname(node), self.name());
        let mut snapshots = cluster.ask(&list)?.lines().map(parse).collect::<Result<Vec<_>>>()?;
        snapshots.sort_by_key(|snapshot| snapshot.created);
        Ok(snapshots)
    }

    pub(crate) fn newest_snapshot(self, cluster: &Cluster, node: usize) -> Result<Snapshot> {
        Ok(self.snapshots(cluster, node)?.pop().ok_or_else(|| format!("{} has no snapshot", self.name()))?)
    }
}

fn parse(line: &str) -> Result<Snapshot> {
    let [time, reason, repository] = Vec::from_iter(line.split(','))[..] else {
        return Err(format!("the list of snapshots has the line `{line}`").into());
    };
    let seconds = output(Command::new("date").args(["+%s", "-d", time]))?.trim().parse()?;
    Ok(Snapshot {
        created: SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
        is_scheduled: reason == "scheduled",
        repository: repository.to_owned(),
    })
}
