//! Checks and records the calls that make a node change a volume. They propose no transaction, and
//! only the node knows the stack of a volume.

use std::sync::Arc;

use skep_proto::model::{ApiRole, ServiceSpec};
use skep_proto::pb::{AuditBatch, AuditKind, AuditRecord};
use tonic::{Request, Status};

use super::UserCall;
use crate::guard::backlog::bounded;
use skep_manager_state::store::{Change, Exemption, State, Transaction};
use skep_manager_state::sys;
use skep_manager_swarm::requests::ApiError;

impl UserCall {
    /// Returns the call that a request belongs to. Its RPC must have a rule.
    pub(crate) fn of<T>(request: &Request<T>) -> Arc<Self> {
        Arc::clone(request.extensions().get().expect("the guard has seen the call"))
    }

    /// Checks that the caller may change a volume. `stack` is its label, or empty.
    pub(crate) fn admit_volume(&self, action: &str, name: &str, stack: &str) -> Result<(), Status> {
        let state = self.guard.store.read();
        let admitted = match stack {
            "" => {
                self.scope(&state).require_role(ApiRole::Admin, format!("{action} volume {name}, which is of no stack"))
            }
            _ => self.scope(&state).require_stack(Some(stack), "volume", name),
        };
        admitted.map_err(|error| self.refuse(error))
    }

    /// Checks that the caller may take data from a service.
    pub(crate) fn admit_service(&self, state: &State, spec: &ServiceSpec) -> Result<(), Status> {
        self.scope(state).require_service(spec).map_err(|error| self.refuse(error))
    }

    /// Stores the record of an order, which the caller must send only afterwards.
    pub(crate) async fn record_order(&self, record: AuditRecord) -> Result<(), Status> {
        self.confirm().map_err(|error| self.refuse(error))?;
        let batch =
            AuditBatch { records: vec![bounded(self.completed(AuditKind::Change, record))], ..Default::default() };
        let transaction = Transaction { changes: vec![Change::Audit(Box::new(batch))], at: sys::now() };
        self.guard.store.unreviewed(Exemption::OrderRecord).propose(transaction).await.map_err(ApiError::Write)?;
        Ok(())
    }

    /// Records that a node has not carried out an order.
    pub(crate) fn note_failure(&self, record: AuditRecord) {
        self.note(AuditKind::Change, record);
    }
}
