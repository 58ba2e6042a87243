//! A planned removal or tag does not commit after a write that invalidates it.

use agent_cluster::testing::Bed;
use agent_objects::objects::image_records::object_names;
use api::typed::Pod;
use serde_json::json;

use super::*;

fn digest(digit: &str) -> String {
    format!("sha256:{}", digit.repeat(64))
}

fn add_image(bed: &mut Bed, name: &str, digit: &str) -> Object {
    let spec = json!({"reference": format!("docker.io/library/{name}"), "digest": digest(digit)});
    bed.create("Image", json!({"metadata": {"name": object_names(name)[0]}, "spec": spec}))
}

fn add_pod(bed: &mut Bed, image: &str, annotations: Value) {
    let metadata = json!({"name": "user", "annotations": annotations});
    let pod = bed.create("Pod", json!({"metadata": metadata, "spec": {"containers": [{"image": image}]}}));
    let markers = references::mark_added(TransactionBuilder::new(), &bed.view(), Pod::KIND, None, &pod);
    assert!(bed.commit(markers.build()));
}

fn removal(bed: &Bed, record: &Object) -> Result<raft_store::Transaction, String> {
    plan_removal(&bed.view(), "app", std::slice::from_ref(record), false).map(|(plan, _)| plan.build())
}

#[test]
fn a_prune_spares_an_image_that_is_used_or_rebuilt_meanwhile() {
    let writes: [fn(&mut Bed); 3] = [
        |bed| add_pod(bed, "app:1", json!({})),
        |bed| add_pod(bed, &format!("other@{}", digest("1")), json!({})),
        |bed| drop(add_image(bed, "app:1", "2")),
    ];

    for (index, write) in writes.into_iter().enumerate() {
        let mut bed = Bed::upgraded();
        let record = add_image(&mut bed, "app:1", "1");
        let unused = UnusedImages::find_in(&bed.view());
        let (planned_before, _) = unused.plan_removal(&bed.view(), &record).unwrap();

        write(&mut bed);

        assert!(!bed.commit(planned_before.build()), "{index}");
        let planned_after = unused.plan_removal(&bed.view(), &record);
        assert!(!planned_after.is_ok_and(|(plan, _)| bed.commit(plan.build())), "{index}");
        assert!(UnusedImages::find_in(&bed.view()).plan_removal(&bed.view(), &record).is_err(), "{index}");
    }
}

#[test]
fn a_containers_image_keeps_its_last_name_under_concurrent_writes() {
    let mut bed = Bed::upgraded();
    let first = add_image(&mut bed, "app:1", "1");
    let before_container = removal(&bed, &first).unwrap();
    let pin = format!("app:1={}", digest("1"));
    add_pod(&mut bed, "app:1", json!({containers::CONTAINER: "true", containers::IMAGE: pin}));
    assert!(!bed.commit(before_container));

    let second = add_image(&mut bed, "app:2", "1");
    let removals = [&first, &second].map(|record| removal(&bed, record).unwrap());
    assert_eq!(removals.map(|transaction| bed.commit(transaction)), [true, false]);
    assert!(removal(&bed, &second).unwrap_err().contains("in use by container user"));
}

#[test]
fn a_tag_does_not_revive_a_removed_image() {
    let mut bed = Bed::upgraded();
    let record = add_image(&mut bed, "app:1", "1");
    let (tag, _) = plan_tag(&bed.view(), "app:1", "docker.io/library/app:2").unwrap();

    assert!(bed.commit(removal(&bed, &record).unwrap()));
    assert!(!bed.commit(tag.build()));
}
