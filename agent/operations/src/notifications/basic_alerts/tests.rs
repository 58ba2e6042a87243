//! Observes objects that the product's own functions and controllers have written.

use agent_cluster::testing::Bed;
use api::replication::{PROVISIONER, ReplicaState};
use control::health::{set_condition, with_health, with_verdict};
use jiff::Timestamp;
use serde_json::json;

use super::*;

const SUBJECTS: [&str; 4] = ["node/a", "node/b", "persistentvolume/pv", "deployment/default/web"];

struct Fixture {
    bed: Bed,
    now: Timestamp,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture { bed: Bed::new(&["a", "b"]), now: Timestamp::constant(1_800_000_000, 0) }
    }

    /// The observations of one alert name: each reason, with `?` if it is tentative. Only `?` means undecided.
    fn state(&self, name: AlertName) -> String {
        let view = self.bed.view();
        let observations = SUBJECTS.iter().flat_map(|subject| observe(&view, subject, None));
        let matching = observations.filter(|(id, _)| id.name == name);
        let word = |(_, observation): Entry| match observation {
            Observation::Problem(alert) => alert.reason,
            Observation::Tentative(alert) | Observation::Unsteady { alert, .. } => {
                format!("{}?", alert.reason)
            }
            Observation::Undecided => "?".into(),
        };

        matching.map(word).collect()
    }

    fn set_health(&mut self, name: &str, health: Health) {
        let now = self.now;
        self.bed.change("Node", name, |node| *node = with_health(node, health, now));
    }

    fn set_verdict(&mut self, name: &str, verdict: Option<Cause>) {
        let now = self.now;
        self.bed.change("Node", name, |node| *node = with_verdict(node, verdict, now));
    }

    fn set_record(&mut self, record: &Record) {
        self.bed.change("PersistentVolume", "pv", |volume| control::replication::write(volume, record));
    }
}

#[test]
fn node_is_down_until_it_returns_or_is_removed() {
    let mut fixture = Fixture::new();
    for (health, expected) in
        [(Health::AgentDown, "AgentStopped?"), (Health::Healthy, ""), (Health::Dead, "Dead")]
    {
        fixture.set_health("a", health);
        assert_eq!(fixture.state(AlertName::NodeDown), expected);
    }

    let node = fixture.bed.get("Node", "a").unwrap();
    fixture.bed.remove(&node);
    assert_eq!(fixture.state(AlertName::NodeDown), "");
}

#[test]
fn node_that_cannot_start_pods_is_unfit_until_it_can() {
    let mut fixture = Fixture::new();

    for (status, expected) in [("True", "CannotStartPods"), ("False", "")] {
        let now = fixture.now;
        fixture
            .bed
            .change("Node", "a", |node| set_condition(node, "CannotStartPods", status, "", "broken", now));

        assert_eq!(fixture.state(AlertName::NodeUnfit), expected);
    }
}

#[test]
fn unfit_node_is_not_resolved_by_its_death() {
    let mut fixture = Fixture::new();
    for cause in Cause::ALL {
        fixture.set_verdict("a", Some(cause));
        assert_eq!(fixture.state(AlertName::NodeUnfit), cause.reason());
        assert_eq!(fixture.state(AlertName::NodeDown), "");
    }

    fixture.set_health("a", Health::Dead);
    assert_eq!(fixture.state(AlertName::NodeUnfit), "?");

    fixture.set_health("a", Health::Healthy);
    fixture.set_verdict("a", None);
    assert_eq!(fixture.state(AlertName::NodeUnfit), "");
}

#[test]
fn volume_is_degraded_until_its_copy_is_in_sync() {
    let mut fixture = Fixture::new();
    let spec = json!({"csi": {"driver": PROVISIONER}, "claimRef": {"namespace": "shop", "name": "db"}});
    fixture.bed.create("PersistentVolume", json!({"metadata": {"name": "pv"}, "spec": spec}));

    let mut record = Record::new(0, 1, "a", "b");
    fixture.set_record(&record);
    assert_eq!(fixture.state(AlertName::VolumeDegraded), "?", "it is being created");

    record.file_system_size = 1;
    record.primary.state = ReplicaState::InSync;
    record.secondary.state = ReplicaState::Stale;
    fixture.set_record(&record);
    assert_eq!(fixture.state(AlertName::VolumeDegraded), "Degraded?");

    for (node, expected) in [("b", "Degraded"), ("a", "Waiting")] {
        fixture.set_health(node, Health::Dead);
        assert_eq!(fixture.state(AlertName::VolumeDegraded), expected);
        fixture.set_health(node, Health::Healthy);
    }

    fixture.set_record(&Record { sync_percent: Some(50), ..record.clone() });
    assert_eq!(fixture.state(AlertName::VolumeDegraded), "?");

    record.secondary.state = ReplicaState::InSync;
    fixture.set_record(&record);
    assert_eq!(fixture.state(AlertName::VolumeDegraded), "");
}

/// The cluster test of notifications covers the same conditions as the controller writes them.
#[test]
fn failed_rollout_is_resolved_only_by_a_successful_one() {
    let mut fixture = Fixture::new();
    let progressing = |status, reason| json!({"type": "Progressing", "status": status, "reason": reason});
    let rolled_back = json!({"type": ROLLED_BACK, "status": "True"});

    for (conditions, expected) in [
        (json!([]), ""),
        (json!([progressing("False", "ProgressDeadlineExceeded")]), "TimedOut"),
        (json!([progressing("True", ROLLOUT_COMPLETE), rolled_back]), "RolledBack"),
        (json!([progressing("True", "ReplicaSetUpdated")]), "?"),
        (json!([progressing("True", ROLLOUT_COMPLETE)]), ""),
    ] {
        let status = json!({"conditions": conditions});
        fixture.bed.create("Deployment", json!({"metadata": {"name": "web"}, "spec": {}, "status": status}));
        assert_eq!(fixture.state(AlertName::RolloutFailed), expected);
    }
}

#[test]
fn full_volume_is_reported_until_it_has_space_again() {
    let mut fixture = Fixture::new();
    let spec = json!({"csi": {"driver": PROVISIONER}, "claimRef": {"namespace": "shop", "name": "db"}});
    fixture.bed.create("PersistentVolume", json!({"metadata": {"name": "pv"}, "spec": spec}));
    fixture.set_record(&Record::new(0, 1, "a", "b"));

    for (percent, expected) in [(90, "NearlyFull"), (100, "Full"), (85, "?"), (84, "")] {
        let usage = json!({"bytes": 1, "percent": percent}).to_string();
        fixture.bed.change("PersistentVolume", "pv", |volume| {
            volume.set_annotation(api::volume_usage::ANNOTATION, &usage)
        });
        assert_eq!(fixture.state(AlertName::VolumeFull), expected);
    }
}

#[test]
fn failed_verification_is_reported_until_another_one_ends() {
    let mut fixture = Fixture::new();
    let spec = json!({"csi": {"driver": PROVISIONER}, "claimRef": {"namespace": "shop", "name": "db"}});
    fixture.bed.create("PersistentVolume", json!({"metadata": {"name": "pv"}, "spec": spec}));

    let time = Timestamp::UNIX_EPOCH;
    let mut record = control::replication::verification::started(Record::new(0, 1, "a", "b"), time, false);
    for (outcome, expected) in [
        (Some(VerificationOutcome::Failed("timeout".into())), "VerificationFailed"),
        (None, "?"),
        (Some(VerificationOutcome::Complete), ""),
    ] {
        let end = outcome.map(|outcome| api::replication::VerificationEnd { time, outcome });
        record.verification.as_mut().unwrap().end = end;
        fixture.set_record(&record);
        assert_eq!(fixture.state(AlertName::VolumeUnverified), expected);
    }
}
