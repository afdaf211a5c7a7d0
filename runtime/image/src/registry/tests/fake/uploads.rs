//! The part of the fake registry that receives content.

use std::io;

use http::header::{CONTENT_LENGTH, LOCATION, RANGE};
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;

use super::{Body, FakeRegistry, RegistryFault, reply, whole};
use crate::Digest;

impl FakeRegistry {
    /// Answers a request that changes the registry or asks for the state of an upload.
    pub(super) async fn write(
        &self,
        request: Request<Incoming>,
        fault: Option<RegistryFault>,
    ) -> io::Result<Response<Body>> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let path = uri.path().to_owned();
        let query = |name: &str| {
            let mut pairs = uri.query()?.split('&').filter_map(|pair| pair.split_once('='));
            pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
        };
        if let Some((repository, tag)) = path.strip_prefix("/v2/").and_then(|path| path.split_once("/manifests/")) {
            let bytes = request.into_body().collect().await.map_err(io::Error::other)?.to_bytes().to_vec();
            let digest = Digest::of(&bytes);
            self.add(&format!("{repository}/manifests/{tag}"), bytes.clone());
            self.add(&format!("{repository}/manifests/{digest}"), bytes);
            return Ok(reply(201, &[("docker-content-digest", digest.to_string())], whole(Vec::new())));
        }
        let (repository, number) =
            path.strip_prefix("/v2/").and_then(|path| path.split_once("/blobs/uploads/")).unwrap();
        if method == Method::POST {
            return Ok(self.begin(repository, query("mount").zip(query("from"))));
        }
        let number: usize = number.parse().unwrap();
        if !self.state.lock().uploads.contains_key(&number) {
            return Ok(reply(404, &[], whole(Vec::new())));
        }
        if method != Method::GET {
            self.receive(number, request, fault).await?;
        }
        if method == Method::PUT {
            let bytes = self.state.lock().uploads.remove(&number).unwrap();
            let digest = Digest::of(&bytes).to_string();
            if query("digest") != Some(digest.clone()) {
                return Ok(reply(400, &[], whole(Vec::new())));
            }
            self.add(&format!("{repository}/blobs/{digest}"), bytes);
            return Ok(reply(201, &[], whole(Vec::new())));
        }
        let last = self.state.lock().uploads[&number].len().saturating_sub(1);
        let location = format!("/v2/{repository}/blobs/uploads/{number}?state={last}");
        let headers = [(LOCATION.as_str(), location), (RANGE.as_str(), format!("0-{last}"))];
        Ok(reply(if method == Method::GET { 204 } else { 202 }, &headers, whole(Vec::new())))
    }

    fn begin(&self, repository: &str, mount: Option<(String, String)>) -> Response<Body> {
        let mut state = self.state.lock();
        let source = mount.map(|(digest, from)| (format!("/v2/{from}/blobs/{digest}"), digest));
        if let Some((source, digest)) = source
            && let Some(content) = state.content.get(&source).cloned()
        {
            state.content.insert(format!("/v2/{repository}/blobs/{digest}"), content);
            return reply(201, &[], whole(Vec::new()));
        }
        let number = state.seen.len();
        state.uploads.insert(number, Vec::new());
        let location = format!("/v2/{repository}/blobs/uploads/{number}?state=new");
        reply(202, &[(LOCATION.as_str(), location)], whole(Vec::new()))
    }

    /// Stores the request body. If `fault` is `RegistryFault::Break(n)`, breaks the connection after `n`
    /// bytes.
    async fn receive(&self, number: usize, request: Request<Incoming>, fault: Option<RegistryFault>) -> io::Result<()> {
        let needs_length = !std::mem::take(&mut self.state.lock().expects_stream);
        assert_eq!(request.headers().contains_key(CONTENT_LENGTH), needs_length, "some registries need the length");
        let mut body = request.into_body();
        let mut left = if let Some(RegistryFault::Break(count)) = fault { count } else { usize::MAX };
        while let Some(frame) = body.frame().await {
            let Ok(data) = frame.map_err(io::Error::other)?.into_data() else { continue };
            let count = data.len().min(left);
            self.state.lock().uploads.get_mut(&number).unwrap().extend(&data[..count]);
            left -= count;
            if left == 0 {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
        }
        Ok(())
    }
}
