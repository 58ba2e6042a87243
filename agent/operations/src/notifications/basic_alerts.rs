//! The basic alerts about a node, a replicated volume or a rollout.
//!
//! The list of problems says which objects to look at. These alerts have reasons of their own, which receivers rely
//! on, and some end later than their entry, so that they do not flap.

#[cfg(test)]
mod tests;

use agent_cluster::store;
use api::annotations::ROLLED_BACK;
use api::fitness::{self, Cause};
use api::replication::{NodeState, Record, Status, VerificationOutcome};
use api::skein_v1::Severity::{self, Critical, Warning};
use api::typed::{ConditionStatus, Deployment, Node, PersistentVolume};
use api::volume_usage::{NEARLY_FULL_PERCENT, VolumeUsage};
use api::{Kind, Object};
use control::health::{self, Health};
use raft_store::View;

use super::alert::{Alert, AlertId, AlertName, Observation};

/// The alert for a full volume ends below this.
const RELIEVED_PERCENT: u8 = 85;
/// The reason of a Deployment's `Progressing` condition after a successful rollout.
const ROLLOUT_COMPLETE: &str = "NewReplicaSetAvailable";

pub type Entry = (AlertId, Observation);

/// The observations about the subject of an alert. `explanation` is the cause in its entry, if it has one.
pub fn observe(view: &View, subject: &str, explanation: Option<&str>) -> Vec<Entry> {
    let get = |kind: &Kind, namespace, name| store::get(view, kind, namespace, name);

    let entries = match subject.split('/').collect::<Vec<_>>()[..] {
        ["node", name] => get(Node::KIND, "", name).map(|node| observe_node(&node)),
        ["persistentvolume", name] => {
            get(PersistentVolume::KIND, "", name).and_then(|volume| observe_volume(view, &volume))
        }
        ["deployment", namespace, name] => get(Deployment::KIND, namespace, name)
            .map(|deployment| Vec::from_iter(observe_rollout(&deployment, explanation))),
        _ => None,
    };

    entries.unwrap_or_default()
}

fn entry(alert: Alert, certainty: fn(Alert) -> Observation) -> Entry {
    (alert.id.clone(), certainty(alert))
}

fn observe_node(node: &Object) -> Vec<Entry> {
    let name = node.name();
    let id = |alert_name| AlertId { name: alert_name, subject: format!("node/{name}") };
    let alert = |alert_name, reason, summary: String| {
        Alert::new(id(alert_name), reason, &summary).with_severity(Critical)
    };

    let down = match (Health::of(node), Cause::of(node)) {
        (Health::Dead, _) => {
            let summary = format!("Node {name} is down: a majority of the voters cannot reach it.");
            entry(alert(AlertName::NodeDown, "Dead", summary), Observation::Problem)
        }
        (Health::AgentDown, _) => {
            let summary = format!(
                "Node {name} responds, but its agent does not. See 'journalctl -u skein' there. If the agent runs, open its UDP port, by default 7443."
            );
            entry(alert(AlertName::NodeDown, "AgentStopped", summary), Observation::Tentative)
        }
        (Health::Healthy | Health::Stale, Some(cause)) => {
            let summary = format!("Node {name} is unfit: {}.", cause.message());
            return vec![entry(alert(AlertName::NodeUnfit, cause.reason(), summary), Observation::Problem)];
        }
        (Health::Healthy | Health::Stale, None) => {
            let Some(failure) = fitness::start_failure(node) else { return Vec::new() };
            let summary = format!("Node {name} cannot start pods: {failure}.");
            let reason = fitness::CANNOT_START_PODS;
            return vec![entry(alert(AlertName::NodeUnfit, reason, summary), Observation::Problem)];
        }
    };

    // An unfit node does not become fit by going down.
    vec![down, (id(AlertName::NodeUnfit), Observation::Undecided)]
}

/// `None` unless it is replicated.
fn observe_volume(view: &View, object: &Object) -> Option<Vec<Entry>> {
    let claim = PersistentVolume::of(object).spec().claim_ref();
    let volume = Volume {
        object,
        record: Record::of(object)?,
        namespace: claim.namespace(),
        title: format!("replicated volume of {}/{}", claim.namespace(), claim.name()),
    };

    Some([volume.status(view), volume.usage(), volume.verification()].into_iter().flatten().collect())
}

struct Volume<'a> {
    object: &'a Object,
    record: Record,
    /// That of its claim.
    namespace: &'a str,
    title: String,
}

impl Volume<'_> {
    fn id(&self, name: AlertName) -> AlertId {
        AlertId { name, subject: format!("persistentvolume/{}", self.object.name()) }
    }

    fn alert(&self, id: AlertId, severity: Severity, reason: &str, summary: &str) -> Alert {
        Alert::new(id, reason, summary).with_severity(severity).in_namespace(self.namespace)
    }

    fn status(&self, view: &View) -> Option<Entry> {
        let record = &self.record;
        let id = self.id(AlertName::VolumeDegraded);
        let node_state = |name: &str| health::node_state(store::get(view, Node::KIND, "", name).as_ref());

        let (severity, reason, state) = match Status::of(record, node_state) {
            Status::Healthy | Status::Full | Status::Deleting => return None,
            Status::Creating | Status::Syncing(_) | Status::Repairing => {
                return Some((id, Observation::Undecided));
            }
            Status::Damaged => (Critical, "Damaged", "has a damaged file system".into()),
            Status::Stalled => (Critical, "Stalled", "completes no writes".into()),
            Status::Mismatched => (Warning, "Mismatched", "has copies that differ".into()),
            Status::Degraded => (Warning, "Degraded", "has only one good copy".into()),
            Status::Waiting(node) => {
                (Critical, "Waiting", format!("cannot be used until its copy on {node} is back"))
            }
        };

        let has_lost_node =
            record.replicas().iter().any(|replica| node_state(&replica.node) == NodeState::Down);
        let has_damage =
            record.mismatch.is_some() || record.replicas().iter().any(|replica| replica.damage.is_some());
        let certainty =
            if has_lost_node || has_damage { Observation::Problem } else { Observation::Tentative };

        let summary = format!("The {} {state}. See 'skein doctor'.", self.title);
        Some(entry(self.alert(id, severity, reason, &summary), certainty))
    }

    fn usage(&self) -> Option<Entry> {
        let id = self.id(AlertName::VolumeFull);
        let percent = VolumeUsage::of(self.object)?.percent?;
        let (severity, reason) = match percent {
            0..RELIEVED_PERCENT => return None,
            RELIEVED_PERCENT..NEARLY_FULL_PERCENT => return Some((id, Observation::Undecided)),
            NEARLY_FULL_PERCENT..100 => (Warning, "NearlyFull"),
            100.. => (Critical, "Full"),
        };

        let summary =
            format!("The {} is {percent}% full. Delete files, or run 'skein volume resize'.", self.title);
        Some(entry(self.alert(id, severity, reason, &summary), Observation::Problem))
    }

    fn verification(&self) -> Option<Entry> {
        let id = self.id(AlertName::VolumeUnverified);

        match self.record.verification.as_ref()?.outcome() {
            // A daily retry must not end the alert before its result is known.
            None => Some((id, Observation::Undecided)),
            Some(VerificationOutcome::Complete | VerificationOutcome::Cancelled) => None,
            Some(VerificationOutcome::Failed(_)) => {
                let summary =
                    format!("The copies of the {} could not be compared. See 'skein doctor'.", self.title);
                Some(entry(self.alert(id, Warning, "VerificationFailed", &summary), Observation::Problem))
            }
        }
    }
}

/// A failed rollout is resolved by a later one that succeeds, and not already by its start or by a rollback.
fn observe_rollout(deployment: &Object, explanation: Option<&str>) -> Option<Entry> {
    let status = Deployment::of(deployment).status();
    let condition = |name: &str| status.conditions().find(|condition| condition.type_() == name);

    let name = format!("{}/{}", deployment.namespace(), deployment.name());
    let id = AlertId { name: AlertName::RolloutFailed, subject: format!("deployment/{name}") };
    let progressing = condition("Progressing")?;

    let (reason, detail) = match condition(ROLLED_BACK) {
        Some(rollback) => ("RolledBack", rollback.message()),
        None if progressing.status() == ConditionStatus::False => {
            ("TimedOut", explanation.unwrap_or(progressing.message()))
        }
        None if progressing.reason() == ROLLOUT_COMPLETE => return None,
        None => return Some((id, Observation::Undecided)),
    };

    let summary = format!("The rollout of Deployment {name} failed. {}.", detail.trim_end_matches('.'));
    let severity = if status.ready_replicas() > 0 { Warning } else { Critical };
    let alert = Alert::new(id, reason, &summary).with_severity(severity).in_namespace(deployment.namespace());

    Some(entry(alert, Observation::Problem))
}
