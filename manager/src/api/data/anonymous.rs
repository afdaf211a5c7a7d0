//! Finds the data in a `VOLUME` of an image that a stack leaves behind, and says how to get at it.
//!
//! Such a volume belongs to the id of its service, so no new service can continue with it.

use skep_proto::model::data::{image_volume_path, is_path};
use skep_proto::model::mount::clean_path;
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{Mount, MountKind, ServiceSpec};

use super::explain::place_of;
use crate::store::{DataClaim, State, repository_of};

/// Returns the anonymous volume whose data a new service of a stack would lack: that of a former service
/// with its name or its image. `leaves` says which of the present services count as former ones.
pub(crate) fn former_data<'a>(
    state: &'a State,
    spec: &ServiceSpec,
    leaves: &dyn Fn(&str) -> bool,
) -> Option<&'a DataClaim> {
    let stack = stack_of(&spec.labels)?;
    let name = spec.name.folded();
    let claims = || state.claims().iter().map(|it| &**it).filter(|it| it.stack == stack);
    let is_left = |old: &DataClaim| old.left > 0 || (leaves(&old.service) && state.claimant(old).is_some());
    let has_successor = |old: &DataClaim| {
        let mut later = claims().filter(|it| old.left > 0 && it.since >= old.left && it.left == 0);
        later.any(|it| it.image == old.image && it.target == old.target)
    };
    let is_alike = |old: &DataClaim| {
        old.service == name || (old.image == repository_of(spec) && !spec.mode.is_job() && !has_successor(old))
    };
    let is_anonymous = |mount: &Mount| matches!(mount.kind, MountKind::Volume(_)) && mount.source.is_empty();
    let is_covered = |old: &DataClaim| {
        spec.task.container.mounts.iter().any(|it| !is_anonymous(it) && clean_path(&it.target) == old.target)
    };
    let found = claims().filter(|old| state.has_image_volume(old) && is_left(old) && !is_covered(old) && is_alike(old));
    found.max_by_key(|old| (old.service == name, old.since))
}

/// Returns the place of an anonymous volume, with the command that prints its name.
pub(crate) fn whereabouts(state: &State, claim: &DataClaim) -> String {
    format!("{} ({} lists it there)", place_of(state, claim), list_command(claim))
}

/// Returns the steps that bring the data of a claim into `source`, if it is in an anonymous volume.
pub(super) fn copy_steps(state: &State, old: &DataClaim, source: &str, spec: &ServiceSpec) -> Option<String> {
    image_volume_path(&old.source)?;
    let writer = state.service_by_name(&old.service).filter(|_| old.left == 0);
    let stop = writer.map(|it| format!("stop its writer with `skep service scale {}=0`, ", it.spec.name));
    let label =
        stack_of(&spec.labels).map(|stack| format!(",volume-label={NAMESPACE_LABEL}={stack}")).unwrap_or_default();
    let to = if is_path(source) { "-v PATH:/to".to_owned() } else { format!("--mount src={source},dst=/to{label}") };
    Some(format!(
        "{}find the volume on that node with {}, copy it there with `skep run --rm -v VOLUME:/from {to} busybox \
         cp -a /from/. /to`",
        stop.unwrap_or_default(),
        list_command(old),
    ))
}

fn list_command(claim: &DataClaim) -> String {
    let service = claim.source.split(':').nth(1).unwrap_or_default();
    let format = r#"'{{.Name}} {{.Label "skep.kept.path"}}'"#;
    format!("`skep volume ls --filter label=skep.kept.service-id={service} --format {format}`")
}
