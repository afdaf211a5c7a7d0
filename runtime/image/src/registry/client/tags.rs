//! Lists the tags of a repository.
//!
//! *Source*: OCI Distribution Specification, "Listing Tags".

use http::header::LINK;
use http::{Method, Uri};
use serde::Deserialize;

use super::session::{RegistryRequest, RegistrySession};
use crate::registry::error::RegistryError;
use crate::registry::url::resolve;

/// Maximum total size of all pages in bytes. A larger tag list is refused.
const LIST_BYTES_MAX: usize = 4 << 20;

/// Maximum number of pages of a list. A longer list is refused.
const PAGES_MAX: usize = 1_000;

/// One page of the list.
#[derive(Deserialize)]
struct TagPage {
    /// Registries send `null` for a repository without tags.
    tags: Option<Vec<String>>,
}

impl RegistrySession {
    /// Returns all tags of the repository. The tags are not validated.
    ///
    /// # Errors
    /// If the registry has no such repository, denies access, or sends an invalid list.
    pub(in crate::registry) async fn tags(&self) -> Result<Vec<String>, RegistryError> {
        let (mut tags, mut next, mut bytes_left) = (Vec::new(), None, LIST_BYTES_MAX);
        for _ in 0..PAGES_MAX {
            let (bytes, following) = self.retried(|| self.tag_page(next.as_ref(), bytes_left)).await?;
            let page: TagPage =
                serde_json::from_slice(&bytes).map_err(|_| self.malformed("its list of tags is invalid"))?;
            tags.extend(page.tags.unwrap_or_default());
            if following.is_none() {
                return Ok(tags);
            }
            (next, bytes_left) = (following, bytes_left - bytes.len());
        }
        Err(self.malformed("its list of tags has too many pages"))
    }

    /// Fetches one page of tags from `url`, or the first page if `url` is `None`. Also returns the
    /// URL of the next page.
    async fn tag_page(
        &self,
        url: Option<&Uri>,
        bytes_max: usize,
    ) -> Result<(bytes::Bytes, Option<Uri>), RegistryError> {
        let request = RegistryRequest::new(Method::GET);
        let answer = match url {
            Some(url) => self.call_url(url, &request).await?,
            None => self.call(&format!("/v2/{}/tags/list", self.repository), &request).await?,
        };
        let link = answer.response.headers().get(LINK).and_then(|link| link.to_str().ok());
        let next = link.and_then(next_page).and_then(|target| resolve(&answer.url, target.as_bytes()));
        Ok((self.read(answer.response, bytes_max).await?, next))
    }
}

/// Returns the URL of the next page in a header such as `</v2/web/tags/list?last=b>; rel="next"`.
fn next_page(header: &str) -> Option<&str> {
    let mut links = header.split('<').filter_map(|link| link.split_once('>'));
    links.find(|(_, parameters)| parameters.contains("next")).map(|(target, _)| target)
}
