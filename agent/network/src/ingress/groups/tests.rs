//! Compares a proxy that is updated group by group with one that gets all Ingresses and routes as a single table.

use ::ingress::gateway::status::Status;
use ::ingress::{Dialer, Entrance, Proxy};
use agent_cluster::testing::Bed;
use api::gateway::address::OWN_ADDRESS;
use api::gateway::{CONTROLLER, CURRENT_BEHAVIOR, GROUP, Resource};
use base64::Engine;
use raft_store::Op;
use serde_json::{Value, json};

use super::*;
use crate::ingress::gateways::statuses::Surroundings;
use crate::network::tests::{Rng, random_change};

const HOSTS: [&str; 6] = ["a.test", "b.test", "c.test", "d.other", "*.test", ""];

fn proxy() -> Proxy {
    Proxy::new(Dialer::new(&http_client::Trust::any().config(), 1), Box::new(|_| Box::pin(async { None })), 1)
}

fn pick<'a>(rng: &mut Rng, choices: &[&'a str]) -> &'a str {
    choices[rng.below(choices.len() as u64) as usize]
}

fn random_ingress(rng: &mut Rng) -> Value {
    let backend =
        |rng: &mut Rng| json!({"service": {"name": format!("s{}", rng.below(4)), "port": {"number": 80}}});
    let rule = |rng: &mut Rng| {
        let path = json!({"path": pick(rng, &["/", "/x", "/x/y"]), "pathType": pick(rng, &["Prefix", "Exact"]), "backend": backend(rng)});
        json!({"host": pick(rng, &HOSTS), "http": {"paths": [path]}})
    };
    let mut spec = json!({"ingressClassName": pick(rng, &["", "", "skein", "other"])});
    spec["rules"] = (0..rng.below(3)).map(|_| rule(rng)).collect();

    if rng.below(3) == 0 {
        spec["defaultBackend"] = backend(rng);
    }

    if rng.below(3) == 0 {
        let hosts: Vec<&str> = (0..rng.below(3)).map(|_| pick(rng, &HOSTS[..5])).collect();
        spec["tls"] = json!([{"hosts": hosts, "secretName": pick(rng, &["k0", "k1"])}]);
    }

    let created = format!("2026-01-01T00:00:0{}Z", rng.below(3));
    let annotations = json!({"nginx.ingress.kubernetes.io/canary": pick(rng, &["false", "false", "true"])});
    let name = format!("i{}", rng.below(6));
    json!({"metadata": {"name": name, "creationTimestamp": created, "annotations": annotations}, "spec": spec})
}

/// The name and the spec of an object of the Gateway API.
fn random_gateway_object(resource: Resource, rng: &mut Rng) -> (&'static str, Value) {
    let listener = |rng: &mut Rng| {
        let (protocol, port) = if rng.below(4) == 0 { ("HTTP", 80) } else { ("HTTPS", 443) };
        let hostname = pick(rng, &HOSTS);
        json!({
            "name": format!("{port}-{hostname}"), "protocol": protocol, "port": port, "hostname": hostname,
            "tls": {"certificateRefs": [{"name": pick(rng, &["k0", "k1"]), "namespace": "default"}]},
            "allowedRoutes": {"namespaces": {"from": pick(rng, &["All", "All", "Same"])}},
        })
    };

    match resource {
        Resource::Class => {
            ("skein", json!({"controllerName": pick(rng, &[CONTROLLER, CONTROLLER, "other"])}))
        }
        Resource::Gateway => {
            let listeners = [listener(rng), listener(rng)];
            (pick(rng, &["g0", "g1"]), json!({"gatewayClassName": "skein", "listeners": listeners}))
        }
        Resource::TlsPolicy => {
            let target = json!({"name": format!("s{}", rng.below(4))});
            let validation =
                json!({"hostname": "a.test", "wellKnownCACertificates": pick(rng, &["System", ""])});
            (pick(rng, &["p0", "p1"]), json!({"targetRefs": [target], "validation": validation}))
        }
        Resource::Grant => {
            let from =
                json!({"group": GROUP, "kind": pick(rng, &["HTTPRoute", "Gateway"]), "namespace": "shop"});
            let to = ["Service", "Secret"].map(|kind| json!({"group": "", "kind": kind}));
            ("grant", json!({"from": [from], "to": to}))
        }
        Resource::HttpRoute | Resource::GrpcRoute => {
            let parent =
                json!({"name": pick(rng, &["g0", "g1"]), "namespace": pick(rng, &["default", "shop"])});
            let hostnames: Vec<&str> = (0..rng.below(3)).map(|_| pick(rng, &HOSTS[..5])).collect();
            let backend = json!({"name": format!("s{}", rng.below(4)), "namespace": "default", "port": 80});
            let rule =
                json!({"matches": [{"path": {"value": pick(rng, &["/", "/x"])}}], "backendRefs": [backend]});
            (
                pick(rng, &["r0", "r1", "r2"]),
                json!({"parentRefs": [parent], "hostnames": hostnames, "rules": [rule]}),
            )
        }
    }
}

fn random_gateway_change(bed: &mut Bed, rng: &mut Rng) {
    let resource = match rng.below(14) {
        0 => Resource::Class,
        1..=3 => Resource::Gateway,
        4 => Resource::Grant,
        5..=6 => Resource::TlsPolicy,
        _ => Resource::HttpRoute,
    };

    let (name, spec) = random_gateway_object(resource, rng);
    let namespace = pick(rng, &["default", "shop"]);
    let key = keys::object(resource.kind(), namespace, name).into();
    let annotations = json!({CURRENT_BEHAVIOR: "true", OWN_ADDRESS: pick(rng, &["false", "false", "true"])});
    let object =
        json!({"metadata": {"namespace": namespace, "name": name, "annotations": annotations}, "spec": spec});

    let is_deletion = resource != Resource::Class && rng.below(6) == 0;
    let value = object.to_string().into_bytes().into();
    bed.write(vec![if is_deletion { Op::Delete { key } } else { Op::Put { key, value } }]);
}

fn cluster_with_gateway_class() -> Bed {
    let mut bed = Bed::upgraded();
    for node in ["host1", "host2", "host3"] {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        bed.create("Node", json!({"metadata": {"name": node}, "spec": {}, "status": status}));
    }

    for namespace in ["default", "shop"] {
        bed.create("Namespace", json!({"metadata": {"name": namespace}}));
    }

    let key = keys::object(Resource::Class.kind(), "", "skein").into();
    let class = json!({"metadata": {"name": "skein"}, "spec": {"controllerName": CONTROLLER}});
    bed.write(vec![Op::Put { key, value: class.to_string().into_bytes().into() }]);

    bed
}

/// Applies the statuses that `groups` has marked as outdated.
fn update_statuses(groups: &mut Groups, view: &View, statuses: &mut BTreeMap<Key, Status>) {
    let surroundings = Surroundings {
        view,
        addresses: &[],
        nodes: &[],
        certificate_errors: &groups.certificate_errors,
        refusals: &BTreeMap::new(),
    };
    statuses.extend(groups.gateways.take_outdated_statuses(&surroundings));
}

fn random_ingress_change(bed: &mut Bed, rng: &mut Rng) {
    let object = match rng.below(10) {
        0 => {
            let spec = json!({"controller": pick(rng, &[api::ingress::CONTROLLER, "example.com/other"])});
            bed.create("IngressClass", json!({"metadata": {"name": "other"}, "spec": spec}))
        }
        1 => {
            let pair = rcgen::generate_simple_self_signed([]).unwrap();
            let [crt, key] = [pair.cert.pem(), pair.signing_key.serialize_pem()]
                .map(|pem| base64::engine::general_purpose::STANDARD.encode(pem));
            bed.create("Secret", json!({"metadata": {"name": pick(rng, &["k0", "k1"])}, "data": {"tls.crt": crt, "tls.key": key}}))
        }
        2 => {
            let spec = json!({"type": "ExternalName", "externalName": "s1.default.svc"});
            bed.create("Service", json!({"metadata": {"name": "s0"}, "spec": spec}))
        }
        _ => bed.create("Ingress", random_ingress(rng)),
    };

    if rng.below(4) == 0 {
        bed.remove(&object);
    }
}

fn advance(groups: &mut Groups, view: &View, suspected: &BTreeSet<String>) -> Update {
    groups.follow(view, &Cipher::default());
    groups.update(view, suspected.clone())
}

fn single_table_proxy(groups: &Groups, view: &View) -> Proxy {
    let keys = groups.groups.values().flat_map(|group| &group.members);
    let mut members: Vec<_> = keys.map(|key| (groups.member(key).unwrap(), key.clone())).collect();
    members.sort_by_key(|(member, key)| (member.order(), key.clone()));

    let mut group = Group::of(members, view, &Cipher::default());
    let endpoints = group.resolve_backends(&groups.backends, view);
    let proxy = proxy();
    proxy.update(&[], vec![(group.routes, endpoints)]);

    proxy
}

#[test]
fn incremental_routes_equal_a_full_rebuild_after_any_changes() {
    for seed in 0..8 {
        let mut bed = cluster_with_gateway_class();
        let mut statuses = BTreeMap::new();
        let mut rng = Rng(seed);
        let mut groups = Groups::new();

        let proxy = proxy();
        let mut suspected = BTreeSet::new();
        for round in 0..80 {
            for _ in 0..rng.below(4) {
                random_change(&mut bed, &mut rng);
            }

            for _ in 0..rng.below(3) {
                random_ingress_change(&mut bed, &mut rng);
            }

            for _ in 0..rng.below(3) {
                random_gateway_change(&mut bed, &mut rng);
            }

            match rng.below(20) {
                0 => bed.forget_history(),
                1 => suspected = &suspected ^ &BTreeSet::from(["host2".into()]),
                _ => {}
            }

            let view = bed.view();
            let mut rebuilt_groups = Groups::new();
            let update = advance(&mut groups, &view, &suspected);
            proxy.update(&update.removed, update.added);
            advance(&mut rebuilt_groups, &view, &suspected);
            let faults = |groups: &Groups| groups.faults().cloned().collect::<BTreeSet<_>>();
            assert_eq!(faults(&groups), faults(&rebuilt_groups), "seed {seed}, round {round}");
            assert_eq!(groups.readers.len(), rebuilt_groups.readers.len(), "seed {seed}, round {round}");

            let mut rebuilt_statuses = BTreeMap::new();
            update_statuses(&mut groups, &view, &mut statuses);
            update_statuses(&mut rebuilt_groups, &view, &mut rebuilt_statuses);
            for (key, status) in &rebuilt_statuses {
                assert_eq!(statuses.get(key), Some(status), "seed {seed}, round {round}");
            }

            let whole = single_table_proxy(&rebuilt_groups, &view);
            for host in ["a.test", "b.test", "c.test", "d.other", "e.test", "f.e.test", "e.other"] {
                for path in ["/", "/x", "/x/y/z"] {
                    for entrance in [Entrance::Shared, Entrance::of_gateway("shop", "g0")] {
                        assert_eq!(
                            proxy.explain(&entrance, host, 443, path),
                            whole.explain(&entrance, host, 443, path),
                            "seed {seed}, round {round}: {host}{path}"
                        );
                    }
                }
            }
        }
    }
}

#[test]
fn change_replaces_only_its_group() {
    let mut bed = Bed::new(&[]);
    let mut groups = Groups::new();
    let ingress = |name: &str| {
        let path = json!({"path": "/", "backend": {"service": {"name": name, "port": {"number": 80}}}});
        json!({"metadata": {"name": name}, "spec": {"rules": [{"host": name, "http": {"paths": [path]}}]}})
    };
    let mut removed_and_added = |kind: &str, object: Value| {
        bed.create(kind, object);
        let update = advance(&mut groups, &bed.view(), &BTreeSet::new());
        (update.removed.len(), update.added.len())
    };

    for name in ["a", "b", "c"] {
        assert_eq!(removed_and_added("Ingress", ingress(name)), (0, 1));
    }

    assert_eq!(removed_and_added("Service", json!({"metadata": {"name": "b"}, "spec": {}})), (0, 1));
    assert_eq!(removed_and_added("Service", json!({"metadata": {"name": "unused"}, "spec": {}})), (0, 0));
}

#[test]
fn route_change_replaces_only_its_group_and_two_statuses() {
    let mut bed = cluster_with_gateway_class();
    let mut groups = Groups::new();
    let mut changes_after = |resource: Resource, name: &str, spec: Value| {
        let key = keys::object(resource.kind(), "default", name).into();
        let object = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec});
        bed.write(vec![Op::Put { key, value: object.to_string().into_bytes().into() }]);

        let view = bed.view();
        let update = advance(&mut groups, &view, &BTreeSet::new());
        let mut statuses = BTreeMap::new();
        update_statuses(&mut groups, &view, &mut statuses);
        (update.removed.len(), update.added.len(), statuses.len())
    };

    let listener = json!({"name": "web", "protocol": "HTTP", "port": 80});
    changes_after(Resource::Gateway, "edge", json!({"gatewayClassName": "skein", "listeners": [listener]}));

    for name in ["a", "b", "c"] {
        let spec = json!({"parentRefs": [{"name": "edge"}], "hostnames": [name]});
        assert_eq!(changes_after(Resource::HttpRoute, name, spec), (0, 1, 2));
    }
}
