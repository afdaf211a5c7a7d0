//! The feature levels that the `skep` command knows. `skep_manager::feature` has all levels.

use skep_proto::model::FeatureLevel;

/// The oldest level that this version supports.
pub const OLDEST: FeatureLevel = FeatureLevel(1);
