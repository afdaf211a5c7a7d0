//! Conversions of ids, times and other values that several kinds of objects need.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};
use skep_proto::model::id::to_text;
use skep_proto::pb;

/// Go's zero time, which means "not set".
const NO_TIME: &str = "0001-01-01T00:00:00Z";

/// Converts bytes to base64, because Docker's JSON contains bytes in this form.
pub fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Formats an id. Returns an empty string if the id is not set.
pub fn id_text(bytes: &[u8]) -> String {
    <[u8; 16]>::try_from(bytes).map(|bytes| to_text(u128::from_be_bytes(bytes))).unwrap_or_default()
}

/// Converts a time in Unix milliseconds to the text that Docker prints. Zero means that the time is
/// not set.
pub fn time(ms: u64) -> String {
    let read = i64::try_from(ms).ok().filter(|ms| *ms != 0).and_then(|ms| Timestamp::from_millisecond(ms).ok());
    read.map_or_else(|| NO_TIME.to_owned(), |time| time.to_string())
}

/// Returns the value as JSON, or null if it is empty: false, zero, an empty text or list, or an
/// object whose fields are all null.
pub fn or_null(value: impl Serialize) -> Value {
    let value = json!(value);
    let is_empty = match &value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(Value::is_null),
    };
    if is_empty { Value::Null } else { value }
}

/// Returns an object's id as a string.
pub fn meta_id(meta: Option<&pb::Meta>) -> String {
    meta.map(|meta| id_text(&meta.id)).unwrap_or_default()
}

/// Returns the JSON of each item, or null if there are no items.
pub(super) fn each_or_null<T>(items: &[T], convert: impl Fn(&T) -> Value) -> Value {
    if items.is_empty() { Value::Null } else { items.iter().map(convert).collect() }
}

/// Converts milliseconds to nanoseconds, the unit of Docker's API.
pub fn nanos(ms: u64) -> u64 {
    ms.saturating_mul(1_000_000)
}

/// Merges the fields of several JSON objects into one object.
pub(super) fn merged(objects: impl IntoIterator<Item = Value>) -> Value {
    let fields = |object| if let Value::Object(fields) = object { Some(fields) } else { None };
    Value::Object(objects.into_iter().filter_map(fields).flatten().collect())
}

/// Returns the id, the version and the times of an object, together with its other fields.
pub(super) fn with_meta(meta: Option<&pb::Meta>, fields: Value) -> Value {
    let (version, created_at, updated_at) = meta.map_or((0, 0, 0), |it| (it.version, it.created_at, it.updated_at));
    let common = json!({
        "ID": meta_id(meta),
        "Version": {"Index": version},
        "CreatedAt": time(created_at),
        "UpdatedAt": time(updated_at),
    });
    merged([common, fields])
}

/// Removes all null fields, because Docker's JSON leaves out empty fields.
pub fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let kept = fields.into_iter().filter(|(_, field)| !field.is_null());
            Value::Object(kept.map(|(name, field)| (name, without_nulls(field))).collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(without_nulls).collect()),
        other => other,
    }
}

/// Returns the JSON of one subnet of a network.
pub fn subnet(part: &pb::Subnet) -> Value {
    without_nulls(json!({
        "Subnet": part.cidr,
        "Gateway": or_null(&part.gateway),
        "IPRange": or_null(&part.ip_range),
        "AuxiliaryAddresses": or_null(&part.aux_addresses),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_printed_like_in_go() {
        assert_eq!(time(1_795_455_292_991), "2026-11-23T17:34:52.991Z");
        assert_eq!(time(1_795_455_292_000), "2026-11-23T17:34:52Z");
        assert_eq!(time(0), NO_TIME);
        assert_eq!(time(u64::MAX), NO_TIME);
    }

    #[test]
    fn base64_text_is_padded() {
        let cases = [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foobar", "Zm9vYmFy")];
        for (bytes, text) in cases {
            assert_eq!(base64(bytes.as_bytes()), text);
        }
        assert_eq!(base64(&[0xfb, 0xff, 0x00, 0xff]), "+/8A/w==");
    }

    #[test]
    fn ids_are_converted_to_text() {
        assert_eq!(id_text(&[0; 16]), "0".repeat(25));
        assert_eq!(id_text(&[]), "");
    }
}
