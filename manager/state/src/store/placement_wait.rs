//! The reasons for which the scheduler leaves a task without a node.

/// Why a task has no node yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlacementWait {
    /// No node passes the filters. The text names the nodes, their obstacles and the remedies.
    NoSuitableNode(Box<str>),
    /// The only node with its data was removed.
    RemovedNode,
    /// Its service is being removed.
    RemovedService,
    /// A task of a removed service still has its volumes.
    BusyVolumes,
    /// The previous task of its slot still has its volumes.
    OtherWriter,
    /// Another replica still has its volumes.
    OtherReplica,
    /// A task of another service still has its volumes.
    FormerWriter,
    /// The previous task of its slot may still write its first files. This wait ends by itself.
    FirstWrites,
    /// The claims of its service do not come to rest.
    UnsettledClaims,
    /// The nodes have not reported its host paths yet.
    NoReports,
    /// Its data first gets a safety snapshot.
    SnapshotFirst,
    /// A service with the same data is placed first.
    PartnerFirst,
    /// Its volumes are being moved.
    VolumeMoves,
    /// Preempted tasks are stopping.
    RoomSoon,
}

impl PlacementWait {
    /// Returns the sentence for users.
    #[must_use]
    pub fn text(&self) -> &str {
        match self {
            Self::NoSuitableNode(text) => text,
            Self::RemovedNode => "no suitable node (the only possible node was removed)",
            Self::RemovedService => "the service is being removed",
            Self::BusyVolumes => "waits for a task of the removed service to release the volumes",
            Self::OtherWriter => "waits for the previous task of its slot to release the volumes",
            Self::OtherReplica => "waits for another replica to stop and release the volumes",
            Self::FormerWriter => "waits for a task of another service to stop and release the volumes",
            Self::FirstWrites => {
                "waits for the previous task of its slot to stop, because that task may still write files"
            }
            Self::UnsettledClaims => {
                "waits, because the managers keep changing their record of its data; please report this fault"
            }
            Self::NoReports => "waits for the nodes to report which of them has its host paths",
            Self::SnapshotFirst => "waits for a snapshot of the data, unless it stalls for 30 seconds",
            Self::PartnerFirst => "waits for the node of a service with the same data",
            Self::VolumeMoves => "waits for the move of its volumes; see `skep volume ls --cluster`",
            Self::RoomSoon => "waits for other tasks to stop and free their resources",
        }
    }
}

impl std::fmt::Display for PlacementWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.text())
    }
}
