//! Parses the parts of a request: version, path, query, filters, JSON, times, credentials and
//! detach keys.
//!
//! These files do no I/O. All input comes from clients, so no function may panic on invalid input.
//! Error messages match Docker's wherever a client could depend on the text.
//!
//! Different clients write the same value in different ways: `force=1` or `force=True`, two JSON
//! forms of filters, and field names in upper or lower case. Docker accepts all these forms, so
//! these functions do too.

mod detach_keys;
mod filters;
mod json;
mod path;
mod query;
mod registry_auth;
mod time;
mod version;

pub(crate) use detach_keys::DetachKeys;
pub(crate) use filters::Filters;
pub(crate) use json::parse_json;
pub(crate) use path::match_path;
pub(crate) use query::Query;
pub(crate) use registry_auth::{credentials_of, registry_credentials, registry_logins};
pub(crate) use skep_wire::bodies::{rfc3339_ns, rfc3339_s};
pub(crate) use time::{parse_event_time, parse_moment, rfc3339_fixed};
pub(crate) use version::{ApiVersion, NEWEST, OLDEST, split_version};
