//! Tests that an incremental planner makes the same plans as a fresh one, and examines only what has changed.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::samples::{desired, empty_host, peer, pod, service};
use super::{Planner, plan};
use crate::desired::{
    Allowed, Balancer, Desired, Direction, Endpoint, Filter, HostPort, Network, NetworkId, Protocol, Service,
    Traffic,
};
use crate::observed::{Flow, Frontend};
use crate::table::Element;

#[derive(Clone, Debug)]
enum Change {
    Put(Service),
    Remove(u8),
    Pod(u8, Option<HostPort>),
    Toggle(u8),
}

/// Few addresses and ports, so that Services and pods compete for them.
fn any_service() -> impl Strategy<Value = Service> {
    let traffic = (option::of(0..2u32), any::<[bool; 6]>(), option::of(100..102u8));
    (0..6u8, 1..6u8, btree_set(1..6u8, 0..5), traffic).prop_map(|(name, last_octet, endpoints, traffic)| {
        let (network, [is_sticky, internal_local, external_local, held, is_udp, is_closed], address) =
            traffic;
        let mut service = service(&format!("s{}", name * 40), last_octet, &Vec::from_iter(endpoints));
        let port = &mut service.ports[0];
        port.protocol = if is_udp { Protocol::Udp } else { Protocol::Tcp };
        port.local = port.endpoints.iter().step_by(2).copied().collect();

        let balancer = address.map(|last_octet| Balancer {
            address: Ipv4Addr::new(192, 168, 0, last_octet),
            held,
            by_agent: false,
            sources: is_closed.then(Vec::new),
        });

        let network = network.map(NetworkId);
        let affinity_seconds = is_sticky.then_some(60);
        Service {
            traffic: Traffic { network, affinity_seconds, internal_local, external_local, balancer },
            ..service
        }
    })
}

fn any_change() -> impl Strategy<Value = Change> {
    let host_port = (30_001..30_004u16, any::<bool>()).prop_map(|(port, is_bound)| HostPort {
        protocol: Protocol::Tcp,
        port,
        target: 80,
        address: is_bound.then_some(Ipv4Addr::new(192, 168, 0, 1)),
    });

    prop_oneof![
        6 => any_service().prop_map(Change::Put),
        2 => (0..6u8).prop_map(Change::Remove),
        3 => (10..14u8, option::of(host_port)).prop_map(|(last_octet, port)| Change::Pod(last_octet, port)),
        2 => (0..7u8).prop_map(Change::Toggle),
    ]
}

fn toggle<T: PartialEq>(items: &mut Vec<T>, item: T) {
    match items.iter().position(|other| *other == item) {
        Some(index) => {
            items.remove(index);
        }
        None => items.push(item),
    }
}

fn apply(state: &mut Desired, change: Change) {
    match change {
        Change::Put(service) => state.services.insert(service),
        Change::Remove(name) => state.services.remove(&format!("s{}", name * 40).as_str().into()),
        Change::Pod(last_octet, port) => {
            let count = state.pods.len();
            state.pods.retain(|other| other.uid != pod(last_octet).uid);
            if state.pods.len() == count {
                state.pods.push(crate::LocalPod { host_ports: Vec::from_iter(port), ..pod(last_octet) });
            }
        }
        Change::Toggle(0) => {
            let [cidr, block] = ["10.50.0.0/16", "10.50.1.0/24"].map(|text| text.parse().unwrap());
            let id = NetworkId(1);
            let overlay = Ipv4Addr::new(10, 50, 1, 0);
            let network = Network { id, cidr, block, overlay, vni: 1, ..state.networks[0].clone() };
            toggle(&mut state.networks, network);
        }
        Change::Toggle(1) => toggle(&mut state.peers, peer("ab", 4)),
        Change::Toggle(2) => state.dns = state.dns.xor(desired().dns),
        Change::Toggle(3) => {
            state.node_port_addresses = &state.node_port_addresses ^ &[[127, 0, 0, 1].into()].into()
        }
        Change::Toggle(4) => {
            state.dead_blocks = &state.dead_blocks ^ &["10.42.3.0/24".parse().unwrap()].into()
        }
        Change::Toggle(which) => {
            let allowed = vec![Allowed {
                peers: vec![RangeInclusive::new(pod(9).address, pod(9).address)],
                proxies: false,
                ports: None,
            }];
            toggle(
                &mut state.filters,
                Filter { pod: pod(which + 5).address, direction: Direction::Ingress, allowed },
            );
        }
    }
}

/// Enough Services that copies of the set share most of their tree.
fn crowded_state() -> Desired {
    let bystander = |number: u8| service(&format!("s{number}"), number, &[10]);
    Desired { services: (10..=100).map(bystander).collect(), ..desired() }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_plan_equals_that_of_a_new_planner(rounds in vec(vec(any_change(), 0..4), 1..24)) {
        let mut state = crowded_state();
        let mut observed = empty_host();
        let mut planner = Planner::default();
        let frontend = Frontend::NodePort { protocol: Protocol::Tcp, port: 30_040 };
        observed.flows.extend([10, 11].map(|last_octet| Flow { frontend, endpoint: Endpoint { address: pod(last_octet).address, port: 8080 } }));
        for changes in rounds {
            for change in changes {
                apply(&mut state, change);
            }
            let planned = planner.plan(&state, &observed);
            prop_assert_eq!(&planned, &plan(&state, &observed));
            for step in &planned.steps {
                observed.absorb(&step.action);
            }
        }
    }
}

#[test]
fn later_pass_skips_unchanged_services() {
    let mut state = crowded_state();
    let mut observed = empty_host();
    let mut planner = Planner::default();
    for step in &planner.plan(&state, &observed).steps {
        observed.absorb(&step.action);
    }

    let elements = &mut observed.table.as_mut().unwrap().elements;
    elements.retain(|element| !matches!(element, Element::Slot(Frontend::Vip { port: 80, .. }, ..)));
    state.services.insert(service("s10", 10, &[11]));
    state.pods.push(pod(12));
    let mentions_others = |plan| format!("{plan:?}").contains("10.43.1.11");
    assert!(!mentions_others(planner.plan(&state, &observed)));
    assert!(mentions_others(plan(&state, &observed)), "the full planner repairs them");
}
