//! Watches: streams the changes to the selected objects as events, without ever skipping one.
//!
//! A watch reads the local history at its client's pace. It builds a chunk only after the previous one was
//! sent, and holds no state in between, so a slow client uses no memory. If the history is compacted past its
//! position, the client gets a bookmark and an error, and the watch ends.

use api::errors::ApiError;
use api::{Object, tables};
use bytes::Bytes;
use http_body_util::BodyExt;
use raft_store::{Compacted, Entry, Revision, View};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

use super::http::{self, Accept, Reply};
use super::include;
use super::lists::partial;
use super::path::Query;
use crate::clock::{self, spawn};
use crate::objects::list::{CHUNK_BYTES, Selection};
use crate::objects::{Freshness, Objects};
use crate::timing;

/// Changes or objects scanned before a chunk is sent or the task yields.
const SCAN_LIMIT: usize = 4_096;
/// Chunks that wait for a slow client.
const CHUNKS: usize = 2;

struct Watch {
    selection: Selection,
    accept: Accept,
    include: tables::Include,
    with_definitions: bool,
    bookmarks: bool,
    /// Provides newer keys for sealed objects, and newer definitions of custom ones.
    objects: Option<Objects>,
}

/// Opens a watch.
pub async fn answer(objects: &Objects, selection: Selection, accept: Accept, query: &Query) -> Reply {
    let from = query.number("resourceVersion")?;
    let initial = query.is_true("sendInitialEvents");
    let view = match from {
        None => objects.view(Freshness::Linearizable).await?,
        Some(0) => objects.view(Freshness::Any).await?,
        Some(revision) if initial => objects.view(Freshness::AtLeast(revision)).await?,
        // A watch of the future waits for it.
        Some(_) => objects.store.view(),
    };
    // Absent and 0 both select the default timeout.
    let seconds = query.number("timeoutSeconds")?.filter(|seconds| *seconds > 0);
    let length =
        seconds.map_or(timing::WATCH_TIMEOUT, |seconds| std::time::Duration::from_secs(seconds.min(86_400)));
    let watch = Watch {
        selection,
        accept,
        include: include(query.get("includeObject")),
        with_definitions: true,
        bookmarks: query.is_true("allowWatchBookmarks"),
        objects: Some(objects.clone()),
    };
    let start = if initial || matches!(from, None | Some(0)) { None } else { from.map(Revision) };
    let (sender, body) = http::chunks(CHUNKS);
    let out = Out { sender, end: deadline(length) };
    spawn(run(objects.store.views(), watch, view.revision(), start, initial, out));
    Ok(http::stream("application/json", body.boxed()))
}

/// Sends events to a possibly slow client, until the watch times out.
struct Out {
    sender: mpsc::Sender<Bytes>,
    end: Instant,
}

impl Out {
    /// Waits until the client accepts the chunk; an empty one is skipped. Fails on a disconnect or at the deadline.
    async fn send(&mut self, chunk: Vec<u8>) -> Result<(), Gone> {
        if chunk.is_empty() {
            tokio::task::yield_now().await;
            return Ok(());
        }
        match timeout_at(self.end, self.sender.send(chunk.into())).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(Gone::Client),
        }
    }
}

async fn run(
    mut views: watch::Receiver<View>,
    mut watch: Watch,
    now: Revision,
    start: Option<Revision>,
    initial: bool,
    mut out: Out,
) {
    let mut seen = start.unwrap_or(now);
    let listed = match start {
        Some(_) => Ok(()),
        None => watch.send_current(&views, now, initial, &mut out).await,
    };
    // A client with an incomplete initial list must not resume from its revision.
    let has_all = listed.is_ok();
    let ended = match listed {
        Ok(()) => watch.follow(&mut views, &mut seen, &mut out).await,
        gone => gone,
    };
    if let Err(Gone::History(floor)) = ended {
        let mut last = if watch.bookmarks && has_all { watch.bookmark(seen, false) } else { Vec::new() };
        last.extend(line("ERROR", ApiError::Expired { asked: seen.0, floor: floor.0 }.to_status()));
        let _ = out.send(last).await;
    } else if let Err(Gone::Failed(error)) = ended {
        let _ = out.send(line("ERROR", error.to_status())).await;
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "this is a stream's driver, and tokio's timers need tokio's clock"
)]
fn deadline(after: std::time::Duration) -> Instant {
    Instant::now() + after
}

fn line(kind: &str, object: Value) -> Vec<u8> {
    let mut text = json!({"type": kind, "object": object}).to_string();
    text.push('\n');
    text.into_bytes()
}

/// Why a watch ends early.
enum Gone {
    /// The client disconnected, or read nothing until the deadline.
    Client,
    /// The history begins after what the client has seen.
    History(Revision),
    /// A conversion webhook failed.
    Failed(ApiError),
}

/// An object before and after a change, where it exists and is selected.
type Transition = [Option<Object>; 2];

impl From<Compacted> for Gone {
    fn from(compacted: Compacted) -> Gone {
        Gone::History(compacted.floor)
    }
}

impl Watch {
    /// Sends the objects at a revision, page by page.
    async fn send_current(
        &mut self,
        views: &watch::Receiver<View>,
        at: Revision,
        initial: bool,
        out: &mut Out,
    ) -> Result<(), Gone> {
        let mut from: Option<Vec<u8>> = None;
        loop {
            let view = views.borrow().clone();
            let (added, next) = self.page(&view, at, from.as_deref())?;
            drop(view);
            let mut chunk = self.events(added).await?;
            if next.is_none() && initial {
                chunk.extend(self.bookmark(at, true));
            }
            out.send(chunk).await?;
            match next {
                Some(next) => from = Some(next),
                None => return Ok(()),
            }
        }
    }

    /// Changes, as they come, for as long as the watch lasts.
    async fn follow(
        &mut self,
        views: &mut watch::Receiver<View>,
        seen: &mut Revision,
        out: &mut Out,
    ) -> Result<(), Gone> {
        // Bookmarks are sent on their own schedule, even if changes never stop.
        let mut bookmark = deadline(timing::BOOKMARK);
        loop {
            let view = views.borrow_and_update().clone();
            self.renew_keys(&view).await;
            let is_served = self.renew_model(&view).await;
            let (changes, upto) = self.pull(&view, *seen)?;
            let is_all = upto >= view.revision();
            // Holding the view while waiting for the client would pin all of its data.
            drop(view);
            out.send(self.events(changes).await?).await?;
            *seen = upto;
            if is_all && !is_served {
                return Ok(());
            }
            // Checked first: with constant changes, the wait for one never times out.
            let due = bookmark.min(out.end);
            let waited = match () {
                () if deadline(std::time::Duration::ZERO) >= due => None,
                () if !is_all => continue,
                () => tokio::select! {
                    changed = timeout_at(due, views.changed()) => changed.ok(),
                    () = out.sender.closed() => return Err(Gone::Client),
                },
            };
            match waited {
                Some(Ok(())) => {}
                Some(Err(_)) => return Ok(()),
                None => {
                    if self.bookmarks {
                        out.send(self.bookmark(*seen, false)).await?;
                    }
                    if bookmark >= out.end {
                        return Ok(());
                    }
                    bookmark = deadline(timing::BOOKMARK);
                }
            }
        }
    }

    async fn renew_keys(&mut self, view: &View) {
        if self.selection.opener.is_outdated(view)
            && let Some(objects) = &self.objects
            && let Ok(newer) = objects.opener(self.selection.model.kind).await
        {
            self.selection.opener = newer;
        }
    }

    /// Follows a changed definition. Returns whether the kind is still served.
    async fn renew_model(&mut self, view: &View) -> bool {
        let Some(objects) = self.objects.as_ref().filter(|_| self.selection.model.is_outdated(view)) else {
            return true;
        };
        let Ok(newer) = objects.model(self.selection.model.kind).await else { return false };
        self.with_definitions |= newer.columns() != self.selection.model.columns();
        self.selection.model = newer;
        true
    }

    /// Adds the size of a selected entry to `bytes`.
    fn read(&self, entry: Option<&Entry>, bytes: &mut usize) -> Option<Object> {
        let object = self.selection.read(entry?).ok()??;
        *bytes += entry?.value().len();
        Some(object)
    }

    /// A chunk of what the selection held at a revision, and the key at which the next begins.
    fn page(
        &self,
        view: &View,
        at: Revision,
        from: Option<&[u8]>,
    ) -> Result<(Vec<Transition>, Option<Vec<u8>>), Compacted> {
        let prefix = self.selection.prefix();
        let (mut added, mut bytes) = (Vec::new(), 0);
        for (scanned, entry) in view.prefix_at(prefix.as_bytes(), from, at)?.enumerate() {
            if bytes >= CHUNK_BYTES || scanned >= SCAN_LIMIT {
                return Ok((added, Some(entry.key().to_vec())));
            }
            added.extend(self.read(Some(entry), &mut bytes).map(|object| [None, Some(object)]));
        }
        Ok((added, None))
    }

    /// A chunk of the changes after a revision, and its last revision. A revision's changes are never split.
    fn pull(&self, view: &View, after: Revision) -> Result<(Vec<Transition>, Revision), Compacted> {
        let prefix = self.selection.prefix();
        let (mut changes, mut bytes, mut upto) = (Vec::new(), 0, after);
        for (scanned, change) in view.changes(after)?.enumerate() {
            if change.revision > upto && (bytes >= CHUNK_BYTES || scanned >= SCAN_LIMIT) {
                return Ok((changes, upto));
            }
            upto = change.revision;
            if change.key().starts_with(prefix.as_bytes()) {
                let [before, after] =
                    [&change.before, &change.after].map(|entry| self.read(entry.as_ref(), &mut bytes));
                changes.push([before.map(|object| object.with_resource_version(upto.0)), after]);
            }
        }
        Ok((changes, after.max(view.revision())))
    }

    /// The events for these changes: entering the selection is ADDED, and leaving it is DELETED.
    async fn events(&mut self, mut changes: Vec<Transition>) -> Result<Vec<u8>, Gone> {
        self.selection
            .model
            .convert(changes.iter_mut().flatten().flatten().collect())
            .await
            .map_err(Gone::Failed)?;
        let mut chunk = Vec::new();
        for change in changes {
            let (name, object) =
                match change.map(|object| object.filter(|object| self.selection.matches(object))) {
                    [None, None] => continue,
                    [None, Some(object)] => ("ADDED", object),
                    [Some(_), Some(object)] => ("MODIFIED", object),
                    [Some(object), None] => ("DELETED", object),
                };
            chunk.extend(line(name, self.shown(object)));
        }
        Ok(chunk)
    }

    fn shown(&mut self, object: Object) -> Value {
        let model = &self.selection.model;
        if self.accept.metadata_only {
            return partial(&object);
        }
        if !self.accept.table {
            return api::older::in_version_of(model.kind, object).0;
        }
        let definitions =
            if std::mem::take(&mut self.with_definitions) { model.columns() } else { json!([]) };
        let metadata = json!({"resourceVersion": object.resource_version()});
        tables::table(definitions, vec![model.row(&object, clock::wall(), self.include)], metadata)
    }

    fn bookmark(&self, revision: Revision, initial_end: bool) -> Vec<u8> {
        let kind = self.selection.model.kind;
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if initial_end {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        if self.accept.table {
            return line("BOOKMARK", tables::table(json!([]), Vec::new(), metadata));
        }
        let object =
            Object(json!({"kind": kind.kind, "apiVersion": kind.api_version(), "metadata": metadata}));
        line("BOOKMARK", if self.accept.metadata_only { partial(&object) } else { object.0 })
    }
}

#[cfg(test)]
mod tests;
