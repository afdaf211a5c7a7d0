//! Decides what an image name means for one stack.
//!
//! A name with a registry means that registry. A short name means the image that the stack or an admin
//! has given this name, and else Docker Hub. Other images count only if the registry gives none.

use skep_image_reference::{ImageReference, names_registry};
use skep_proto::model::NodeId;
use skep_proto::pb::{self, ImageOrigin, ImageScope};

use super::choice::{self, ImageCandidate};
use super::owners::{self, ImageUser};
use super::{ClusterImageError, records};
use skep_manager_state::store::ProposeError;

/// When an image counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ImageRank {
    /// Before the registry in the name.
    BeforeRegistry,
    /// If the registry gives no image, or if it is newer than an image that comes before the registry.
    AfterRegistry,
    /// It is another stack's, and counts if the name has no other meaning.
    LastResort,
    /// It is another stack's, and never counts.
    Foreign,
    /// The caller may not use it.
    Withheld,
}

/// An image with the wanted name.
#[derive(Clone, Debug)]
pub(super) struct NamedImage {
    pub(super) candidate: ImageCandidate,
    pub(super) name: pb::ImageName,
    pub(super) rank: ImageRank,
}

/// One question about a name.
pub(super) struct NameLookup<'a> {
    pub(super) user: ImageUser<'a>,
    pub(super) request: &'a pb::ShareImageRequest,
    pub(super) name: &'a ImageReference,
    pub(super) asking: NodeId,
}

impl NameLookup<'_> {
    fn is_short(&self) -> bool {
        !names_registry(&self.request.reference)
    }

    fn precedes_registry(&self) -> bool {
        self.request.precedes_registry || self.request.scope() == ImageScope::Published
    }

    fn is_foreign(&self, name: &pb::ImageName) -> bool {
        let is_own = match self.user.is_limited() {
            true => self.user.covers(&name.stack),
            false => name.stack.eq_ignore_ascii_case(&self.request.stack),
        };
        !is_own && !name.stack.is_empty()
    }

    /// Returns whether a token has given an image the bare name of its stack, such as `redis`.
    fn may_imitate(&self, name: &pb::ImageName) -> bool {
        let repository = self.name.repository();
        name.by_token && (name.stack == repository || !repository.contains(['/', '_']))
    }

    fn rank(&self, name: &pb::ImageName, is_usable: bool, comes_first: bool) -> ImageRank {
        let is_for_stack = self.user.is_limited() || !self.request.stack.is_empty();
        match self.is_foreign(name) {
            _ if !is_usable => ImageRank::Withheld,
            true if self.name.digest().is_some() && owners::origin(name) != ImageOrigin::Push => {
                ImageRank::BeforeRegistry
            }
            true if self.may_imitate(name) || (name.by_token && is_for_stack) => ImageRank::Foreign,
            true => ImageRank::LastResort,
            false if comes_first => ImageRank::BeforeRegistry,
            false => ImageRank::AfterRegistry,
        }
    }

    /// Returns the images with the name that the cluster stores, and those of the asking node.
    pub(super) fn at_hand(&self) -> Vec<NamedImage> {
        let repository = self.name.repository();
        let mut found = Vec::new();
        for (_, image) in records::all(self.user.state) {
            if image.repository == repository || image.repository == self.name.path() {
                found.extend(self.stored(image, image.repository == repository));
            }
        }
        found.extend(self.on_node(self.asking, self.request.local.clone(), self.request.token_build.clone()));
        found
    }

    fn stored(&self, image: &pb::ImageContent, is_namesake: bool) -> Vec<NamedImage> {
        let mut names = owners::names(self.user.state, image);
        let is_addressed = !is_namesake && choice::is_in_repository(self.user.state, self.name, image);
        let has_tag = |name: &pb::ImageName| name.tag == self.name.tag();
        if is_addressed || (names.is_empty() && is_namesake) {
            // With the address of the cluster, a name means what a pull would get.
            let source = image.tags.get(self.name.tag()).copied();
            let tag = source.map(|_| self.name.tag().to_owned()).unwrap_or_default();
            names = vec![pb::ImageName { tag, source, ..Default::default() }];
        } else if !is_namesake {
            names.retain(|name| name.host == self.name.registry() && !self.is_short());
        } else if !self.is_short() {
            let is_build = |name: &pb::ImageName| owners::origin(name) == ImageOrigin::Build;
            names.retain(|name| owners::origin(name) != ImageOrigin::Push);
            names.retain(|name| !name.by_token || (is_build(name) && self.request.prefers_build));
        }
        let named = |name: pb::ImageName| {
            let origin = owners::origin(&name);
            let digest = match self.name.digest() {
                Some(digest) => image.pins().find(|pin| *pin == digest)?,
                None if !has_tag(&name) => return None,
                None if origin == ImageOrigin::Push => image.digest(),
                None => &image.parts.as_ref()?.image_id,
            };
            let tag = name.source.unwrap_or_default();
            let repository = image.repository.clone();
            let candidate = ImageCandidate { digest: digest.to_owned(), repository, tag, node: None };
            let comes_first = !is_namesake
                || self.name.digest().is_some()
                || (origin == ImageOrigin::Build && self.request.prefers_build)
                || (self.is_short() && (candidate.hides_registry() || !name.stack.is_empty()));
            Some(NamedImage { rank: self.rank(&name, self.user.may_use(image), comes_first), candidate, name })
        };
        names.into_iter().filter_map(named).collect()
    }

    /// Describes the image that a node has under the name, and the one that a limited token has built there.
    pub(super) fn on_node(
        &self,
        node: NodeId,
        plain: Option<pb::NodeImage>,
        token_build: Option<pb::NodeImage>,
    ) -> Vec<NamedImage> {
        let repository = self.name.repository();
        let is_twin = |it: &pb::NodeImage| !it.is_loaded && token_build.as_ref().is_some_and(|built| built.id == it.id);
        let mut found = Vec::from_iter(plain.filter(|it| !is_twin(it)).map(|image| self.plain_image(node, image)));
        if let Some(image) = token_build.filter(|_| self.is_short()) {
            let candidate = ImageCandidate::on_node(self.user.state, self.name, node, image);
            let stack = self.user.repository_stack(&repository).unwrap_or(&repository).to_owned();
            let name = pb::ImageName { stack, by_token: true, ..self.name_of(&candidate) };
            found.push(NamedImage { rank: self.rank(&name, self.user.covers(&name.stack), true), candidate, name });
        }
        found.retain(|it| self.name.digest().is_none_or(|digest| digest == it.candidate.digest));
        found
    }

    fn name_of(&self, candidate: &ImageCandidate) -> pb::ImageName {
        pb::ImageName { tag: self.name.tag().to_owned(), source: Some(candidate.tag), ..Default::default() }
    }

    fn plain_image(&self, node: NodeId, image: pb::NodeImage) -> NamedImage {
        let state = self.user.state;
        let is_loaded = image.is_loaded;
        let candidate = ImageCandidate::on_node(state, self.name, node, image);
        let mut copies: Vec<_> = records::all(state).map(|(_, image)| image).collect();
        copies.retain(|it| it.repository == candidate.repository && it.pins().any(|pin| pin == candidate.digest));
        let mut name = pb::ImageName { is_loaded, ..self.name_of(&candidate) };
        // An admin's `stack deploy --build` also leaves the name on the node.
        let builds = copies.iter().flat_map(|it| owners::names(state, it));
        let builds = builds.filter(|it| owners::origin(it) == ImageOrigin::Build && !is_loaded);
        let build = builds.min_by_key(|it| self.is_foreign(it));
        let is_usable = match owners::id_digits(self.request.reference.split('@').next().unwrap_or_default()) {
            _ if !self.user.is_limited() => true,
            Some(digits) => digits.len() == 64 && self.user.withheld(&candidate.digest).is_none(),
            None => {
                copies.iter().any(|it| self.user.may_use(it))
                    || (build.is_none() && self.user.may_use_of_node(&candidate.repository, is_loaded))
            }
        };
        let comes_first = node == self.asking
            && self.request.scope() != ImageScope::Published
            && (self.name.digest().is_some() || (self.is_short() && build.is_none()));
        if let Some(build) = build {
            name.stack = build.stack;
            name.by_token = build.by_token;
        }
        NamedImage { rank: self.rank(&name, is_usable, comes_first), candidate, name }
    }

    /// Returns whether the name can mean an image of the cluster, so that the other nodes must be asked.
    pub(super) fn is_open(&self, found: &[NamedImage]) -> bool {
        let is_here = |it: &NamedImage| it.rank == ImageRank::AfterRegistry && it.candidate.node == Some(self.asking);
        let skips_registry = self.request.scope() == ImageScope::Managers && found.iter().any(is_here);
        found.iter().any(|it| it.rank == ImageRank::BeforeRegistry)
            || (!self.precedes_registry() && (skips_registry || !choice::is_from_registry(self.user.state, self.name)))
    }

    /// Returns the images among which the newest one wins.
    fn counting<'f>(&self, found: &'f [NamedImage]) -> Vec<&'f NamedImage> {
        if !self.is_open(found) {
            return Vec::new();
        }
        let of = |rank| found.iter().filter(move |it| it.rank == rank);
        let mut counting: Vec<_> = of(ImageRank::BeforeRegistry).collect();
        if counting.is_empty() || self.is_short() || self.request.prefers_build {
            counting.extend(of(ImageRank::AfterRegistry));
        }
        let searches_all = self.request.scope() == ImageScope::Nodes || self.name.digest().is_some();
        if !searches_all && counting.iter().all(|it| it.candidate.tag.origin() == ImageOrigin::Worker) {
            counting.clear();
        }
        if counting.is_empty() {
            counting.extend(of(ImageRank::LastResort).filter(|it| searches_all || !it.name.by_token));
        }
        counting
    }

    /// Returns the image that the name means, unless that is left to the registry, and the reply for it.
    pub(super) fn decide(
        &self,
        found: &[NamedImage],
    ) -> Result<(Option<NamedImage>, pb::ShareImageReply), ClusterImageError> {
        let counting = self.counting(found);
        let candidates: Vec<_> = counting.iter().map(|it| it.candidate.clone()).collect();
        let (best, warning) = choice::choose(self.user.state, self.name, self.asking, &candidates);
        let chosen = counting.into_iter().find(|it| Some(&it.candidate) == best.as_ref());
        let local = self.request.local.as_ref().map(|image| &image.id);
        let is_visible = |it: &&NamedImage| matches!(it.rank, ImageRank::BeforeRegistry | ImageRank::AfterRegistry);
        let mut reply = pb::ShareImageReply {
            warnings: Vec::from_iter(warning),
            hides_local: local.is_some_and(|id| !found.iter().filter(is_visible).any(|it| it.candidate.digest == *id)),
            is_withheld: self.name.digest().is_some_and(|digest| self.user.withheld(digest).is_some()),
            ..Default::default()
        };
        match chosen {
            Some(chosen) => {
                reply.digest.clone_from(&chosen.candidate.digest);
                reply.notice = self.notice(chosen).unwrap_or_default();
            }
            None => {
                self.refuse_withheld(found)?;
                reply.notice = self.passed_over(found).unwrap_or_default();
            }
        }
        Ok((chosen.cloned(), reply))
    }

    /// Fails if the name can only mean an image that the caller may not use.
    fn refuse_withheld(&self, found: &[NamedImage]) -> Result<(), ClusterImageError> {
        let is_same = |text: &str| ImageReference::parse(text).is_ok_and(|it| it.familiar() == self.name.familiar());
        for image in found.iter().filter(|it| it.rank == ImageRank::Withheld) {
            let repository = &image.candidate.repository;
            let is_meant = match self.name.digest() {
                Some(digest) => !self.precedes_registry() && self.user.withheld(digest).is_some(),
                None if *repository != self.name.repository() => image.name.host.is_empty(),
                None => {
                    self.is_open(found)
                        && !self.may_imitate(&image.name)
                        && !self.user.containers().flat_map(|it| it.images()).any(is_same)
                }
            };
            if is_meant {
                return Err(ClusterImageError::Write(ProposeError::Forbidden(format!(
                    "use repository {repository}: it is outside the stacks of this token; use an image of your stack, \
                     or write the name with its registry"
                ))));
            }
        }
        Ok(())
    }

    /// Says where an image is from, if the user may expect the registry's.
    fn notice(&self, chosen: &NamedImage) -> Option<String> {
        let NamedImage { candidate, name, rank } = chosen;
        let short = self.name.familiar();
        let full = format!("{}/{}:{}", self.name.registry(), self.name.path(), self.name.tag());
        let source = match (candidate.tag.origin(), name.stack.as_str()) {
            (ImageOrigin::Push, "") => "the image that was pushed into the cluster".to_owned(),
            (ImageOrigin::Push, stack) => format!("the image that stack {stack} has pushed into the cluster"),
            (_, "") => format!("the image of {}", candidate.place(self.user.state)),
            (_, stack) => format!("the last build of stack {stack}"),
        };
        let is_plain = name.stack.is_empty() && candidate.tag.origin() != ImageOrigin::Push;
        let may_be_public = candidate.repository.contains('/')
            || (!is_plain && !candidate.repository.contains('_'))
            || choice::is_from_registry(self.user.state, self.name);
        match rank {
            _ if self.name.digest().is_some() || candidate.tag.origin() == ImageOrigin::Worker => None,
            ImageRank::LastResort => Some(format!("{short} means {source}, because it has no other image")),
            _ if candidate.repository != self.name.repository() || !may_be_public => None,
            _ if self.is_short() => Some(format!("{short} means {source}; for that of Docker Hub, write {full}")),
            ImageRank::BeforeRegistry => {
                Some(format!("{short} means {source}; for that of its registry, run `skep registry rm {short}`"))
            }
            _ => Some(format!("{short} means {source}, and not that of its registry")),
        }
    }

    /// Tells an admin that the name does not mean the image of another stack.
    fn passed_over(&self, found: &[NamedImage]) -> Option<String> {
        let foreign = found.iter().filter(|it| matches!(it.rank, ImageRank::Foreign | ImageRank::LastResort));
        let newest = foreign.max_by_key(|it| it.candidate.tag.named_at).filter(|_| self.name.digest().is_none())?;
        let short = self.name.familiar();
        Some(format!(
            "stack {} has its own {short}, which is not used here; to use that one, write {short}@{}",
            newest.name.stack, newest.candidate.digest
        ))
    }
}
