//! Searches a registry for repositories.

use http::HeaderMap;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::session::RegistrySession;
use crate::config::null_is_default;
use crate::registry::error::RegistryError;

/// Maximum size of an answer in bytes. A larger one is refused.
const ANSWER_BYTES_MAX: usize = 4 << 20;

/// One result of a search, with the field names of Docker Hub and of Docker's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct FoundRepository {
    /// Name of the repository.
    pub name: String,
    /// A text from its owner.
    #[serde(deserialize_with = "null_is_default")]
    pub description: String,
    /// Number of users who have marked it.
    pub star_count: u64,
    /// Whether the registry maintains it.
    pub is_official: bool,
    /// Always false, as in Docker.
    #[serde(skip_deserializing)]
    pub is_automated: bool,
}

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
