//! Stores objects in an S3 bucket.
//!
//! `bucket` signs URLs and needs the credentials. `client` sends the requests and needs only the
//! URLs. So the two can run on different machines. `location` and `credentials` read the user's input.

mod bucket;
mod client;
mod credentials;
mod location;
mod md5;

pub use self::bucket::{S3Bucket, S3Request, S3Signer};
pub use self::client::S3Storage;
pub use self::credentials::{S3Credentials, decode_text};
pub use self::location::S3Location;
