//! Pods that are containers as docker knows them: one container that keeps its files, is stopped and started again.
//!
//! Decides by which annotations a pod says so: it has no fields for it. Must not decide what follows.

use crate::Object;

/// The pod is such a container.
pub const CONTAINER: &str = "skein.dev/container";
/// Whoever started it sees its output from the beginning.
pub const ATTACHED: &str = "skein.dev/attached";
/// It goes once it has ended.
pub const REMOVE: &str = "skein.dev/remove";
/// It is made anew elsewhere when its machine dies.
pub const RESCHEDULE: &str = "skein.dev/reschedule";
/// Its user by a name that the image knows.
pub const USER: &str = "skein.dev/user";
/// Somebody has stopped it: so many seconds it had for that.
pub const STOPPED: &str = "skein.dev/stopped";
/// The number of the run that somebody has started; earlier ones are over.
pub const RUN: &str = "skein.dev/run";
/// The seconds that the run before has to end, where whoever restarts it says so.
pub const GRACE: &str = "skein.dev/grace";
/// How often it is started again after it has failed.
pub const RETRIES: &str = "skein.dev/retries";
/// Its name, or that of a volume, where an object cannot be called so.
pub const NAME: &str = "skein.dev/name";
/// Its host name, where a pod cannot have it.
pub const HOSTNAME: &str = "skein.dev/hostname";
/// Those of its volumes, between commas, that begin with what the image has in their place.
pub const FILLED: &str = "skein.dev/filled";
/// The claim is a volume as docker knows them, and no workload's.
pub const VOLUME: &str = "skein.dev/volume";

pub fn said<'a>(pod: &'a Object, name: &str) -> Option<&'a str> {
    pod.0["metadata"]["annotations"][name].as_str()
}

pub fn is(pod: &Object, name: &str) -> bool {
    said(pod, name) == Some("true")
}

/// The seconds within which it is to be stopped, if it is.
pub fn stopped(pod: &Object) -> Option<i64> {
    said(pod, STOPPED).map(|seconds| seconds.parse().unwrap_or(10))
}

/// The first run that still counts.
pub fn run(pod: &Object) -> u32 {
    said(pod, RUN).and_then(|run| run.parse().ok()).unwrap_or(0)
}

pub fn user(pod: &Object) -> Option<&str> {
    said(pod, USER)
}

/// The seconds that a run has to end before the next one.
pub fn grace(pod: &Object) -> i64 {
    let asked = said(pod, GRACE).and_then(|seconds| seconds.parse().ok());
    asked.unwrap_or_else(|| pod.int("/spec/terminationGracePeriodSeconds"))
}

/// Whether this run is the last try since somebody has started it.
pub fn is_last_try(pod: &Object, attempt: u32) -> bool {
    let retries = said(pod, RETRIES).and_then(|count| count.parse::<u32>().ok());
    retries.is_some_and(|retries| attempt >= run(pod).saturating_add(retries))
}
