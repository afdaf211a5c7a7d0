//! RPCs for rollbacks, for the control of an update, and for the history of a service.

use skep_proto::convert::ConvertError;
use skep_proto::model::Service;
use skep_proto::pb;

use super::control::ControlService;
use crate::api::rollout::{self, RolloutError};
use crate::api::{ApiError, lookup};
use crate::store::{Change, State};
use crate::sys;

impl ControlService {
    pub(super) async fn rollback(&self, request: pb::RollbackServiceRequest) -> Result<pb::ServiceReply, ApiError> {
        let to = (request.to_spec_version != 0).then_some(request.to_spec_version);
        if request.version == 0 {
            return self.change_rollout(&request.r#ref, |_, service| rollout::rollback(service, to)).await;
        }
        let (id, mut change) = {
            let state = self.store.read();
            let service = lookup::service(&state, &request.r#ref)?;
            (service.id, rollout::rollback(service, to)?)
        };
        if let Change::RollbackService { if_version, .. } = &mut change {
            *if_version = request.version;
        }
        self.propose(change).await?;
        self.reply(id)
    }

    pub(super) async fn steer_update(&self, request: pb::ControlUpdateRequest) -> Result<pb::ServiceReply, ApiError> {
        let (word, now) = (&request.r#ref, sys::now());
        match request.action() {
            pb::UpdateAction::Pause => self.change_rollout(word, |state, it| rollout::pause(state, it, now)).await,
            pb::UpdateAction::Resume => self.change_rollout(word, |_, it| rollout::resume(it, now)).await,
            pb::UpdateAction::Abort => self.change_rollout(word, |state, it| rollout::abort(state, it, now)).await,
            pb::UpdateAction::Unspecified => Err(ConvertError::Missing { message: "request", field: "action" }.into()),
        }
    }

    pub(super) fn history(&self, word: &str) -> Result<pb::ServiceHistoryReply, ApiError> {
        let state = self.store.read();
        Ok(pb::ServiceHistoryReply { specs: rollout::history(lookup::service(&state, word)?) })
    }

    /// Proposes a change that is computed from the newest version of a service.
    async fn change_rollout(
        &self,
        word: &str,
        change: impl Fn(&State, &Service) -> Result<Change, RolloutError>,
    ) -> Result<pb::ServiceReply, ApiError> {
        let id = lookup::service(&self.store.read(), word)?.id;
        let change = |state: &State| -> Result<Change, ApiError> {
            let service = state.service(id).ok_or_else(|| lookup::not_found("service", &id))?;
            Ok(change(state, service)?)
        };
        self.propose_newest(change).await?;
        self.reply(id)
    }
}
