//! Decides which images are removed, and keeps their `skein.dev/unused-since` accurate. Does no I/O.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use api::needs::FORMER_NAME;
use api::reference::{OWN_REGISTRY, Reference};
use api::skein_v1::{ImageRetention, RetentionRule};
use api::typed::Image;
use api::{Object, duration};
use control::wrong_clock;
use jiff::Timestamp;

use super::usage::{Usage, Use};
use crate::images::copies::is_lost;
use crate::images::origin::{KEPT_FOR_REVISION, PULLED, Pulled, UNUSED_SINCE};

/// Under disk pressure, a pulled image stays this long, so that one that is about to be used is not pulled twice.
const PRESSURE_SECONDS: u64 = 300;
/// The time to correct a clock that a majority of the voters shares, before it removes what cannot be restored.
const STEADY_SECONDS: u64 = 3600;
/// A larger difference between the two clocks' progress is a jump.
const MAX_DRIFT_MS: u64 = 60_000;

pub struct Inputs<'a> {
    pub setting: ImageRetention,
    pub usage: &'a Usage,
    /// The nodes under disk pressure.
    pub full_nodes: &'a BTreeSet<String>,
    pub now: Timestamp,
    /// How long this leader has seen the clock run without a jump.
    pub steady_seconds: u64,
}

#[derive(Debug, PartialEq)]
pub enum Action {
    /// The record with new annotations.
    Annotate(Object),
    Remove(Arc<Object>, Cause),
}

#[derive(Debug, PartialEq, Eq)]
pub enum Cause {
    Rule,
    /// It outlasted its tag only because something needed it.
    Released,
    Expired {
        seconds: u64,
    },
    Pressure {
        node: String,
    },
}

impl Cause {
    /// Whether the image's registry must first confirm that it serves the image.
    pub fn needs_source(&self) -> bool {
        !matches!(self, Cause::Rule | Cause::Released)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cause::Rule => write!(f, "it exceeds the limits of 'skein cluster image-retention'"),
            Cause::Released => write!(f, "it has no tag, and nothing needs it any more"),
            Cause::Expired { seconds } => {
                let time = duration::human(seconds.cast_signed());
                write!(f, "nothing has used it for {time}, and its registry still serves it")
            }
            Cause::Pressure { node } => {
                write!(f, "node {node} is under disk pressure, and the image's registry still serves it")
            }
        }
    }
}

/// Measures how long the wall clock has kept pace with the monotonic one.
pub struct SteadyClock {
    since_ms: u64,
    offset_ms: i64,
}

impl SteadyClock {
    pub fn new(now_ms: u64, wall: Timestamp) -> SteadyClock {
        SteadyClock { since_ms: now_ms, offset_ms: wall.as_millisecond() - now_ms.cast_signed() }
    }

    /// Returns the seconds since the last jump.
    pub fn observe(&mut self, now_ms: u64, wall: Timestamp) -> u64 {
        let current = SteadyClock::new(now_ms, wall);
        if current.offset_ms.abs_diff(self.offset_ms) > MAX_DRIFT_MS {
            self.since_ms = now_ms;
        }

        self.offset_ms = current.offset_ms;
        (now_ms - self.since_ms) / 1000
    }
}

/// Whether [`plan`] may have an action for this image.
pub fn is_watched(image: &Object, setting: &ImageRetention) -> bool {
    has_retention(image, setting)
        || image.annotation(UNUSED_SINCE).is_some()
        || image.annotation_is_true(KEPT_FOR_REVISION)
}

fn has_retention(image: &Object, setting: &ImageRetention) -> bool {
    let spec = Image::of(image).spec();
    let Ok(name) = Reference::parse(spec.reference()) else { return false };

    // No pod refers to a Helm chart, so nothing tells whether it is needed.
    if name.registry() == OWN_REGISTRY && spec.platforms().is_empty() && spec.subject().is_empty() {
        return false;
    }

    setting.rule.is_some() || (setting.pulled_seconds.is_some() && Pulled::of(image).is_some())
}

pub fn plan(records: &[Arc<Object>], inputs: &Inputs<'_>) -> Vec<Action> {
    let uses = uses_by_id(records, inputs.usage);
    let use_of = |image: &Object| uses.get(id(image)).copied().unwrap_or(Use::Current);
    let unused: Vec<&Object> =
        records.iter().map(Arc::as_ref).filter(|image| use_of(image) != Use::Current).collect();

    let keep = inputs.setting.rule.map_or(0, |rule| rule.keep);
    let newest = newest_names(&unused, keep as usize);
    let own_ids: BTreeSet<&str> =
        records.iter().filter(|image| Pulled::of(image).is_none()).map(|image| id(image)).collect();

    let mut actions = Vec::new();
    for image in records.iter().filter(|image| is_watched(image, &inputs.setting)) {
        let is_released =
            use_of(image) == Use::None || only_recalls_an_unused_name(image, records, inputs.usage);
        if image.annotation_is_true(KEPT_FOR_REVISION) && is_released {
            actions.push(Action::Remove(image.clone(), Cause::Released));
            continue;
        }

        let annotated = annotated(image, use_of(image), inputs);
        if annotated != **image {
            actions.push(Action::Annotate(annotated));
            continue;
        }

        let Some(since) = unused_since(image) else { continue };
        let unused_seconds = u64::try_from(inputs.now.duration_since(since).as_secs()).unwrap_or(0);
        let exceeds = |rule: RetentionRule| {
            !newest.contains(image.name())
                && unused_seconds >= rule.unused_seconds
                && inputs.steady_seconds >= rule.unused_seconds.min(STEADY_SECONDS)
        };

        if inputs.setting.rule.is_some_and(exceeds) {
            actions.push(Action::Remove(image.clone(), Cause::Rule));
        } else if !own_ids.contains(id(image))
            && let Some(cause) = cause_for_pulled(image, unused_seconds, inputs)
        {
            actions.push(Action::Remove(image.clone(), cause));
        }
    }

    actions
}

/// Whether nothing needs the name that a record stands in for, and another record keeps its image.
fn only_recalls_an_unused_name(image: &Object, records: &[Arc<Object>], usage: &Usage) -> bool {
    let is_keeper =
        |other: &Arc<Object>| id(other) == id(image) && !other.annotation_is_true(KEPT_FOR_REVISION);

    image.annotation(FORMER_NAME).is_some_and(|name| !usage.may_need(name)) && records.iter().any(is_keeper)
}

fn id(image: &Object) -> &str {
    Image::of(image).spec().digest()
}

fn unused_since(image: &Object) -> Option<Timestamp> {
    image.annotation(UNUSED_SINCE)?.parse().ok()
}

/// All names of an image share its most recent use. A referrer, such as a signature, is in use while its subject exists.
fn uses_by_id<'a>(records: &'a [Arc<Object>], usage: &Usage) -> BTreeMap<&'a str, Use> {
    let blobs = records.iter().flat_map(|image| Image::of(image).spec().blobs());
    let stored_digests: BTreeSet<&str> = blobs.map(|blob| blob.digest()).collect();

    let mut uses = BTreeMap::new();
    for image in records {
        let has_subject = stored_digests.contains(Image::of(image).spec().subject());
        let use_of_name = if has_subject { Use::Current } else { usage.of(image) };

        let most_recent = uses.entry(id(image)).or_insert(Use::None);
        *most_recent = use_of_name.max(*most_recent);
    }

    uses
}

/// The object names of each repository's `count` newest images. Lost and untagged images come last.
fn newest_names<'a>(images: &[&'a Object], count: usize) -> BTreeSet<&'a str> {
    let mut repositories = BTreeMap::<String, Vec<&Object>>::new();
    for image in images {
        let spec = Image::of(image).spec();
        let is_image = !spec.platforms().is_empty() || !spec.reference().starts_with(OWN_REGISTRY);

        if let Ok(name) = Reference::parse(spec.reference())
            && is_image
        {
            repositories.entry(format!("{}/{}", name.registry(), name.path())).or_default().push(image);
        }
    }

    let mut names = BTreeSet::new();
    for mut images in repositories.into_values() {
        images.sort_by_cached_key(|image| {
            let is_untagged = Image::of(image).spec().reference().contains('@');
            (is_lost(image), is_untagged, Reverse(image.meta().creation_timestamp().timestamp()))
        });

        // Several names of one image count once.
        let mut kept_ids = BTreeSet::new();
        for image in images {
            if kept_ids.len() < count {
                kept_ids.insert(id(image));
            }
            if kept_ids.contains(id(image)) {
                names.insert(image.name());
            }
        }
    }

    names
}

/// The record as it should be after this use.
fn annotated(image: &Object, last_use: Use, inputs: &Inputs<'_>) -> Object {
    let mut annotated = image.clone();
    if last_use != Use::None && Pulled::of(image) == Some(Pulled::Requested) {
        annotated.set_annotation(PULLED, Pulled::Used.as_str());
    }

    let has_valid_time =
        unused_since(image).is_some_and(|since| !wrong_clock::is_implausible(since, inputs.now));
    if last_use == Use::Current || !has_retention(image, &inputs.setting) {
        if image.annotation(UNUSED_SINCE).is_some() {
            annotated.edit_meta().annotations().key(UNUSED_SINCE).remove();
        }
    } else if last_use == Use::Ended || !has_valid_time {
        annotated.set_annotation(UNUSED_SINCE, &duration::rfc3339(inputs.now));
    }

    annotated
}

fn cause_for_pulled(image: &Object, unused_seconds: u64, inputs: &Inputs<'_>) -> Option<Cause> {
    let pulled = Pulled::of(image)?;
    let limit_seconds = inputs.setting.pulled_seconds?;

    let full_holder = Image::of(image).status().holders().find(|holder| inputs.full_nodes.contains(*holder));
    if let Some(node) = full_holder
        && unused_seconds >= PRESSURE_SECONDS.min(limit_seconds)
    {
        return Some(Cause::Pressure { node: node.into() });
    }

    let has_expired = pulled == Pulled::Used && unused_seconds >= limit_seconds;
    has_expired.then_some(Cause::Expired { seconds: unused_seconds })
}
