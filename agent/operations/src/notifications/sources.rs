//! Finds the cluster's problems in nodes, replicated volumes, backups, credentials, TLS Secrets and Deployments.
//!
//! It keeps a summary of each object, and reads only those that have changed. It never reads a pod.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::identity::pki;
use agent_cluster::store::object_cache::{Key, ObjectCache};
use agent_cluster::store::{PrefixChanges, Subscription};
use agent_objects::access::credentials::{self, expiry};
use agent_objects::objects::sealed::Cipher;
use agent_storage::backups::settings::{HISTORY_KEY, History, SETTINGS, Settings};
use api::annotations::ROLLED_BACK;
use api::fitness::{self, Cause};
use api::replication::{NodeState, Record, Status, VerificationOutcome};
use api::skein_v1::{BackupResult, CredentialInfo};
use api::typed::{ConditionStatus, Deployment, Node, PersistentVolume, Secret, User};
use api::volume_usage::{NEARLY_FULL_PERCENT, VolumeUsage};
use api::{Object, duration, keys};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use control::health::{self, Health};
use jiff::Timestamp;
use raft_store::View;

use super::alert::{Alert, AlertId, AlertName, one_line};

const TLS_SECRET_TYPE: &str = "kubernetes.io/tls";
/// A certificate is reported in the last fifth of its lifetime, and at most this long before its end. Issuers renew earlier.
const EXPIRY_NOTICE_S: i64 = 14 * 86_400;
/// The alert for a full volume ends below this, so that it does not flap.
const RELIEVED_PERCENT: u8 = 85;
/// The reason of a Deployment's `Progressing` condition after a successful rollout.
const ROLLOUT_COMPLETE: &str = "NewReplicaSetAvailable";

/// The state of a subject that is not known to be well.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    Problem(Alert),
    /// A state that routine operations pass through. It is a problem only if it lasts.
    Tentative(Alert),
    /// No problem begins with this state, but none has ended yet.
    Undecided,
}

pub type Observations = BTreeMap<AlertId, Observation>;

#[derive(PartialEq)]
struct NodeSummary {
    name: String,
    health: Health,
    state: NodeState,
    unfit: Option<Cause>,
    start_failure: Option<String>,
}

#[derive(PartialEq)]
struct VolumeSummary {
    name: String,
    /// `NAMESPACE/NAME`.
    claim: String,
    record: Record,
    used_percent: Option<u8>,
}

#[derive(PartialEq)]
struct SecretSummary {
    /// `NAMESPACE/NAME`.
    name: String,
    /// Tells when the encrypted content has to be read again.
    resource_version: String,
}

pub struct Sources {
    nodes: ObjectCache<NodeSummary>,
    volumes: ObjectCache<VolumeSummary>,
    /// Only those whose last rollout has not succeeded.
    deployments: ObjectCache<(AlertId, Observation)>,
    secrets: ObjectCache<SecretSummary>,
    unread_secrets: BTreeSet<Key>,
    /// The start and end of each readable certificate's validity, in Unix seconds.
    validities: BTreeMap<Key, (i64, i64)>,
    backups: PrefixChanges,
    /// Those that are in use near their expiry.
    credentials: Vec<CredentialInfo>,
    credential_changes: PrefixChanges,
}

impl Sources {
    pub fn new() -> Sources {
        Sources {
            nodes: ObjectCache::of(Node::KIND, summarize_node),
            volumes: ObjectCache::of(PersistentVolume::KIND, summarize_volume),
            deployments: ObjectCache::of(Deployment::KIND, observe_rollout),
            secrets: ObjectCache::of(Secret::KIND, summarize_secret),
            unread_secrets: BTreeSet::new(),
            validities: BTreeMap::new(),
            backups: PrefixChanges::watching([SETTINGS, HISTORY_KEY]),
            credentials: Vec::new(),
            credential_changes: PrefixChanges::watching([
                credentials::PREFIX,
                &keys::prefix(User::KIND, None),
            ]),
        }
    }

    /// Adds all that the sources read.
    pub fn subscribe(subscription: Subscription) -> Subscription {
        let kinds = [Node::KIND, PersistentVolume::KIND, Deployment::KIND, Secret::KIND, User::KIND];
        subscription.kinds(&kinds).key(SETTINGS).key(HISTORY_KEY).prefix(credentials::PREFIX)
    }

    /// Returns whether the observations may have changed.
    pub fn advance_to(&mut self, view: &View) -> bool {
        let mut has_changed = self.backups.poll_changed(view);
        self.nodes.advance_to(view, |_, _, _| has_changed = true);
        self.volumes.advance_to(view, |_, _, _| has_changed = true);
        self.deployments.advance_to(view, |_, _, _| has_changed = true);

        if self.credential_changes.poll_changed(view) {
            has_changed = true;
            self.credentials = expiry::unrenewed(view);
        }

        self.secrets.advance_to(view, |key, _, secret| {
            has_changed = true;
            self.validities.remove(key);

            if secret.is_some() {
                self.unread_secrets.insert(key.clone());
            } else {
                self.unread_secrets.remove(key);
            }
        });

        has_changed
    }

    pub fn has_unread_certificates(&self) -> bool {
        !self.unread_secrets.is_empty()
    }

    /// A Secret that cannot be decrypted stays unread.
    pub fn read_certificates(&mut self, view: &View, cipher: &Cipher) {
        for key in std::mem::take(&mut self.unread_secrets) {
            let Some(secret) = view.get(&key).and_then(|entry| cipher.read(entry).ok()) else {
                self.unread_secrets.insert(key);
                continue;
            };

            if let Some(validity) = validity_of(&secret) {
                self.validities.insert(key, validity);
            }
        }
    }

    pub fn observe(&self, view: &View, now: Timestamp) -> Observations {
        let mut observations: Observations = self.deployments.values().cloned().collect();
        observations.extend(self.nodes.values().flat_map(observe_node));
        observations.extend(self.volumes.values().filter_map(|volume| self.observe_volume(volume)));
        observations.extend(self.volumes.values().filter_map(observe_usage));
        observations.extend(self.volumes.values().filter_map(observe_verification));
        observations.extend(observe_backups(view, now));
        observations.extend(self.credentials.iter().filter_map(|info| observe_credential(info, now)));

        for (key, secret) in self.secrets.entries() {
            if let Some(validity) = self.validities.get(key) {
                observations.extend(observe_certificate(&secret.name, *validity, now));
            } else if self.unread_secrets.contains(key) {
                observations.insert(certificate_id(&secret.name), Observation::Undecided);
            }
        }

        observations
    }

    fn node_state(&self, node: &str) -> NodeState {
        let summary = self.nodes.get(&keys::object(Node::KIND, "", node).into_bytes());
        summary.map_or(NodeState::Down, |summary| summary.state)
    }

    fn observe_volume(&self, VolumeSummary { name, claim, record, .. }: &VolumeSummary) -> Option<Entry> {
        let id = AlertId { name: AlertName::VolumeDegraded, subject: format!("persistentvolume/{name}") };
        let (reason, state) = match Status::of(record, |node| self.node_state(node)) {
            Status::Healthy | Status::Full | Status::Deleting => return None,
            Status::Creating | Status::Syncing(_) | Status::Repairing => {
                return Some((id, Observation::Undecided));
            }
            Status::Damaged => ("Damaged", "has a damaged file system".into()),
            Status::Stalled => ("Stalled", "completes no writes".into()),
            Status::Mismatched => ("Mismatched", "has copies that differ".into()),
            Status::Degraded => ("Degraded", "has only one good copy".into()),
            Status::Waiting(node) => ("Waiting", format!("cannot be used until its copy on {node} is back")),
        };

        let summary = format!("The replicated volume of {claim} {state}. See 'skein doctor'.");
        let has_lost_node =
            record.replicas().iter().any(|replica| self.node_state(&replica.node) == NodeState::Down);
        let has_damage =
            record.mismatch.is_some() || record.replicas().iter().any(|replica| replica.damage.is_some());

        Some(entry(
            id,
            reason,
            &summary,
            if has_lost_node || has_damage { Observation::Problem } else { Observation::Tentative },
        ))
    }
}

type Entry = (AlertId, Observation);

fn entry(id: AlertId, reason: &str, summary: &str, certainty: fn(Alert) -> Observation) -> Entry {
    let alert = Alert { id: id.clone(), reason: reason.into(), summary: one_line(summary) };
    (id, certainty(alert))
}

fn summarize_node(node: &Object) -> Option<NodeSummary> {
    Some(NodeSummary {
        name: node.name().into(),
        health: Health::of(node),
        state: health::node_state(Some(node)),
        unfit: Cause::of(node),
        start_failure: fitness::start_failure(node).map(String::from),
    })
}

fn summarize_volume(volume: &Object) -> Option<VolumeSummary> {
    let record = Record::of(volume)?;
    let claim = PersistentVolume::of(volume).spec().claim_ref();
    let claim = format!("{}/{}", claim.namespace(), claim.name());
    let used_percent = VolumeUsage::of(volume).and_then(|usage| usage.percent);

    Some(VolumeSummary { name: volume.name().into(), claim, record, used_percent })
}

fn observe_usage(VolumeSummary { name, claim, used_percent, .. }: &VolumeSummary) -> Option<Entry> {
    let id = AlertId { name: AlertName::VolumeFull, subject: format!("persistentvolume/{name}") };
    let percent = (*used_percent)?;
    let reason = match percent {
        0..RELIEVED_PERCENT => return None,
        RELIEVED_PERCENT..NEARLY_FULL_PERCENT => return Some((id, Observation::Undecided)),
        NEARLY_FULL_PERCENT..100 => "NearlyFull",
        100.. => "Full",
    };

    let summary = format!(
        "The replicated volume of {claim} is {percent}% full. Delete files, or run 'skein volume resize'."
    );
    Some(entry(id, reason, &summary, Observation::Problem))
}

fn observe_verification(VolumeSummary { name, claim, record, .. }: &VolumeSummary) -> Option<Entry> {
    let id = AlertId { name: AlertName::VolumeUnverified, subject: format!("persistentvolume/{name}") };

    match record.verification.as_ref()?.outcome() {
        // A daily retry must not end the alert before its result is known.
        None => Some((id, Observation::Undecided)),
        Some(VerificationOutcome::Complete | VerificationOutcome::Cancelled) => None,
        Some(VerificationOutcome::Failed(_)) => {
            let summary = format!(
                "The copies of the replicated volume of {claim} could not be compared. See 'skein doctor'."
            );
            Some(entry(id, "VerificationFailed", &summary, Observation::Problem))
        }
    }
}

fn summarize_secret(secret: &Object) -> Option<SecretSummary> {
    (Secret::of(secret).type_() == TLS_SECRET_TYPE).then(|| SecretSummary {
        name: format!("{}/{}", secret.namespace(), secret.name()),
        resource_version: secret.resource_version().unwrap_or_default().into(),
    })
}

fn observe_node(NodeSummary { name, health, unfit, start_failure, .. }: &NodeSummary) -> Vec<Entry> {
    let id = |alert_name| AlertId { name: alert_name, subject: format!("node/{name}") };

    let down = match (health, unfit) {
        (Health::Dead, _) => {
            let summary = format!("Node {name} is down: a majority of the voters cannot reach it.");
            entry(id(AlertName::NodeDown), "Dead", &summary, Observation::Problem)
        }
        (Health::AgentDown, _) => {
            let summary =
                format!("Node {name} responds, but its agent does not. See 'journalctl -u skein' there.");
            entry(id(AlertName::NodeDown), "AgentStopped", &summary, Observation::Tentative)
        }
        (Health::Healthy | Health::Stale, Some(cause)) => {
            let summary = format!("Node {name} is unfit: {}.", cause.message());
            return vec![entry(id(AlertName::NodeUnfit), cause.reason(), &summary, Observation::Problem)];
        }
        (Health::Healthy | Health::Stale, None) => {
            let Some(failure) = start_failure else { return Vec::new() };
            let summary = format!("Node {name} cannot start pods: {failure}.");
            let reason = fitness::CANNOT_START_PODS;
            return vec![entry(id(AlertName::NodeUnfit), reason, &summary, Observation::Problem)];
        }
    };

    // An unfit node does not become fit by going down.
    vec![down, (id(AlertName::NodeUnfit), Observation::Undecided)]
}

/// A failed rollout is resolved by a later one that succeeds, and not already by its start or by a rollback.
fn observe_rollout(deployment: &Object) -> Option<Entry> {
    let status = Deployment::of(deployment).status();
    let condition = |name: &str| status.conditions().find(|condition| condition.type_() == name);

    let name = format!("{}/{}", deployment.namespace(), deployment.name());
    let id = AlertId { name: AlertName::RolloutFailed, subject: format!("deployment/{name}") };
    let progressing = condition("Progressing")?;

    let (reason, detail) = match condition(ROLLED_BACK) {
        Some(rollback) => ("RolledBack", rollback.message()),
        None if progressing.status() == ConditionStatus::False => ("TimedOut", progressing.message()),
        None if progressing.reason() == ROLLOUT_COMPLETE => return None,
        None => return Some((id, Observation::Undecided)),
    };

    let summary = format!("The rollout of Deployment {name} failed. {}.", detail.trim_end_matches('.'));
    Some(entry(id, reason, &summary, Observation::Problem))
}

fn observe_backups(view: &View, now: Timestamp) -> Option<Entry> {
    let settings = Settings::from_view(view).ok()?;
    let history = History::from_view(view);
    let health = settings.health(&history, now.as_second());

    let (reason, state) = match health.last_result {
        Some(BackupResult::Failed) => ("Failed", "The last backup failed"),
        _ if health.overdue => ("Overdue", "A backup is overdue"),
        Some(BackupResult::Partial) => ("Partial", "The last backup lacks some volumes or images"),
        Some(BackupResult::Complete) | None => return None,
    };

    // The run's errors stay out: they may quote a hook's output or the repository's address.
    let summary = format!("{state}. See 'skein backup status'.");
    let id = AlertId { name: AlertName::BackupFailed, subject: "cluster/backups".into() };

    Some(entry(id, reason, &summary, Observation::Problem))
}

fn observe_credential(info: &CredentialInfo, now: Timestamp) -> Option<Entry> {
    let report = expiry::report(info, now.as_second())?;
    let id = AlertId { name: AlertName::CredentialExpiring, subject: format!("credential/{}", info.id) };
    let reason = if report.expired { "Expired" } else { "Expiring" };

    Some(entry(id, reason, &format!("The {}.", report.note), Observation::Problem))
}

fn validity_of(secret: &Object) -> Option<(i64, i64)> {
    let pem = STANDARD.decode(Secret::of(secret).data().get("tls.crt")?).ok()?;
    let certificate = pki::certificate_der(std::str::from_utf8(&pem).ok()?).ok()?;
    pki::validity(&certificate).ok()
}

fn certificate_id(secret: &str) -> AlertId {
    AlertId { name: AlertName::CertificateExpiring, subject: format!("secret/{secret}") }
}

fn observe_certificate(secret: &str, (start, end): (i64, i64), now: Timestamp) -> Option<Entry> {
    let remaining_s = end - now.as_second();
    if remaining_s > ((end - start) / 5).clamp(0, EXPIRY_NOTICE_S) {
        return None;
    }

    let (reason, verb) = if remaining_s > 0 { ("Expiring", "expires") } else { ("Expired", "expired") };
    let time = duration::rfc3339(Timestamp::from_second(end).ok()?);
    let summary =
        format!("The certificate in Secret {secret} {verb} at {time}. Renew it, or delete the Secret.");

    Some(entry(certificate_id(secret), reason, &summary, Observation::Problem))
}
