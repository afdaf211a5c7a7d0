//! Adds derived fields, such as the text form of each id, to encoded replies.
//!
//! In the proto files, the field 1000 + N is derived from the field N. `build.rs` leaves such
//! fields out of the Rust types, and writes a table of them. So they are never stored, the managers
//! do not send them to each other, and no code that builds a reply can forget one.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};

use crate::model::id::to_text;

/// The difference between the numbers of a derived field and of its source.
pub const DERIVED_OFFSET: u32 = 1000;

/// The fields of one message type that need work, by their numbers.
#[derive(Clone, Copy, Debug)]
pub struct DerivedFields(&'static [(u32, Derivation)]);

#[derive(Debug)]
enum Derivation {
    IdText,
    Repeat,
    Inside(DerivedFields),
}

impl DerivedFields {
    /// Returns the derived fields in the replies of the call with this path, if there are any.
    #[must_use]
    pub fn of_call(path: &str) -> Option<Self> {
        use Derivation::{IdText, Inside, Repeat};
        include!(concat!(env!("OUT_DIR"), "/derived.rs"))
    }

    /// Appends the message to `out`, with its derived fields. A malformed rest stays unchanged.
    pub fn add(self, mut message: &[u8], out: &mut Vec<u8>) {
        while let Some((number, content, rest)) = split_field(message) {
            let derivation = self.0.iter().find(|(source, _)| *source == number).map(|(_, derivation)| derivation);
            if let Some(Derivation::Inside(fields)) = derivation {
                let mut inner = Vec::with_capacity(2 * content.len());
                fields.add(content, &mut inner);
                put_field(number, &inner, out);
            } else {
                out.extend_from_slice(&message[..message.len() - rest.len()]);
            }
            match (derivation, content.try_into()) {
                (Some(Derivation::Repeat), _) => put_field(DERIVED_OFFSET + number, content, out),
                (Some(Derivation::IdText), Ok(id)) => {
                    put_field(DERIVED_OFFSET + number, to_text(u128::from_be_bytes(id)).as_bytes(), out);
                }
                _ => {}
            }
            message = rest;
        }
        out.extend_from_slice(message);
    }
}

/// Returns the content of a field of an encoded message. `path` has the number of each enclosing
/// field, and then the number of the field itself.
#[must_use]
pub fn field_content<'a>(message: &'a [u8], path: &[u32]) -> Option<&'a [u8]> {
    path.iter().try_fold(message, |message, wanted| {
        let mut fields = std::iter::successors(split_field(message), |(_, _, rest)| split_field(rest));
        fields.find(|(number, ..)| number == wanted).map(|(_, content, _)| content)
    })
}

/// Returns the number and the content of the first field, and the bytes after it.
pub(crate) fn split_field(mut message: &[u8]) -> Option<(u32, &[u8], &[u8])> {
    // Creating a decode error is slow, so do not find the end of the message with one.
    message.first()?;
    let (number, wire_type) = decode_key(&mut message).ok()?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
        return Some((number, &[], message));
    }
    let length = decode_varint(&mut message).ok()?.try_into().ok()?;
    message.split_at_checked(length).map(|(content, rest)| (number, content, rest))
}

fn put_field(number: u32, content: &[u8], out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(content.len() as u64, out);
    out.extend_from_slice(content);
}
