//! Tests the assignment of addresses and nodes to LoadBalancer Services.

use api::balancer;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::bed::Bed;
use crate::health::{self, Health};

fn service(bed: &mut Bed, name: &str, mut spec: Value) {
    (spec["type"], spec["ports"], spec["selector"]) =
        (json!("LoadBalancer"), json!([{"port": 80}]), json!({"app": name}));
    bed.create("Service", json!({"metadata": {"name": name}, "spec": spec}));
    bed.settle();
}

fn pool(bed: &mut Bed) {
    bed.create(
        "AddressPool",
        json!({"metadata": {"name": "p"}, "spec": {"addresses": ["192.0.2.100-192.0.2.101"]}}),
    );
}

fn given(bed: &mut Bed, name: &str) -> Option<(u8, String)> {
    bed.settle();
    balancer::given(&bed.get("Service", name)?).map(|(address, holder)| (address.octets()[3], holder.into()))
}

#[test]
fn services_wait_for_addresses_and_get_those_that_others_give_back() {
    let mut bed = Bed::new(&["a", "b"]);
    service(&mut bed, "any", json!({}));
    service(&mut bed, "choosy", json!({"loadBalancerIP": "192.0.2.100"}));
    service(&mut bed, "foreign", json!({"loadBalancerClass": "example.com/other"}));
    assert_eq!((given(&mut bed, "any"), bed.told("AddressPending")), (None, 2));
    pool(&mut bed);
    service(&mut bed, "late", json!({}));
    let all = |bed: &mut Bed| ["choosy", "any", "late", "foreign"].map(|name| given(bed, name));
    assert_eq!(all(&mut bed), [Some((100, "a".into())), Some((101, "b".into())), None, None]);
    bed.change("Service", "any", |service| service.set(&["spec", "type"], json!("ClusterIP")));
    assert_eq!(all(&mut bed)[1..3], [None, Some((101, "b".into()))]);
    bed.new_leader();
    assert_eq!(bed.settle(), 0);
}

#[test]
fn an_address_leaves_a_dead_machine_for_good_and_stays_with_one_whose_agent_is_away() {
    let mut bed = Bed::new(&["a", "b"]);
    pool(&mut bed);
    service(&mut bed, "web", json!({}));
    for (health, holder) in [(Health::Away, "a"), (Health::Dead, "b"), (Health::Well, "b")] {
        bed.change("Node", "a", |node| *node = health::marked(node, health, Timestamp::UNIX_EPOCH));
        assert_eq!(given(&mut bed, "web"), Some((100, holder.into())), "{health:?}");
    }
}
