//! Compares the incremental filters with those of a new planner, and with the policies as Kubernetes defines them.

use agent_cluster::testing::Bed;
use agent_objects::objects::guards::list_shared;
use api::selector::LabelSelector;
use api::typed::{NetworkPolicy, Pod};
use netfabric::PodUid;
use raft_store::Op;

use super::*;
use crate::network::tests::Rng;

const DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);

fn pick(rng: &mut Rng, values: Value) -> Value {
    values[rng.below(values.as_array().unwrap().len() as u64) as usize].clone()
}

fn random_selector(rng: &mut Rng) -> Value {
    let not_b = json!([{"key": "k", "operator": "NotIn", "values": ["b"]}]);
    pick(
        rng,
        json!([{}, {"matchLabels": {"k": "a"}}, {"matchLabels": {"k": "b"}}, {"matchExpressions": not_b}]),
    )
}

fn random_rules(rng: &mut Rng, side: &str) -> Value {
    let peer = |rng: &mut Rng| {
        let pods = random_selector(rng);
        let namespaces = random_selector(rng);
        let both = json!({"podSelector": pods, "namespaceSelector": namespaces});

        pick(
            rng,
            json!([{"podSelector": pods}, {"namespaceSelector": namespaces}, both, {"ipBlock": {"cidr": "10.42.1.0/31"}}]),
        )
    };

    let port = |rng: &mut Rng| {
        pick(rng, json!([{"port": 80}, {"port": 81, "endPort": 82}, {"port": "web"}, {"protocol": "UDP"}]))
    };
    let rule = |rng: &mut Rng| {
        let peers: Value = (0..rng.below(3)).map(|_| peer(rng)).collect();
        json!({side: peers, "ports": (0..rng.below(3)).map(|_| port(rng)).collect::<Value>()})
    };

    (0..rng.below(3)).map(|_| rule(rng)).collect()
}

fn random_change(bed: &mut Bed, rng: &mut Rng) {
    let namespace_index = rng.below(2);
    let index = rng.below(3);
    let labels = pick(rng, json!([{}, {"k": "a"}, {"k": "b"}]));

    let namespace = format!("n{namespace_index}");
    let (kind, name, mut object) = match rng.below(7) {
        0 => (typed::Namespace::KIND, namespace.clone(), json!({})),
        1 | 2 => {
            let types = pick(rng, json!([["Ingress"], ["Egress"], ["Ingress", "Egress"]]));
            let spec = json!({"podSelector": random_selector(rng), "policyTypes": types, "ingress": random_rules(rng, "from"), "egress": random_rules(rng, "to")});
            (NetworkPolicy::KIND, format!("p{}", index % 2), json!({"spec": spec}))
        }
        _ => {
            let ports = pick(
                rng,
                json!([[], [{"name": "web", "containerPort": 80}], [{"name": "web", "containerPort": 83}]]),
            );
            let status = json!({"podIP": format!("10.42.{namespace_index}.{index}"), "phase": pick(rng, json!(["Running", "Running", "Failed"]))});

            (
                Pod::KIND,
                format!("p{index}"),
                json!({"spec": {"containers": [{"ports": ports}]}, "status": status}),
            )
        }
    };

    // One object in eight is recreated with another UID.
    let uid = format!("{namespace_index}-{index}-{}", rng.below(8) / 7);
    object["metadata"] = json!({"name": name, "namespace": namespace, "uid": uid, "labels": labels});
    api::defaults::apply(kind.type_name, &mut object);

    let key = keys::object(kind, &namespace, &name).into();
    bed.write(vec![if rng.below(4) == 0 {
        Op::Delete { key }
    } else {
        Op::Put { key, value: Object(object).to_vec().into() }
    }]);
}

/// Whether `pod` may have a TCP connection with `peer`, read directly from the objects.
fn is_allowed(view: &View, pod: &Object, direction: Direction, peer: &Object, port: i64) -> bool {
    let matches = |selector: &Value, labels| LabelSelector::from_object(selector).unwrap().matches(labels);
    let (kind, field, side, server) = match direction {
        Direction::Ingress => ("Ingress", "ingress", "from", pod),
        Direction::Egress => ("Egress", "egress", "to", peer),
    };

    let namespace = agent_objects::objects::guards::list_shared(view, typed::Namespace::KIND, None)
        .into_iter()
        .find(|item| item.name() == peer.namespace());
    let is_peer = |item: &Value| match (item.get("ipBlock"), item.get("namespaceSelector")) {
        (Some(_), _) => ["10.42.1.0", "10.42.1.1"].contains(&Pod::of(peer).status().pod_ip()),
        (_, None) => peer.namespace() == pod.namespace() && matches(&item["podSelector"], peer.labels()),
        (_, Some(namespaces)) => {
            matches(namespaces, namespace.as_ref().and_then(|item| item.labels()))
                && matches(&item["podSelector"], peer.labels())
        }
    };

    let is_port = |item: &Value| match item["port"].as_i64() {
        Some(first) => (first..=item["endPort"].as_i64().unwrap_or(first)).contains(&port),
        None => {
            item["port"] == "web" && server.0["spec"]["containers"][0]["ports"][0]["containerPort"] == port
        }
    };

    let is_empty_or_any = |list: &Value, test: &dyn Fn(&Value) -> bool| {
        list[0].is_null() || list.as_array().unwrap().iter().any(test)
    };
    let mut specs: Vec<Value> = list_shared(view, NetworkPolicy::KIND, Some(pod.namespace()))
        .iter()
        .map(|item| item.0["spec"].clone())
        .collect();
    specs.retain(|spec| {
        spec["policyTypes"].to_string().contains(kind) && matches(&spec["podSelector"], pod.labels())
    });

    let mut rules = specs.iter().flat_map(|spec| spec[field].as_array().unwrap());
    specs.is_empty()
        || rules
            .any(|rule| is_empty_or_any(&rule[side], &is_peer) && is_empty_or_any(&rule["ports"], &is_port))
}

fn local_pod(uid: String, address: Ipv4Addr) -> LocalPod {
    LocalPod {
        uid: PodUid(uid),
        address,
        netns: Default::default(),
        host_ports: Vec::new(),
        interface: Default::default(),
    }
}

#[test]
fn incremental_filters_equal_a_full_rebuild() {
    for seed in 0..12 {
        let mut bed = Bed::new(&[]);
        let mut rng = Rng(seed);
        let mut policies = Policies::default();
        let mut pods = Vec::new();
        let mut filters = Vec::new();
        for round in 0..80 {
            for _ in 0..=rng.below(2) {
                random_change(&mut bed, &mut rng);
            }

            if rng.below(20) == 0 {
                bed.forget_history();
            }

            let view = bed.view();
            let have_local_pods_changed = rng.below(8) == 0;
            if have_local_pods_changed {
                let indexes = [(0, 0), (0, 1), (1, 0), (1, 2)].into_iter().filter(|_| rng.below(3) > 0);
                pods = indexes
                    .map(|(namespace_index, index)| {
                        local_pod(
                            format!("{namespace_index}-{index}-0"),
                            [10, 42, namespace_index, index].into(),
                        )
                    })
                    .collect();
            }

            if policies.follow(&view) || have_local_pods_changed {
                filters = policies.filters(&pods, DNS);
            }

            let mut rebuilt_policies = Policies::default();
            rebuilt_policies.follow(&view);
            assert_eq!(filters, rebuilt_policies.filters(&pods, DNS), "seed {seed}, round {round}");

            if round % 4 == 0 {
                assert_matches_policies(&view, &pods, &filters);
            }
        }
    }
}

fn assert_matches_policies(view: &View, local: &[LocalPod], filters: &[Filter]) {
    let address = |pod: &Object| Pod::of(pod).status().pod_ip().parse::<Ipv4Addr>().unwrap();
    let mut pods = list_shared(view, Pod::KIND, None);
    pods.retain(|pod| !Pod::of(pod).has_ended());

    for pod in pods.iter().filter(|pod| local.iter().any(|entry| entry.uid.0 == pod.uid())) {
        for direction in [Direction::Ingress, Direction::Egress] {
            let filter =
                filters.iter().find(|entry| (entry.pod, entry.direction) == (address(pod), direction));
            for (peer, port) in pods.iter().flat_map(|peer| [80, 82, 83].map(|port| (peer, port))) {
                let admits = |entry: &Allowed| {
                    entry.peers.iter().any(|range| range.contains(&address(peer)))
                        && entry.ports.as_ref().is_none_or(|all| {
                            all.iter().any(|(protocol, range)| *protocol == 6 && range.contains(&port))
                        })
                };

                let passes = filter.is_none_or(|filter| filter.allowed.iter().any(admits));
                assert_eq!(
                    passes,
                    is_allowed(view, pod, direction, peer, port.into()),
                    "{pod:?} {direction:?} {peer:?} {port}"
                );
            }
        }
    }
}

#[test]
fn policies_merge_and_ignore_unrelated_pods() {
    let mut bed = Bed::new(&[]);
    let pod = |name: &str, app: &str| json!({"metadata": {"name": name, "labels": {"app": app}}, "spec": {}, "status": {"podIP": "10.42.0.2"}});
    let local_pods = [local_pod(bed.create("Pod", pod("own", "a")).uid().into(), [10, 42, 0, 2].into())];

    for port in 1..50 {
        let rule =
            json!({"from": [{"podSelector": {"matchLabels": {"app": "a"}}}], "ports": [{"port": port}]});
        bed.create(
            "NetworkPolicy",
            json!({"metadata": {"name": format!("p{port}")}, "spec": {"podSelector": {}, "ingress": [rule]}}),
        );
    }

    let mut policies = Policies::default();
    policies.follow(&bed.view());
    assert_eq!(policies.filters(&local_pods, DNS)[0].allowed.len(), 1);

    bed.create("Pod", pod("other", "b"));
    assert!(!policies.follow(&bed.view()));

    bed.create("Pod", pod("peer", "a"));
    assert!(policies.follow(&bed.view()));
}
