//! Which stacks an update refuses.

use agent_cluster::testing::Bed;
use serde_json::{Value, json};

use super::*;

const SHOP: StackId<'static> = StackId { namespace: "default", name: "shop" };

fn mounting(stack: &str, source: Value, is_read_only: bool) -> Value {
    let mut volume = source;
    volume["name"] = json!("data");

    let labels = json!({STACK: stack, SERVICE: "db"});
    let mount = json!({"name": "data", "mountPath": "/data", "readOnly": is_read_only});
    let spec =
        json!({"containers": [{"name": "db", "image": "db", "volumeMounts": [mount]}], "volumes": [volume]});

    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": format!("{stack}-db"), "namespace": "default", "labels": labels},
        "spec": {"replicas": 1, "template": {"metadata": {"labels": labels}, "spec": spec}},
    })
}

fn claim() -> Value {
    json!({"persistentVolumeClaim": {"claimName": "data"}})
}

/// It has a repository, and the claim `data` with a local volume.
fn cluster() -> Bed {
    let mut bed = Bed::upgraded();
    let settings =
        json!({"location": "s3:x", "schedule": {"every_s": 0, "keep": 1}, "notBefore": 0, "sealed": ""});
    bed.commit(
        agent_cluster::store::TransactionBuilder::new()
            .put("s/backup-repository", settings.to_string())
            .build(),
    );

    let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n"]});
    let metadata = json!({
        "name": "pvc-1", "finalizers": [control::directory::DIRECTORY_FINALIZER],
        "annotations": {"pv.kubernetes.io/provisioned-by": "skein.dev/local-path"},
    });
    let spec = json!({
        "local": {"path": "/v/pvc-1_x"}, "claimRef": {"namespace": "default", "name": "data"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}},
    });

    bed.create("PersistentVolume", json!({"metadata": metadata, "spec": spec}));
    bed.create(
        "PersistentVolumeClaim",
        json!({"metadata": {"name": "data"}, "spec": {"volumeName": "pvc-1"}}),
    );
    bed
}

fn verdict(bed: &Bed, workload: Value) -> String {
    let protection = Protection::of(&bed.view(), SHOP, &[Object(workload)]);
    let claims = Vec::from_iter(protection.claims).join(" ");

    protection.refusals.first().cloned().unwrap_or(claims)
}

#[test]
fn only_writable_volumes_are_backed_up() {
    assert_eq!(verdict(&cluster(), mounting("shop", claim(), false)), "data");
    assert_eq!(verdict(&cluster(), mounting("shop", claim(), true)), "");
}

#[test]
fn data_outside_the_backups_is_refused() {
    let directory = json!({"hostPath": {"path": "/srv/db"}});
    assert!(verdict(&cluster(), mounting("shop", directory.clone(), false)).contains("/srv/db"));
    assert_eq!(verdict(&cluster(), mounting("shop", directory, true)), "");

    let export = json!({"nfs": {"server": "192.0.2.1", "path": "/"}});
    assert!(verdict(&cluster(), mounting("shop", export, false)).contains("NFS"));

    let mut bed = cluster();
    bed.change("PersistentVolumeClaim", "data", |claim| claim.set_annotation("skein.dev/backup", "false"));
    assert!(verdict(&bed, mounting("shop", claim(), false)).contains("excluded"));

    let mut bed = cluster();
    bed.commit(agent_cluster::store::TransactionBuilder::new().delete("s/backup-repository").build());
    assert!(verdict(&bed, mounting("shop", claim(), false)).contains("skein backup configure"));
}

#[test]
fn another_writer_is_refused_and_a_reader_is_not() {
    for (is_read_only, expected) in [(true, "data"), (false, "deployment report-db also writes")] {
        let mut bed = cluster();
        bed.create("Deployment", mounting("shop", claim(), false));
        bed.create("Deployment", mounting("report", claim(), is_read_only));

        assert!(verdict(&bed, mounting("shop", claim(), false)).starts_with(expected));
    }
}

#[test]
fn host_network_is_refused_if_clients_must_be_kept_out() {
    for (is_read_only, is_refused) in [(false, true), (true, false)] {
        let mut workload = mounting("shop", claim(), is_read_only);
        workload["spec"]["template"]["spec"]["hostNetwork"] = json!(true);

        assert_eq!(verdict(&cluster(), workload).contains("host's network"), is_refused);
    }
}
