//! Watches: streams the changes to the selected objects as events, without ever skipping one.
//!
//! A watch reads the local history at its client's pace. It builds a chunk only while its short queue and
//! its user's memory budget have room. If the history is compacted past its position, the client gets a bookmark and
//! an error, and the watch ends.

mod pacing;

use std::time::Duration;

use agent_cluster::client_limits::Share;
use agent_cluster::clock::{self, spawn};
use agent_cluster::store::Subscription;
use agent_cores::timing;
use agent_objects::objects::list::{CHUNK_BYTES, Selection};
use agent_objects::objects::{Freshness, Objects};
use api::errors::ApiError;
use api::{Object, definitions, tables};
use bytes::Bytes;
use parking_lot::Mutex;
use raft_store::{Change, Compacted, Entry, Revision, View};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::http::{self, Accept, Reply};
use super::limits;
use super::lists::partial_metadata;
use super::parse_include_object;
use super::path::Query;
use pacing::Pacing;

/// Changes or objects scanned before a chunk is sent or the task yields.
const SCAN_LIMIT: usize = 4_096;
/// Chunks that wait for a slow client.
const QUEUED_CHUNKS: usize = 2;

struct Watch {
    selection: Selection,
    accept: Accept,
    include: tables::Include,
    needs_column_definitions: bool,
    sends_bookmarks: bool,
    /// Provides newer keys for sealed objects, and newer definitions of custom ones.
    objects: Option<Objects>,
}

/// Opens a watch.
pub async fn handle(objects: &Objects, selection: Selection, accept: Accept, query: &Query) -> Reply {
    let requested_revision = query.number("resourceVersion")?;
    let sends_initial_events = query.is_true("sendInitialEvents");
    let view = match requested_revision {
        None => objects.view(Freshness::Linearizable).await?,
        Some(0) => objects.view(Freshness::Any).await?,
        Some(revision) if sends_initial_events => objects.view(Freshness::AtLeast(revision)).await?,
        // A watch of the future waits for it.
        Some(_) => objects.store.view(),
    };

    // Absent and 0 both select the default timeout.
    let seconds = query.number("timeoutSeconds")?.filter(|seconds| *seconds > 0);
    let timeout = seconds.map_or(timing::WATCH_TIMEOUT, |seconds| Duration::from_secs(seconds.min(86_400)));

    let watch = Watch {
        selection,
        accept,
        include: parse_include_object(query.get("includeObject")),
        needs_column_definitions: true,
        sends_bookmarks: query.is_true("allowWatchBookmarks"),
        objects: Some(objects.clone()),
    };

    let start = if sends_initial_events || matches!(requested_revision, None | Some(0)) {
        None
    } else {
        requested_revision.map(Revision)
    };
    let (sender, body) = http::chunks(QUEUED_CHUNKS);
    let share = objects.share();
    let out = EventSender { sender, share: share.clone(), deadline: deadline(timeout) };

    let mut subscription = objects.store.subscribe().prefix(watch.selection.prefix());
    let kind = watch.selection.model.kind;
    if kind.is_custom() {
        subscription = subscription.key(definitions::key(kind.group, kind.plural));
    }

    let work = Box::pin(run(subscription, watch, view.revision(), start, sends_initial_events, out));
    spawn(async move { share.run_endless(work).await });

    Ok(limits::charged_stream(body))
}

/// Sends events to a possibly slow client, until the watch times out.
struct EventSender {
    sender: mpsc::Sender<Bytes>,
    share: Share,
    deadline: Instant,
}

impl EventSender {
    /// Waits until the user may have another chunk. A client that did not get all events by the deadline gets an error.
    async fn wait_for_memory(&self) -> Result<(), WatchEnd> {
        tokio::select! {
            biased;
            result = timeout_at(self.deadline, self.share.until_memory_is_free()) => {
                result.map_err(|_| WatchEnd::Failed(self.share.memory_refusal().into()))
            }
            () = self.sender.closed() => Err(WatchEnd::Disconnected),
        }
    }

    /// Waits until the client accepts the chunk; an empty one is skipped. Fails on a disconnect or at the deadline.
    async fn send(&mut self, chunk: Vec<u8>) -> Result<(), WatchEnd> {
        if chunk.is_empty() {
            tokio::task::yield_now().await;
            return Ok(());
        }

        match timeout_at(self.deadline, self.sender.send(limits::charge(&self.share, chunk))).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(WatchEnd::Disconnected),
        }
    }
}

async fn run(
    mut subscription: Subscription,
    mut watch: Watch,
    current_revision: Revision,
    start: Option<Revision>,
    sends_initial_events: bool,
    mut out: EventSender,
) {
    let mut seen_revision = start.unwrap_or(current_revision);
    let list_result = match start {
        Some(_) => Ok(()),
        None => watch.send_current(&mut subscription, current_revision, sends_initial_events, &mut out).await,
    };

    // A client with an incomplete initial list must not resume from its revision.
    let is_list_complete = list_result.is_ok();
    let watch_result = match list_result {
        Ok(()) => watch.follow(&mut subscription, &mut seen_revision, &mut out).await,
        error => error,
    };

    if let Err(WatchEnd::Compacted(floor)) = watch_result {
        let mut final_events = if watch.sends_bookmarks && is_list_complete {
            watch.bookmark(seen_revision, false)
        } else {
            Vec::new()
        };
        final_events.extend(event_line(
            "ERROR",
            ApiError::Expired { asked: seen_revision.0, floor: floor.0 }.to_status(),
        ));
        let _ = out.send(final_events).await;
    } else if let Err(WatchEnd::Failed(error)) = watch_result {
        let _ = out.send(event_line("ERROR", error.to_status())).await;
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "this is a stream's driver, and tokio's timers need tokio's clock"
)]
fn deadline(after: Duration) -> Instant {
    Instant::now() + after
}

fn event_line(kind: &str, object: Value) -> Vec<u8> {
    let mut text = serde_json::to_vec(&Value::from_iter([("type", kind.into()), ("object", object)]))
        .unwrap_or_default();
    text.push(b'\n');
    text
}

/// Why a watch ends early.
enum WatchEnd {
    /// The client disconnected, or read nothing until the deadline.
    Disconnected,
    /// The history begins after what the client has seen.
    Compacted(Revision),
    /// A conversion webhook failed, or the user had no memory until the deadline.
    Failed(ApiError),
}

/// The type and object of the event for a change: entering the selection is ADDED, and leaving it is DELETED.
fn event_for<T>(selected: [Option<T>; 2]) -> Option<(&'static str, T)> {
    match selected {
        [None, None] => None,
        [None, Some(object)] => Some(("ADDED", object)),
        [Some(_), Some(object)] => Some(("MODIFIED", object)),
        [Some(object), None] => Some(("DELETED", object)),
    }
}

fn change_size(change: &Change) -> usize {
    change.before.iter().chain(&change.after).map(|entry| entry.value().len()).sum()
}

impl From<Compacted> for WatchEnd {
    fn from(compacted: Compacted) -> WatchEnd {
        WatchEnd::Compacted(compacted.floor)
    }
}

impl Watch {
    /// Sends the objects at a revision, page by page.
    async fn send_current(
        &mut self,
        subscription: &mut Subscription,
        list_revision: Revision,
        sends_initial_events: bool,
        out: &mut EventSender,
    ) -> Result<(), WatchEnd> {
        let mut start_key: Option<Vec<u8>> = None;
        loop {
            out.wait_for_memory().await?;
            let view = subscription.view();
            let (additions, next_key) = self.page(&view, list_revision, start_key.as_deref())?;
            drop(view);

            let mut chunk = self.events(additions).await?;
            if next_key.is_none() && sends_initial_events {
                chunk.extend(self.bookmark(list_revision, true));
            }

            out.send(chunk).await?;
            match next_key {
                Some(next_key) => start_key = Some(next_key),
                None => return Ok(()),
            }
        }
    }

    /// Changes, as they come, for as long as the watch lasts.
    async fn follow(
        &mut self,
        subscription: &mut Subscription,
        seen_revision: &mut Revision,
        out: &mut EventSender,
    ) -> Result<(), WatchEnd> {
        // Bookmarks are sent on their own schedule, even if changes never stop.
        let mut bookmark = deadline(timing::BOOKMARK_INTERVAL);
        loop {
            out.wait_for_memory().await?;
            let view = subscription.view();
            self.refresh_keys(&view).await;

            let is_served = self.refresh_model(&view).await;
            let (changes, last_revision) = self.changes_after(&view, *seen_revision)?;
            let is_caught_up = last_revision >= view.revision();

            // Holding the view while waiting for the client would pin all of its data.
            drop(view);

            let chunk = self.events(changes).await?;
            let has_events = !chunk.is_empty();
            out.send(chunk).await?;
            *seen_revision = last_revision;

            if is_caught_up && !is_served {
                return Ok(());
            }

            // The next bookmark is due, or the watch has timed out.
            if deadline(Duration::ZERO) >= bookmark.min(out.deadline) {
                if self.sends_bookmarks {
                    out.send(self.bookmark(*seen_revision, false)).await?;
                }
                if bookmark >= out.deadline {
                    return Ok(());
                }

                bookmark = deadline(timing::BOOKMARK_INTERVAL);
            }

            if !is_caught_up {
                continue;
            }

            static PACING: Mutex<Pacing> = Mutex::new(Pacing::new());
            if has_events {
                let pause = PACING.lock().record_chunk(clock::millis());
                if pause > 0 {
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                }
            }

            tokio::select! {
                changed = timeout_at(bookmark.min(out.deadline), subscription.changed()) => if let Ok(Err(_)) = changed {
                    return Ok(());
                },
                () = out.sender.closed() => return Err(WatchEnd::Disconnected),
            }
        }
    }

    async fn refresh_keys(&mut self, view: &View) {
        if self.selection.cipher.is_outdated(view)
            && let Some(objects) = &self.objects
            && let Ok(cipher) = objects.cipher(self.selection.model.kind).await
        {
            self.selection.cipher = cipher;
        }
    }

    /// Follows a changed definition. Returns whether the kind is still served.
    async fn refresh_model(&mut self, view: &View) -> bool {
        let Some(objects) = &self.objects else { return true };
        if !self.selection.model.is_outdated(view) {
            return true;
        }

        let Ok(new_model) = objects.model(self.selection.model.kind).await else { return false };
        self.needs_column_definitions |= new_model.columns() != self.selection.model.columns();
        self.selection.model = new_model;

        true
    }

    /// A chunk of what the selection held at a revision, and the key at which the next begins.
    fn page(
        &self,
        view: &View,
        list_revision: Revision,
        start_key: Option<&[u8]>,
    ) -> Result<(Vec<Change>, Option<Vec<u8>>), Compacted> {
        let prefix = self.selection.prefix();
        let mut additions = Vec::new();
        let mut bytes = 0;
        for (scanned, entry) in view.prefix_at(prefix.as_bytes(), start_key, list_revision)?.enumerate() {
            if bytes >= CHUNK_BYTES || scanned >= SCAN_LIMIT {
                return Ok((additions, Some(entry.key().to_vec())));
            }

            bytes += entry.value().len();
            additions.push(Change {
                revision: entry.mod_revision(),
                before: None,
                after: Some(entry.clone()),
            });
        }

        Ok((additions, None))
    }

    /// A chunk of the changes after a revision, and its last revision. A revision's changes are never split.
    fn changes_after(&self, view: &View, after: Revision) -> Result<(Vec<Change>, Revision), Compacted> {
        let prefix = self.selection.prefix();
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut last_revision = after;
        for (scanned, change) in view.changes(after)?.enumerate() {
            if change.revision > last_revision && (bytes >= CHUNK_BYTES || scanned >= SCAN_LIMIT) {
                return Ok((changes, last_revision));
            }

            last_revision = change.revision;
            if change.key().starts_with(prefix.as_bytes()) {
                bytes += change_size(change);
                changes.push(change.clone());
            }
        }

        Ok((changes, after.max(view.revision())))
    }

    async fn events(&mut self, changes: Vec<Change>) -> Result<Vec<u8>, WatchEnd> {
        if let Some(chunk) = self.verbatim_events(&changes) {
            return Ok(chunk);
        }

        let read = |entry: Option<Entry>| self.selection.read(&entry?).ok()?;
        let decode = |Change { revision, before, after }| {
            [read(before).map(|object| object.with_resource_version(revision.0)), read(after)]
        };
        let mut changes: Vec<[Option<Object>; 2]> = changes.into_iter().map(decode).collect();
        self.selection
            .model
            .convert(changes.iter_mut().flatten().flatten().collect())
            .await
            .map_err(WatchEnd::Failed)?;

        let mut chunk = Vec::new();
        for change in changes {
            let selected = change.map(|object| object.filter(|object| self.selection.matches(object)));
            if let Some((name, object)) = event_for(selected) {
                chunk.extend(event_line(name, self.render(object)));
            }
        }

        Ok(chunk)
    }

    /// The same events from the stored text. `None` if the objects must be decoded.
    fn verbatim_events(&self, changes: &[Change]) -> Option<Vec<u8>> {
        if self.accept.table || self.accept.metadata_only || !self.selection.is_verbatim() {
            return None;
        }

        let mut chunk = Vec::with_capacity(changes.iter().map(|change| change_size(change) + 64).sum());
        for change in changes {
            // The outer `None` means that this entry must be decoded, and the inner one that it is absent or
            // not selected.
            let [before, after] = [&change.before, &change.after]
                .map(|entry| entry.as_ref().map_or(Some(None), |entry| self.selection.verbatim(entry)));
            if let Some((name, object)) = event_for([before?, after?]) {
                chunk.extend_from_slice(b"{\"object\":");
                object.write(change.revision.0, false, &mut chunk);
                for part in [",\"type\":\"", name, "\"}\n"] {
                    chunk.extend_from_slice(part.as_bytes());
                }
            }
        }

        Some(chunk)
    }

    fn render(&mut self, object: Object) -> Value {
        let model = &self.selection.model;
        if self.accept.metadata_only {
            return partial_metadata(&object);
        }
        if !self.accept.table {
            return api::conversion::in_version_of(model.kind, object).0;
        }

        let definitions =
            if std::mem::take(&mut self.needs_column_definitions) { model.columns() } else { json!([]) };
        let metadata = json!({"resourceVersion": object.resource_version()});

        tables::table(definitions, vec![model.row(&object, clock::agreed(), self.include)], metadata)
    }

    fn bookmark(&self, revision: Revision, ends_initial_events: bool) -> Vec<u8> {
        let kind = self.selection.model.kind;
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if ends_initial_events {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        if self.accept.table {
            return event_line("BOOKMARK", tables::table(json!([]), Vec::new(), metadata));
        }

        let object =
            Object(json!({"kind": kind.kind, "apiVersion": kind.api_version(), "metadata": metadata}));
        event_line("BOOKMARK", if self.accept.metadata_only { partial_metadata(&object) } else { object.0 })
    }
}

#[cfg(test)]
mod tests;
