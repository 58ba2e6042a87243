//! Tests which addresses services get, and which pods these lead to.

use agent_cluster::testing::Bed;
use api::network::{ALIASES, NETWORK};
use api::stacks::STABLE_ADDRESS;
use raft_store::Op;
use serde_json::json;

use super::allocation::Allocator;
use super::backends::Backends;
use super::*;
use crate::network::networks::Networks;
use crate::network::services::Excluded;

/// A cluster with the network `back`, which has two blocks.
fn cluster() -> Bed {
    let mut bed = Bed::upgraded();
    let spec = json!({"cidr": "172.30.0.0/28", "vni": 7, "blockSize": 29});
    bed.create("Network", json!({"metadata": {"name": "back"}, "spec": spec}));
    bed
}

fn create_service(bed: &mut Bed, name: &str) -> Object {
    let labels = json!({STACK: "shop", SERVICE: name});
    let annotations = json!({NETWORK: "back", ALIASES: format!("{name},Alias,tasks.{name}")});
    let workload = json!({
        "metadata": {"name": name, "labels": labels, "annotations": {STABLE_ADDRESS: "true"}},
        "spec": {"template": {"metadata": {"labels": labels, "annotations": annotations}, "spec": {}}},
    });

    bed.create("Deployment", workload)
}

/// Returns the last byte of each service's address.
fn allocate(bed: &mut Bed) -> BTreeMap<String, u8> {
    let plan = |view: &View| {
        let mut allocator = Allocator::new();
        allocator.follow(view);
        allocator.plan(view)
    };

    if let Some(transaction) = plan(&bed.view()) {
        assert!(bed.commit(transaction));
    }
    assert!(plan(&bed.view()).is_none(), "the second plan is empty");

    let assignments = in_effect(&bed.view()).into_iter();
    assignments.map(|(address, assignment)| (assignment.owner.service, address.octets()[3])).collect()
}

#[test]
fn a_service_keeps_its_address_while_others_come_and_go() {
    let mut bed = cluster();
    let web = create_service(&mut bed, "web");
    assert_eq!(allocate(&mut bed)["web"], 8);

    create_service(&mut bed, "app");
    assert_eq!(allocate(&mut bed), [("app".into(), 7), ("web".into(), 8)].into());

    bed.remove(&web);
    assert_eq!(allocate(&mut bed), [("app".into(), 7)].into());

    let names = stored(&bed.view()).into_values().flat_map(|assignment| assignment.names);
    assert_eq!(Vec::from_iter(names), ["alias", "app"]);
}

#[test]
fn a_full_network_has_no_address_twice_and_none_of_a_node() {
    let mut bed = cluster();
    for number in 0..20 {
        create_service(&mut bed, &format!("s{number}"));
    }

    let addresses: BTreeSet<u8> = allocate(&mut bed).into_values().collect();
    assert_eq!(Vec::from_iter(addresses), [2, 3, 4, 5, 6, 7, 8, 10, 11, 12, 13, 14]);
}

#[test]
fn a_fixed_address_displaces_a_stable_one() {
    let mut bed = cluster();
    create_service(&mut bed, "web");
    assert_eq!(allocate(&mut bed)["web"], 8);

    let key = fixed::key([172, 30, 0, 8].into());
    bed.write(vec![Op::Put { key: (&key).into(), value: b"host1 uid key".to_vec().into() }]);
    assert_eq!(in_effect(&bed.view()), Assignments::new());
    assert_eq!(allocate(&mut bed)["web"], 7);
}

#[test]
fn only_the_best_pods_get_connections() {
    let mut bed = cluster();
    create_service(&mut bed, "web");
    allocate(&mut bed);

    for (number, service, ready) in
        [(2, "web", "True"), (3, "web", "True"), (4, "web", "False"), (5, "app", "True")]
    {
        let pod = json!({
            "metadata": {"name": format!("p{number}"), "labels": {STACK: "shop", SERVICE: service}},
            "spec": {"nodeName": format!("host{number}")},
            "status": {"podIP": format!("172.30.0.{number}"), "conditions": [{"type": "Ready", "status": ready}]},
        });
        bed.create("Pod", pod);
    }

    let mut backends = Backends::new();
    backends.follow(&bed.view());
    let selected = |suspected: &[u8], dead: &[u8]| -> Vec<u8> {
        let nodes = |numbers: &[u8]| numbers.iter().map(|number| format!("host{number}")).collect();
        let excluded = Excluded { suspected: nodes(suspected), dead: nodes(dead) };
        let desired = backends.desired(&Networks::from_view(&bed.view()), &excluded);
        desired[&Ipv4Addr::new(172, 30, 0, 8)].iter().map(|address| address.octets()[3]).collect()
    };

    assert_eq!(selected(&[], &[]), [2, 3]);
    assert_eq!(selected(&[2], &[]), [3]);
    assert_eq!(selected(&[2], &[3]), [2]);
    assert_eq!(selected(&[], &[2, 3]), [4]);
    assert_eq!(selected(&[], &[2, 3, 4]), [0; 0]);
}
