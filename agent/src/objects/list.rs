//! Lists the objects of a collection at one revision, with filtering, pagination and chunking.

use api::errors::ApiError;
use api::kinds::Kind;
use api::selector::{FieldSelector, LabelSelector};
use api::{Object, keys};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use raft_store::{Compacted, Entry, Revision, View};
use serde_json::{Value, json};

use super::sealed::Opener;

/// Selects objects of one kind.
#[derive(Debug, Clone)]
pub struct Selection {
    pub kind: &'static Kind,
    /// `None`: all namespaces.
    pub namespace: Option<String>,
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    pub opener: Opener,
}

impl Selection {
    pub fn matches(&self, object: &Object) -> bool {
        self.labels.matches(object.labels()) && self.fields.matches(object)
    }

    pub fn prefix(&self) -> String {
        keys::prefix(self.kind, self.namespace.as_deref())
    }
}

/// The number of objects examined before yielding to other tasks.
const SCAN_CHUNK: usize = 1_000;

/// One page, read in chunks so that a long list is never fully in memory. It keeps its view alive meanwhile.
#[derive(Debug)]
pub struct PageReader {
    view: View,
    selection: Selection,
    prefix: String,
    /// The revision that the list shows.
    revision: u64,
    /// The key at which the next chunk starts. `None` at the end of the list.
    from: Option<Vec<u8>>,
    /// The number of objects that the page may still return.
    left: usize,
}

impl PageReader {
    /// Starts a page. A `limit` of 0 means no limit.
    pub fn begin(
        view: View,
        selection: Selection,
        limit: usize,
        token: Option<&str>,
    ) -> Result<PageReader, ApiError> {
        let (revision, start) = match token.filter(|token| !token.is_empty()) {
            None => (view.revision().0, None),
            Some(token) => read_token(&view, token)?,
        };
        PageReader::begin_at(view, selection, limit, revision, start)
    }

    /// Starts a page at a given revision and key. Fails with `Expired` if the history does not reach back that far.
    pub fn begin_at(
        view: View,
        selection: Selection,
        limit: usize,
        revision: u64,
        start: Option<String>,
    ) -> Result<PageReader, ApiError> {
        let prefix = selection.prefix();
        let from = start.unwrap_or_else(|| prefix.clone()).into_bytes();
        let left = if limit == 0 { usize::MAX } else { limit };
        let reading = PageReader { view, selection, prefix, revision, from: Some(from), left };
        drop(reading.entries(b"")?);
        Ok(reading)
    }

    fn entries<'a>(&'a self, from: &'a [u8]) -> Result<impl Iterator<Item = &'a Entry>, ApiError> {
        let revision = Revision(self.revision);
        let expired = |gone: Compacted| ApiError::Expired { asked: self.revision, floor: gone.floor.0 };
        self.view.prefix_at(self.prefix.as_bytes(), Some(from), revision).map_err(expired)
    }

    /// Passes the next objects to `take` for as long as it returns true. Returns whether the page has more.
    pub fn next(&mut self, mut take: impl FnMut(Object) -> bool) -> Result<bool, ApiError> {
        let Some(from) = self.from.take() else { return Ok(false) };
        let (mut left, mut wants_more, mut next) = (self.left, true, None);
        for (scanned, entry) in self.entries(&from)?.enumerate() {
            if left == 0 || !wants_more || scanned == SCAN_CHUNK {
                next = Some(entry.key().to_vec());
                break;
            }
            let object = self.selection.opener.show(entry)?;
            if self.selection.matches(&object) {
                left -= 1;
                wants_more = take(object);
            }
        }
        (self.left, self.from) = (left, next);
        Ok(self.left > 0 && self.from.is_some())
    }

    /// The list's metadata, available once the page is complete.
    pub fn metadata(&self) -> Result<Value, ApiError> {
        let mut metadata = json!({"resourceVersion": self.revision.to_string()});
        if let Some(from) = &self.from {
            metadata["continue"] = json!(write_token(self.revision, &String::from_utf8_lossy(from)));
            if self.selection.labels.is_empty() && self.selection.fields.is_empty() {
                metadata["remainingItemCount"] = json!(self.entries(from)?.count());
            }
        }
        Ok(metadata)
    }
}

/// The revision that a token's pages show.
pub fn revision_of(token: &str) -> Option<Revision> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let value: Value = serde_json::from_slice(&bytes).ok()?;
    value["rv"].as_u64().map(Revision)
}

fn write_token(revision: u64, start: &str) -> String {
    URL_SAFE_NO_PAD.encode(json!({"v": "meta.k8s.io/v1", "rv": revision, "start": start}).to_string())
}

fn read_token(view: &View, token: &str) -> Result<(u64, Option<String>), ApiError> {
    let bad = || {
        ApiError::BadRequest("continue key is not valid: use the token of the last page, unchanged".into())
    };
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| bad())?;
    let value: Value = serde_json::from_slice(&bytes).map_err(|_| bad())?;
    let (Some(revision), Some(start)) = (value["rv"].as_u64(), value["start"].as_str()) else {
        return Err(bad());
    };
    // Revision 0 stands for the current one.
    let revision = if revision == 0 { view.revision().0 } else { revision };
    if revision < view.floor().0 {
        return Err(ApiError::ExpiredPage { token: write_token(0, start) });
    }
    Ok((revision, Some(start.to_string())))
}

/// An item of a list, without `kind` and `apiVersion` as Kubernetes sends them.
pub fn item(object: Object) -> Value {
    let mut value = object.0;
    if let Some(map) = value.as_object_mut() {
        map.remove("kind");
        map.remove("apiVersion");
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bed;

    #[test]
    fn an_expired_token_is_answered_with_one_that_continues_in_the_current_state() {
        let mut bed = Bed::new(&["a"]);
        let old = write_token(bed.view().revision().0, "key");
        bed.create("Node", json!({"metadata": {"name": "b"}}));
        bed.forget_history();
        let status = read_token(&bed.view(), &old).unwrap_err().to_status();
        assert_eq!(status["code"], 410);
        let new = status["metadata"]["continue"].as_str().unwrap();
        assert_eq!(read_token(&bed.view(), new), Ok((bed.view().revision().0, Some("key".into()))));
    }
}
