//! The API endpoints, with one handler function for each.
//!
//! Each file has a table `ROUTES` with its paths, followed by the handler functions. A handler gets
//! a [`Call`] and returns a [`Reply`], or an error whose text the user sees. The operator `?`
//! converts an error of the engine into an error response, see `status.rs`. A handler has no
//! business logic: it reads the request, calls the engine, and translates the result with `model`.
//!
//! The engine's image and volume functions block on disk I/O, so they run inside [`blocking`].
//!
//! **To add an endpoint**: add a line to `ROUTES`, write the handler, capture the JSON bodies that
//! Docker sends, and add structs with the same fields to `model`.

use futures_util::future::BoxFuture;
use http::Method;
pub(crate) use skep_common::task::blocking;
pub(crate) use swarm::image::DescribedImage;

pub(crate) use self::rights::RouteRule;
use crate::call::{Call, Reply};
use crate::error::HttpError;
use crate::request::match_path;

/// Defines the table `ROUTES` of a file. If several routes match a request, the first one is used.
macro_rules! routes {
    ($($method:ident $pattern:literal => $function:path,)*) => {
        pub(crate) const ROUTES: &[$crate::endpoint::Route] = &[$($crate::endpoint::Route {
            method: http::Method::$method,
            pattern: $pattern,
            handler: |call| Box::pin($function(call)),
        },)*];
    };
}
#[cfg(test)]
pub(crate) use routes;

mod archive;
mod blobs;
mod build;
mod container;
mod container_create;
mod container_list;
mod container_stream;
mod event;
mod exec;
mod forward;
mod image;
mod network;
mod plugin;
mod rights;
mod swarm;
mod system;
mod transfer;
mod volume;

/// The result of a call.
pub(crate) type Answer = Result<Reply, HttpError>;

/// The function that handles a call.
pub(crate) type Handler = fn(Call) -> BoxFuture<'static, Answer>;

/// An HTTP method and path, with their handler.
pub(crate) struct Route {
    pub(crate) method: Method,
    /// The path without the version. `{}` stands for a name.
    pub(crate) pattern: &'static str,
    pub(crate) handler: Handler,
}

/// The `ROUTES` tables of all files in this folder.
const TABLES: &[&[Route]] = &[
    system::ROUTES,
    container_list::ROUTES,
    container_create::ROUTES,
    container_stream::ROUTES,
    container::ROUTES,
    exec::ROUTES,
    forward::ROUTES,
    archive::ROUTES,
    image::ROUTES,
    transfer::ROUTES,
    volume::ROUTES,
    network::ROUTES,
    event::ROUTES,
    build::ROUTES,
    plugin::ROUTES,
    swarm::cluster::ROUTES,
    swarm::node::ROUTES,
    swarm::object::ROUTES,
    swarm::task::ROUTES,
    swarm::ready::ROUTES,
    swarm::service::ROUTES,
    swarm::stack::ROUTES,
    #[cfg(test)]
    crate::tests::ROUTES,
];

/// Returns the route for a request, and the object name from `path`. `path` must not contain the
/// API version.
pub(crate) fn find(method: &Method, path: &str) -> Option<(&'static Route, String)> {
    let mut routes = TABLES.iter().copied().flatten().filter(|route| route.method == *method);
    routes.find_map(|route| Some((route, match_path(route.pattern, path)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_route_is_hidden_by_another_route() {
        for route in TABLES.iter().copied().flatten() {
            let path = route.pattern.replace("{}", "some/name");
            let handler = find(&route.method, &path).unwrap().0.handler;
            assert!(std::ptr::fn_addr_eq(handler, route.handler), "{} {} is hidden", route.method, route.pattern);
        }
        assert!(find(&Method::PUT, "/containers/json").is_none());
    }
}
