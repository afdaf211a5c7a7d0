//! Snapshots of directories in restic's repository format.
