//! Signs the URLs of S3 requests.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};

use super::{S3Credentials, S3Location};
use crate::error::{RepoError, Result};
use crate::storage::check_name;

const URL_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// One request. Its name is relative to the prefix of the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum S3Request {
    /// Writes an object.
    Put(String),
    /// Reads an object, or any part of it.
    Get(String),
    /// Removes an object.
    Delete(String),
    /// Returns one page of a list.
    List {
        /// The folder, without a slash at its end.
        folder: String,
        /// The continuation token of the previous page.
        token: Option<String>,
    },
}

impl S3Request {
    /// Returns the name of the object or the folder.
    pub fn name(&self) -> &str {
        match self {
            Self::Put(name) | Self::Get(name) | Self::Delete(name) | Self::List { folder: name, .. } => name,
        }
    }

    /// Returns whether the request changes the bucket.
    pub fn writes(&self) -> bool {
        matches!(self, Self::Put(_) | Self::Delete(_))
    }
}

/// A source of signed URLs.
#[async_trait]
pub trait S3Signer: Send + Sync {
    /// Returns a URL that permits this request.
    async fn sign(&self, request: &S3Request) -> Result<String>;

    /// Returns a URL that permits a write. It may demand the header `Content-MD5` with the value `md5`.
    async fn sign_upload(&self, name: &str, md5: &str) -> Result<String>;
}

/// A bucket with its credentials.
#[derive(Clone)]
pub struct S3Bucket {
    location: S3Location,
    bucket: Bucket,
    credentials: Credentials,
}

impl S3Bucket {
    /// Returns a signer for this location.
    ///
    /// # Errors
    /// If the host of the location is invalid.
    pub fn new(location: S3Location, credentials: &S3Credentials) -> Result<Self> {
        let invalid = || RepoError::invalid(format!("{} is no valid address of an S3 server", location.endpoint));
        let endpoint = location.endpoint.parse().map_err(|_| invalid())?;
        let style = if location.is_virtual_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let bucket = Bucket::new(endpoint, style, location.bucket.clone(), location.region.clone());
        let S3Credentials { access_key, secret_key, session_token, .. } = credentials;
        let credentials = match session_token.as_ref().filter(|token| !token.is_empty()) {
            Some(token) => Credentials::new_with_token(access_key, secret_key, token),
            None => Credentials::new(access_key, secret_key),
        };
        Ok(Self { bucket: bucket.map_err(|_| invalid())?, location, credentials })
    }

    /// Returns a URL that permits this request for 15 minutes.
    ///
    /// # Errors
    /// If the request has an invalid name.
    pub fn url(&self, request: &S3Request) -> Result<String> {
        if !matches!(request, S3Request::List { folder, .. } if folder.is_empty()) {
            check_name(request.name())?;
        }
        let key = format!("{}{}", self.location.prefix, request.name());
        let credentials = Some(&self.credentials);
        let url = match request {
            S3Request::Put(_) => self.bucket.put_object(credentials, &key).sign(URL_LIFETIME),
            S3Request::Get(_) => self.bucket.get_object(credentials, &key).sign(URL_LIFETIME),
            S3Request::Delete(_) => self.bucket.delete_object(credentials, &key).sign(URL_LIFETIME),
            S3Request::List { folder, token } => {
                let mut list = self.bucket.list_objects_v2(credentials);
                list.with_prefix(if folder.is_empty() { key } else { key + "/" });
                if let Some(token) = token {
                    list.with_continuation_token(token);
                }
                list.sign(URL_LIFETIME)
            }
        };
        Ok(url.into())
    }

    /// Returns a URL that permits a write with this value of the header `Content-MD5`.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn upload_url(&self, name: &str, md5: &str) -> Result<String> {
        check_name(name)?;
        let key = format!("{}{name}", self.location.prefix);
        let mut put = self.bucket.put_object(Some(&self.credentials), &key);
        put.headers_mut().insert("content-md5", md5);
        Ok(put.sign(URL_LIFETIME).into())
    }
}

#[async_trait]
impl S3Signer for S3Bucket {
    async fn sign(&self, request: &S3Request) -> Result<String> {
        self.url(request)
    }

    async fn sign_upload(&self, name: &str, md5: &str) -> Result<String> {
        self.upload_url(name, md5)
    }
}

impl fmt::Debug for S3Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Bucket").field("location", &self.location).finish_non_exhaustive()
    }
}
