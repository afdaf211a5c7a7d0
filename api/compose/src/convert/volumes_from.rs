//! Converts `volumes_from`: a service gets the volumes and bind mounts of other services of the
//! stack.

use std::collections::BTreeMap;

use skep_proto::pb;

use super::stack::{Converter, memory_of};
use crate::field::{Field, Fields};
use crate::remark::Result;

/// An item of `volumes_from`.
pub(super) struct VolumesFromItem<'f> {
    /// The cluster-wide name of the other service.
    pub(super) service: String,
    is_read_only: bool,
    field: Field<'f>,
}

impl Converter<'_> {
    pub(super) fn volume_sources<'f>(&self, service: &Fields<'f>) -> Result<Vec<VolumesFromItem<'f>>> {
        let mut sources = Vec::new();
        for field in service.get("volumes_from").items()? {
            let text = field.required_text()?;
            let (key, is_read_only) = match text.split_once(':').unwrap_or((&text, "rw")) {
                (key, mode @ ("ro" | "rw")) => (key, mode == "ro"),
                ("container", _) => {
                    return Err(field.error(
                        "cannot name a container, because it can be on another node; declare its volumes with \
                         \"external: true\", and name them in \"volumes\"",
                    ));
                }
                _ => return Err(field.expected("SERVICE, SERVICE:ro or SERVICE:rw")),
            };
            sources.push(VolumesFromItem { service: self.known_service(key, field)?, is_read_only, field });
        }
        Ok(sources)
    }

    /// Copies the mounts in dependency order, so that chains of `volumes_from` work. The caller
    /// must already have rejected cycles.
    pub(super) fn add_volumes_from(&mut self, fields: &[Fields<'_>], services: &mut [pb::StackService]) -> Result<()> {
        let positions: BTreeMap<String, usize> =
            services.iter().map(|service| service.name().to_owned()).zip(0..).collect();
        let mut open: Vec<Vec<VolumesFromItem<'_>>> =
            fields.iter().map(|service| self.volume_sources(service)).collect::<Result<_>>()?;
        while let Some(next) = open.iter().position(|sources| {
            !sources.is_empty() && sources.iter().all(|source| open[positions[&source.service]].is_empty())
        }) {
            for source in std::mem::take(&mut open[next]) {
                let theirs = mounts(&mut services[positions[&source.service]]).clone();
                self.budget.spend(theirs.iter().map(memory_of).sum(), source.field.place)?;
                copy(&source, theirs, mounts(&mut services[next]))?;
                let message = format!(
                    "a task shares files with {} only on the same node, and not the volumes that only its image declares",
                    source.service
                );
                self.remarks.notice(source.field.place, message);
            }
        }
        Ok(())
    }
}

fn mounts(service: &mut pb::StackService) -> &mut Vec<pb::Mount> {
    let task = service.spec.get_or_insert_default().task.get_or_insert_default();
    &mut task.container.get_or_insert_default().mounts
}

/// Adds another service's mounts to `own`. As in Docker, only volumes and bind mounts are copied,
/// and existing mounts in `own` take precedence.
fn copy(source: &VolumesFromItem<'_>, mut theirs: Vec<pb::Mount>, own: &mut Vec<pb::Mount>) -> Result<()> {
    let (field, other) = (source.field, &source.service);
    let advice = "name the same volume in \"volumes\" of both services";
    theirs.retain(|mount| matches!(mount.kind(), pb::MountKind::Volume | pb::MountKind::Bind));
    if theirs.is_empty() {
        return Err(field.error(format!("names {other}, which has no \"volumes\" in the file; {advice}")));
    }
    for mut mount in theirs {
        if own.iter().any(|existing| existing.target == mount.target) {
            continue;
        }
        let is_private = [".Service.", ".Task.ID", ".Task.Name"].iter().any(|part| mount.source.contains(*part));
        if mount.source.is_empty() || (is_private && mount.source.contains("{{")) {
            let target = &mount.target;
            return Err(
                field.error(format!("cannot share {target}, which belongs only to a task of {other}; {advice}"))
            );
        }
        mount.read_only |= source.is_read_only;
        if mount.kind() == pb::MountKind::Volume {
            // An empty volume must be populated from the image of the service named in
            // `volumes_from`, not from this service's image.
            mount.volume.get_or_insert_default().no_copy = true;
        }
        own.push(mount);
    }
    Ok(())
}
