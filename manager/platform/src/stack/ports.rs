//! Makes the ports of databases, and those behind routes, private.

use skep_proto::model::ServiceSpec;
use skep_proto::model::exposure::OPEN_PORTS_LABEL;

use super::draft::StackDraft;

impl StackDraft<'_> {
    /// Closes the inner ports of a spec. A port that the running service has open stays open.
    pub(super) fn close_inner_ports(&self, spec: &mut ServiceSpec) {
        spec.close_inner_ports(self.state.service_by_name(spec.name.as_str()).map(|live| &live.spec));
    }

    /// The same for a revision that returns. One of version 0.4 lacks the label of the ports that a user has opened.
    pub(super) fn keep_open_ports(&self, spec: &mut ServiceSpec) {
        let live = self.state.service_by_name(spec.name.as_str()).filter(|_| spec.exposed_ports().next().is_some());
        if let Some(open) = live.and_then(|it| it.spec.settings().open_ports()) {
            spec.labels.entry(OPEN_PORTS_LABEL.to_owned()).or_insert_with(|| open.to_owned());
        }
        self.close_inner_ports(spec);
    }
}
