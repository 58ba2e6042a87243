//! Lists the tags of a repository.

use hyper::Method;
use hyper::header::LINK;
use serde::Deserialize;

use super::{Registry, RegistryError, http};

const MAX_PAGES: usize = 1000;
/// Of all pages together.
const MAX_BYTES: u64 = 16 << 20;
const MAX_TAGS: usize = 100_000;

#[derive(Deserialize)]
struct Page {
    /// Null in an empty repository.
    tags: Option<Vec<String>>,
}

impl Registry {
    /// The caller must validate them.
    pub async fn tags(&self) -> Result<Vec<String>, RegistryError> {
        let mut tags = Vec::new();
        let mut subpath = "tags/list".to_string();
        let mut bytes_left = MAX_BYTES;

        for _ in 0..MAX_PAGES {
            let response = self.request(&Method::GET, &subpath, &[], true).await?;
            let link = response.headers().get(LINK).and_then(|link| link.to_str().ok());
            let next_subpath = link.and_then(next_page);

            let bytes = http::read_to_end(response.into_body(), &self.name, bytes_left).await?;
            bytes_left = bytes_left.saturating_sub(bytes.len() as u64);

            let page: Page = serde_json::from_slice(&bytes)
                .map_err(|error| self.invalid_response(&format!("the list of tags is malformed: {error}")))?;
            tags.extend(page.tags.unwrap_or_default());

            match next_subpath {
                Some(_) if tags.len() > MAX_TAGS => break,
                Some(next_subpath) => subpath = next_subpath,
                None => return Ok(tags),
            }
        }

        Err(self.invalid_response("the list of tags does not end"))
    }
}

/// Uses only the query of a `Link` header, so that it cannot lead credentials to another server.
fn next_page(link: &str) -> Option<String> {
    let next_link =
        link.split('<').find(|entry| entry.contains("rel=\"next\"") || entry.contains("rel=next"))?;
    let (url, _) = next_link.split_once('>')?;
    let (_, query) = url.split_once('?')?;

    Some(format!("tags/list?{query}"))
}
