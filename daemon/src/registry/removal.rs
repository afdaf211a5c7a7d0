//! Removes a token's build together with its name in the cluster. Otherwise the next deploy would find it again.

use skep_image::{ImageStore, parse_reference};
use skep_proto::model::image::TOKEN_BUILD_PREFIX;
use skep_proto::pb;
use tonic::{Code, Status};

use super::ClusterRegistry;
use crate::grpc::image::blocking;

impl ClusterRegistry {
    /// Removes a tag or an image from the cluster, and the builds of tokens with these names from this node.
    pub(crate) async fn remove_with_builds(&self, store: &ImageStore, wanted: pb::ImageSelector) -> Result<(), Status> {
        let mut tags = vec![wanted.tag.clone()];
        let mut image = None;
        if wanted.tag.is_empty() && !wanted.digest.is_empty() {
            let stored = self.images(&wanted.repository, "", &wanted.digest).await?;
            image = stored.into_iter().find(|it| it.digest() == wanted.digest);
            tags = image.iter().flat_map(|it| &it.names).map(|name| name.tag.clone()).collect();
        }
        // After both a success and NOT_FOUND, the leader has accepted the client's right to the repository.
        let mut result = self.client().remove_cluster_image(wanted.clone()).await.map(drop);
        if !wanted.prunes || result.as_ref().is_err_and(|status| status.code() != Code::NotFound) {
            return result;
        }
        let is_meant = |id: &str| !id.is_empty() && image.as_ref().is_none_or(|it| it.has_blob(id));
        for tag in tags {
            let name = format!("{}:{tag}", wanted.repository);
            if !parse_reference(&name).is_ok_and(|it| it.repository() == wanted.repository && it.tag() == tag) {
                continue;
            }
            let build = format!("{TOKEN_BUILD_PREFIX}{name}");
            if let Some(id) = store.own_image(&build).map(|it| it.id).filter(|id| is_meant(&id.to_string())) {
                let mut names = vec![build.clone()];
                // A build `STACK_…` also has its plain name.
                let is_twin = store.own_image(&name).is_some_and(|it| it.id == id) && !store.is_loaded(&id);
                if is_twin && wanted.repository.contains('_') && !wanted.repository.contains('/') {
                    names.push(name.clone());
                }
                let store = store.clone();
                blocking(move || names.iter().rev().try_for_each(|name| store.remove(name, true).map(drop))).await?;
                result = Ok(());
            }
            if is_meant(&self.id_on_other_managers(build).await?) {
                return Err(Status::failed_precondition(format!(
                    "failed to remove the build {name}: another manager still has it, and a deploy would use it; \
                     run `skep registry rm {name}` with the address of the manager that has built it"
                )));
            }
        }
        result
    }

    /// Returns the id of the image that another manager has under this name, or else an empty text.
    async fn id_on_other_managers(&self, reference: String) -> Result<String, Status> {
        if parse_reference(&reference).is_err() {
            return Ok(String::new());
        }
        let scope = pb::ImageScope::Managers.into();
        let asked =
            pb::ShareImageRequest { reference, node: self.node.clone(), scope, dry_run: true, ..Default::default() };
        Ok(self.client().share_image(asked).await?.into_inner().digest)
    }
}
