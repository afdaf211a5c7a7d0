//! Tells which stack has the rights to an object.

use std::collections::BTreeMap;

use skep_proto::model::stack::stack_of;

/// The label of an object that the tokens of a stack may use and change, but that outlives the stack.
pub const OWNER_LABEL: &str = "skep.owner";

/// Returns the stack whose tokens have the rights to an object.
pub fn owner_of(labels: &BTreeMap<String, String>) -> Option<&str> {
    stack_of(labels).or_else(|| labels.get(OWNER_LABEL).map(String::as_str))
}
