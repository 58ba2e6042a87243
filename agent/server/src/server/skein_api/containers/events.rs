//! Keeps the cluster's recent container events in memory, and streams them.
//!
//! Every agent derives them from its own replica and stamps them with its own clock, so nothing is stored. As in
//! Docker, the history begins when the agent starts.

use std::collections::VecDeque;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{Store, shared_object};
use api::errors::ApiError;
use api::keys;
use api::typed::Pod;
use docker_compat::events::{Event, Filter, between};
use http_body_util::BodyExt;
use jiff::Timestamp;
use tokio::sync::watch;

use crate::server::http::{self, Reply};
use crate::server::path::Query;

/// The history's limit, which allows a few thousand events.
const MAX_HISTORY_BYTES: usize = 1 << 20;

#[derive(Default)]
struct History {
    /// The number of events that have been dropped.
    dropped: usize,
    events: VecDeque<Event>,
    bytes: usize,
}

fn estimated_size(event: &Event) -> usize {
    size_of::<Event>()
        + event.attributes.iter().map(|(key, value)| 64 + key.len() + value.len()).sum::<usize>()
}

impl History {
    /// Drops old events first, so that readers see all of the new ones.
    fn extend(&mut self, events: Vec<Event>) {
        while self.bytes > MAX_HISTORY_BYTES
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= estimated_size(&oldest);
            self.dropped += 1;
        }

        self.bytes += events.iter().map(estimated_size).sum::<usize>();
        self.events.extend(events);
    }
}

#[derive(Clone, Default)]
pub struct ContainerEvents(watch::Sender<History>);

/// Which events a client wants. Without `since` and `until` it gets only new ones.
pub struct Selection {
    /// All namespaces if `None`.
    pub namespace: Option<String>,
    pub filter: Filter,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
}

/// One client's position in the events.
pub struct Reader {
    history: watch::Receiver<History>,
    /// The next event's index, counted from the first that was ever recorded.
    next: usize,
    selection: Selection,
}

impl ContainerEvents {
    /// Records events until the process ends.
    pub async fn record(self, store: Store) {
        // The changes that a replica catches up on are not recent.
        while store.linearizable_view().await.is_none() {}

        let mut changes = store.subscribe().kinds(&[Pod::KIND]);
        let prefix = keys::prefix(Pod::KIND, None);
        let mut seen_revision = changes.view().revision();
        while changes.changed().await.is_ok() {
            let view = changes.view();
            for change in view.changes(seen_revision).into_iter().flatten() {
                if change.key().starts_with(prefix.as_bytes()) {
                    let before = change.before.as_ref().and_then(shared_object);
                    let after = change.after.as_ref().and_then(shared_object);
                    self.add(between(before.as_deref(), after.as_deref(), clock::wall()));
                }
            }

            seen_revision = view.revision();
        }
    }

    fn add(&self, events: Vec<Event>) {
        if !events.is_empty() {
            self.0.send_modify(|history| history.extend(events));
        }
    }

    pub fn read(&self, selection: Selection) -> Reader {
        let history = self.0.borrow();
        let has_range = selection.since.or(selection.until).is_some();
        let next = history.dropped + if has_range { 0 } else { history.events.len() };
        Reader { history: self.0.subscribe(), next, selection }
    }
}

impl Selection {
    fn matches(&self, event: &Event) -> bool {
        self.namespace.as_ref().is_none_or(|namespace| *namespace == event.namespace)
            && self.since.is_none_or(|since| since <= event.time)
            && self.until.is_none_or(|until| event.time <= until)
            && self.filter.matches(event)
    }
}

impl Reader {
    /// `None` after `until`, and if the client was so slow that it has missed events.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            {
                let history = self.history.borrow_and_update();
                for event in history.events.range(self.next.checked_sub(history.dropped)?..) {
                    self.next += 1;
                    if self.selection.matches(event) {
                        return Some(event.clone());
                    }
                }
            }

            let remaining = self.selection.until.map(|until| until.duration_since(clock::wall()));
            let remaining = remaining.map_or(Ok(Duration::MAX), Duration::try_from).ok()?;
            tokio::time::timeout(remaining, self.history.changed()).await.ok()?.ok()?;
        }
    }
}

/// `GET /skein/v1/container-events[/NAMESPACE]`: one JSON document per line.
pub fn handle(events: &ContainerEvents, namespace: Option<&str>, query: &Query) -> Reply {
    let time = |name| {
        let invalid =
            |_| ApiError::BadRequest(format!("invalid {name}: use a time such as 2026-01-31T10:00:00Z"));
        query.get(name).map(|text| text.parse::<Timestamp>().map_err(invalid)).transpose()
    };

    let filter = Filter::parse(query.all("filter")).map_err(ApiError::BadRequest)?;
    let namespace = namespace.map(String::from);
    let selection = Selection { namespace, filter, since: time("since")?, until: time("until")? };
    Ok(stream(events.read(selection), std::future::ready))
}

/// Each event is sent once `when_due` has returned it.
pub fn stream<F>(
    mut reader: Reader,
    when_due: impl Fn(Event) -> F + Send + Sync + 'static,
) -> http::HttpResponse
where
    F: Future<Output = Event> + Send,
{
    let (sender, body) = http::chunks(16);
    clock::spawn(async move {
        let sending = async {
            while let Some(event) = reader.next().await {
                let event = when_due(event).await;
                let _ = sender.send(format!("{}\n", event.json()).into()).await;
            }
        };

        tokio::select! {
            () = sending => {}
            () = sender.closed() => {}
        }
    });

    http::stream("application/json", body.boxed())
}
