//! Finds the alerts that other alerts explain, so that one fault is announced once.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::skein_v1::{Diagnosis, ObjectRef, RootCause, Severity};
use api::typed::Pod;

use super::alert::{Alert, AlertId, AlertName, Explanation, Observation, Observations, one_line};

const MAX_NAMED_EFFECTS: usize = 5;
pub const WORKLOAD_KINDS: [&str; 6] =
    ["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "ReplicationController", "Pod"];

/// The subject of an explained alert. The most severe sorts first.
type Effect<'a> = (Reverse<Option<Severity>>, &'a str);

type Explanations = BTreeMap<AlertId, Explanation>;

/// Links each alert to those of its causes, whose summaries then name what they affect.
pub fn add(observations: &mut Observations, list: &[Diagnosis]) {
    let explanations = find(observations, list);
    let mut effects: BTreeMap<&AlertId, BTreeSet<Effect<'_>>> = BTreeMap::new();

    for (id, explanation) in &explanations {
        let Some(Observation::Unsteady { alert, explained_by }) = observations.get_mut(id) else { continue };
        *explained_by = Some(explanation.clone());

        if !id.subject.starts_with("cluster/") && !id.subject.starts_with("node/") {
            for cause in all_causes(&explanations, explanation) {
                effects.entry(cause).or_default().insert((Reverse(alert.severity), &id.subject));
            }
        }
    }

    for (id, effects) in effects {
        if let Some(alert) = observations.get_mut(id).and_then(Observation::alert_mut) {
            alert.summary = one_line(&format!("{} It affects {}.", alert.summary, describe(&effects)));
        }
    }
}

fn describe(effects: &BTreeSet<Effect<'_>>) -> String {
    let named: Vec<&str> = effects.iter().map(|(_, subject)| *subject).take(MAX_NAMED_EFFECTS).collect();

    match effects.len() - named.len() {
        0 => named.join(", "),
        count => format!("{} and {count} more", named.join(", ")),
    }
}

/// Direct and indirect ones: a route leads to a Service, that to a workload, and that to a node or a volume.
fn all_causes<'a>(explanations: &'a Explanations, start: &'a Explanation) -> BTreeSet<&'a AlertId> {
    let mut causes = BTreeSet::new();
    let mut pending = Vec::from_iter(start.alerts());

    while let Some(id) = pending.pop() {
        if causes.insert(id) {
            pending.extend(explanations.get(id).into_iter().flat_map(Explanation::alerts));
        }
    }

    causes
}

/// Explains each unsteady alert whose worst causes all have an alert that is as severe.
fn find(observations: &Observations, list: &[Diagnosis]) -> Explanations {
    let mut by_subject: BTreeMap<&str, Vec<&Alert>> = BTreeMap::new();
    for alert in observations.values().filter_map(Observation::alert) {
        by_subject.entry(&alert.id.subject).or_default().push(alert);
    }

    let pod_owners = pod_owners(list);
    let alerts_along = |cause: &RootCause, own: &Alert| -> Vec<AlertId> {
        let links = cause.chain.iter().rev();
        let objects = links.map(|link| pod_owners.get(&link.object).copied().unwrap_or(&link.object));
        let subjects = objects.map(ObjectRef::path);
        let alerts = subjects.filter_map(|subject| by_subject.get(subject.as_str())).flatten();

        // The verdict on a node also covers the symptoms that it reports itself.
        let alerts = alerts
            .filter(|alert| alert.id.subject != own.id.subject || alert.id.name == AlertName::NodeUnfit);
        alerts.filter(|alert| alert.severity >= own.severity).map(|alert| alert.id.clone()).collect()
    };

    let mut explanations = Explanations::new();
    for entry in list {
        let own_alerts = by_subject.get(entry.object.path().as_str()).into_iter().flatten();
        for own in own_alerts.filter(|alert| !alert.id.name.is_basic()) {
            let faults = entry.causes.iter().filter(|cause| cause.health == entry.health);
            let explanation = Explanation::new(faults.map(|cause| alerts_along(cause, own)).collect());

            // If two alerts explained each other, neither would be sent.
            if let Some(explanation) = explanation
                && !all_causes(&explanations, &explanation).contains(&own.id)
            {
                explanations.insert(own.id.clone(), explanation);
            }
        }
    }

    explanations
}

/// A chain passes through pods, but not through their workload.
fn pod_owners(list: &[Diagnosis]) -> BTreeMap<&ObjectRef, &ObjectRef> {
    let is_workload = |entry: &&Diagnosis| WORKLOAD_KINDS.iter().any(|kind| entry.object.is_builtin(kind));
    let mut owners = BTreeMap::new();

    for entry in list.iter().filter(is_workload) {
        for link in entry.causes.iter().filter_map(|cause| cause.chain.get(1)) {
            if link.object.is_builtin(Pod::KIND.kind) {
                owners.insert(&link.object, &entry.object);
            }
        }
    }

    owners
}
