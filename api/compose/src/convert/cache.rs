//! Converts the key `x-skep.cache` of volumes, mounts and services to the labels of services.

use skep_proto::model::cache::{CACHE_LABEL, cache_label};
use skep_proto::pb;

use super::stack::Converter;
use crate::field::Fields;
use crate::remark::Result;

/// Returns the value of the label, or `None` if the key is not set.
fn value(owner: &Fields<'_>) -> Result<Option<String>> {
    Ok(owner.get("x-skep").fields()?.get("cache").optional_flag()?.map(|is_cache| is_cache.to_string()))
}

/// Adds the labels that a service has for itself and for its mounts.
pub(super) fn apply(service: &Fields<'_>, spec: &mut pb::ServiceSpec) -> Result<()> {
    spec.labels.extend(value(service)?.map(|value| (CACHE_LABEL.to_owned(), value)));
    for item in service.get("volumes").items()? {
        let mount = item.fields()?;
        if let Some(value) = value(&mount)? {
            spec.labels.insert(cache_label(&mount.get("target").text()?), value);
        }
    }
    Ok(())
}

impl Converter<'_> {
    /// Gives the key of each top-level volume to the services that mount it.
    pub(super) fn add_cache_labels(&self, root: &Fields<'_>, services: &mut [pb::StackService]) -> Result<()> {
        for (key, declaration) in root.get("volumes").entries()? {
            let (Some(value), Some((volume, _))) = (value(&declaration.fields()?)?, self.declared.volumes.get(key))
            else {
                continue;
            };
            for spec in services.iter_mut().flat_map(|service| &mut service.spec) {
                let mounts = spec.task.iter().flat_map(|task| &task.container).flat_map(|container| &container.mounts);
                for mount in mounts.filter(|mount| mount.source == *volume) {
                    spec.labels.entry(cache_label(&mount.target)).or_insert_with(|| value.clone());
                }
            }
        }
        Ok(())
    }
}
