//! Deletes events an hour after they were last seen. Writes nothing if none has expired.

use api::typed::{Event, Time};
use api::{Object, keys};
use jiff::SignedDuration;
use raft_store::{Entry, View};

use super::step::{Context, Step};
use super::wrong_clock;

const RETENTION: SignedDuration = SignedDuration::from_hours(1);
const INTERVAL: SignedDuration = SignedDuration::from_mins(1);
/// The maximum number of events deleted in one step. The rest follow a second later.
const MAX_DELETIONS: usize = 200;

pub fn reconcile(cx: &Context<'_>, view: &View) -> Step {
    let mut step = Step::default();
    let prefix = keys::prefix(Event::KIND, None);
    let entries = view.prefix(prefix.as_bytes(), None);
    let expired_events = entries.filter(|entry| is_expired(cx, entry)).take(MAX_DELETIONS);
    step.raw_deletes.extend(expired_events.filter_map(|entry| String::from_utf8(entry.key().to_vec()).ok()));

    let delay = if step.raw_deletes.len() == MAX_DELETIONS { SignedDuration::from_secs(1) } else { INTERVAL };
    step.wake = cx.now.wall.checked_add(delay).ok();
    step
}

fn is_expired(cx: &Context<'_>, entry: &Entry) -> bool {
    let Ok(event) = Object::from_slice(entry.value()) else { return false };
    let event = Event::of(&event);
    let times = [
        event.series().last_observed_time(),
        event.last_timestamp(),
        event.event_time(),
        event.metadata().creation_timestamp(),
    ];
    let last_seen = times.into_iter().find_map(Time::timestamp);
    let Some(last_seen) = last_seen else { return false };

    let is_from_wrong_clock = cx.is_clock_trusted && wrong_clock::is_in_future(last_seen, cx.now.wall);
    is_from_wrong_clock || last_seen.checked_add(RETENTION).is_ok_and(|end| end < cx.now.wall)
}
