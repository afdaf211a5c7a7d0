//! Pins the images of specs. The command line, Docker's API and the gRPC API all use this function.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};

use crate::model::image::digest_in;
use crate::model::stack::stack_of;
use crate::pb;

/// Maximum number of images that are looked up at the same time. Further ones wait.
pub const LOOKUPS_MAX: usize = 16;

/// The images of a spec that get their current digests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinnedImages {
    /// The container's image, and those of mounts and pre-start steps.
    All,
    /// Only those of mounts and pre-start steps.
    Others,
}

/// Stores in each spec what its image names mean for its stack. `resolve` adds the client's login and
/// options to a request, and calls `Local.ResolveImage`. Returns the warnings and notices.
///
/// # Errors
/// If `resolve` fails. No spec is changed then.
pub async fn pin_images<E, F: Future<Output = Result<pb::ResolveImageReply, E>>>(
    specs: Vec<(&mut pb::ServiceSpec, PinnedImages)>,
    resolve: impl Fn(pb::ResolveImageRequest) -> F,
) -> Result<Vec<String>, E> {
    let mut containers = Vec::new();
    let mut lookups = BTreeMap::new();
    for (spec, images) in specs {
        let stack = stack_of(&spec.labels).unwrap_or_default().to_owned();
        let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { continue };
        let main = (images == PinnedImages::All).then(|| container.image.clone());
        for reference in container.unpinned_images_mut().into_iter().map(|name| name.clone()).chain(main) {
            let key = (stack.clone(), reference.clone());
            let request = pb::ResolveImageRequest { reference, stack: stack.clone(), ..Default::default() };
            lookups.entry(key.clone()).or_insert_with(|| Box::pin(resolve(request)).map_ok(|reply| (key, reply)));
        }
        containers.push((stack, container, images));
    }
    let found: BTreeMap<_, _> = stream::iter(lookups.into_values()).buffer_unordered(LOOKUPS_MAX).try_collect().await?;
    for (stack, container, images) in containers {
        let reply = |name: &str| &found[&(stack.clone(), name.to_owned())];
        if images == PinnedImages::All {
            container.image_digest.clone_from(&reply(&container.image).content);
        }
        for name in container.unpinned_images_mut() {
            let pb::ResolveImageReply { content, is_shared, .. } = reply(name);
            // Other nodes could not get an image by an id that only this node knows.
            if let Some(digest) = digest_in(content).filter(|_| *is_shared || content.contains('@')) {
                *name = format!("{name}@{digest}");
            }
        }
    }
    Ok(found.into_values().flat_map(|reply| [reply.notice, reply.warning]).filter(|text| !text.is_empty()).collect())
}
