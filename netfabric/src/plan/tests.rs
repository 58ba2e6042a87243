//! Property tests of the planner: from any kernel state and after any sequence of changes, one pass
//! converges, a second pass is empty, and foreign objects are untouched.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;

use super::plan;
use super::samples::{desired, empty_host, peer, pod, service};
use crate::action::{Action, Reason, Subject};
use crate::desired::{Desired, Endpoint, HostPort, LocalPod, Protocol};
use crate::net::{LinkName, Mac};
use crate::observed::{Frontend, Observed, Route};
use crate::table::Element;

fn plan_and_apply(desired: &Desired, observed: &mut Observed) -> Vec<Action> {
    let plan = plan(desired, observed);
    let actions: Vec<Action> = plan.steps.into_iter().map(|step| step.action).collect();
    for action in &actions {
        observed.absorb(action);
    }
    actions
}

fn assert_settled(desired: &Desired, observed: &Observed) {
    let second_plan = plan(desired, observed);
    assert_eq!(second_plan.steps, [], "the second pass");
}

#[test]
fn second_plan_is_empty() {
    let mut observed = empty_host();
    assert!(!plan_and_apply(&desired(), &mut observed).is_empty());
    assert_settled(&desired(), &observed);
}

#[test]
fn no_reply_from_an_overlay_address_takes_the_default_route() {
    let state = desired();
    let mut observed = empty_host();

    for step in plan(&state, &observed).steps {
        observed.absorb(&step.action);

        let is_guarded = observed.routes.get(&state.networks[0].cidr) == Some(&Route::Unreachable);
        assert!(is_guarded || observed.addresses.is_empty(), "after {:?}", step.action);
    }

    assert!(!observed.addresses.is_empty());
}

#[test]
fn flows_to_a_stable_address_are_deleted_when_its_pods_change() {
    let with_backends = |last_octets: &[u8]| {
        let backends = last_octets.iter().map(|last| Ipv4Addr::new(10, 42, 1, *last)).collect();
        let mut state = desired();
        state.services.set_stable_addresses([(Ipv4Addr::new(10, 42, 255, 0), backends)].into());
        state
    };

    let mut observed = empty_host();
    plan_and_apply(&with_backends(&[2, 3]), &mut observed);
    assert_settled(&with_backends(&[2, 3]), &observed);

    let actions = plan_and_apply(&with_backends(&[3]), &mut observed);
    assert!(matches!(&actions[..], [Action::Table(_), Action::DeleteFlowsToFormerBackends]), "{actions:?}");

    // The agent was killed between the two actions.
    observed.has_flows_to_former_backends = true;
    assert_eq!(plan_and_apply(&with_backends(&[3]), &mut observed), [Action::DeleteFlowsToFormerBackends]);

    plan_and_apply(&desired(), &mut observed);
    assert!(!observed.table.unwrap().chains.contains_key("stable_0"));
}

#[test]
fn nothing_in_a_valid_state_is_rejected() {
    assert_eq!(plan(&desired(), &empty_host()).refused, []);
}

#[test]
fn moved_registry_keeps_its_port_at_the_clusters_addresses_only() {
    let mut state = desired();
    state.services.set_registry_port(5050);
    state.pods[1].host_ports = vec![host_port(5000)];
    assert_eq!(plan(&state, &empty_host()).refused, []);

    let mut observed = empty_host();
    plan_and_apply(&state, &mut observed);
    assert_settled(&state, &observed);

    let translations = [Ipv4Addr::new(10, 43, 0, 10), Ipv4Addr::new(10, 42, 1, 0)].map(|address| {
        let frontend = Frontend::Vip { address, protocol: Protocol::Tcp, port: 5000 };
        Element::Slot(frontend, 0, Endpoint { address, port: 5050 })
    });
    let installed = |observed: &Observed| {
        translations.iter().filter(|slot| observed.table.as_ref().unwrap().elements.contains(slot)).count()
    };
    assert_eq!(installed(&observed), 2);

    plan_and_apply(&desired(), &mut observed);
    assert_eq!(installed(&observed), 0);
}

#[test]
fn node_port_wins_over_a_host_port() {
    let mut state = desired();
    state.pods[1].host_ports = [30001, 8080].map(host_port).to_vec();

    let plan = plan(&state, &empty_host());
    assert_eq!(plan.refused.len(), 1, "{:?}", plan.refused);
    assert_eq!(plan.refused[0].subject, Subject::Pod("pod-11".into()));
    assert_eq!(
        plan.refused[0].reason.to_string(),
        "node port 30001/tcp already belongs to web: choose another port or address"
    );

    let mut observed = empty_host();
    plan_and_apply(&state, &mut observed);
    assert_settled(&state, &observed);

    let elements = observed.table.unwrap().elements;
    let endpoints_of = |port| -> Vec<Endpoint> {
        let node_port = Frontend::NodePort { protocol: Protocol::Tcp, port };
        let slots = elements.iter().filter_map(|element| match element {
            Element::Slot(frontend, _, endpoint) if *frontend == node_port => Some(*endpoint),
            _ => None,
        });
        slots.collect()
    };

    assert_eq!(endpoints_of(8080), [Endpoint { address: [10, 42, 1, 11].into(), port: 80 }]);
    assert_eq!(endpoints_of(30001).len(), 2, "both of the service's");
}

#[test]
fn pod_keeps_its_host_port_against_a_later_pod() {
    let mut state = desired();
    let node_port = Frontend::NodePort { protocol: Protocol::Tcp, port: 8080 };
    for holder in [0, 1] {
        for pod in &mut state.pods {
            pod.host_ports.clear();
        }

        state.pods[holder].host_ports = vec![host_port(8080)];
        let mut observed = empty_host();
        plan_and_apply(&state, &mut observed);
        state.pods[1 - holder].host_ports = vec![host_port(8080)];

        let refused = plan(&state, &observed).refused;
        assert_eq!(refused.len(), 1, "{refused:?}");
        assert_eq!(refused[0].subject, Subject::Pod(state.pods[1 - holder].uid.clone()));
        assert!(
            matches!(&refused[0].reason, Reason::PortTaken { owner, .. } if *owner == state.pods[holder].uid.0)
        );

        plan_and_apply(&state, &mut observed);
        let endpoint = Endpoint { address: state.pods[holder].address, port: 80 };
        let elements = observed.table.unwrap().elements;
        assert!(elements.contains(&Element::Slot(node_port, 0, endpoint)), "{elements:?}");
    }
}

#[test]
fn rules_are_installed_before_the_first_pod_is_attached() {
    let steps = plan(&desired(), &empty_host()).steps;
    let position_of =
        |matches: fn(&Action) -> bool| steps.iter().position(|step| matches(&step.action)).unwrap();
    let rules_position = position_of(|action| matches!(action, Action::Table(_)));
    assert!(rules_position < position_of(|action| matches!(action, Action::AttachPod { .. })));
    assert!(
        rules_position < position_of(|action| matches!(action, Action::SetSysctl { .. })),
        "nothing is forwarded unguarded"
    );
}

#[test]
fn surplus_slots_are_removed_in_a_second_transaction() {
    let mut observed = empty_host();
    let mut state = desired();
    state.services.insert(service("web", 1, &[10, 11, 12]));
    plan_and_apply(&state, &mut observed);
    state.services.insert(service("web", 1, &[11, 12]));

    let tables: Vec<_> = plan_and_apply(&state, &mut observed)
        .into_iter()
        .filter_map(|action| if let Action::Table(transaction) = action { Some(transaction) } else { None })
        .collect();
    let [first, second] = tables.as_slice() else { panic!("{tables:?}") };

    let is_surplus = |element: &Element| matches!(element, Element::Slot(_, 2, _));
    assert!(!first.remove.iter().any(is_surplus), "{first:?}");
    assert!(second.remove.iter().all(is_surplus) && second.remove.len() == 2, "{second:?}");
    assert!(second.delete_chains.contains(&"draw_3".to_owned()));
}

#[test]
fn connections_to_removed_endpoints_are_deleted() {
    let mut observed = empty_host();
    plan_and_apply(&desired(), &mut observed);

    let mut state = desired();
    state.services.insert(service("web", 1, &[11]));

    let deleted_flows = plan_and_apply(&state, &mut observed).into_iter().find_map(|action| match action {
        Action::DeleteConnections { flows, .. } => Some(flows),
        _ => None,
    });
    let endpoint = Endpoint { address: Ipv4Addr::new(10, 42, 1, 10), port: 8080 };
    let flows = deleted_flows.unwrap();
    assert_eq!(flows.len(), 2, "address and node port");
    assert!(flows.iter().all(|flow| flow.endpoint == endpoint));
}

#[test]
fn udp_flows_that_bypass_a_frontend_are_deleted() {
    fn deleted_frontends(state: &Desired, observed: &mut Observed) -> Vec<String> {
        let actions = plan_and_apply(state, observed);
        assert_settled(state, observed);

        let frontends = actions.into_iter().flat_map(|action| match action {
            Action::DeleteBypassingFlows { frontends } => frontends,
            _ => BTreeSet::new(),
        });

        frontends.map(|frontend| frontend.to_string()).collect()
    }

    let udp = |endpoints| {
        let mut service = service("log", 3, endpoints);
        service.ports[0].protocol = Protocol::Udp;
        crate::Services::from_iter([service])
    };

    let mut state = desired();
    let mut observed = empty_host();
    assert_eq!(deleted_frontends(&state, &mut observed), [""; 0], "TCP clients reconnect");

    state.services = udp(&[]);
    assert_eq!(deleted_frontends(&state, &mut observed), [""; 0], "no endpoints yet");

    state.services = udp(&[10]);
    assert_eq!(deleted_frontends(&state, &mut observed), ["10.43.1.3:80/udp", "node port 30003/udp"]);

    state.services = udp(&[10, 11]);
    assert_eq!(deleted_frontends(&state, &mut observed), [""; 0], "scaling does not list the kernel's flows");

    state.pods[0].host_ports = vec![HostPort { protocol: Protocol::Udp, ..host_port(514) }];
    assert_eq!(deleted_frontends(&state, &mut observed), ["node port 514/udp"]);

    state.node_port_addresses.insert(Ipv4Addr::new(192, 168, 0, 9));
    assert_eq!(deleted_frontends(&state, &mut observed), ["node port 514/udp", "node port 30003/udp"]);

    // The state after an agent was killed between updating the rules and deleting the flows.
    observed.bypassed_frontends.insert(Frontend::NodePort { protocol: Protocol::Udp, port: 514 });
    assert_eq!(deleted_frontends(&state, &mut observed), ["node port 514/udp"]);
}

#[test]
fn dead_nodes_connections_are_dropped_once() {
    let mut observed = empty_host();
    let mut state = desired();
    plan_and_apply(&state, &mut observed);
    state.dead_blocks = BTreeSet::from(["10.42.3.0/24".parse().unwrap()]);
    assert!(matches!(plan_and_apply(&state, &mut observed).as_slice(), [Action::DeleteConnections { .. }]));
    assert_settled(&state, &observed);
}

#[test]
fn two_pods_with_one_address_are_not_both_attached() {
    let mut state = desired();
    let mut twin = pod(10);
    twin.uid = "zz".into();
    state.pods.push(twin);
    let plan = plan(&state, &empty_host());
    assert_eq!(plan.refused.len(), 1);
    assert_eq!(plan.refused[0].subject, Subject::Pod("zz".into()));
    assert!(plan.refused[0].reason.to_string().contains("already in use by pod pod-10"));
}

#[test]
fn foreign_interface_with_our_name_is_left_alone() {
    let mut observed = empty_host();
    observed.taken_names.insert(LinkName::of_overlay(0));
    let plan = plan(&desired(), &observed);
    assert!(plan.refused[0].reason.to_string().contains("skx0"), "{:?}", plan.refused);
    assert!(!plan.steps.iter().any(|step| matches!(step.action, Action::DeleteLink { .. })));
}

#[test]
fn fallback_dns_uses_the_next_nodes_that_serve_dns() {
    let mut state = desired();
    state.peers.push(peer("d", 4));
    state.peers[0].serves_dns = false;
    let servers = crate::table::layout::services::fallback_servers(&state, &state.networks[0]);
    assert_eq!(servers, [Ipv4Addr::new(10, 42, 3, 0), Ipv4Addr::new(10, 42, 4, 0)]);
}

#[test]
fn fallback_dns_needs_no_map() {
    let chain = crate::table::layout::services::dns_fallback_chain(&desired());
    assert_eq!(chain.rules, ["numgen random mod 2 == 0 dnat ip to 10.42.2.0", "dnat ip to 10.42.3.0"]);
}

#[test]
fn dropping_unused_dns_fallbacks_changes_no_rule() {
    let mut state = desired();
    state.peers.extend([peer("d", 4), peer("e", 5)]);
    state.peers[0].serves_dns = false;
    let mut observed = empty_host();
    plan_and_apply(&state, &mut observed);

    state.retain_dns_fallbacks();

    let serves_dns: Vec<bool> = state.peers.iter().map(|peer| peer.serves_dns).collect();
    assert_eq!(serves_dns, [false, true, true, false]);
    assert_settled(&state, &observed);
}

#[test]
fn network_overlapping_a_host_subnet_is_skipped() {
    let mut state = desired();
    let mut observed = empty_host();
    plan_and_apply(&state, &mut observed);

    let id = crate::NetworkId(7);
    let cidr = "192.168.0.0/16".parse().unwrap();
    state.networks.push(crate::Network { id, cidr, ..state.networks[0].clone() });
    assert_settled(&state, &observed);
    assert!(
        plan(&state, &observed).refused[0].reason.to_string().contains("overlaps 192.168.0.0/24 on eth0")
    );
}

#[test]
fn wildcard_host_port_conflicts_with_a_bound_one() {
    let bound_to = |address: [u8; 4]| HostPort { address: Some(address.into()), ..host_port(8095) };
    let on_own_address = bound_to([192, 168, 0, 1]);
    let on_other_address = bound_to([192, 168, 0, 2]);
    for (first, second, conflicts) in [
        (host_port(8095), on_own_address, 1),
        (on_own_address, host_port(8095), 1),
        (host_port(8095), on_other_address, 0),
    ] {
        let mut state = desired();
        let mut observed = empty_host();
        state.pods[1].host_ports = vec![first];
        plan_and_apply(&state, &mut observed);
        state.pods[0].host_ports = vec![second];
        let refused = plan(&state, &observed).refused;
        assert_eq!(refused.len(), conflicts, "{refused:?}");
        assert!(refused.iter().all(|failure| failure.subject == Subject::Pod("pod-10".into())));

        // Ports that an earlier release has opened stay open.
        plan_and_apply(&Desired { node_port_addresses: BTreeSet::new(), ..state.clone() }, &mut observed);
        assert_eq!(plan(&state, &observed).refused, []);
    }
}

#[test]
fn checksum_offload_defaults_to_off_on_vmxnet3() {
    use crate::ChecksumOffload::{Auto, Off, On};

    for (driver, checksum_offload, is_off) in [
        ("vmxnet3", Auto, true),
        ("vmxnet3", On, false),
        ("virtio_net", Auto, false),
        ("virtio_net", Off, true),
    ] {
        let state = Desired { checksum_offload, ..desired() };
        let mut observed = empty_host();
        observed.underlay_drivers.insert(driver.into());
        plan_and_apply(&state, &mut observed);
        assert_settled(&state, &observed);
        assert_eq!(observed.without_offload.contains(&LinkName::of_overlay(0)), is_off, "{driver}");
    }
}

fn host_port(port: u16) -> HostPort {
    HostPort { protocol: Protocol::Tcp, port, target: 80, address: None }
}

prop_compose! {
    fn any_desired()(
        pods in btree_set((1u8..20, option::of(30000u16..30008)), 0..6),
        peers in btree_set(2u8..9, 0..4),
        services in vec((1u8..5, btree_set(1u8..20, 0..6)), 0..4),
        dead in btree_set(2u8..9, 0..2),
        dns in any::<bool>(),
    ) -> Desired {
        let mut state = desired();
        state.pods = pods.into_iter().map(|(last, port)| LocalPod {
            host_ports: port.map(host_port).into_iter().collect(),
            ..pod(last)
        }).collect();
        state.peers = peers.into_iter().map(|number| peer(&format!("p{number}"), number)).collect();
        let mut services: Vec<_> = services
            .into_iter()
            .map(|(last, ends)| service(&format!("s{last}"), last, &ends.into_iter().collect::<Vec<_>>()))
            .collect();
        for service in services.iter_mut().step_by(2) {
            let address = [192, 168, 0, 100 + service.vip.octets()[3]].into();
            service.traffic.balancer = Some(crate::Balancer { address, held: dns, by_agent: false, sources: None });
            service.traffic.affinity_seconds = Some(60);
        }
        state.services = services.into_iter().collect();
        state.dead_blocks = dead.into_iter().map(|n| format!("10.42.{n}.0/24").parse().unwrap()).collect();
        state.dns = state.dns.filter(|_| dns);
        state
    }
}

/// Removes part of the kernel state, as another program might.
fn damage(observed: &mut Observed, which: usize) {
    match which {
        0 => observed.table = None,
        1 => {
            let links: Vec<LinkName> = observed.links.keys().cloned().collect();
            for link in links {
                observed.absorb(&Action::DeleteLink { link });
            }
        }
        2 => observed.routes.clear(),
        3 => observed.neighbours.clear(),
        4 => observed.forwarding.clear(),
        5 => observed.addresses.clear(),
        6 => observed.pods.clear(),
        7 => {
            for link in observed.links.values_mut() {
                link.up = false;
                link.mac = Mac([0; 6]);
            }
        }
        8 => {
            if let Some(table) = &mut observed.table {
                table.chains.pop_first();
            }
        }
        9 => {
            if let Some(table) = &mut observed.table {
                table.elements.pop_last();
            }
        }
        10 => {
            if let Some(table) = &mut observed.table {
                table.version.clear();
            }
        }
        _ => {}
    }
}

proptest! {
    #[test]
    fn any_history_converges_in_one_pass(history in vec((any_desired(), 0usize..12, 0usize..40), 1..6)) {
        let mut observed = empty_host();
        for (state, damaged, killed_after) in history {
            // The agent is killed partway through, and the state then changes without its knowledge.
            let steps = plan(&state, &observed).steps;
            for step in steps.iter().take(killed_after) {
                observed.absorb(&step.action);
            }
            damage(&mut observed, damaged);
            plan_and_apply(&state, &mut observed);
            prop_assert_eq!(&plan(&state, &observed).steps, &[]);

            let mut fresh = empty_host();
            plan_and_apply(&state, &mut fresh);
            prop_assert_eq!(&observed.links, &fresh.links);
            prop_assert_eq!(&observed.routes, &fresh.routes);
            prop_assert_eq!(&observed.neighbours, &fresh.neighbours);
            prop_assert_eq!(&observed.forwarding, &fresh.forwarding);
            prop_assert_eq!(&observed.addresses, &fresh.addresses);
            prop_assert_eq!(&observed.pods, &fresh.pods);
            prop_assert_eq!(&observed.table.as_ref().map(|table| &table.chains), &fresh.table.as_ref().map(|table| &table.chains));
        }
    }

    #[test]
    fn every_slot_below_the_count_is_filled_at_every_step(before in any_desired(), after in any_desired()) {
        let mut observed = empty_host();
        plan_and_apply(&before, &mut observed);
        for step in plan(&after, &observed).steps {
            observed.absorb(&step.action);
            let elements = observed.table.clone().unwrap_or_default().elements;
            let slots: BTreeSet<(Frontend, u16)> = elements.iter().filter_map(|element| match element {
                Element::Slot(frontend, slot, _) => Some((*frontend, *slot)),
                _ => None,
            }).collect();
            for element in &elements {
                if let Element::EndpointCount(frontend, count) = element {
                    prop_assert!((0..*count).all(|slot| slots.contains(&(*frontend, slot))), "{element:?}");
                }

                // The first slot is the fallback.
                if let Element::Empty(frontend) = element {
                    prop_assert!(!slots.contains(&(*frontend, 0)), "{element:?}");
                }
            }
        }
    }

    #[test]
    fn plans_reference_only_our_interfaces(before in any_desired(), after in any_desired()) {
        let mut observed = empty_host();
        plan_and_apply(&before, &mut observed);
        for step in plan(&after, &observed).steps {
            let text = format!("{:?}", step.action);
            let is_held = text.contains("Address { link: eth0, address: 192.168.0.10");
            prop_assert!(is_held || !text.contains("eth0"), "{text}");
        }
    }
}

#[test]
fn second_pod_interface_leaves_the_first_alone() {
    let mut state = desired();
    let mut observed = empty_host();
    plan_and_apply(&state, &mut observed);

    let address = [10, 50, 9, 9].into();
    let options =
        crate::NetworkOptions { is_internal: true, gateway: None, fixed: [(address, "a".into())].into() };
    let [cidr, block] = ["10.50.0.0/16", "10.50.1.0/24"].map(|text| text.parse().unwrap());
    let id = crate::NetworkId(1);
    let overlay = [10, 50, 1, 1].into();
    state.networks.push(crate::Network { id, name: "back".into(), cidr, vni: 1, block, overlay, options });
    state.pods.push(LocalPod { address, interface: crate::Interface { number: 1, mac: None }, ..pod(10) });

    let steps = plan(&state, &observed).steps;
    assert!(!steps.iter().any(|step| matches!(step.action, Action::DeleteLink { .. })));

    for step in &steps {
        observed.absorb(&step.action);
    }

    assert_eq!((observed.pods.len(), plan(&state, &observed)), (3, Default::default()));
    state.networks[1].options.fixed.insert(address, "b".into());
    assert_eq!(plan(&state, &observed).refused.len(), 1, "another node has claimed the address");
}

#[test]
fn private_ports_change_only_elements_and_leave_nothing_behind() {
    let old_peer = Ipv4Addr::new(10, 42, 2, 0);
    let new_peer = Ipv4Addr::new(10, 42, 3, 0);
    let mut state = desired();
    let mut observed = empty_host();
    plan_and_apply(&state, &mut observed);
    let original_table = observed.table.clone();

    state.services.set_private_ports([(29_000, Some(old_peer))].into());
    plan_and_apply(&state, &mut observed);
    assert_settled(&state, &observed);
    assert!(observed.table.as_ref().unwrap().chains.contains_key("private_in"));

    state.services.set_private_ports([(29_000, Some(new_peer)), (29_001, None)].into());
    let expected = crate::action::Transaction {
        remove: vec![Element::PrivatePeer(old_peer, 29_000)],
        add: vec![Element::PrivatePort(29_001), Element::PrivatePeer(new_peer, 29_000)],
        ..Default::default()
    };
    assert_eq!(plan_and_apply(&state, &mut observed), [Action::Table(expected)]);

    plan_and_apply(&desired(), &mut observed);
    assert_eq!(observed.table, original_table);
}
