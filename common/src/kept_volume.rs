//! The labels of a volume that a task has got from a `VOLUME` of its image. The engine keeps such a volume
//! for the next task of its slot. Nodes store the labels, so their names must not change.

/// The prefix of all these labels. A service cannot set them.
pub const KEPT_PREFIX: &str = "skep.kept.";

/// The name of the service.
pub const KEPT_SERVICE: &str = "skep.kept.service";

/// The id of the service.
pub const KEPT_SERVICE_ID: &str = "skep.kept.service-id";

/// The number of the task's replica, or its node.
pub const KEPT_SLOT: &str = "skep.kept.slot";

/// The path in the container.
pub const KEPT_PATH: &str = "skep.kept.path";

/// The volumes of one slot and path agree in these labels.
pub const SLOT_LABELS: [&str; 3] = [KEPT_SERVICE_ID, KEPT_SLOT, KEPT_PATH];

/// Orders the volumes of a slot and path by their last use. The next task takes the highest.
pub const TURN: &str = "skep.kept.turn";

/// The image of the last task, as its container names it. It is empty once the slot has left the volume.
pub const KEPT_IMAGE: &str = "skep.kept.image";

/// The last start of a task on the volume, in milliseconds since 1970.
pub const KEPT_USED_AT: &str = "skep.kept.used-at";

/// Not empty while only tasks of a service with several replicas have used the volume.
pub const KEPT_BY_REPLICA: &str = "skep.kept.replica";

/// The value of [`KEPT_BY_REPLICA`] for a volume that the next replica does not get.
pub const USED_ONCE: &str = "once";

/// A summary of the files that came from the image, as `COUNT:TIMES`.
pub const INITIAL_FILES: &str = "skep.kept.initial-files";

/// The value of [`INITIAL_FILES`] for a volume that counts as data, whatever its files are.
pub const WRITTEN: &str = "written";

/// With the id of a container that a reboot has ended, the label for the position of a volume among the
/// anonymous volumes of that container.
pub const LOST_BY: &str = "skep.kept.lost-by.";

/// Marks a snapshot that was restored under a new name. The first mount with labels replaces it with these.
pub const UNOWNED: &str = "skep.unowned";
