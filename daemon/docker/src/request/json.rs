//! Parses JSON as Docker does: field names are case-insensitive, unknown fields are ignored, and
//! `null` counts as a missing field.
//!
//! The standard `serde_json` deserializer is case-sensitive. So this file wraps the parsed document
//! in a custom deserializer. Serde tells the deserializer which field names a struct expects, and
//! these names are matched case-insensitively. Map keys, such as labels, keep their case.
//!
//! Structs of requests need `#[serde(default)]`. They must not use `#[serde(flatten)]`, because
//! serde then does not pass the field names.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::value::StringDeserializer;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Visitor,
};
use serde_json::Value;

use crate::error::HttpError;

/// Parses the body of a request.
///
/// # Errors
/// If the JSON is malformed, or if a value has the wrong type. The error contains the name of the
/// field.
pub(crate) fn parse_json<T: DeserializeOwned>(text: &[u8]) -> Result<T, HttpError> {
    if text.trim_ascii().is_empty() {
        return Err(HttpError::invalid("invalid JSON: got EOF while reading request body"));
    }
    let mut documents = serde_json::Deserializer::from_slice(text).into_iter::<Value>();
    let document = match documents.next() {
        Some(Err(error)) if error.is_eof() => return Err(HttpError::invalid("invalid JSON: unexpected EOF")),
        Some(Err(error)) => return Err(HttpError::invalid(format!("invalid JSON: {error}"))),
        Some(Ok(document)) => document,
        None => Value::Null,
    };
    if !text[documents.byte_offset()..].trim_ascii().is_empty() {
        return Err(HttpError::invalid("unexpected content after JSON"));
    }
    T::deserialize(Lenient(document)).map_err(|error| HttpError::invalid(format!("invalid JSON: {error}")))
}

/// The error for a value with the wrong type.
#[derive(Debug)]
struct WrongValue {
    /// The path to the wrong value, as field names. The innermost field comes first.
    path: Vec<String>,
    reason: String,
}

impl WrongValue {
    fn within(mut self, field: &str) -> Self {
        self.path.push(field.to_owned());
        self
    }
}

impl fmt::Display for WrongValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            let path: Vec<&str> = self.path.iter().rev().map(String::as_str).collect();
            write!(f, "{}: ", path.join("."))?;
        }
        f.write_str(&self.reason)
    }
}

impl std::error::Error for WrongValue {}

impl de::Error for WrongValue {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self { path: Vec::new(), reason: reason.to_string() }
    }
}

/// A parsed JSON value that is deserialized by Docker's rules.
struct Lenient(Value);

/// Defines the deserializer methods for simple types, such as numbers and strings. As in Go, `null`
/// becomes the type's zero value, for example 0.
macro_rules! null_is {
    ($($method:ident => $visit:ident($default:expr),)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongValue> {
            if self.0.is_null() { visitor.$visit($default) } else { self.deserialize_any(visitor) }
        })*
    };
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = WrongValue;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongValue> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::String(text) => visitor.visit_string(text),
            Value::Array(items) => visitor.visit_seq(ItemsVisitor { items: items.into_iter(), index: 0 }),
            Value::Object(fields) => visitor.visit_map(FieldsVisitor::new(fields.into_iter().collect())),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => visitor.visit_u64(number),
                (None, Some(number)) => visitor.visit_i64(number),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or_default()),
            },
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, WrongValue> {
        match self.0 {
            Value::Object(fields) => visitor.visit_map(FieldsVisitor::new(known_fields(fields, names))),
            Value::Null => visitor.visit_map(FieldsVisitor::new(BTreeMap::new())),
            // Reject arrays. Serde would otherwise fill the struct's fields from the array by
            // position.
            Value::Array(_) => Err(de::Error::invalid_type(de::Unexpected::Seq, &visitor)),
            other => Self(other).deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, WrongValue> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, WrongValue> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, WrongValue> {
        match self.0 {
            Value::String(text) => visitor.visit_enum(text.into_deserializer()),
            other => Self(other).deserialize_any(visitor),
        }
    }

    null_is! {
        deserialize_bool => visit_bool(false),
        deserialize_i8 => visit_i8(0),
        deserialize_i16 => visit_i16(0),
        deserialize_i32 => visit_i32(0),
        deserialize_i64 => visit_i64(0),
        deserialize_u8 => visit_u8(0),
        deserialize_u16 => visit_u16(0),
        deserialize_u32 => visit_u32(0),
        deserialize_u64 => visit_u64(0),
        deserialize_f32 => visit_f32(0.0),
        deserialize_f64 => visit_f64(0.0),
        deserialize_str => visit_str(""),
        deserialize_string => visit_str(""),
        deserialize_seq => visit_seq(ItemsVisitor { items: Vec::new().into_iter(), index: 0 }),
        deserialize_map => visit_map(FieldsVisitor::new(BTreeMap::new())),
    }

    serde::forward_to_deserialize_any! {
        char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any i128 u128
    }
}

/// Returns the fields that the struct expects, with the names spelled as in the struct. Null fields
/// are skipped. If several JSON keys differ only in case, the exact match is used.
fn known_fields(fields: serde_json::Map<String, Value>, names: &[&str]) -> BTreeMap<String, Value> {
    let mut known = BTreeMap::new();
    for (key, value) in fields {
        let exact = names.iter().find(|name| **name == key);
        let Some(name) = exact.or_else(|| names.iter().find(|name| name.eq_ignore_ascii_case(&key))) else { continue };
        if !value.is_null() && (exact.is_some() || !known.contains_key(*name)) {
            known.insert((*name).to_owned(), value);
        }
    }
    known
}

/// Reads the fields of an object. If the value of a field is wrong, adds the name of the field to
/// the error.
struct FieldsVisitor {
    fields: std::collections::btree_map::IntoIter<String, Value>,
    next: Option<(String, Value)>,
}

impl FieldsVisitor {
    fn new(fields: BTreeMap<String, Value>) -> Self {
        Self { fields: fields.into_iter(), next: None }
    }
}

impl<'de> MapAccess<'de> for FieldsVisitor {
    type Error = WrongValue;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, WrongValue> {
        self.next = self.fields.next();
        let Some((key, _)) = &self.next else { return Ok(None) };
        let key: StringDeserializer<WrongValue> = key.clone().into_deserializer();
        seed.deserialize(key).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, WrongValue> {
        let (key, value) = self.next.take().unwrap_or_default();
        seed.deserialize(Lenient(value)).map_err(|error| error.within(&key))
    }
}

/// Reads the items of a list. If an item is wrong, adds its index to the error.
struct ItemsVisitor {
    items: std::vec::IntoIter<Value>,
    index: usize,
}

impl<'de> SeqAccess<'de> for ItemsVisitor {
    type Error = WrongValue;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, WrongValue> {
        let Some(item) = self.items.next() else { return Ok(None) };
        self.index += 1;
        let index = self.index - 1;
        seed.deserialize(Lenient(item)).map(Some).map_err(|error| error.within(&index.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, Deserialize, PartialEq)]
    #[serde(rename_all = "PascalCase", default)]
    struct Body {
        image: String,
        labels: BTreeMap<String, String>,
        env: Vec<String>,
        limits: JsonLimits,
        init: Option<bool>,
    }

    #[derive(Debug, Default, Deserialize, PartialEq)]
    #[serde(default)]
    struct JsonLimits {
        #[serde(rename = "CpuRealtimePeriod")]
        period: i64,
        #[serde(rename = "Inner")]
        inner: Vec<JsonLimits>,
    }

    fn parse(text: &str) -> Result<Body, String> {
        parse_json(text.as_bytes()).map_err(|error| error.message)
    }

    #[test]
    fn field_names_are_case_insensitive_but_map_keys_are_case_sensitive() {
        let body = parse(
            r#"{"image":"a","LABELS":{"Image":"x","image":"y"},"limits":{"CPURealtimePeriod":-5,
                "inner":[{"cpurealtimeperiod":7}]},"Unknown":{"a":[1]}}"#,
        )
        .unwrap();
        let labels = BTreeMap::from([("Image", "x"), ("image", "y")].map(|(k, v)| (k.to_owned(), v.to_owned())));
        let inner = vec![JsonLimits { period: 7, inner: Vec::new() }];
        let limits = JsonLimits { period: -5, inner };
        assert_eq!(body, Body { image: "a".to_owned(), labels, limits, ..Body::default() });
        assert_eq!(parse(r#"{"image":"b","Image":"a","IMAGE":"c"}"#).unwrap().image, "a", "the exact name counts");
    }

    #[test]
    fn null_has_the_same_meaning_as_a_missing_field() {
        let text = r#"{"Image":null,"Labels":null,"Env":[null,"A=b"],"Limits":null,"Init":null}"#;
        assert_eq!(parse(text).unwrap(), Body { env: vec![String::new(), "A=b".to_owned()], ..Body::default() });
        assert_eq!(parse("null").unwrap(), Body::default());
        assert_eq!(parse(r#"{"Init":false}"#).unwrap().init, Some(false));
        let map: BTreeMap<String, Option<u8>> = parse_json(br#"{"a":null}"#).unwrap();
        assert_eq!(map, BTreeMap::from([("a".to_owned(), None)]), "maps keep null values");
    }

    #[test]
    fn json_error_contains_the_name_of_the_invalid_field() {
        for (text, expected) in [
            ("", "invalid JSON: got EOF while reading request body"),
            (" \n", "invalid JSON: got EOF while reading request body"),
            (r#"{"Image":"a""#, "invalid JSON: unexpected EOF"),
            (r#"{"Image":"a"} {}"#, "unexpected content after JSON"),
            (
                r#"{"limits":{"Inner":[{},{"cpuRealtimePeriod":"x"}]}}"#,
                r#"invalid JSON: Limits.Inner.1.CpuRealtimePeriod: invalid type: string "x", expected i64"#,
            ),
            (r#"{"Image":5}"#, "invalid JSON: Image: invalid type: integer `5`, expected a string"),
        ] {
            assert_eq!(parse(text).unwrap_err(), expected);
        }
        assert!(parse("[]").is_err() && parse("nope").unwrap_err().starts_with("invalid JSON: "));
    }

    #[test]
    fn deeply_nested_document_is_refused() {
        assert!(parse(&"[".repeat(100_000)).is_err());
    }
}
