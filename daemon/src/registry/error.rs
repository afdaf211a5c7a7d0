//! The errors of the distribution API, with their codes.

use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use serde_json::json;
use skep_image::blobs::PartsError;
use skep_image::{Digest, ImageError, InvalidDigest};
use skep_proto::chain::chain;
use tonic::body::Body;
use tonic::{Code, Status};

use super::route::{full, respond};

/// A refused request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DistributionError {
    #[error("accept the request: log in with any user name, and with an API token as the password")]
    NoLogin,
    #[error("answer the request: the registry has no such path")]
    Path,
    #[error("answer the request: the registry does not support this method here; it removes unused blobs itself")]
    Method,
    #[error(
        "read the name: a repository has lowercase letters, digits and separators, and a tag at most 128 characters"
    )]
    Name,
    #[error("find the repository: nothing was pushed to it")]
    NoRepository,
    #[error("find the manifest: the repository has no such tag or digest")]
    NoManifest,
    #[error("find the blob {0}: the repository does not have it")]
    NoBlob(Digest),
    #[error("store the manifest: the repository has no blob {0} with the listed size; push it first")]
    MissingPart(Digest),
    #[error("find the upload: it has ended, is in use, or belongs to another manager; start it again")]
    NoUpload,
    #[error("use the range: it does not fit the {0} bytes that are stored")]
    Range(u64),
    #[error("read the manifest: it has more than 4 MiB or lists too many blobs")]
    TooLarge,
    #[error("read the request: the client has stopped sending")]
    Interrupted,
    #[error("read the request: {}", .0.message())]
    Body(Status),
    #[error(transparent)]
    Digest(#[from] InvalidDigest),
    #[error(transparent)]
    Manifest(#[from] PartsError),
    #[error(transparent)]
    Store(ImageError),
    #[error(
        "store the upload: the manager has no space left; free some with `skep registry rm` or `skep registry prune`, \
         and see `skep system df` there"
    )]
    NoSpace,
    #[error("read the blob")]
    Read(#[from] std::io::Error),
    #[error("{}", .0.message().trim_start_matches("failed to "))]
    Cluster(Status),
}

impl From<ImageError> for DistributionError {
    fn from(error: ImageError) -> Self {
        if matches!(error, ImageError::NoSpace { .. }) { Self::NoSpace } else { Self::Store(error) }
    }
}

impl From<Status> for DistributionError {
    fn from(status: Status) -> Self {
        Self::Cluster(status)
    }
}

impl DistributionError {
    fn codes(&self) -> (StatusCode, &'static str) {
        match self {
            Self::NoLogin => (StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
            Self::Path => (StatusCode::NOT_FOUND, "UNSUPPORTED"),
            Self::Method => (StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED"),
            Self::Name => (StatusCode::BAD_REQUEST, "NAME_INVALID"),
            Self::NoRepository => (StatusCode::NOT_FOUND, "NAME_UNKNOWN"),
            Self::NoManifest => (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN"),
            Self::NoBlob(_) => (StatusCode::NOT_FOUND, "BLOB_UNKNOWN"),
            Self::MissingPart(_) => (StatusCode::BAD_REQUEST, "MANIFEST_BLOB_UNKNOWN"),
            Self::NoUpload => (StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN"),
            Self::Range(_) => (StatusCode::RANGE_NOT_SATISFIABLE, "SIZE_INVALID"),
            Self::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "MANIFEST_INVALID"),
            Self::Interrupted | Self::Body(_) => (StatusCode::BAD_REQUEST, "BLOB_UPLOAD_INVALID"),
            Self::Digest(_) | Self::Store(ImageError::WrongDigest { .. }) => {
                (StatusCode::BAD_REQUEST, "DIGEST_INVALID")
            }
            Self::Manifest(_) => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
            // Docker shows the message only for the codes 400 to 499.
            Self::NoSpace => (StatusCode::PAYLOAD_TOO_LARGE, "DENIED"),
            Self::Store(_) | Self::Read(_) => (StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN"),
            Self::Cluster(status) => match status.code() {
                Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
                Code::PermissionDenied => (StatusCode::FORBIDDEN, "DENIED"),
                Code::NotFound => (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN"),
                Code::InvalidArgument => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
                Code::FailedPrecondition => (StatusCode::CONFLICT, "DENIED"),
                Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS"),
                _ => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
            },
        }
    }

    pub(crate) fn into_response(self) -> Response<Body> {
        let (status, code) = self.codes();
        let text = json!({"errors": [{"code": code, "message": format!("failed to {}", chain(&self))}]});
        let mut headers = vec![(CONTENT_TYPE, "application/json".to_owned())];
        if status == StatusCode::UNAUTHORIZED {
            headers.push((WWW_AUTHENTICATE, "Basic realm=\"skep\"".to_owned()));
        }
        respond(status, headers, full(text.to_string()))
    }
}
