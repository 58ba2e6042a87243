//! Tests the DNS records that are built from objects.

use agent_cluster::testing::Bed;
use serde_json::json;

use super::*;
use crate::network::tests::{Rng, random_change};

/// Changes containers with shared aliases and their own servers, policies, networks and the custom records.
fn random_naming_change(bed: &mut Bed, rng: &mut Rng) {
    let name = format!("s{}", rng.below(4));
    let (kind, mut object) = match rng.below(8) {
        0 => ("NetworkPolicy", json!({"metadata": {"name": "p"}, "spec": {}})),
        1 => (
            "Network",
            json!({"metadata": {"name": "n"}, "spec": {"cidr": "10.44.0.0/16", "vni": 7, "blockSize": 24}}),
        ),
        2 => {
            let annotations = json!({api::dns::RECORDS: format!("{name}.test=192.0.2.1")});
            ("Namespace", json!({"metadata": {"name": "kube-system", "annotations": annotations}}))
        }
        _ => {
            let annotations = json!({network::ALIASES: format!("s{}", rng.below(3))});
            let ready =
                json!([{"type": "Ready", "status": if rng.below(2) == 0 { "True" } else { "False" }}]);
            let status = json!({"podIP": format!("10.{}.1.{}", 42 + 2 * rng.below(2), rng.below(3)), "conditions": ready});
            let spec = json!({"nodeName": "host2", "dnsConfig": {"nameservers": ["192.0.2.53"]}});

            (
                "Pod",
                json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec, "status": status}),
            )
        }
    };

    if kind == "Pod" && rng.below(2) == 0 {
        object["metadata"]["annotations"][api::containers::CONTAINER] = json!("true");
    }

    let object = bed.create(kind, object);
    if rng.below(3) == 0 {
        bed.remove(&object);
    }
}

#[test]
fn incremental_names_equal_a_full_rebuild() {
    for seed in 0..8 {
        let mut bed = Bed::new(&["host1", "host2", "host3"]);
        let mut rng = Rng(seed);
        let mut names = Names::new(Default::default());
        let incremental_records = watch::Sender::default();
        for round in 0..60 {
            for _ in 0..rng.below(3) {
                random_change(&mut bed, &mut rng);
            }

            for _ in 0..rng.below(3) {
                random_naming_change(&mut bed, &mut rng);
            }

            if rng.below(20) == 0 {
                bed.forget_history();
            }

            names.follow(&bed.view(), &incremental_records);
            let rebuilt_records = watch::Sender::default();
            Names::new(Default::default()).follow(&bed.view(), &rebuilt_records);
            assert_eq!(
                *incremental_records.borrow(),
                *rebuilt_records.borrow(),
                "seed {seed}, round {round}"
            );
        }
    }
}
