//! Checks that the sources of a task's bind mounts respond. The executor accesses these paths on the
//! daemon's async threads, so a path that hangs would stop the whole node.

use std::path::Path;

use skep_proto::model::MountKind;
use skep_runtime::disk::{RESPONSE_TIME_MAX, check_responds};

use crate::executor::template::expand;
use crate::order::TaskOrder;
use crate::sys::ExecError;

/// Returns an error if the source of a bind mount is on a filesystem that hangs.
pub(super) async fn check_respond(order: &TaskOrder, hostname: &str) -> Result<(), ExecError> {
    let binds = order.template.spec.container.mounts.iter().filter(|mount| matches!(mount.kind, MountKind::Bind(_)));
    // The creation of the container reports an invalid template.
    for source in binds.filter_map(|mount| expand(&mount.source, order, hostname).ok()) {
        let checked = tokio::task::spawn_blocking(move || check_responds(Path::new(&source), RESPONSE_TIME_MAX)).await;
        if let Ok(Err(error)) = checked {
            return Err(ExecError::of_node("prepare the mounts", error));
        }
    }
    Ok(())
}
