//! The names of registries, and the logins that Docker's `config.json` stores for them.

mod credential_store;
mod credentials;
mod names;

pub use self::credential_store::{CredentialError, CredentialStore};
pub use self::credentials::{Credentials, registry_name};
pub use self::names::{BadReference, SHOWN_CHARS, parse_reference, printable, split_search_term};
