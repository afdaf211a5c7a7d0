//! The input for a backup target: the URL of a bucket, its credentials, and the recovery key.

mod credentials;
mod error;
mod key;
mod location;

pub use self::credentials::{S3Credentials, decode_text};
pub use self::error::{RepoError, RepoErrorKind};
pub use self::key::new_recovery_key;
pub use self::location::{S3Location, is_object_name};
