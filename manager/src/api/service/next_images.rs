//! Gives the review of a request the volumes of the images that its client has not read.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{NodeId, ServiceSpec};
use skep_proto::pb;

use crate::images::ImageService;
use crate::store::{Change, Store};

/// Reads images through the nodes. It leaves an invalid request alone, so the login of a service is used only
/// for a caller who may change that service.
#[derive(Clone, Debug)]
pub(super) struct ImageReader {
    pub(super) store: Store,
    pub(super) images: ImageService,
    pub(super) own: NodeId,
}

impl ImageReader {
    /// Returns the volumes for a spec that the caller may store. `known` is what the client has read.
    pub(super) async fn of_spec(
        &self,
        spec: &ServiceSpec,
        login: Option<pb::RegistryLogin>,
        known: Option<pb::VolumePaths>,
    ) -> Option<pb::VolumePaths> {
        Box::pin(self.images.needed_volumes(spec, login, self.own, known.is_some())).await.or(known)
    }

    /// Completes the request for a service that may return to its stack.
    pub(super) async fn complete_creation(&self, request: &mut pb::CreateServiceRequest) {
        let (Some(spec), Some(deployed)) = (request.spec.as_deref(), &mut request.deployed_with) else { return };
        let Ok(spec) = ServiceSpec::try_from(spec.clone()) else { return };
        if self.store.read().service_by_name(spec.name.as_str()).is_none() {
            deployed.volume_paths =
                self.of_spec(&spec, request.registry_login.clone(), deployed.volume_paths.take()).await;
        }
    }

    /// Completes the request for a whole stack.
    pub(super) async fn complete_deploy(&self, request: &mut pb::DeployStackRequest) {
        let Some(stack) = &request.spec else { return };
        // The deploy gives such a spec the digest that its service has.
        let keeps_image = |spec: &pb::ServiceSpec| {
            let next = spec.image_volumes_request();
            let state = self.store.read();
            let live = state.service_by_name(&spec.name).filter(|_| next.content.is_empty());
            live.is_some_and(|it| it.spec.task.container.image == next.reference)
        };
        let specs = stack.services.iter().flat_map(|it| &it.spec).filter(|it| !keeps_image(it)).cloned().collect();
        let found = self.of_stack(&stack.name, specs, request).await;
        request.volume_paths.extend(found);
    }

    /// Returns the volumes for specs of a stack, by their names. `sent` has the logins and the findings of the client.
    pub(super) async fn of_stack(
        &self,
        stack: &str,
        specs: Vec<pb::ServiceSpec>,
        sent: &pb::DeployStackRequest,
    ) -> BTreeMap<String, pb::VolumePaths> {
        let is_own = |spec: &pb::ServiceSpec| {
            self.store.read().service_by_name(&spec.name).is_none_or(|live| stack_of(&live.spec.labels) == Some(stack))
        };
        let read = |mut spec: pb::ServiceSpec| async move {
            spec.labels.insert(NAMESPACE_LABEL.to_owned(), stack.to_owned());
            let login = sent.registry_logins.get(&spec.name).cloned();
            let known = sent.volume_paths.get(&spec.name).cloned();
            let spec = ServiceSpec::try_from(spec).ok()?;
            Some((spec.name.to_string(), self.of_spec(&spec, login, known).await?))
        };
        join_all(specs.into_iter().filter(is_own).map(read)).await.into_iter().flatten().collect()
    }

    /// Returns the volumes for a change that may be the rollback of a service.
    pub(super) async fn of_rollback(&self, change: &Change) -> Option<pb::VolumePaths> {
        let Change::RollbackService { service, to, .. } = change else { return None };
        let spec = self.store.read().service(*service)?.past_spec(*to)?.clone();
        self.of_spec(&spec, None, None).await
    }
}
