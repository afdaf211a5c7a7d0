//! Stores the files of a stack, and finds out which images belong to other stacks.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use futures_util::TryStreamExt;
use serde_json::json;
use skep_image::oci::Document;
use skep_image::{DraftImage, ImageError, ImageStore, LayerFiles, parse_reference};
use skep_proto::model::ApiRole;
use skep_proto::model::stack::stack_of;
use skep_proto::pb;
use tokio::sync::Mutex;

use super::daemon::DaemonConnection;
use crate::build::{BuildRights, StoredFiles};
use crate::call::{Call, Reply};
use crate::endpoint::{Answer, blocking};
use crate::error::HttpError;

routes! {
    POST "/skep/files" => store_files,
}

/// Uploads of the same files take turns, because each one removes their image at its end.
static TURNS: [Mutex<()>; 64] = [const { Mutex::const_new(()) }; 64];

/// Stores a tar archive in the cluster, as an image with one layer.
async fn store_files(mut call: Call) -> Answer {
    let (daemon, name) = (DaemonConnection::to_manager(&call).await?, call.query.text("name").to_owned());
    parse_reference(&name)?;
    let mut tags = vec![name.clone()];
    if let Some(rights) = build_rights(&call).await? {
        rights.check_name(&name)?;
        tags = rights.local_names(&tags);
    }
    let (images, mut archive, tag) = (call.api.config.images.store().clone(), call.archive_body(), name.clone());
    let draft = blocking(move || draft_image(&images, &mut archive, &tag)).await?;
    let _turn = TURNS[draft.config.digest().hex().bytes().map(usize::from).sum::<usize>() % TURNS.len()].lock().await;
    let images = call.api.config.images.store().clone();
    let id = blocking(move || images.add_draft(&draft, &tags)).await?.id;
    let request = pb::ResolveImageRequest { reference: name, image_id: id.clone(), ..Default::default() };
    let published = daemon.local().resolve_image(request).await;
    // The cluster has its own copy. A name on this node would outlive the stack and its rights.
    let (images, added) = (call.api.config.images.clone(), id.clone());
    if let Err(error) = blocking(move || images.remove(&added, true)).await {
        tracing::debug!(%error, "the files of a stack stay in the image store");
    }
    Ok(Reply::json(&StoredFiles { id, warning: published?.into_inner().warning }))
}

fn draft_image(images: &ImageStore, archive: &mut dyn Read, name: &str) -> Result<DraftImage, ImageError> {
    let layers = Vec::from_iter(images.add_layer(LayerFiles::Archive(archive))?.map(Arc::new));
    // An image without an architecture fits all nodes. The name gives each stack its own image.
    let config = json!({
        "os": "linux",
        "history": [{ "comment": name }],
        "rootfs": { "type": "layers", "diff_ids": layers.iter().map(|layer| &layer.diff_id).collect::<Vec<_>>() },
    });
    let config = Document::verified(None, config.to_string().into_bytes())?;
    Ok(DraftImage { config, layers })
}

/// Returns the rights of the client, or `None` if it controls the whole machine.
pub(crate) async fn build_rights(call: &Call) -> Result<Option<BuildRights>, HttpError> {
    let Some(client) = call.client.limited.as_ref().filter(|it| it.rights.role < ApiRole::Admin) else {
        return Ok(None);
    };
    let (mut stacks, mut published) = (BTreeSet::new(), BTreeSet::new());
    if !client.rights.covers(None) {
        let daemon = DaemonConnection::with_all_rights(call).await?;
        let mut services = daemon.control().list_services(pb::ListServicesRequest::default()).await?.into_inner();
        while let Some(entry) = services.try_next().await? {
            stacks.extend(entry.service.and_then(|it| stack_of(&it.spec?.labels).map(str::to_owned)));
        }
        let mut tokens = daemon.rights().list_api_tokens(pb::ListApiTokensRequest {}).await?.into_inner();
        while let Some(token) = tokens.try_next().await? {
            stacks.extend(token.rights.unwrap_or_default().stacks);
        }
        let mut images = daemon.images().list_cluster_images(pb::ImageSelector::default()).await?.into_inner();
        while let Some(entry) = images.try_next().await? {
            let pb::ImageContent { repository, tags, .. } = entry.image.unwrap_or_default();
            published.extend(tags.iter().filter_map(|(name, tag)| match tag.origin() {
                pb::ImageOrigin::Push => Some(format!("{repository}:{name}")),
                pb::ImageOrigin::Build => Some(repository.clone()),
                _ => None,
            }));
        }
    }
    Ok(Some(BuildRights {
        rights: client.rights.clone(),
        caller: call.client.metadata.clone(),
        stacks,
        published,
        audience: client.audience,
        logins: client.logins.clone(),
        store: call.api.config.images.store().clone(),
    }))
}
