//! Derives Docker's container events from successive versions of a pod, and filters them.

use std::collections::BTreeMap;

use api::Object;
use api::containers::lifecycle::{self, Request};
use api::containers::process::PROCESS;
use api::containers::{self, CONTAINER, RETRIES, names};
use api::typed::{ContainerStateTerminated, Pod};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::labels;

/// The exit code after SIGKILL.
const KILLED_EXIT_CODE: i64 = 137;
/// The most starts and exits that are inferred from one change.
const MAX_STEPS: i64 = 4;
const FILTERS: [&str; 7] = ["container", "event", "image", "label", "node", "scope", "type"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Such as `start` or `health_status: healthy`.
    pub action: String,
    pub id: String,
    /// The container's labels, `image` and `name`, and the details of the action.
    pub attributes: BTreeMap<String, String>,
    pub namespace: String,
    pub node: String,
    pub time: Timestamp,
}

/// An action with at most one detail.
type Action = (String, Option<(&'static str, String)>);

fn plain_action(name: &str) -> Action {
    (name.into(), None)
}

fn action_with_detail(name: &str, key: &'static str, value: impl ToString) -> Action {
    (name.into(), Some((key, value.to_string())))
}

/// The events of one write to a pod's key. Pods that are not containers have none.
pub fn between(before: Option<&Object>, after: Option<&Object>, time: Timestamp) -> Vec<Event> {
    let [before, after] = [before, after].map(|pod| pod.filter(|pod| pod.annotation_is_true(CONTAINER)));
    let events = |pod, actions: Vec<Action>| actions.into_iter().map(move |action| event(pod, action, time));

    if let (Some(before), Some(after)) = (before, after)
        && before.uid() == after.uid()
    {
        return events(after, actions_between(before, after)).collect();
    }

    let removal_events = before.into_iter().flat_map(|pod| {
        let die_action = is_running(pod).then(|| action_with_detail("die", "exitCode", KILLED_EXIT_CODE));
        events(pod, die_action.into_iter().chain([plain_action("destroy")]).collect())
    });

    removal_events.chain(after.map(|pod| event(pod, plain_action("create"), time))).collect()
}

fn event(pod: &Object, (action, detail): Action, time: Timestamp) -> Event {
    let labels = labels::of(&pod.0).into_iter();
    let mut attributes: BTreeMap<String, String> =
        labels.filter_map(|(key, value)| Some((key, value.as_str()?.into()))).collect();
    attributes.insert("image".into(), pod.text("/spec/containers/0/image").into());
    attributes.insert("name".into(), names::display_name(&pod.0).into());
    attributes.extend(detail.map(|(key, value)| (key.into(), value)));

    let namespace = pod.namespace().into();
    let node = Pod::of(pod).spec().node_name().into();
    Event { action, id: containers::id(&pod.0), attributes, namespace, node, time }
}

fn is_running(pod: &Object) -> bool {
    lifecycle::status(pod).state().running().exists()
}

/// The last exit that the status shows.
fn last_exit(pod: &Object) -> ContainerStateTerminated<'_> {
    let status = lifecycle::status(pod);
    Some(status.state().terminated()).filter(|exit| exit.exists()).unwrap_or(status.last_state().terminated())
}

/// Counts starts and exits: `2n + 1` while attempt `n` runs, and `2n + 2` after it.
fn run_step(pod: &Object) -> i64 {
    let status = lifecycle::status(pod);
    let has_exited = !is_running(pod) && last_exit(pod).exists();
    let attempt = status.restart_count().clamp(0, u32::MAX.into());
    if status.container_id().is_empty() { 0 } else { 2 * attempt + 1 + i64::from(has_exited) }
}

fn actions_between(before: &Object, after: &Object) -> Vec<Action> {
    let mut actions = Vec::new();
    let request = Request::of(after);

    if names::display_name(&before.0) != names::display_name(&after.0) {
        actions.push(action_with_detail("rename", "oldName", format!("/{}", names::display_name(&before.0))));
    }
    if is_updated(before, after) {
        actions.push(plain_action("update"));
    }
    if request != Request::of(before) && request.signal != 0 && is_running(before) {
        actions.push(action_with_detail("kill", "signal", request.signal));
    }

    add_run_actions(before, after, &request.verb, &mut actions);
    let was_paused = lifecycle::is_paused(before);
    let is_paused = lifecycle::is_paused(after);
    if was_paused != is_paused && is_running(after) && run_step(before) == run_step(after) {
        actions.push(plain_action(if is_paused { "pause" } else { "unpause" }));
    }

    let [old, new] = [before, after].map(|pod| lifecycle::health(pod).map(|health| health.status));
    if let Some(status) = new.filter(|new| new != "starting" && old.as_ref() != Some(new))
        && is_running(after)
        && !is_paused
    {
        actions.push(plain_action(&format!("health_status: {status}")));
    }

    actions
}

/// Whether the restart policy or a limit has changed.
fn is_updated(before: &Object, after: &Object) -> bool {
    let fields = ["/spec/restartPolicy", "/spec/containers/0/resources"];
    let annotations = [lifecycle::RESTART, RETRIES, PROCESS];

    fields.iter().any(|field| before.0.pointer(field) != after.0.pointer(field))
        || annotations.iter().any(|name| before.annotation(name) != after.annotation(name))
}

/// Adds the starts and exits, including those of a run that was too short to be reported.
fn add_run_actions(before: &Object, after: &Object, verb: &str, actions: &mut Vec<Action>) {
    let first_step = run_step(before);
    let last_step = run_step(after);
    let requested_run = i64::from(containers::current_run(after));

    // A rescheduled container begins with the number of its predecessor's run.
    let first_step = if first_step == 0 { 2 * requested_run } else { first_step };
    for step in first_step.max(last_step - MAX_STEPS) + 1..=last_step {
        let attempt = (step - 1) / 2;
        let is_latest = attempt == (last_step - 1) / 2;
        let exit =
            if is_latest { last_exit(after) } else { lifecycle::status(after).last_state().terminated() };

        // An odd step is a start, and an even one an exit.
        if step % 2 == 1 {
            if step == last_step || exit.reason() != "ContainerCannotRun" {
                actions.push(plain_action("start"));
                if verb == "restart" && attempt == requested_run {
                    actions.push(plain_action("restart"));
                }
            }
            continue;
        }

        if exit.reason() == "OOMKilled" {
            actions.push(plain_action("oom"));
        }
        actions.push(action_with_detail("die", "exitCode", exit.exit_code()));
        if verb == "stop" || verb == "restart" && attempt < requested_run {
            actions.push(plain_action("stop"));
        }
    }
}

impl Event {
    fn attribute(&self, name: &str) -> &str {
        self.attributes.get(name).map_or("", String::as_str)
    }

    /// Docker's message, with the container's node and namespace added.
    pub fn json(&self) -> Value {
        json!({
            "Type": "container", "Action": self.action, "Actor": {"ID": self.id, "Attributes": self.attributes},
            "status": self.action, "id": self.id, "from": self.attribute("image"), "scope": "local",
            "time": self.time.as_second(), "timeNano": i64::try_from(self.time.as_nanosecond()).unwrap_or(0),
            "Node": self.node, "Namespace": self.namespace,
        })
    }

    fn matches_filter(&self, key: &str, wanted: &str) -> bool {
        let image = self.attribute("image");
        match key {
            "container" => {
                self.attribute("name") == wanted.trim_start_matches('/') || self.id.starts_with(wanted)
            }
            "event" => self.action == wanted || self.action.split(':').next() == Some(wanted),
            "image" => {
                image == wanted || image.strip_prefix(wanted).is_some_and(|tag| tag.starts_with([':', '@']))
            }
            "label" => match wanted.split_once('=') {
                Some((key, value)) => self.attributes.get(key).is_some_and(|actual| actual == value),
                None => self.attributes.contains_key(wanted),
            },
            "node" => self.node == wanted,
            "scope" => wanted == "local",
            _ => wanted == "container",
        }
    }
}

/// Docker's filters: an event needs one of the values of each key, and all labels.
#[derive(Debug, Clone, Default)]
pub struct Filter(BTreeMap<String, Vec<String>>);

impl Filter {
    /// Parses `KEY=VALUE` texts.
    pub fn parse<'a>(texts: impl IntoIterator<Item = &'a str>) -> Result<Filter, String> {
        let mut filter = Filter::default();
        for text in texts {
            let pair = text.split_once('=').filter(|(key, value)| FILTERS.contains(key) && !value.is_empty());
            let (key, value) = pair.ok_or_else(|| {
                format!("invalid filter {text:?}: use KEY=VALUE with one of the keys {}", FILTERS.join(", "))
            })?;
            filter.0.entry(key.into()).or_default().push(value.into());
        }

        Ok(filter)
    }

    pub fn matches(&self, event: &Event) -> bool {
        self.0.iter().all(|(key, values)| {
            let mut results = values.iter().map(|value| event.matches_filter(key, value));
            if key == "label" { results.all(|is_match| is_match) } else { results.any(|is_match| is_match) }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn created() -> Object {
        let metadata = json!({"name": "web", "uid": "ab-cd", "labels": {"app": "shop"}, "annotations": {CONTAINER: "true"}});
        Object(json!({"metadata": metadata, "spec": {"containers": [{"image": "app:1"}]}}))
    }

    fn report(pod: &mut Object, attempt: u32, state: Value, last: Value) {
        let status = json!({"containerID": format!("skein://u/a/{attempt}"), "restartCount": attempt, "state": state, "lastState": last});
        pod.set(&["status", "containerStatuses"], json!([status]));
    }

    fn running() -> Value {
        json!({"running": {}})
    }

    fn exited(code: i32, reason: &str) -> Value {
        json!({"terminated": {"exitCode": code, "reason": reason}})
    }

    /// Changes the pod, and lists the resulting actions with their details.
    fn actions_after(pod: &mut Object, change: impl FnOnce(&mut Object)) -> String {
        let before = pod.clone();
        change(pod);
        let words = actions_between(&before, pod)
            .into_iter()
            .flat_map(|(name, detail)| [Some(name), detail.map(|(_, value)| value)]);
        words.flatten().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn restart_and_stop_emit_dockers_events() {
        let pod = &mut created();
        assert_eq!(actions_after(pod, |pod| report(pod, 0, running(), json!({}))), "start");

        pod.set_annotation(containers::RUN, "1");
        assert_eq!(actions_after(pod, |pod| Request::record(pod, "restart", 15)), "kill 15");
        assert_eq!(
            actions_after(pod, |pod| report(pod, 1, running(), exited(0, ""))),
            "die 0 stop start restart"
        );
        assert_eq!(actions_after(pod, |pod| Request::record(pod, "stop", 15)), "kill 15");
        assert_eq!(actions_after(pod, |pod| report(pod, 1, exited(143, ""), exited(0, ""))), "die 143 stop");
        assert_eq!(actions_after(pod, |pod| Request::record(pod, "stop", 15)), "");
        assert_eq!(actions_after(pod, |pod| pod.set_annotation(containers::NAME, "Old")), "rename /web");
        assert_eq!(actions_after(pod, |pod| pod.set_annotation(RETRIES, "3")), "update");
    }

    #[test]
    fn unreported_runs_emit_events() {
        let pod = &mut created();
        let waiting = json!({"waiting": {"reason": "CrashLoopBackOff"}});
        assert_eq!(
            actions_after(pod, |pod| report(pod, 0, waiting, exited(137, "OOMKilled"))),
            "start oom die 137"
        );
        assert_eq!(
            actions_after(pod, |pod| report(pod, 1, exited(127, "ContainerCannotRun"), json!({}))),
            "die 127"
        );
        assert_eq!(
            actions_after(pod, |pod| report(pod, u32::MAX, running(), json!({}))).matches("start").count(),
            2
        );
    }

    #[test]
    fn only_containers_are_created_and_destroyed() {
        let mut old = created();
        let mut new = created();
        report(&mut old, 0, running(), json!({}));
        new.0["metadata"]["uid"] = json!("other");

        let events = between(Some(&old), Some(&new), Timestamp::UNIX_EPOCH);
        assert_eq!(
            events.iter().map(|event| &event.action).collect::<Vec<_>>(),
            ["die", "destroy", "create"]
        );

        new.set_annotation(CONTAINER, "false");
        assert_eq!(between(None, Some(&new), Timestamp::UNIX_EPOCH), []);
    }

    #[test]
    fn filters_need_one_value_of_each_key_and_all_labels() {
        let event = event(&created(), plain_action("health_status: healthy"), Timestamp::UNIX_EPOCH);
        let matches = |texts: &str| Filter::parse(texts.split(' ')).map(|filter| filter.matches(&event));

        for texts in [
            "event=die event=health_status container=web",
            "container=abc image=app type=container label=app",
        ] {
            assert_eq!(matches(texts), Ok(true), "{texts}");
        }

        for texts in ["label=app=shop label=tier", "image=ap", "type=network", "container=web event=start"] {
            assert_eq!(matches(texts), Ok(false), "{texts}");
        }

        assert!(matches("colour=red").is_err() && matches("event").is_err());
    }
}
