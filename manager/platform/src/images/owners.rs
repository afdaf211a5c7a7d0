//! Decides to which stacks an image belongs, and which tokens may use it.

use skep_image_reference::is_hex;
use skep_proto::model::ContainerSpec;
use skep_proto::model::image::{TokenAudience, repository_stack};
use skep_proto::pb::{self, ImageOrigin};

use super::records;
use super::usage::{keys_in, keys_of};
use skep_manager_state::store::State;

/// A node reads a name with this many hex digits as the start of an image id.
const ID_DIGITS_MIN: usize = 2;

/// Returns the digits of a name that a node can read as an image id, or as the start of one.
pub(crate) fn id_digits(name: &str) -> Option<&str> {
    Some(name.trim_start_matches("sha256:")).filter(|it| (ID_DIGITS_MIN..=64).contains(&it.len()) && is_hex(it))
}

/// Returns how an image got a name.
pub(crate) fn origin(name: &pb::ImageName) -> ImageOrigin {
    name.source.unwrap_or_default().origin()
}

fn is_published(origin: ImageOrigin) -> bool {
    matches!(origin, ImageOrigin::Push | ImageOrigin::Build)
}

fn has_token(state: &State, stack: &str) -> bool {
    state.api_tokens().flat_map(|token| &token.rights.stacks).any(|it| it.eq_ignore_ascii_case(stack))
}

/// Returns the names of an image. Below feature level 5, only its tags were stored. Such a tag belongs to
/// a stack if a token of that stack can have built or pushed it.
pub(crate) fn names(state: &State, image: &pb::ImageContent) -> Vec<pb::ImageName> {
    let mut names = image.names.clone();
    for (tag, source) in image.tags.iter().filter(|(tag, _)| image.names.iter().all(|name| name.tag != **tag)) {
        let stack = repository_stack(&image.repository, |it| is_published(source.origin()) && has_token(state, it));
        names.push(pb::ImageName {
            tag: tag.clone(),
            stack: stack.unwrap_or_default().to_owned(),
            source: Some(*source),
            by_token: stack.is_some(),
            ..Default::default()
        });
    }
    names
}

/// A caller, as far as images are concerned.
#[derive(Clone, Copy)]
pub(crate) struct ImageUser<'a> {
    pub(crate) state: &'a State,
    /// The stacks of a limited token. Empty: the caller has all stacks.
    pub(crate) stacks: &'a [String],
}

impl<'a> ImageUser<'a> {
    /// Returns whether the caller has only some stacks.
    pub(crate) fn is_limited(self) -> bool {
        !self.stacks.is_empty()
    }

    /// Returns whether the caller has rights in a stack.
    pub(crate) fn covers(self, stack: &str) -> bool {
        !self.is_limited() || self.stacks.iter().any(|own| own.eq_ignore_ascii_case(stack))
    }

    fn is_stack(self, stack: &str) -> bool {
        (self.is_limited() && self.covers(stack))
            || self.state.services_of_stack(stack).next().is_some()
            || has_token(self.state, stack)
    }

    /// Returns the stack whose tokens may push to a repository.
    pub(crate) fn repository_stack(self, repository: &str) -> Option<&str> {
        repository_stack(repository, |stack| self.is_stack(stack))
    }

    /// Returns the containers of the services in the stacks of a limited token.
    pub(crate) fn containers(self) -> impl Iterator<Item = &'a ContainerSpec> {
        self.stacks.iter().flat_map(|stack| self.state.services_of_stack(stack)).map(|it| &it.spec.task.container)
    }

    fn audience(self) -> TokenAudience {
        match self.stacks {
            [stack] if self.state.preview(stack).is_some() => TokenAudience::PreviewCommitters,
            [stack] if self.state.follower(stack).is_some() => TokenAudience::Committers,
            _ => TokenAudience::Deployers,
        }
    }

    /// Returns whether the caller may use an image that a node has in this repository.
    pub(crate) fn may_use_of_node(self, repository: &str, is_loaded: bool) -> bool {
        self.audience().may_use_of_node((repository, is_loaded), |it| self.is_stack(it), |it| self.covers(it))
    }

    /// Returns whether the caller may run a stored image, or build on it.
    pub(crate) fn may_use(self, image: &pb::ImageContent) -> bool {
        let name_counts = self.audience() != TokenAudience::PreviewCommitters;
        let opens = |name: &pb::ImageName| match name.stack.as_str() {
            "" => !is_published(origin(name)) && self.may_use_of_node(&image.repository, name.is_loaded),
            stack => self.covers(stack) && (name.by_token || name_counts),
        };
        let is_own = self.repository_stack(&image.repository).is_some_and(|stack| self.covers(stack));
        !self.is_limited()
            || (is_own && name_counts)
            || (!image.is_published && self.may_use_of_node(&image.repository, false))
            || names(self.state, image).iter().any(opens)
            || self.containers().flat_map(keys_in).any(|used| keys_of(image).any(|key| key == used))
    }

    /// Returns the image because of which the caller may not use a digest. Several repositories can have
    /// the same image, and the right to one of them is enough.
    pub(crate) fn withheld(self, digest: &str) -> Option<&'a pb::ImageContent> {
        let has_digest = |image: &&pb::ImageContent| image.has_blob(digest) || image.pins().any(|pin| pin == digest);
        let images: Vec<_> = records::all(self.state).map(|(_, image)| image).filter(has_digest).collect();
        let first = *images.first()?;
        let is_open =
            images.iter().any(|image| self.may_use(image) || image.public_digests.iter().any(|it| it == digest));
        (!is_open).then_some(first)
    }

    /// Returns `name` for each stack for which the caller builds or pushes. `stack` may be empty.
    pub(crate) fn own_names(self, stack: &str, name: &pb::ImageName) -> Vec<pb::ImageName> {
        let stacks = if self.is_limited() { self.stacks } else { &[stack.to_owned()] };
        let by_token = self.is_limited();
        stacks.iter().map(|it| pb::ImageName { stack: it.to_ascii_lowercase(), by_token, ..name.clone() }).collect()
    }
}
