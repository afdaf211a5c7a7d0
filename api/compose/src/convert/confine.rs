//! Converts the keys `confine` and `reach` of `x-skep` at the top of a file, and `userns_mode`.

use skep_proto::model::confine::{CONFINE_LABEL, ConfineMark, ReachTarget, USERNS_LABEL};
use skep_proto::pb;

use crate::field::Fields;
use crate::remark::Result;

/// Gives each container the label that asks for confinement or for a release. Without the key, the managers keep
/// the state of the stack.
pub(super) fn add_labels(fields: &Fields<'_>, services: &mut [pb::StackService]) -> Result<()> {
    let (confine, reach) = (fields.get("confine"), fields.get("reach"));
    let is_confined = confine.flag()?;
    let mut mark = ConfineMark::default();
    for item in reach.items()? {
        mark.reach.extend(item.parsed(ReachTarget::FORM, |text| text.parse::<ReachTarget>().ok())?);
    }
    if !confine.is_set() {
        return if mark.reach.is_empty() { Ok(()) } else { Err(reach.error("needs \"confine: true\"")) };
    }
    let specs = services.iter_mut().filter_map(|service| service.spec.as_mut());
    for container in specs.filter_map(|spec| spec.task.as_mut()?.container.as_mut()) {
        if is_confined {
            mark.write(&mut container.labels);
        } else {
            container.labels.insert(CONFINE_LABEL.to_owned(), false.to_string());
        }
    }
    Ok(())
}

/// Returns the label for `userns_mode: host`. The managers remove it from a service that is not confined.
pub(super) fn userns_label(service: &Fields<'_>) -> Result<Option<(String, String)>> {
    Ok(service.get("userns_mode").choice(&[("host", ())])?.map(|()| (USERNS_LABEL.to_owned(), "host".to_owned())))
}
