//! The few fields of an object that decide whether it must be decoded and examined.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use api::containers::lifecycle;
use api::skein_v1::diagnosed_kinds;
use api::typed::{ConditionStatus, ContainerStatus, Pod, PodPhase, Secret};
use api::{Kind, Object};
use control::directory::claim_name;
use jiff::Timestamp;

use crate::evidence;

const TLS_SECRET_TYPE: &str = "kubernetes.io/tls";

#[derive(Debug, Default)]
pub struct Summary {
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) created: Option<Timestamp>,
    pub(crate) labels: Vec<(String, String)>,
    /// The UID of its controller, or empty.
    pub(crate) controller: String,
    pub(crate) has_diagnosed_controller: bool,
    pub(crate) is_deleting: bool,
    /// Separated by commas. Empty unless it is being deleted.
    pub(crate) awaited_finalizers: String,
    /// Whether its status has a sign of a fault, or it is a Secret with a certificate.
    pub(crate) is_suspect: bool,
    /// The default for other kinds.
    pub(crate) pod: PodSummary,
}

#[derive(Debug, Default)]
pub(crate) struct PodSummary {
    pub node: String,
    pub service_account: String,
    pub claims: Vec<String>,
    pub is_ready: bool,
    pub has_ended: bool,
    pub has_succeeded: bool,
    /// When the last of its containers that have been restarted exited, or started again.
    pub last_restart: Option<Timestamp>,
    /// Pods of one controller with the same symptom have the same cause.
    pub symptom: String,
}

impl Summary {
    pub fn of(kind: &Kind, object: &Object) -> Summary {
        let controller = object.meta().owner_references().find(|owner| owner.is_controller());
        let is_diagnosed =
            controller.is_some_and(|owner| diagnosed_kinds().iter().any(|kind| owner.is(kind)));

        Summary {
            name: object.name().into(),
            uid: object.uid().into(),
            created: object.meta().creation_timestamp().timestamp(),
            labels: object.meta().labels().iter().map(|(key, value)| (key.into(), value.into())).collect(),
            controller: object.controller_uid().unwrap_or("").into(),
            has_diagnosed_controller: is_diagnosed,
            is_deleting: object.is_deleting(),
            awaited_finalizers: if object.is_deleting() {
                object.finalizers().join(", ")
            } else {
                String::new()
            },
            is_suspect: match kind.id() {
                Secret::ID => Secret::of(object).type_() == TLS_SECRET_TYPE,
                Pod::ID => is_unhealthy(object) || !evidence::foreign_conditions(object).is_empty(),
                _ => evidence::is_suspect(object),
            },
            pod: if kind == Pod::KIND { PodSummary::of(object) } else { PodSummary::default() },
        }
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.labels.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }
}

impl PodSummary {
    fn of(object: &Object) -> PodSummary {
        let pod = Pod::of(object);
        let status = pod.status();
        let mut conditions = status.conditions();
        let is_ready =
            conditions.any(|entry| entry.type_() == "Ready" && entry.status() == ConditionStatus::True);

        let containers = status.init_container_statuses().chain(status.container_statuses());
        let restarts = containers.filter_map(last_restart);

        PodSummary {
            node: pod.spec().node_name().into(),
            service_account: pod.spec().service_account_name().into(),
            claims: pod.spec().volumes().filter_map(|volume| claim_name(object, volume.json())).collect(),
            is_ready,
            has_ended: pod.has_ended(),
            has_succeeded: status.phase() == PodPhase::Succeeded,
            last_restart: restarts.max(),
            symptom: if is_ready { String::new() } else { symptom(pod) },
        }
    }
}

/// The back-off between an exit and the next start can last minutes, so the later of the two counts.
pub(crate) fn last_restart(status: ContainerStatus<'_>) -> Option<Timestamp> {
    let exit = status.last_state().terminated().finished_at().timestamp()?;
    Some(exit).max(status.state().running().started_at().timestamp())
}

/// Whether the health check of a Docker-style container has failed often enough. One that is starting has not.
pub(crate) fn is_unhealthy(pod: &Object) -> bool {
    lifecycle::health(pod).is_some_and(|health| health.status == "unhealthy")
}

fn symptom(pod: Pod<'_>) -> String {
    let status = pod.status();
    let mut text = format!("{} {} {}", status.phase().as_str(), status.reason(), pod.spec().scheduler_name());

    for condition in status.conditions().filter(|entry| entry.status() == ConditionStatus::False) {
        text.push_str(condition.message());
    }
    for container in status.init_container_statuses().chain(status.container_statuses()) {
        let waiting = container.state().waiting();
        let exit = container.state().terminated();
        let exit_code = exit.exists().then(|| exit.exit_code());
        let last_exit_code = container.last_state().terminated().exit_code();
        let _ = write!(text, " {} {} {exit_code:?} {last_exit_code}", waiting.reason(), waiting.message());
    }
    for volume in pod.spec().volumes() {
        text.push_str(volume.persistent_volume_claim().claim_name());
    }

    text
}

/// The objects of one kind in one namespace.
pub(crate) struct Index {
    all: Vec<Arc<Summary>>,
    /// Positions in `all`, by the UID of the controller.
    by_controller: BTreeMap<String, Vec<usize>>,
    /// Positions in `all`, by the value of any label.
    by_label_value: BTreeMap<String, Vec<usize>>,
}

impl Index {
    pub fn new(all: Vec<Arc<Summary>>) -> Index {
        let mut by_controller: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        let mut by_label_value: BTreeMap<String, Vec<usize>> = BTreeMap::new();

        for (position, summary) in all.iter().enumerate() {
            by_controller.entry(summary.controller.clone()).or_default().push(position);

            for (_, value) in &summary.labels {
                let positions = by_label_value.entry(value.clone()).or_default();
                if positions.last() != Some(&position) {
                    positions.push(position);
                }
            }
        }

        Index { all, by_controller, by_label_value }
    }

    pub fn all(&self) -> impl Iterator<Item = &Summary> {
        self.all.iter().map(Arc::as_ref)
    }

    pub fn controlled_by(&self, uid: &str) -> Vec<&Summary> {
        let positions = self.by_controller.get(uid).into_iter().flatten();
        positions.map(|position| self.all[*position].as_ref()).collect()
    }

    /// The objects that have all of these labels. No label selects none.
    pub fn with_labels(&self, labels: &[(&str, &str)]) -> Vec<&Summary> {
        let positions_of = |value: &str| self.by_label_value.get(value).map_or(&[][..], Vec::as_slice);
        let fewest = labels.iter().map(|(_, value)| positions_of(value)).min_by_key(|list| list.len());

        let candidates = fewest.into_iter().flatten().map(|position| self.all[*position].as_ref());
        candidates
            .filter(|summary| labels.iter().all(|(key, value)| summary.label(key) == Some(*value)))
            .collect()
    }
}
