//! Finds the fields that the last release does not know. Its programs would skip them without a word.
//!
//! These fields have the numbers 300 to 349, and `build.rs` writes a table of them. So a new setting
//! needs no check of its own.

use prost::Message;

use crate::derived::split_field;
use crate::model::Revision;
use crate::pb;

/// The length of the header before a gRPC message.
const HEADER_LEN: usize = 5;

/// The fields of one message type that are new, or can contain a new one, by their numbers.
#[derive(Clone, Copy, Debug)]
pub struct NewFields(&'static [(u32, NewField)]);

#[derive(Debug)]
enum NewField {
    Named(&'static str),
    Inside(NewFields),
}

include!(concat!(env!("OUT_DIR"), "/new_fields.rs"));

impl NewFields {
    /// The new fields of a change in the Raft log.
    pub const OF_CHANGE: Self = OF_CHANGE;

    /// The fields of `CreateServiceRequest` that were new in the last release. Tests use them, because the newest level
    /// may have no such field yet.
    pub const RELEASED_OF_CREATE: Self = RELEASED_OF_CREATE;

    /// Returns the new fields in the request of the call with this path, if it can have any.
    #[must_use]
    pub fn of_call(path: &str) -> Option<Self> {
        OF_CALLS.iter().find(|(call, _)| *call == path).map(|(_, fields)| *fields)
    }

    /// Returns the name of the first new field in an encoded message.
    #[must_use]
    pub fn first_in(self, message: &[u8]) -> Option<&'static str> {
        let mut fields = std::iter::successors(split_field(message), |(_, _, rest)| split_field(rest));
        fields.find_map(|(number, content, _)| match &self.0.iter().find(|(known, _)| *known == number)?.1 {
            NewField::Named(name) => Some(*name),
            NewField::Inside(inner) => inner.first_in(content),
        })
    }

    /// Like [`Self::first_in`], for the body of a call.
    #[must_use]
    pub fn first_in_request(self, body: &[u8]) -> Option<&'static str> {
        self.first_in(body.get(HEADER_LEN..)?)
    }
}

impl Revision {
    /// Returns whether the tasks of this revision have a setting that the last release does not know.
    #[must_use]
    pub fn has_new_fields(&self) -> bool {
        let (task, ports) = (Some((&*self.task).into()), self.ports.iter().map(Into::into).collect());
        let spec = pb::ServiceSpec { task, ports, ..Default::default() };
        OF_SERVICE.first_in(&spec.encode_to_vec()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_is_found_at_any_depth_and_in_any_element() {
        for (private, expected) in [([false, false], None), ([false, true], Some("is_private"))] {
            let ports = private.map(|is_private| pb::PortConfig { target: 80, is_private, ..Default::default() });
            let spec = pb::ServiceSpec { name: "web".to_owned(), ports: ports.into(), ..Default::default() };
            let request = pb::CreateServiceRequest { spec: Some(Box::new(spec)), ..Default::default() };
            assert_eq!(NewFields::RELEASED_OF_CREATE.first_in(&request.encode_to_vec()), expected);
        }
    }
}
