//! Compares a proxy that is updated group by group with one that gets all Ingresses as a single table.

use ::ingress::{Dialer, Proxy};
use base64::Engine;
use serde_json::{Value, json};

use super::*;
use crate::network::tests::{Rng, random_change};
use crate::pods::probing::tls;
use crate::testing::Bed;

const HOSTS: [&str; 6] = ["a.test", "b.test", "c.test", "d.other", "*.test", ""];

fn proxy() -> Proxy {
    Proxy::new(
        Dialer::new(&tls::without_verification().unwrap(), 1),
        Box::new(|_| Box::pin(async { None })),
        1,
    )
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
    json!({"metadata": {"name": format!("i{}", rng.below(6)), "creationTimestamp": created}, "spec": spec})
}

fn random_ingress_change(bed: &mut Bed, rng: &mut Rng) {
    let object = match rng.below(10) {
        0 => {
            let spec = json!({"controller": pick(rng, &[ingress::CONTROLLER, "example.com/other"])});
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
    let members = groups.ingresses.all_served().into_iter().map(|object| (object, Key::new())).collect();
    let (Group { routes, .. }, _) = Group::of(members, view, &Cipher::default());
    let endpoints = routes
        .backends
        .iter()
        .map(|backend| groups.backends.endpoints(backend, &mut BTreeSet::new()).unwrap_or_default());
    let proxy = proxy();
    proxy.update(&[], vec![(routes.clone(), endpoints.collect())]);

    proxy
}

#[test]
fn incremental_routes_equal_a_full_rebuild_after_any_changes() {
    for seed in 0..8 {
        let mut bed = Bed::new(&["host1", "host2", "host3"]);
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

            let whole = single_table_proxy(&rebuilt_groups, &view);
            for host in ["a.test", "b.test", "c.test", "d.other", "e.test", "e.other"] {
                for path in ["/", "/x", "/x/y/z"] {
                    assert_eq!(
                        proxy.explain(host, path),
                        whole.explain(host, path),
                        "seed {seed}, round {round}: {host}{path}"
                    );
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
