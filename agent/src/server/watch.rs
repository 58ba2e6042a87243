//! Watches: streams the changes to the selected objects as events, without ever skipping one.
//!
//! A watch reads the local history at its client's pace. It builds a chunk only after the previous one was
//! sent, and holds no state in between, so a slow client uses no memory. If the history is compacted past its
//! position, the client gets a bookmark and an error, and the watch ends.

use api::errors::ApiError;
use api::{Object, tables};
use bytes::Bytes;
use http_body_util::BodyExt;
use raft_store::{Change, Compacted, Revision, View};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

use super::http::{self, Accept, Reply};
use super::include;
use super::path::Query;
use crate::clock::{self, spawn};
use crate::objects::list::Selection;
use crate::objects::{Freshness, Objects};
use crate::timing;

/// Bytes of events after which a chunk is sent.
const CHUNK: usize = 64 << 10;
/// Changes or objects scanned before a chunk is sent or the task yields.
const SCAN_LIMIT: usize = 4_096;
/// Chunks that wait for a slow client.
const CHUNKS: usize = 2;

struct Watch {
    selection: Selection,
    table: bool,
    include: tables::Include,
    with_definitions: bool,
    bookmarks: bool,
    /// Provides newer keys for sealed objects.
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
        table: accept.table,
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
}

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
            let (mut chunk, next) = self.page(&view, at, from.as_deref())?;
            drop(view);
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
            let (chunk, upto) = self.pull(&view, *seen)?;
            let is_all = upto >= view.revision();
            // Holding the view while waiting for the client would pin all of its data.
            drop(view);
            out.send(chunk).await?;
            *seen = upto;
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
            && let Ok(newer) = objects.opener(self.selection.kind).await
        {
            self.selection.opener = newer;
        }
    }

    /// A chunk of what the selection held at a revision, and the key at which the next begins.
    fn page(
        &mut self,
        view: &View,
        at: Revision,
        from: Option<&[u8]>,
    ) -> Result<(Vec<u8>, Option<Vec<u8>>), Compacted> {
        let prefix = self.selection.prefix();
        let mut chunk = Vec::new();
        for (scanned, entry) in view.prefix_at(prefix.as_bytes(), from, at)?.enumerate() {
            if chunk.len() >= CHUNK || scanned >= SCAN_LIMIT {
                return Ok((chunk, Some(entry.key().to_vec())));
            }
            if let Ok(object) = self.selection.opener.show(entry)
                && self.selection.matches(&object)
            {
                chunk.extend(self.event("ADDED", object));
            }
        }
        Ok((chunk, None))
    }

    /// A chunk of the changes after a revision, and its last revision. A revision's changes are never split.
    fn pull(&mut self, view: &View, after: Revision) -> Result<(Vec<u8>, Revision), Compacted> {
        let prefix = self.selection.prefix();
        let (mut chunk, mut upto) = (Vec::new(), after);
        for (scanned, change) in view.changes(after)?.enumerate() {
            if change.revision > upto && (chunk.len() >= CHUNK || scanned >= SCAN_LIMIT) {
                return Ok((chunk, upto));
            }
            upto = change.revision;
            if change.key().starts_with(prefix.as_bytes())
                && let Some((kind, object)) = self.event_for(change)
            {
                chunk.extend(self.event(kind, object));
            }
        }
        Ok((chunk, after.max(view.revision())))
    }

    /// The event for a change: entering the selection is ADDED, and leaving it is DELETED.
    fn event_for(&self, change: &Change) -> Option<(&'static str, Object)> {
        let before = change
            .before
            .as_ref()
            .and_then(|entry| self.selection.opener.show(entry).ok())
            .filter(|object| self.selection.matches(object));
        let after = change
            .after
            .as_ref()
            .and_then(|entry| self.selection.opener.show(entry).ok())
            .filter(|object| self.selection.matches(object));
        match (before, after) {
            (None, None) => None,
            (None, Some(object)) => Some(("ADDED", object)),
            (Some(_), Some(object)) => Some(("MODIFIED", object)),
            (Some(object), None) => Some(("DELETED", object.with_resource_version(change.revision.0))),
        }
    }

    fn event(&mut self, kind: &str, object: Object) -> Vec<u8> {
        if !self.table {
            return line(kind, api::older::in_version_of(self.selection.kind, object).0);
        }
        let row = tables::row(self.selection.kind, &object, clock::wall(), self.include);
        let metadata = json!({"resourceVersion": object.resource_version()});
        let definitions = std::mem::take(&mut self.with_definitions);
        line(kind, tables::table(self.selection.kind, vec![row], metadata, definitions))
    }

    fn bookmark(&self, revision: Revision, initial_end: bool) -> Vec<u8> {
        let kind = self.selection.kind;
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if initial_end {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        if self.table {
            return line("BOOKMARK", tables::table(kind, Vec::new(), metadata, false));
        }
        line("BOOKMARK", json!({"kind": kind.kind, "apiVersion": kind.api_version(), "metadata": metadata}))
    }
}

#[cfg(test)]
mod tests;
