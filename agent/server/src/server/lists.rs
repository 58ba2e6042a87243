//! Streams list responses at the client's pace. `agent_objects::objects::list` selects the objects.
//!
//! A stalled client is disconnected, because the listed state stays in memory until it is sent.

use std::time::Duration;

use agent_cluster::client_limits::Share;
use agent_cluster::clock::spawn;
use agent_objects::objects::Objects;
use agent_objects::objects::list::{self, PageReader};
use agent_objects::objects::model::Model;
use api::errors::ApiError;
use api::{Object, tables};
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tracing::debug;

use super::http::{self, Reply};
use super::limits;

/// Chunks queued for a slow client, and the timeout for sending one.
const QUEUED_CHUNKS: usize = 2;
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// What a client wants to see of each object.
pub enum Form {
    Whole,
    Metadata,
    /// Without `kind` and `apiVersion`, which items lack in protobuf. Go's client clears them in a single object but not
    /// in an item, and would find the two unequal.
    UntypedMetadata,
    Table {
        now: Timestamp,
        include: tables::Include,
    },
}

/// A list that is being written.
struct ListWriter {
    form: Form,
    reader: PageReader,
    /// What is written before the next item.
    prefix: String,
}

/// Responds with a list: at once if it is short, and in chunks otherwise.
pub async fn respond(objects: &Objects, form: Form, reader: PageReader) -> Reply {
    let prefix = form.head(reader.model());
    let mut writer = ListWriter { form, reader, prefix };

    let share = objects.share();
    let (first_chunk, has_more) = writer.next_output(&share).await?;
    if !has_more {
        return Ok(http::text(200, "application/json", first_chunk));
    }

    let first_chunk = limits::charge(&share, first_chunk);
    let (sender, body) = http::chunks(QUEUED_CHUNKS);
    spawn(async move { share.run(Box::pin(writer.send_all(first_chunk, &share, sender))).await });

    Ok(limits::charged_stream(body))
}

impl ListWriter {
    async fn send_all(mut self, mut chunk: Bytes, share: &Share, sender: mpsc::Sender<Bytes>) {
        let mut has_more = true;
        loop {
            let send_result = tokio::time::timeout(SEND_TIMEOUT, sender.send(chunk)).await;
            if !has_more || !matches!(send_result, Ok(Ok(()))) {
                return;
            }

            // Ends the user's turn.
            tokio::task::yield_now().await;

            (chunk, has_more) = match self.next_output(share).await {
                Ok((text, has_more)) => (limits::charge(share, text), has_more),
                Err(error) => return debug!(%error, "a list response was interrupted"),
            };
        }
    }

    /// Like [`ListWriter::next_chunk`], but waits for memory, and skips chunks in which nothing is selected.
    async fn next_output(&mut self, share: &Share) -> Result<(Vec<u8>, bool), ApiError> {
        loop {
            share.wait_for_memory().await?;
            let (text, has_more) = self.next_chunk().await?;
            if !text.is_empty() || !has_more {
                return Ok((text, has_more));
            }

            tokio::task::yield_now().await;
        }
    }

    /// The next chunk of the document, and whether another follows.
    async fn next_chunk(&mut self) -> Result<(Vec<u8>, bool), ApiError> {
        let mut text = Vec::with_capacity(list::CHUNK_BYTES / 16);
        let verbatim_result = matches!(self.form, Form::Whole).then(|| self.reader.next_verbatim(&mut text));
        let has_more = match verbatim_result.flatten() {
            Some(has_more) => has_more?,
            None => {
                let (objects, has_more) = self.reader.next().await?;
                for object in objects {
                    text.push(b',');
                    let _ = serde_json::to_writer(&mut text, &self.form.render(self.reader.model(), object));
                }
                has_more
            }
        };

        // Each item starts with a comma. In the first one, the document's head replaces it.
        if !text.is_empty() && self.prefix != "," {
            text.splice(..1, std::mem::replace(&mut self.prefix, ",".into()).into_bytes());
        }

        if !has_more {
            let begin = if self.prefix == "," { "" } else { &self.prefix };
            let end = format!("{begin}],\"metadata\":{}}}\n", self.reader.metadata()?);
            text.extend(end.into_bytes());
        }

        Ok((text, has_more))
    }
}

impl Form {
    /// The document up to its first item.
    fn head(&self, model: &Model) -> String {
        let (version, name, items) = match self {
            Form::Whole => (model.kind.api_version(), model.list_kind(), "\"items\"".into()),
            Form::Metadata | Form::UntypedMetadata => {
                ("meta.k8s.io/v1".into(), "PartialObjectMetadataList".into(), "\"items\"".into())
            }
            Form::Table { .. } => {
                let columns = model.columns();
                ("meta.k8s.io/v1".into(), "Table".into(), format!("\"columnDefinitions\":{columns},\"rows\""))
            }
        };

        format!("{{\"kind\":{},\"apiVersion\":\"{version}\",{items}:[", json!(name))
    }

    fn render(&self, model: &Model, object: Object) -> Value {
        match self {
            Form::Whole => list::item(model.kind, api::conversion::in_version_of(model.kind, object)),
            Form::Metadata => partial_metadata(&object),
            Form::UntypedMetadata => json!({"metadata": object.meta().json()}),
            Form::Table { now, include } => model.row(&object, *now, *include),
        }
    }
}

/// An object of which only the metadata is wanted.
pub fn partial_metadata(object: &Object) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object.0["metadata"]})
}

#[cfg(test)]
mod tests {
    use api::selector::{FieldSelector, LabelSelector};
    use api::{Kind, keys};

    use super::*;
    use agent_objects::objects::list::{CHUNK_BYTES, Selection};

    /// The document of a list of `count` ConfigMaps, joined from its chunks, and the length of the longest chunk.
    async fn write_list(
        count: usize,
        form: Form,
        labels: &str,
        limit: usize,
        token: Option<&str>,
    ) -> (Value, usize) {
        let kind = Kind::by_name("ConfigMap").unwrap();
        let entries: Vec<_> = (0..count)
            .map(|n| {
                let name = format!("m{n:05}");
                let labels = json!({"n": n.to_string()});
                let map = json!({"kind": "ConfigMap", "metadata": {"name": name, "labels": labels}, "data": {"d": "x".repeat(500)}});
                (keys::object(kind, "default", &name), map.to_string().into_bytes())
            })
            .collect();

        let selection = Selection {
            model: Model::builtin(kind),
            namespace: None,
            labels: LabelSelector::parse(labels).unwrap(),
            fields: FieldSelector::parse(kind, "").unwrap(),
            cipher: Default::default(),
        };

        let reader =
            PageReader::begin(agent_cluster::testing::view(&entries), selection, limit, token).unwrap();
        let prefix = form.head(reader.model());
        let mut writer = ListWriter { form, reader, prefix };

        let mut text = Vec::new();
        let mut longest_chunk = 0;
        loop {
            let (next_chunk, has_more) = writer.next_chunk().await.unwrap();
            longest_chunk = longest_chunk.max(next_chunk.len());
            text.extend(next_chunk);

            if !has_more {
                return (serde_json::from_slice(&text).unwrap(), longest_chunk);
            }
        }
    }

    #[tokio::test]
    async fn a_long_list_is_sent_in_short_chunks_that_form_one_document() {
        let (list, longest_chunk) = write_list(4_000, Form::Whole, "", 0, None).await;
        assert_eq!((list["kind"].as_str(), list["apiVersion"].as_str()), (Some("ConfigMapList"), Some("v1")));

        let items = list["items"].as_array().unwrap();
        assert_eq!((items.len(), &items[3_999]["metadata"]["name"]), (4_000, &json!("m03999")));
        assert!(items[0]["kind"].is_null() && list["metadata"]["continue"].is_null());
        assert!(longest_chunk < 2 * CHUNK_BYTES, "{longest_chunk}");

        let table = || Form::Table { now: Timestamp::UNIX_EPOCH, include: tables::Include::None };
        assert_eq!(write_list(3, table(), "", 0, None).await.0["rows"].as_array().map(Vec::len), Some(3));

        // More objects are scanned than one chunk allows.
        assert_eq!(
            write_list(4_000, Form::Metadata, "n=3999", 0, None).await.0["items"].as_array().map(Vec::len),
            Some(1)
        );
        assert_eq!(write_list(4_000, Form::Whole, "n=x", 0, None).await.0["items"], json!([]));
    }

    #[tokio::test]
    async fn pages_are_consecutive_and_report_the_remaining_count() {
        let (first_page, _) = write_list(300, Form::Whole, "", 200, None).await;
        assert_eq!(first_page["metadata"]["remainingItemCount"], 100);

        let token = first_page["metadata"]["continue"].as_str();
        let (last_page, _) = write_list(300, Form::Whole, "", 200, token).await;
        assert_eq!(
            (last_page["items"].as_array().unwrap().len(), &last_page["items"][0]["metadata"]["name"]),
            (100, &json!("m00200"))
        );
        assert!(last_page["metadata"]["continue"].is_null());
        assert!(write_list(200, Form::Whole, "", 200, None).await.0["metadata"]["continue"].is_null());
    }
}
