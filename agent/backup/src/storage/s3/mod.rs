//! Stores objects in an S3 bucket.
//!
//! `bucket` signs URLs and needs the credentials. `client` sends the requests and needs only the
//! URLs. So the two can run on different machines.

mod bucket;
mod client;

pub use skep_wire::backup::{S3Credentials, S3Location};

pub use self::bucket::{S3Bucket, S3Request, S3Signer};
pub use self::client::S3Storage;
