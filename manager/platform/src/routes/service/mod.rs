//! The gRPC services `Routes` and `EdgeAgent`.

mod calls;
mod feed;
mod logs;
mod pause;
mod settings;

use crate::store::StoreView;

/// Answers the users' calls about routes, and feeds the edges.
#[derive(Clone, Debug)]
pub(crate) struct RouteService {
    store: StoreView,
}

impl RouteService {
    /// Creates the services. Their streams end with the leader's loop.
    pub(crate) fn new(store: StoreView) -> Self {
        Self { store }
    }
}
