//! Functions without effect, for programs that were written against release d8809833. The init
//! process of a container creates all its filesystems itself.

use super::{RootExtras, RootStep};

/// Returns `false`, because the runtime prepares no filesystems.
#[must_use]
pub const fn can_use_prepared(_extras: &RootExtras) -> bool {
    false
}

/// Returns `steps` unchanged.
#[must_use]
pub const fn remaining_steps(steps: Vec<RootStep>) -> Vec<RootStep> {
    steps
}
