//! The stack `shop` and its releases, as the user makes them.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::cluster::{Cluster, Ended, NODES, REGISTRY};
use crate::{Result, in_parallel, lock};

/// The time after which the user gives up on a deploy that should succeed.
pub(crate) const DEPLOY_TIME_MAX: Duration = Duration::from_secs(240);

/// Exit codes of a deploy.
pub(crate) const ROLLED_BACK: i32 = 3;
pub(crate) const TIMED_OUT: i32 = 4;

/// A part of the shop with its own releases and its own route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// The application with the uploads.
    App,
    /// One replica on each node, and the worker that depends on them.
    Api,
    /// Ten replicas.
    Web,
    /// Three replicas.
    Admin,
}

impl Part {
    pub(crate) const ALL: [Self; 4] = [Self::App, Self::Api, Self::Web, Self::Admin];

    fn service(self) -> &'static str {
        match self {
            Self::App => "app",
            Self::Api => "api",
            Self::Web => "web",
            Self::Admin => "admin",
        }
    }

    pub(crate) fn host(self) -> String {
        format!("{}.test", self.service())
    }
}

#[derive(Debug)]
pub(crate) struct Shop {
    cluster: &'static Cluster,
    /// The tag of the image `shop` that the user's files name for each part.
    tags: Mutex<BTreeMap<Part, u32>>,
    last_tag: AtomicU32,
}

impl Shop {
    /// Pushes the first images, and deploys them.
    pub(crate) fn open(cluster: &'static Cluster) -> Result<Self> {
        in_parallel(["client", "postgres", "rabbitmq", "shop"], |name| cluster.publish(name, 1))?;
        let shop = Self { cluster, tags: Mutex::new(Part::ALL.map(|part| (part, 1)).into()), last_tag: 1.into() };
        shop.choose(Part::App, 1)?;
        cluster.with_fast_registry(|| shop.prepare())?;
        Ok(shop)
    }

    /// Pushes a release with a new layer. Returns its tag.
    pub(crate) fn publish(&self) -> Result<u32> {
        let tag = self.last_tag.fetch_add(1, Ordering::Relaxed) + 1;
        self.cluster.publish("shop", tag)?;
        Ok(tag)
    }

    /// Pushes a release, and pulls it on each node that is on. So its deploy needs no download.
    pub(crate) fn publish_and_pull(&self) -> Result<u32> {
        let tag = self.publish()?;
        let nodes = (0..NODES).filter(|node| self.cluster.is_on(*node));
        let pull = |node| self.cluster.on_node(node, &format!("pull {REGISTRY}/shop:{tag}"));
        self.cluster.with_fast_registry(|| in_parallel(nodes, pull))?;
        Ok(tag)
    }

    /// Writes the tag of a part into the user's files. Returns its earlier tag.
    pub(crate) fn choose(&self, part: Part, tag: u32) -> Result<u32> {
        let mut tags = lock(&self.tags);
        let earlier = tags.insert(part, tag).ok_or("each part has a tag")?;
        let lines = tags.iter().map(|(part, tag)| format!("{}={tag}\n", part.service().to_uppercase()));
        let text = format!("REGISTRY={REGISTRY}\n{}", String::from_iter(lines));
        fs::write(self.cluster.dir.join("stacks/.env"), text)?;
        Ok(earlier)
    }

    /// Writes `recover_after` into the user's Compose file.
    pub(crate) fn set_recover_after(&self, time: Duration) -> Result<()> {
        let rest = include_str!("stacks/compose.yaml");
        let text = format!("x-skep: {{recover_after: {}s}}\n{rest}", time.as_secs());
        Ok(fs::write(self.cluster.dir.join("stacks/compose.yaml"), text)?)
    }

    /// Deploys the user's files to prepare a measurement. Failed requests must not undo that.
    pub(crate) fn prepare(&self) -> Result<()> {
        let line = format!("stack deploy --no-judge --timeout {}s shop", DEPLOY_TIME_MAX.as_secs());
        self.cluster.command(&[], &line)?.success().map(drop)
    }

    /// Deploys a release of one part. The command exits with [`TIMED_OUT`] after `patience`.
    pub(crate) fn release(&self, part: Part, tag: u32, patience: Duration) -> Result<Ended> {
        let earlier = self.choose(part, tag)?;
        let ended = self.cluster.command(&[], &format!("stack deploy --timeout {}s shop", patience.as_secs()))?;
        if ended.code == ROLLED_BACK {
            self.choose(part, earlier)?;
        }
        Ok(ended)
    }
}
