//! Defines a body, its JSON and its conversion from one list of fields.

use serde::{Serialize, Serializer};

use super::parts::or_null;

/// A part of Docker's JSON that describes a protobuf message.
pub(super) trait JsonBody {
    type Message: Default;

    /// Returns the body that shows the message.
    fn of(message: &Self::Message) -> Self;

    /// Writes the fields that need no conversion into the message.
    fn copy_to(&self, message: &mut Self::Message);

    /// Returns a new message with the fields that need no conversion.
    fn to_message(&self) -> Self::Message {
        let mut message = Self::Message::default();
        self.copy_to(&mut message);
        message
    }
}

/// Returns the body of a message. A missing message counts as an empty one.
pub(super) fn or_empty<B: JsonBody>(message: &Option<B::Message>) -> B {
    message.as_ref().map_or_else(|| B::of(&B::Message::default()), B::of)
}

/// Returns the body of each message.
pub(super) fn each<B: JsonBody>(messages: &[B::Message]) -> Vec<B> {
    messages.iter().map(B::of).collect()
}

pub(super) fn null_if_empty<S: Serializer>(field: &impl Serialize, serializer: S) -> Result<S::Ok, S::Error> {
    or_null(field).serialize(serializer)
}

/// Defines serde structs that implement [`JsonBody`]. A request may leave out any field.
///
/// - `name: Type = field` is the same as this field of the message, in both directions.
/// - `name: Type => expression` shows the expression. The body's `apply` converts the value back.
/// - `Type | null` shows an empty value as null.
/// - `name as "Key"` shows another key than the name in PascalCase. Requests ignore the case.
/// - `request_only` has the fields that are never shown.
/// - `response_only` has the fields that requests cannot set, such as Skep's own settings.
///
/// `Debug` prints no fields, because a body can contain a secret.
macro_rules! bodies {
    ($(
        $(#[$meta:meta])*
        $vis:vis struct $name:ident for $from:ident: $message:ty {$(
            $(#[$field_meta:meta])*
            $field_vis:vis $field:ident $(as $key:literal)?: $kind:ty $(| $null:ident)?
            $(= $same:ident)? $(=> $shown:expr)?,
        )*}
        $(+ request_only {$( $(#[$input_meta:meta])* $input_vis:vis $input:ident: $input_kind:ty, )*})?
        $(+ response_only {$( $output:ident $(as $output_key:literal)? => $output_value:expr, )*})?
    )*) => {$(
        $(#[$meta])*
        #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        $vis struct $name {
            $(
                $(#[$field_meta])*
                $(#[serde(rename(serialize = $key))])?
                $(#[doc = concat!("An empty value is shown as ", stringify!($null), ".")]
                  #[serde(serialize_with = "super::body::null_if_empty")])?
                $field_vis $field: $kind,
            )*
            $($( $(#[$input_meta])* #[serde(skip_serializing)] $input_vis $input: $input_kind, )*)?
            $($( #[serde(skip_deserializing $(, rename = $output_key)?)] $output: serde_json::Value, )*)?
        }

        impl super::body::JsonBody for $name {
            type Message = $message;

            fn of($from: &$message) -> Self {
                Self {
                    $( $field: $($from.$same.clone())? $($shown)?, )*
                    $($( $input: Default::default(), )*)?
                    $($( $output: serde_json::json!($output_value), )*)?
                }
            }

            fn copy_to(&self, _message: &mut $message) {
                $($( _message.$same.clone_from(&self.$field); )?)*
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    )*};
}
pub(super) use bodies;
