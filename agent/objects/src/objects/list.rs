//! Lists the objects of a collection at one revision, with filtering, pagination and chunking.

use api::errors::ApiError;
use api::selector::{FieldSelector, LabelSelector};
use api::{Object, keys};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use raft_store::{Compacted, Entry, Revision, View};
use serde_json::{Value, json};

use super::model::Model;
use super::sealed::Cipher;
use super::verbatim::{self, Verbatim};

/// Selects objects of one kind.
#[derive(Clone)]
pub struct Selection {
    pub model: Model,
    /// `None`: all namespaces.
    pub namespace: Option<String>,
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    pub cipher: Cipher,
}

impl Selection {
    /// The object of an entry, if it is selected. Its fields are not compared yet if it still needs [`Model::convert`].
    pub fn read(&self, entry: &Entry) -> Result<Option<Object>, ApiError> {
        if self.cannot_match(entry.value()) {
            return Ok(None);
        }

        Ok(Some(self.model.read(self.cipher.read_for_list(entry)?)).filter(|object| self.matches(object)))
    }

    /// Whether a stored object cannot match the field selector, which is far cheaper to find out than to decode it.
    fn cannot_match(&self, stored: &[u8]) -> bool {
        if self.fields.is_empty() || !verbatim::is_stored_form(self.model.kind) {
            return false;
        }

        let is_in_excluded_phase =
            verbatim::phase(stored).is_some_and(|phase| self.fields.excludes("status.phase", phase));
        if is_in_excluded_phase {
            return true;
        }

        let values = TEXT_FIELDS.iter().filter_map(|field| self.fields.required_value(field));
        let mut literals = values.filter(|value| is_stored_literally(value));
        literals.any(|value| memchr::memmem::find(stored, format!("\"{value}\"").as_bytes()).is_none())
    }

    pub fn matches(&self, object: &Object) -> bool {
        self.labels.matches(object.labels())
            && (self.model.is_unconverted(object) || self.fields.matches(object))
    }

    /// Whether [`Selection::verbatim`] can replace [`Selection::read`].
    pub fn is_verbatim(&self) -> bool {
        self.fields.is_empty() && verbatim::is_stored_form(self.model.kind)
    }

    /// The text of an entry, if it is selected. The outer `None` means that it must be decoded.
    pub fn verbatim<'a>(&self, entry: &'a Entry) -> Option<Option<Verbatim<'a>>> {
        let text = Verbatim::split(entry.value())?;
        Some((self.labels.is_empty() || self.labels.matches(text.labels().as_ref())).then_some(text))
    }

    pub fn prefix(&self) -> String {
        keys::prefix(self.model.kind, self.namespace.as_deref())
    }
}

/// The fields by which clients commonly select a few of many objects. Their values are strings.
const TEXT_FIELDS: [&str; 3] = ["metadata.name", "spec.nodeName", "status.phase"];

/// Whether every object whose field has this value contains it unescaped. Some values also select an absent field.
fn is_stored_literally(value: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-".contains(&byte);
    !matches!(value, "" | "false" | "0") && value.bytes().all(is_plain)
}

/// The number and the size of the objects examined before yielding to other tasks.
const SCAN_CHUNK: usize = 1_000;
const SCAN_BYTES: usize = 256 << 10;
/// The stored size after which a chunk ends.
pub const CHUNK_BYTES: usize = 64 << 10;

/// One page, read in chunks so that a long list is never fully in memory. It keeps its view alive meanwhile.
pub struct PageReader {
    view: View,
    selection: Selection,
    prefix: String,
    /// The revision that the list shows.
    revision: u64,
    /// The key at which the next chunk starts. `None` at the end of the list.
    next_key: Option<Vec<u8>>,
    /// The number of objects that the page may still return.
    remaining: usize,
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
        let max_objects = if limit == 0 { usize::MAX } else { limit };
        let reader =
            PageReader { view, selection, prefix, revision, next_key: Some(from), remaining: max_objects };
        // Only checks that the revision is still in the history.
        drop(reader.entries(b"")?);
        Ok(reader)
    }

    fn entries<'a>(&'a self, from: &'a [u8]) -> Result<impl Iterator<Item = &'a Entry>, ApiError> {
        let revision = Revision(self.revision);
        let expired =
            |compacted: Compacted| ApiError::Expired { asked: self.revision, floor: compacted.floor.0 };
        self.view.prefix_at(self.prefix.as_bytes(), Some(from), revision).map_err(expired)
    }

    pub fn model(&self) -> &Model {
        &self.selection.model
    }

    /// The next objects, and whether the page has more.
    pub async fn next(&mut self) -> Result<(Vec<Object>, bool), ApiError> {
        let mut objects = Vec::new();
        self.scan(|selection, entry| {
            Ok(selection.read(entry)?.map(|object| objects.push(object)).is_some())
        })?;

        if self.selection.model.kind.is_custom() {
            self.selection.model.convert(objects.iter_mut().collect()).await?;
            objects.retain(|object| self.selection.matches(object));
        }

        self.remaining -= objects.len();
        Ok((objects, self.remaining > 0 && self.next_key.is_some()))
    }

    /// Like [`PageReader::next`], but appends each object as a list item after a comma, without decoding it.
    /// `None` if the selection needs decoded objects.
    pub fn next_verbatim(&mut self, out: &mut Vec<u8>) -> Option<Result<bool, ApiError>> {
        let copy = |selection: &Selection, entry: &Entry| {
            let length = out.len();
            out.push(b',');

            match selection.verbatim(entry) {
                // `true` writes it as a list item.
                Some(Some(text)) => text.write(entry.mod_revision().0, true, out),
                Some(None) => {}
                None => out.extend(
                    selection
                        .read(entry)?
                        .into_iter()
                        .flat_map(|object| item(selection.model.kind, object).to_string().into_bytes()),
                ),
            }

            let is_selected = out.len() > length + 1;
            out.truncate(if is_selected { out.len() } else { length });
            Ok(is_selected)
        };

        self.selection.is_verbatim().then(|| {
            self.remaining -= self.scan(copy)?;
            Ok(self.remaining > 0 && self.next_key.is_some())
        })
    }

    /// The whole page.
    pub async fn read_remaining(&mut self) -> Result<Vec<Object>, ApiError> {
        let mut page = Vec::new();
        loop {
            let (objects, has_more) = self.next().await?;
            page.extend(objects);

            if !has_more {
                return Ok(page);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Offers the next entries to `take`, and counts those that it selects.
    fn scan(
        &mut self,
        mut take: impl FnMut(&Selection, &Entry) -> Result<bool, ApiError>,
    ) -> Result<usize, ApiError> {
        let Some(from) = self.next_key.take() else { return Ok(0) };
        let mut count = 0;
        let mut bytes = 0;
        let mut scanned_bytes = 0;
        let mut next_start = None;
        for (scanned, entry) in self.entries(&from)?.enumerate() {
            let has_scanned_enough = scanned == SCAN_CHUNK || scanned_bytes >= SCAN_BYTES;
            if count == self.remaining || bytes >= CHUNK_BYTES || has_scanned_enough {
                next_start = Some(entry.key().to_vec());
                break;
            }

            scanned_bytes += entry.value().len();
            if take(&self.selection, entry)? {
                bytes += entry.value().len();
                count += 1;
            }
        }

        self.next_key = next_start;
        Ok(count)
    }

    /// The list's metadata, available once the page is complete.
    pub fn metadata(&self) -> Result<Value, ApiError> {
        let mut metadata = json!({"resourceVersion": self.revision.to_string()});
        if let Some(from) = &self.next_key {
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
    let invalid_token = || {
        ApiError::BadRequest("continue key is not valid: use the token of the last page, unchanged".into())
    };
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| invalid_token())?;
    let value: Value = serde_json::from_slice(&bytes).map_err(|_| invalid_token())?;
    let (Some(revision), Some(start)) = (value["rv"].as_u64(), value["start"].as_str()) else {
        return Err(invalid_token());
    };

    // Revision 0 stands for the current one.
    let revision = if revision == 0 { view.revision().0 } else { revision };
    if revision < view.floor().0 {
        return Err(ApiError::ExpiredPage { token: write_token(0, start) });
    }

    Ok((revision, Some(start.to_string())))
}

/// An item of a list. Those of built-in kinds have no `kind` and `apiVersion`, as in Kubernetes.
pub fn item(kind: &api::Kind, object: Object) -> Value {
    let mut value = object.0;
    if let Some(map) = value.as_object_mut().filter(|_| !kind.is_custom()) {
        map.remove("kind");
        map.remove("apiVersion");
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_cluster::testing::Bed;

    #[test]
    fn search_in_the_stored_text_excludes_only_what_cannot_match() {
        let kind = api::typed::Pod::KIND;
        let pod = Object(json!({"metadata": {"name": "a:b"}, "spec": {"nodeName": "host1"}}));
        let cases = [
            ("spec.nodeName=host1", false),
            ("spec.nodeName!=host2", false),
            ("metadata.name=a:b", false),
            ("status.phase=", false),
            ("status.phase=false", false),
            ("spec.nodeName=host", true),
            ("spec.nodeName=host1,status.phase=Running", true),
        ];

        for (text, is_excluded) in cases {
            let selection = Selection {
                model: Model::builtin(kind),
                namespace: None,
                labels: LabelSelector::parse("").unwrap(),
                fields: FieldSelector::parse(kind, text).unwrap(),
                cipher: Cipher::default(),
            };
            assert_eq!(selection.cannot_match(&pod.to_vec()), is_excluded, "{text}");
            assert_eq!(selection.matches(&pod), !is_excluded, "{text}");
        }
    }

    #[test]
    fn an_expired_token_is_answered_with_one_that_continues_in_the_current_state() {
        let mut bed = Bed::new(&["a"]);
        let old_token = write_token(bed.view().revision().0, "key");
        bed.create("Node", json!({"metadata": {"name": "b"}}));
        bed.forget_history();
        let status = read_token(&bed.view(), &old_token).unwrap_err().to_status();
        assert_eq!(status["code"], 410);

        let new_token = status["metadata"]["continue"].as_str().unwrap();
        assert_eq!(read_token(&bed.view(), new_token), Ok((bed.view().revision().0, Some("key".into()))));
    }
}
