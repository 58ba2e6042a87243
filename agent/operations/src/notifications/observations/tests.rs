//! Turns hand-written lists of problems into alerts.

use agent_cluster::store::TransactionBuilder;
use agent_cluster::testing::Bed;
use control::health::{self, with_health};
use serde_json::json;

use super::*;

const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

/// `chain` has `KIND/NAME` and `KIND/NAMESPACE/NAME`, separated by spaces.
fn entry(health: Health, reason: &str, chain: &str) -> Diagnosis {
    let link = |title: &str| {
        let (kind, name) = title.split_once('/').unwrap();
        let (namespace, name) = name.split_once('/').unwrap_or(("", name));
        let object = ObjectRef {
            namespace: namespace.into(),
            kind: kind.into(),
            name: name.into(),
            ..ObjectRef::default()
        };
        ChainLink { object, ..ChainLink::default() }
    };

    let chain: Vec<ChainLink> = chain.split(' ').map(link).collect();
    let object = chain[0].object.clone();
    let cause = RootCause {
        reason: reason.into(),
        health,
        message: "The cause.".into(),
        chain,
        ..RootCause::default()
    };

    Diagnosis { object, health, causes: vec![cause], ..Diagnosis::default() }
}

/// Each as `NAME SUBJECT REASON`, followed by the subject of what explains it. Undecided ones have `?` as their reason.
fn describe(bed: &Bed, list: &[Diagnosis]) -> Vec<String> {
    let line = |(id, observation): (AlertId, Observation)| {
        let reason = observation.alert().map_or("?", |alert| &alert.reason);
        let line = format!("{:?} {} {reason}", id.name, id.subject);

        match &observation {
            Observation::Unsteady { explained_by: Some(explanation), .. } => {
                format!("{line} {}", explanation.alerts().next().unwrap().subject)
            }
            _ => line,
        }
    };

    of(&bed.view(), list, NOW).into_iter().map(line).collect()
}

fn announce(bed: &mut Bed, name: AlertName, subject: &str) {
    let receiver = Receiver { name: "a".into(), id: "a".into(), ..Receiver::default() };
    let alert = Alert::new(AlertId { name, subject: subject.into() }, "", "");
    let key = Queue::of(&bed.view(), "a").alert_key(&alert.id);

    let write = TransactionBuilder::new().put(&Receiver::key("a"), json!(receiver).to_string());
    bed.commit(write.put(&key, json!(alert).to_string()).build());
}

#[test]
fn dead_node_explains_and_names_its_effects() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.change("Node", "b", |node| *node = with_health(node, health::Health::Dead, Timestamp::UNIX_EPOCH));

    let list = [
        entry(Health::Failing, "NodeDown", "Node/b"),
        entry(Health::Degraded, "VotersMissing", "Cluster/quorum Node/b"),
        entry(Health::Failing, "NodeDown", "StatefulSet/shop/db Pod/shop/db-0 Node/b"),
        entry(Health::Failing, "ContainerFails", "Deployment/shop/web Pod/shop/web-1"),
        entry(Health::Failing, "ContainerFails", "Ingress/shop/web Service/shop/web Pod/shop/web-1"),
    ];
    let expected = [
        "NodeDown node/b Dead",
        "NodeUnfit node/b ?",
        "ClusterDegraded cluster/quorum VotersMissing node/b",
        "WorkloadUnhealthy deployment/shop/web ContainerFails",
        "WorkloadUnhealthy statefulset/shop/db NodeDown node/b",
        "RouteUnhealthy ingress/shop/web ContainerFails deployment/shop/web",
    ];
    assert_eq!(describe(&bed, &list), expected);

    let observations = of(&bed.view(), &list, NOW);
    let summary = &observations.values().next().unwrap().alert().unwrap().summary;
    assert!(summary.ends_with("cannot reach it. It affects statefulset/shop/db."), "{summary}");
}

/// The subjects that need an alert of their own, for a receiver that gets only those of one namespace.
fn unexplained_in(namespace: &str, observations: &Observations) -> Vec<String> {
    let is_received = |id: &AlertId| {
        observations[id].alert().is_some_and(|alert| alert.namespace.as_deref() == Some(namespace))
    };
    let is_explained = |id: &AlertId| match &observations[id] {
        Observation::Unsteady { explained_by: Some(explanation), .. } => explanation.is_covered(is_received),
        _ => false,
    };

    observations
        .keys()
        .filter(|id| is_received(id) && !is_explained(id))
        .map(|id| id.subject.clone())
        .collect()
}

#[test]
fn workload_on_a_dead_node_explains_its_routes_to_its_namespace() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.change("Node", "b", |node| *node = with_health(node, health::Health::Dead, Timestamp::UNIX_EPOCH));

    let list = [
        entry(Health::Failing, "NodeDown", "Node/b"),
        entry(Health::Failing, "NodeDown", "Ingress/shop/db Service/shop/db Pod/shop/db-0 Node/b"),
        entry(Health::Failing, "NodeDown", "Service/shop/db Pod/shop/db-0 Node/b"),
        entry(Health::Failing, "NodeDown", "StatefulSet/shop/db Pod/shop/db-0 Node/b"),
    ];
    let observations = of(&bed.view(), &list, NOW);
    assert_eq!(unexplained_in("shop", &observations), ["statefulset/shop/db"]);

    let id = AlertId { name: AlertName::WorkloadUnhealthy, subject: "statefulset/shop/db".into() };
    let summary = &observations[&id].alert().unwrap().summary;
    assert!(summary.ends_with("It affects ingress/shop/db, service/shop/db."), "{summary}");
}

#[test]
fn one_of_two_alerts_that_explain_each_other_is_sent() {
    let list = [
        entry(Health::Failing, "NoEndpoints", "Service/shop/a Service/shop/b"),
        entry(Health::Failing, "NoEndpoints", "Service/shop/b Service/shop/a"),
    ];

    assert_eq!(unexplained_in("shop", &of(&Bed::new(&[]).view(), &list, NOW)), ["service/shop/b"]);
}

#[test]
fn basic_alerts_keep_their_names_and_reasons() {
    let list = [
        entry(Health::Failing, "BackupOverdue", "Cluster/backups"),
        entry(Health::Degraded, "CredentialExpiring", "Credential/a1"),
        entry(Health::Failing, "CertificateExpired", "Secret/shop/tls"),
    ];
    let expected = [
        "BackupFailed cluster/backups Overdue",
        "CredentialExpiring credential/a1 Expiring",
        "CertificateExpiring secret/shop/tls Expired",
    ];

    assert_eq!(describe(&Bed::new(&[]), &list), expected);
}

#[test]
fn timed_out_rollout_is_one_alert_with_the_cause() {
    let mut bed = Bed::new(&[]);
    let status = json!({"conditions": [{"type": "Progressing", "status": "False", "message": "Timed out"}]});
    bed.create("Deployment", json!({"metadata": {"name": "web"}, "spec": {}, "status": status}));

    let list = [entry(Health::Failing, "NoMatchingNode", "Deployment/default/web Pod/default/web-1")];
    let observations = of(&bed.view(), &list, NOW);
    let summaries: Vec<&str> =
        observations.values().filter_map(Observation::alert).map(|alert| alert.summary.as_str()).collect();

    assert_eq!(summaries, ["The rollout of Deployment default/web failed. The cause."]);
}

#[test]
fn starting_again_or_an_unreadable_secret_resolves_nothing() {
    let mut bed = Bed::new(&[]);
    announce(&mut bed, AlertName::WorkloadUnhealthy, "deployment/shop/web");
    announce(&mut bed, AlertName::CertificateExpiring, "secret/shop/tls");

    let list = [
        entry(Health::Progressing, "Starting", "Deployment/shop/web"),
        entry(Health::Progressing, "Starting", "Deployment/shop/new"),
        entry(Health::Unknown, "NoEvidence", "Secret/shop/tls"),
    ];
    assert_eq!(
        describe(&bed, &list),
        ["CertificateExpiring secret/shop/tls ?", "WorkloadUnhealthy deployment/shop/web ?"]
    );
    assert_eq!(describe(&bed, &[]), [""; 0]);
}

#[test]
fn what_a_user_has_stopped_is_not_announced() {
    let list = [
        entry(Health::Failing, "ContainerFails", "Pod/default/db"),
        entry(Health::Failing, "NoReplicas", "Service/default/web Deployment/default/web"),
    ];
    assert_eq!(describe(&Bed::new(&[]), &list), ["WorkloadUnhealthy pod/default/db ContainerFails"]);
}

#[test]
fn one_namespace_has_a_limited_number_of_alerts() {
    let job = |title: String| entry(Health::Failing, "ContainerFails", &title);
    let mut list: Vec<Diagnosis> = (0..200).map(|number| job(format!("Job/noisy/j{number}"))).collect();
    list.push(job("Job/quiet/j".into()));

    let observations = of(&Bed::new(&[]).view(), &list, NOW);
    assert_eq!(observations.values().filter_map(Observation::alert).count(), MAX_PER_NAMESPACE + 1);
}

#[test]
fn slow_start_is_not_announced_at_first() {
    let mut bed = Bed::new(&[]);
    let list = [entry(Health::Failing, "ReadinessProbeFails", "Pod/default/web")];

    for (seconds, expected) in [(100, "?"), (diagnosis::SLOW_START_SECONDS, "ReadinessProbeFails")] {
        let started = Timestamp::from_second(NOW.as_second() - seconds).unwrap();
        bed.create("Pod", json!({"metadata": {"name": "web"}, "spec": {}, "status": {"startTime": started}}));

        assert_eq!(describe(&bed, &list), [format!("WorkloadUnhealthy pod/default/web {expected}")]);
    }
}

#[test]
fn unfit_node_explains_its_own_symptoms() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.change("Node", "b", |node| {
        *node = health::with_verdict(node, Some(api::fitness::Cause::StoreFull), NOW)
    });

    let mut node = entry(Health::Failing, "NodeUnfit", "Node/b");
    node.causes.extend(entry(Health::Degraded, "DiskPressure", "Node/b").causes);

    assert_eq!(
        describe(&bed, &[node]),
        ["NodeUnfit node/b StoreFull", "DiskFilling node/b DiskPressure node/b"]
    );
}

#[test]
fn rebooting_node_is_announced_only_when_it_is_late() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.change("Node", "b", |node| *node = with_health(node, health::Health::Dead, Timestamp::UNIX_EPOCH));
    let list = [
        entry(Health::Failing, "NodeDown", "Node/b"),
        entry(Health::Degraded, "VotersMissing", "Cluster/quorum Node/b"),
        entry(Health::Failing, "NodeDown", "StatefulSet/shop/db Pod/shop/db-0 Node/b"),
    ];

    for (state, node, minutes, count) in
        [("Running", "b", 9, 1), ("Running", "b", 10, 3), ("Running", "a", 1, 3), ("Failed", "b", 1, 3)]
    {
        let run = json!({
            "id": "1", "started": NOW, "options": {}, "state": state, "message": "",
            "current": {"node": node, "step": "Rebooting"}, "pending": [], "rebooted": [], "skipped": [],
        });
        let ordered_at = NOW - jiff::SignedDuration::from_mins(minutes);
        let record = json!({"run": run, "clusterEpoch": 0, "baseline": {}, "orderedAt": ordered_at});
        bed.commit(TransactionBuilder::new().put(reboot_record::KEY, record.to_string()).build());

        let observations = of(&bed.view(), &list, NOW);
        assert_eq!(
            observations.values().filter_map(Observation::alert).count(),
            count,
            "{state} {node} {minutes}"
        );
    }
}
