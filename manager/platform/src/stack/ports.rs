//! Makes the ports of databases, and those behind routes, private.

use skep_proto::model::ServiceSpec;

use super::draft::StackDraft;

impl StackDraft<'_> {
    /// Closes the inner ports of a spec. A port that the running service has open stays open.
    pub(super) fn close_inner_ports(&self, spec: &mut ServiceSpec) {
        spec.close_inner_ports(self.state.service_by_name(spec.name.as_str()).map(|live| &live.spec));
    }

    /// The same for a revision that returns. One of version 0.4 lacks the label of the ports that a user has opened.
    pub(super) fn keep_open_ports(&self, spec: &mut ServiceSpec) {
        if let Some(live) = self.state.service_by_name(spec.name.as_str()) {
            spec.keep_opened_ports(&live.spec);
        }
        self.close_inner_ports(spec);
    }
}
