//! Names for the rules of routes and for the checks of edges, on which the command and the daemon agree.

use skep_proto::pb;

/// Returns the names of the rules for access that a route has.
#[must_use]
pub fn access_rules(route: &pb::HttpRoute) -> Vec<&'static str> {
    let rules = [
        ("allow", route.allow.len()),
        ("basic-auth", route.basic_auth.len()),
        ("forward-auth", route.forward_auth.len()),
    ];
    rules.into_iter().filter(|(_, length)| *length > 0).map(|(name, _)| name).collect()
}

/// Returns the name of the part that says whether the edge of the node with this address answers.
#[must_use]
pub fn edge_part_name(machine: &str) -> String {
    format!("edge of {machine}")
}
