//! The leader's record of the images that nodes fetch for tasks which they do not have yet.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use skep_proto::model::{ContainerSpec, NodeId, ServiceId};

/// Identifies all images that a container of a service needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageSet {
    /// The service, whose login the nodes use.
    pub service: ServiceId,
    hash: u64,
}

impl ImageSet {
    /// Returns the images of a container of this service.
    #[must_use]
    pub fn of(service: ServiceId, container: &ContainerSpec) -> Self {
        let mut hasher = DefaultHasher::new();
        container.images().for_each(|name| name.hash(&mut hasher));
        Self { service, hash: hasher.finish() }
    }
}

/// How far the fetch of some images has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ImageSupply {
    /// No task must wait for an image.
    #[default]
    Ready,
    /// This node does not have the images yet.
    Fetching(NodeId),
    /// This node cannot get them. The text is a sentence that begins with the node.
    Failed(NodeId, String),
}

/// The fetches that the leader has ordered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fetches {
    /// The state of each fetch.
    pub by_node: BTreeMap<(ImageSet, NodeId), ImageSupply>,
    /// For each stack that deploys: the number of its revision, and the supply of all its services.
    pub by_stack: BTreeMap<String, (u64, ImageSupply)>,
}

impl Fetches {
    /// Returns the supply of one node. A fetch that is not ordered yet counts as running.
    #[must_use]
    pub fn on(&self, images: ImageSet, node: NodeId) -> ImageSupply {
        self.by_node.get(&(images, node)).cloned().unwrap_or(ImageSupply::Fetching(node))
    }

    /// Returns the nodes that were asked for these images.
    pub fn of(&self, images: ImageSet) -> impl Iterator<Item = (NodeId, &ImageSupply)> {
        let all = self.by_node.range((images, NodeId::new(0))..=(images, NodeId::new(u128::MAX)));
        all.map(|((_, node), supply)| (*node, supply))
    }
}

impl FromIterator<Self> for ImageSupply {
    /// Returns the supply that all parts have together. A failure counts only after the other fetches have ended,
    /// because the node may then copy the image from another one.
    fn from_iter<I: IntoIterator<Item = Self>>(parts: I) -> Self {
        let mut all = Self::Ready;
        for part in parts {
            match part {
                Self::Fetching(_) => return part,
                Self::Failed(..) if all == Self::Ready => all = part,
                Self::Failed(..) | Self::Ready => {}
            }
        }
        all
    }
}
