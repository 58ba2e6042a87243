//! Records a user's request to start, stop, pause or update a Docker-style container in its pod.
//!
//! The container's node acts on the stored request, even after a restart. Must not wait for the node.

use agent_cluster::store::{Attempts, TransactError, TransactionBuilder, decode_object};
use api::Object;
use api::containers::lifecycle::{self, PAUSE, Request, UNSTARTED};
use api::containers::process::Process;
use api::containers::{self, ATTACHED, GRACE, RUN, STOPPED, names};
use api::errors::ApiError;
use api::limit_range;
use api::typed::{LimitRange, Pod, PodPhase};
use control::features;
use docker_compat::create::update::Update;
use nix::sys::signal::Signal;
use raft_store::View;

use super::guards::{list_shared, pod_security};
use super::{Freshness, Objects, Target, volume_writers, write_error};

/// Attempts to write while the container's node updates its status.
const MAX_ATTEMPTS: usize = 10;
/// `SIGNAL CONTAINER_ID`: the signal that a user has chosen to stop this run. Later runs are not affected.
const STOP_SIGNAL: &str = "skein.dev/stop-signal";

/// `seconds` overrides the container's stop timeout, and `signal` its stop signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The output is held for a client that is about to attach if `attached` is set.
    Start {
        attached: bool,
    },
    Stop {
        seconds: Option<u64>,
        signal: Option<i32>,
    },
    Restart {
        seconds: Option<u64>,
        signal: Option<i32>,
    },
    /// A stop with SIGKILL.
    Kill,
    /// Announces another signal, which the caller sends. As in Docker, it resumes a paused container.
    Signal(i32),
    Pause,
    Unpause,
}

/// Returns the pod as stored, so a watch from its version misses no change. `uid` guards against another container
/// of the same name.
pub async fn submit_request(
    objects: &Objects,
    target: Target<'_>,
    uid: Option<&str>,
    action: Action,
) -> Result<Object, ApiError> {
    change_pod(objects, target, uid, |view, pod| {
        check_action(view, pod, action)?;

        apply(pod, action).map_err(|state| ApiError::Conflict {
            resource: Pod::KIND.resource(),
            name: target.name.into(),
            why: format!("container {} {state}", names::display_name(&pod.0)),
        })
    })
    .await
}

fn check_action(view: &View, pod: &Object, action: Action) -> Result<(), ApiError> {
    let name = pod.name();
    let refusal = match action {
        Action::Pause | Action::Unpause if !pod.annotation_is_true(containers::CONTAINER) => {
            format!("{name} was not created by 'skein run', and a pod cannot be paused")
        }
        _ if !pod.annotation_is_true(containers::CONTAINER) => format!(
            "{name} was not created by 'skein run': delete it with 'skein delete pod {name}'; its controller may recreate it"
        ),
        Action::Stop { signal: Some(_), .. } | Action::Restart { signal: Some(_), .. }
            if view.version() < features::STOP_SIGNALS =>
        {
            "--signal needs skein 0.3.0 or later on every node: run 'skein upgrade', or use kill".into()
        }
        Action::Start { .. } | Action::Restart { .. } => return pod_security::check_start(view, pod),
        Action::Pause if view.version() < features::CONTAINERS => {
            "pausing needs skein 0.2.0 or later on every node: run 'skein upgrade'".into()
        }
        _ => return Ok(()),
    };

    Err(ApiError::BadRequest(refusal))
}

/// Changes a container's restart policy and limits, which are immutable for other pods. Returns the pod as stored.
pub async fn submit_update(objects: &Objects, pod: &Object, update: &Update) -> Result<Object, ApiError> {
    let target = Target::of(Pod::KIND, pod);
    change_pod(objects, target, Some(pod.uid()), |view, pod| apply_update(view, pod, update)).await
}

/// Checks an update, and applies it to a copy of the pod.
pub fn apply_update(view: &View, pod: &mut Object, update: &Update) -> Result<(), ApiError> {
    let old = pod.clone();
    update.apply(pod).map_err(ApiError::BadRequest)?;

    if update.changes_limits() {
        check_limits(view, pod)?;
    }
    if *pod != old {
        // A pod of an early release has no generation.
        pod.edit_meta().generation().set(old.generation().max(1) + 1);
    }
    Ok(())
}

fn check_limits(view: &View, pod: &Object) -> Result<(), ApiError> {
    if view.version() < features::CONTAINERS {
        let why = "changing limits needs skein 0.2.0 or later on every node: run 'skein upgrade'";
        return Err(ApiError::BadRequest(why.into()));
    }

    let ranges = list_shared(view, LimitRange::KIND, Some(pod.namespace()));
    match ranges.iter().find_map(|range| limit_range::violation(range, Pod::KIND, pod)) {
        Some(why) => Err(ApiError::Denied { resource: Pod::KIND.resource(), name: pod.name().into(), why }),
        None => Ok(()),
    }
}

/// Writes a change without admission, and repeats it after a conflict.
async fn change_pod(
    objects: &Objects,
    target: Target<'_>,
    uid: Option<&str>,
    change: impl Fn(&View, &mut Object) -> Result<(), ApiError>,
) -> Result<Object, ApiError> {
    let name = target.name;
    let mut attempts = Attempts::up_to(MAX_ATTEMPTS);
    while attempts.next().await.is_some() {
        let view = objects.view(Freshness::Linearizable).await?;
        let entry = view.get(target.key().as_bytes()).ok_or_else(|| target.not_found())?;
        let pod = decode_object(entry)?;
        if uid.is_some_and(|uid| uid != pod.uid()) {
            return Err(target.not_found());
        }

        let mut new = pod.clone().without_resource_version();
        change(&view, &mut new)?;

        api::managed::system::record(Pod::KIND, &pod, &mut new, agent_cluster::clock::wall());
        let plan = TransactionBuilder::new().expect_unchanged(&target.key(), Some(entry));
        let plan = volume_writers::admit(plan, &view, Pod::KIND, Some(&pod), &new)?;
        let plan = plan.put(&target.key(), new.to_vec());

        // A container that has ended is charged again when it starts.
        let write = control::quota::Transition { kind: target.kind, old: Some(&pod), new: Some(&new) };
        match objects.transact_charged(plan, write).await? {
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(write_error(error)),
            Ok(revision) => return Ok(new.with_resource_version(revision.0)),
        }
    }

    Err(ApiError::Unavailable(format!("{name} keeps being modified concurrently: try again")))
}

/// The error describes the state that rules the action out.
fn apply(pod: &mut Object, action: Action) -> Result<(), &'static str> {
    let is_running = lifecycle::status(pod).state().running().exists();
    let is_running_and_not_stopping = is_running && containers::stop_grace_seconds(pod).is_none();
    let id = lifecycle::status(pod).container_id().to_string();
    let is_paused = is_running_and_not_stopping && pod.annotation(PAUSE) == Some(&id);

    match action {
        Action::Start { .. } if is_paused => return Err("is paused: resume it with 'skein unpause'"),
        Action::Start { .. } if is_running_and_not_stopping => {}
        Action::Start { attached } => {
            begin_run(pod, None);
            set_or_remove_annotation(pod, ATTACHED, attached.then_some(true));
            Request::record(pod, "start", 0);
        }
        Action::Restart { seconds, signal } => {
            let signal = choose_stop_signal(pod, signal);
            Request::record(pod, "restart", signal);
            begin_run(pod, seconds);
        }
        Action::Stop { seconds, signal } => {
            let signal = choose_stop_signal(pod, signal);
            stop(pod, seconds, "stop", signal);
        }
        Action::Kill => stop(pod, Some(0), "kill", Signal::SIGKILL as i32),
        Action::Signal(_) | Action::Pause if !is_running => return Err("is not running"),
        Action::Signal(signal) => Request::record(pod, "kill", signal),
        Action::Pause if !is_running_and_not_stopping => return Err("is stopping"),
        Action::Pause if is_paused => return Err("is already paused"),
        Action::Unpause if !is_paused => return Err("is not paused"),
        Action::Pause | Action::Unpause => {}
    }

    set_or_remove_annotation(pod, PAUSE, (action == Action::Pause).then_some(id));
    Ok(())
}

fn set_or_remove_annotation(pod: &mut Object, name: &str, value: Option<impl ToString>) {
    match value {
        Some(value) => pod.set_annotation(name, &value.to_string()),
        None => _ = pod.edit_meta().annotations().key(name).remove(),
    }
}

fn stop(pod: &mut Object, seconds: Option<u64>, verb: &str, signal: i32) {
    let default_seconds = Pod::of(pod).spec().termination_grace_period_seconds().unwrap_or(0).unsigned_abs();
    set_or_remove_annotation(pod, STOPPED, Some(seconds.unwrap_or(default_seconds)));
    Request::record(pod, verb, signal);
}

fn begin_run(pod: &mut Object, seconds: Option<u64>) {
    let status = lifecycle::status(pod);
    let next_run = if status.container_id().is_empty() { 0 } else { status.restart_count() + 1 };

    for name in [STOPPED, ATTACHED, UNSTARTED] {
        set_or_remove_annotation(pod, name, None::<bool>);
    }

    set_or_remove_annotation(pod, GRACE, seconds);
    set_or_remove_annotation(pod, RUN, Some(next_run));

    if matches!(Pod::of(pod).status().phase(), PodPhase::Succeeded | PodPhase::Failed) {
        Pod::edit(pod).status().phase().set(PodPhase::Pending);
        Pod::edit(pod).status().reason().remove();
        Pod::edit(pod).status().message().remove();
    }
}

/// Records the user's choice for the current run. Returns the signal that an event names for the stop: only the node
/// knows that of the image.
fn choose_stop_signal(pod: &mut Object, requested: Option<i32>) -> i32 {
    let choice = requested.map(|signal| format!("{signal} {}", lifecycle::status(pod).container_id()));
    set_or_remove_annotation(pod, STOP_SIGNAL, choice);

    let configured_signal =
        Process::of(pod).ok().and_then(|process| parse_signal(&process.stop_signal?).ok());
    requested.or(configured_signal).unwrap_or(Signal::SIGTERM as i32)
}

/// The signal that a user has chosen to stop the run with this ID.
pub fn requested_stop_signal(pod: &Object, container_id: &str) -> Option<i32> {
    let (signal, id) = pod.annotation(STOP_SIGNAL)?.split_once(' ')?;
    if id != container_id {
        return None;
    }

    parse_signal(signal).ok()
}

/// `HUP`, `SIGHUP` or `1`.
pub fn parse_signal(text: &str) -> Result<i32, ApiError> {
    let name = text.to_uppercase();
    let name = if name.starts_with("SIG") { name } else { format!("SIG{name}") };
    let signal_number = text.parse().ok().filter(|number| (1..=64).contains(number));
    signal_number.or_else(|| name.parse::<Signal>().ok().map(|signal| signal as i32)).ok_or_else(|| {
        ApiError::BadRequest(format!("invalid signal {text:?}: use a name such as HUP, TERM or KILL"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const START: Action = Action::Start { attached: false };

    fn pod(phase: &str, state: &str) -> Object {
        let status = json!({"containerID": "skein://u/a/2", "restartCount": 2, "state": {state: {}}});
        Object(json!({
            "metadata": {}, "spec": {"terminationGracePeriodSeconds": 7},
            "status": {"phase": phase, "containerStatuses": [status]},
        }))
    }

    #[test]
    fn a_container_is_stopped_and_started_through_its_pod() {
        let mut ended_pod = pod("Failed", "terminated");
        apply(&mut ended_pod, Action::Stop { seconds: None, signal: None }).unwrap();
        assert_eq!(containers::stop_grace_seconds(&ended_pod), Some(7));

        apply(&mut ended_pod, Action::Kill).unwrap();
        assert_eq!(containers::stop_grace_seconds(&ended_pod), Some(0));

        apply(&mut ended_pod, START).unwrap();
        let state = (
            containers::stop_grace_seconds(&ended_pod),
            containers::current_run(&ended_pod),
            ended_pod.text("/status/phase"),
        );
        assert_eq!(state, (None, 3, "Pending"));

        let mut running_pod = pod("Running", "running");
        apply(&mut running_pod, START).unwrap();
        assert_eq!(containers::current_run(&running_pod), 0, "it runs already");
    }

    #[test]
    fn only_a_running_container_is_paused_and_a_stop_or_signal_resumes_it() {
        assert_eq!(apply(&mut pod("Failed", "terminated"), Action::Pause), Err("is not running"));

        for resuming_action in [
            Action::Unpause,
            Action::Kill,
            Action::Signal(1),
            Action::Restart { seconds: None, signal: None },
        ] {
            let mut pod = pod("Running", "running");
            assert_eq!(apply(&mut pod, Action::Unpause), Err("is not paused"));

            apply(&mut pod, Action::Pause).unwrap();
            assert!([Action::Pause, START].iter().all(|action| apply(&mut pod, *action).is_err()));

            apply(&mut pod, resuming_action).unwrap();
            assert_eq!(pod.annotation(PAUSE), None);
        }
    }

    #[test]
    fn a_chosen_stop_signal_applies_to_one_request_and_one_run() {
        let mut pod = pod("Running", "running");
        apply(&mut pod, Action::Restart { seconds: None, signal: Some(10) }).unwrap();
        assert_eq!(requested_stop_signal(&pod, "skein://u/a/2"), Some(10));
        assert_eq!(requested_stop_signal(&pod, "skein://u/a/3"), None);
        assert_eq!(Request::of(&pod).signal, 10);

        apply(&mut pod, Action::Stop { seconds: None, signal: None }).unwrap();
        assert_eq!(requested_stop_signal(&pod, "skein://u/a/2"), None);
    }

    #[test]
    fn signals_have_names_and_numbers() {
        assert_eq!(["hup", "SIGTERM", "9"].map(|text| parse_signal(text).ok()), [Some(1), Some(15), Some(9)]);
        assert!(["", "SIG", "0", "65", "x"].iter().all(|bad| parse_signal(bad).is_err()));
    }
}
