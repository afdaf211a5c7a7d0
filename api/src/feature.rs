//! The feature levels that the `skep` command knows. `skep_manager::feature` has all levels.

use skep_proto::model::FeatureLevel;

/// The oldest level that this version supports.
pub const OLDEST: FeatureLevel = FeatureLevel(1);

/// The first level at which local data binds its tasks, volumes can move, and tasks outlast the
/// absence of their daemon.
pub const LOCAL_DATA: FeatureLevel = FeatureLevel(4);
