//! Searches a registry for repositories.

use http::HeaderMap;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use skep_wire::bodies::FoundRepository;

use super::session::RegistrySession;
use crate::registry::error::RegistryError;

/// Maximum size of an answer in bytes. A larger one is refused.
const ANSWER_BYTES_MAX: usize = 4 << 20;

#[derive(Deserialize)]
struct SearchAnswer {
    results: Option<Vec<FoundRepository>>,
    repositories: Option<Vec<String>>,
}

impl RegistrySession {
    /// Asks the search of the registry. Most private registries have none, so their catalogue is used.
    pub(in crate::registry) async fn search(
        &self,
        term: &str,
        limit: usize,
    ) -> Result<Vec<FoundRepository>, RegistryError> {
        let path = format!("/v1/search?q={}&n={limit}", utf8_percent_encode(term, NON_ALPHANUMERIC));
        let headers = HeaderMap::new();
        let response = match self.retried(|| self.get(&path, &headers)).await {
            Err(RegistryError::NotFound { .. }) => self.retried(|| self.get("/v2/_catalog?n=1000", &headers)).await?,
            other => other?,
        };
        let answer: SearchAnswer = serde_json::from_slice(&self.read(response, ANSWER_BYTES_MAX).await?)
            .map_err(|_| self.malformed("its answer to the search is invalid"))?;
        let listed = answer.repositories.into_iter().flatten().filter(|name| name.contains(term));
        let listed = listed.map(|name| FoundRepository { name, ..FoundRepository::default() });
        Ok(answer.results.into_iter().flatten().chain(listed).take(limit).collect())
    }
}
