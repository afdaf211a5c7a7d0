//! Receives blobs and manifests.

use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_RANGE, HOST, LOCATION, RANGE};
use http::request::Parts;
use http::{HeaderName, Response, StatusCode};
use http_body_util::BodyExt;
use skep_image::Digest;
use skep_image::blobs::{BlobStore, BlobUpload, DOCUMENT_BYTES_MAX, ImageParts};
use skep_image::oci::Document;
use skep_manager::limits::{DNS_NAME_LEN_MAX, IMAGE_BLOBS_MAX};
use skep_proto::pb;
use tokio::time::timeout;
use tonic::body::Body;
use uuid::Uuid;

use super::ClusterRegistry;
use super::error::DistributionError;
use super::referrers::subject_of;
use super::route::{CONTENT_DIGEST, ManifestName, RegistryReply, on_disk, parameter, respond};

/// A request fails if its client sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// An upload is written in pieces of about this size.
const PIECE_BYTES: u64 = 512 << 10;

/// The name under which a client has reached the registry.
pub(super) struct PushHost {
    name: String,
    /// The name lacks the port of the API: it is that of a proxy, or of another registry.
    is_foreign: bool,
}

impl PushHost {
    /// Reads the name from a request that has arrived at `port`.
    pub(super) fn of(head: &Parts, port: u16) -> Self {
        let name = head.uri.authority().map(|it| it.as_str()).or_else(|| head.headers.get(HOST)?.to_str().ok());
        let name = name.filter(|name| name.len() <= DNS_NAME_LEN_MAX).unwrap_or_default().to_owned();
        Self { is_foreign: !name.ends_with(&format!(":{port}")), name }
    }
}

impl ClusterRegistry {
    pub(super) async fn begin_upload(&self, repository: &str, head: &Parts, body: Body) -> RegistryReply {
        self.check_access(repository).await?;
        if let Some((digest, from)) = parameter(head, "mount").zip(parameter(head, "from"))
            && let Ok(digest) = Digest::parse(&digest)
            && self.fetch(&from, &digest).await.is_ok()
        {
            return self.grant(repository, digest).await;
        }
        let (id, digest) = (Uuid::new_v4(), parameter(head, "digest").map(|it| Digest::parse(&it)).transpose()?);
        let upload = self.upload(repository, id, true).await?;
        match digest {
            Some(digest) => self.finish_upload(repository, upload, digest, body).await,
            None => Ok(progress(StatusCode::ACCEPTED, repository, id, &upload)),
        }
    }

    pub(super) async fn continue_upload(&self, repository: &str, id: &str, head: &Parts, body: Body) -> RegistryReply {
        self.check_access(repository).await?;
        let id = id.parse().map_err(|_| DistributionError::NoUpload)?;
        let upload = self.upload(repository, id, false).await?;
        if let Some(range) = head.headers.get(CONTENT_RANGE) {
            let start =
                range.to_str().ok().and_then(|it| it.trim_start_matches("bytes ").split('-').next()?.parse().ok());
            if start != Some(upload.size_bytes()) {
                return Err(DistributionError::Range(upload.size_bytes()));
            }
        }
        match head.method.as_str() {
            "GET" | "HEAD" => Ok(progress(StatusCode::NO_CONTENT, repository, id, &upload)),
            "PATCH" => append(&self.blobs, &upload, body)
                .await
                .map(|()| progress(StatusCode::ACCEPTED, repository, id, &upload)),
            "PUT" => {
                let digest = Digest::parse(&parameter(head, "digest").unwrap_or_default())?;
                self.finish_upload(repository, upload, digest, body).await
            }
            "DELETE" => {
                upload.discard();
                Ok(respond(StatusCode::NO_CONTENT, Vec::new(), Body::empty()))
            }
            _ => Err(DistributionError::Method),
        }
    }

    async fn upload(&self, repository: &str, id: Uuid, is_new: bool) -> Result<Arc<BlobUpload>, DistributionError> {
        let (blobs, key) = (self.blobs.clone(), format!("{repository} {id}"));
        on_disk(move || blobs.upload(&key, is_new)).await?.map(Arc::new).ok_or(DistributionError::NoUpload)
    }

    async fn finish_upload(
        &self,
        repository: &str,
        upload: Arc<BlobUpload>,
        digest: Digest,
        body: Body,
    ) -> RegistryReply {
        append(&self.blobs, &upload, body).await?;
        let (blobs, expected) = (self.blobs.clone(), digest.clone());
        on_disk(move || blobs.finish(&upload, &expected)).await?;
        self.grant(repository, digest).await
    }

    async fn grant(&self, repository: &str, digest: Digest) -> RegistryReply {
        let (blobs, name, reply) = (self.blobs.clone(), repository.to_owned(), created(repository, "blobs", &digest));
        on_disk(move || blobs.grant(&name, &digest)).await.map(|()| reply)
    }

    /// Stores a manifest or an index, and returns when two nodes have all its blobs.
    pub(super) async fn put_manifest(
        &self,
        repository: &str,
        name: &ManifestName<'_>,
        host: PushHost,
        mut body: Body,
    ) -> RegistryReply {
        self.check_access(repository).await?;
        let bytes = read_piece(&mut body, DOCUMENT_BYTES_MAX).await?;
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(DistributionError::TooLarge);
        }
        let document = Document::verified(if let ManifestName::Digest(it) = name { Some(it) } else { None }, bytes)?;
        let parts = Some(self.all_parts(repository, &document).await?);
        let mut reply = created(repository, "manifests", document.digest());
        let subject = subject_of(&document).map(|digest| digest.to_string());
        if let Some(value) = subject.as_ref().and_then(|digest| digest.parse().ok()) {
            reply.headers_mut().insert("oci-subject", value);
        }
        let blobs = self.blobs.clone();
        on_disk(move || blobs.write(document.digest(), document.bytes())).await?;
        let pb::ImageSelector { repository, tag, .. } = name.selector(repository);
        let request = pb::PushImageRequest {
            repository,
            tag,
            parts,
            node: self.node.clone(),
            host: host.name,
            is_foreign_host: host.is_foreign,
            subject: subject.unwrap_or_default(),
        };
        self.client().push_image(request).await?;
        Ok(reply)
    }

    /// Lists the blobs of a document at any depth, and checks that the repository has each of them.
    async fn all_parts(&self, repository: &str, document: &Document) -> Result<pb::ImageParts, DistributionError> {
        let digest = document.digest().to_string();
        let blobs = [(digest.clone(), document.bytes().len() as u64)].into();
        let mut all = pb::ImageParts { manifests: vec![digest.clone()], digest, image_id: String::new(), blobs };
        let mut unread = vec![document.digest().clone()];
        while let Some(next) = unread.pop() {
            let listed = match next == *document.digest() {
                true => ImageParts::of(document)?,
                false => ImageParts::of(&self.document(&next).await?)?,
            };
            for (digest, size) in listed.blobs {
                if all.blobs.insert(digest.to_string(), size) == Some(size) {
                    continue;
                }
                match self.fetch(repository, &digest).await {
                    Ok(_) if all.blobs.len() > IMAGE_BLOBS_MAX => return Err(DistributionError::TooLarge),
                    Ok(found) if found == size => {}
                    Ok(_) | Err(DistributionError::NoBlob(_)) => return Err(DistributionError::MissingPart(digest)),
                    Err(error) => return Err(error),
                }
            }
            for digest in listed.manifests {
                if !all.manifests.contains(&digest.to_string()) {
                    all.manifests.push(digest.to_string());
                    unread.push(digest);
                }
            }
        }
        Ok(all)
    }
}

/// Reads until the body ends, or until more than `bytes` have arrived.
async fn read_piece(body: &mut Body, bytes: u64) -> Result<Vec<u8>, DistributionError> {
    let mut piece = Vec::new();
    while piece.len() as u64 <= bytes {
        match timeout(SILENCE_MAX, body.frame()).await {
            Ok(Some(Ok(frame))) => piece.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Ok(None) => break,
            Ok(Some(Err(status))) => return Err(DistributionError::Body(status)),
            Err(_) => return Err(DistributionError::Interrupted),
        }
    }
    Ok(piece)
}

async fn append(blobs: &BlobStore, upload: &Arc<BlobUpload>, mut body: Body) -> Result<(), DistributionError> {
    loop {
        let (piece, upload) = (read_piece(&mut body, PIECE_BYTES).await?, Arc::clone(upload));
        let is_last = piece.len() as u64 <= PIECE_BYTES;
        let blobs = blobs.clone();
        let written = on_disk(move || {
            blobs.check_room(piece.len() as u64).inspect_err(|_| upload.discard())?;
            upload.append(&piece)
        });
        written.await?;
        if is_last {
            return Ok(());
        }
    }
}

fn progress(status: StatusCode, repository: &str, id: Uuid, upload: &BlobUpload) -> Response<Body> {
    let headers = vec![
        (LOCATION, format!("/v2/{repository}/blobs/uploads/{id}")),
        (RANGE, format!("0-{}", upload.size_bytes().saturating_sub(1))),
        (HeaderName::from_static("docker-upload-uuid"), id.to_string()),
    ];
    respond(status, headers, Body::empty())
}

fn created(repository: &str, kind: &str, digest: &Digest) -> Response<Body> {
    let headers = vec![(LOCATION, format!("/v2/{repository}/{kind}/{digest}")), (CONTENT_DIGEST, digest.to_string())];
    respond(StatusCode::CREATED, headers, Body::empty())
}
