//! The gRPC services `Routes` and `EdgeAgent`.

mod calls;
mod feed;
mod logs;
mod pause;
mod settings;

use skep_manager_state::store::StoreView;

/// Answers the users' calls about routes, and feeds the edges.
#[derive(Clone, Debug)]
pub struct RouteService {
    store: StoreView,
}

impl RouteService {
    /// Creates the services. Their streams end with the leader's loop.
    pub fn new(store: StoreView) -> Self {
        Self { store }
    }
}
