//! Stores the followers of branches.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::model::{NodeRole, NodeState};
use skep_proto::pb::{self, FollowState};

use super::super::State;
use super::super::apply::ApplyContext;
use super::super::error::Refusal;
use super::check_version;

/// The followers by their names in lower case.
pub(in super::super) type FollowerTable = BTreeMap<String, Arc<pb::Follower>>;

impl State {
    /// Returns all followers, with their secrets.
    pub fn followers(&self) -> impl Iterator<Item = &Arc<pb::Follower>> {
        self.followers.values()
    }

    /// Returns a follower, with its secrets.
    #[must_use]
    pub fn follower(&self, name: &str) -> Option<&Arc<pb::Follower>> {
        self.followers.get(&name.to_ascii_lowercase())
    }

    /// Returns whether any manager may take a follower over, because its own one is down or gone.
    #[must_use]
    pub fn is_vacant(&self, follower: &pb::Follower) -> bool {
        let node = follower.node.parse().ok().and_then(|id| self.node(id));
        node.is_none_or(|node| node.role != NodeRole::Manager || node.status.state == NodeState::Down)
    }

    /// Returns the follower that has created a preview or is creating it, and the entry of the preview.
    pub fn preview(&self, stack: &str) -> Option<(&pb::Follower, &pb::FollowedStack)> {
        let holds = |entry: &&pb::FollowedStack| {
            entry.stack.eq_ignore_ascii_case(stack)
                && (!entry.preview_id.is_empty() || entry.state() == FollowState::Deploying)
        };
        let mut followers = self.followers().filter(|follower| follower.makes_previews());
        followers.find_map(|follower| Some((&**follower, follower.stacks.iter().find(holds)?)))
    }

    /// Keeps a copy of the swarm from deploying, because it must stay as its backup was.
    pub(in super::super) fn pause_followers(&mut self) {
        self.followers.values_mut().for_each(|follower| Arc::make_mut(follower).is_paused = true);
    }

    /// Stores or removes a follower. Returns the value that undoes this.
    pub(in super::super) fn set_follower(&mut self, follower: pb::Follower) -> pb::Follower {
        let name = follower.name.to_ascii_lowercase();
        let before = if follower.is_removed {
            self.followers.remove(&name)
        } else {
            self.followers.insert(name.clone(), Arc::new(follower))
        };
        before.map_or(pb::Follower { name, is_removed: true, ..Default::default() }, Arc::unwrap_or_clone)
    }
}

impl State {
    /// Returns the follower of a stack, also while it creates the stack as a preview.
    pub fn follower_of(&self, stack: &str) -> Option<&pb::Follower> {
        let own = self.follower(stack).filter(|it| !it.makes_previews()).map(AsRef::as_ref);
        own.or_else(|| Some(self.preview(stack)?.0))
    }
}

/// Gives routes the login of a follower, if it has one. Returns whether this has changed a route.
pub fn put_login(settings: &pb::FollowSpec, routes: &mut [pb::HttpRoute]) -> bool {
    let before = routes.to_vec();
    for route in routes.iter_mut() {
        if !settings.basic_auth().is_empty() {
            (route.basic_auth, route.hide_password, route.allow_preflight) =
                (settings.basic_auth().to_owned(), true, false);
        }
        if !settings.forward_auth().is_empty() {
            settings.forward_auth().clone_into(&mut route.forward_auth);
        }
    }
    before != routes
}

impl ApplyContext<'_> {
    pub(in super::super) fn set_follower(&mut self, mut follower: pb::Follower) -> Result<(), Refusal> {
        let version = self.state.follower(&follower.name).map_or(0, |stored| stored.version);
        check_version("follower", &follower.name, version, follower.version)?;
        follower.version += 1;
        self.write_follower(follower);
        Ok(())
    }
}
