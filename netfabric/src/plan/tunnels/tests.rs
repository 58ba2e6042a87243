//! The plans that switch, rotate and repair the WireGuard devices.

use proptest::prelude::*;

use crate::action::{Action, Subject};
use crate::desired::{Desired, NodeName};
use crate::encryption::Slot::{First, Second};
use crate::encryption::{Encryption, PrivateKey, PublicKey, Slot, TUNNEL_RANGE, Tunnel};
use crate::net::LinkName;
use crate::observed::{Observed, Route};
use crate::plan::plan;
use crate::plan::samples::{desired, empty_host};

/// The devices, the sender, and whether clear text is refused, in each phase of turning on, rotating and turning off.
const PHASES: [(&[Slot], Option<Slot>, bool); 10] = [
    (&[], None, false),
    (&[First], None, false),
    (&[First], Some(First), false),
    (&[First], Some(First), true),
    (&[First, Second], Some(First), true),
    (&[First, Second], Some(Second), true),
    (&[Second], Some(Second), true),
    (&[Second], Some(Second), false),
    (&[Second], None, false),
    (&[], None, false),
];
const ENCRYPTED_PHASE: usize = 3;

fn desired_in_phase(phase: usize) -> Desired {
    let (slots, sends_through, refuses_clear_text) = PHASES[phase];
    let nodes = || ["a", "b", "c"].map(NodeName::from).into_iter().zip(1u8..);
    let tunnel = |slot: &Slot| {
        let key = |number: u8| [number + 10 * *slot as u8; 32];
        let peers = nodes().map(|(name, number)| (name, PublicKey(key(number)))).collect();
        let private_key = PrivateKey(key(171));
        let public_key = PublicKey(key(1));
        Tunnel { slot: *slot, port: 7444 + *slot as u16, private_key, public_key, peers }
    };

    let numbers = nodes().map(|(name, number)| (name, number.into())).collect();
    let tunnels = slots.iter().map(tunnel).collect();
    Desired { encryption: Encryption { tunnels, sends_through, refuses_clear_text, numbers }, ..desired() }
}

fn plan_and_apply(desired: &Desired, observed: &mut Observed) -> Vec<Action> {
    let actions: Vec<Action> = plan(desired, observed).steps.into_iter().map(|step| step.action).collect();
    for action in &actions {
        observed.absorb(action);
    }

    assert_eq!(plan(desired, observed).steps, [], "the second pass");
    actions
}

fn observed_in_phase(phase: usize) -> Observed {
    let mut observed = empty_host();
    plan_and_apply(&desired_in_phase(phase), &mut observed);
    observed
}

/// Whether no VXLAN packet can take the default route.
fn cannot_leak(observed: &Observed) -> bool {
    let is_routed_nowhere_else = observed.routes.get(&TUNNEL_RANGE) == Some(&Route::Unreachable);
    observed.forwarding.values().all(|to| TUNNEL_RANGE.contains(*to) && is_routed_nowhere_else)
}

#[test]
fn phase_changes_do_not_disrupt_the_overlay() {
    let mut observed = observed_in_phase(0);
    for (phase, (slots, ..)) in PHASES.iter().enumerate() {
        for action in plan_and_apply(&desired_in_phase(phase), &mut observed) {
            let disrupts = match &action {
                Action::DeleteLink { link } => !link.is_tunnel(),
                Action::DeleteForwarding { .. } | Action::DeleteTunnelPeer { .. } => true,
                Action::SetTunnelKey { link, .. } => {
                    PHASES[phase - 1].0.iter().any(|slot| slot.link() == *link)
                }
                _ => false,
            };

            assert!(!disrupts, "phase {phase}: {action:?}");
        }

        // 1500 bytes, less 50 for VXLAN and 60 for WireGuard.
        let mtu = if slots.is_empty() { 1450 } else { 1390 };
        assert!(observed.pods.values().all(|end| end.mtu == mtu), "phase {phase}");
        assert!(
            observed.links.iter().all(|(name, link)| link.mtu == if name.is_tunnel() { 1440 } else { mtu })
        );
    }

    assert_eq!(observed, observed_in_phase(0), "nothing is left behind");
}

#[test]
fn peer_without_a_key_gets_no_clear_text() {
    let mut state = desired_in_phase(ENCRYPTED_PHASE);
    let mut observed = empty_host();
    state.encryption.tunnels[0].peers.remove(&"b".into());
    plan_and_apply(&state, &mut observed);
    assert_eq!((observed.forwarding.len(), observed.tunnels[&First.link()].peers.len()), (2, 1));
    assert!(cannot_leak(&observed));
}

#[test]
fn removed_nodes_key_is_deleted() {
    let mut state = desired_in_phase(ENCRYPTED_PHASE);
    let mut observed = observed_in_phase(ENCRYPTED_PHASE);
    state.peers.remove(0);
    plan_and_apply(&state, &mut observed);
    assert_eq!(Vec::from_iter(observed.tunnels[&First.link()].peers.keys()), [&PublicKey([3; 32])]);
}

#[test]
fn plans_do_not_print_the_private_key() {
    let text = format!("{:?}", plan(&desired_in_phase(ENCRYPTED_PHASE), &empty_host()));
    assert!(text.contains("SetTunnelKey") && !text.contains("171, 171") && !text.contains("abab"), "{text}");
}

proptest! {
    #[test]
    fn any_phase_is_reached_from_any_other(from in 0..PHASES.len(), to in 0..PHASES.len()) {
        let mut observed = observed_in_phase(from);
        plan_and_apply(&desired_in_phase(to), &mut observed);
        prop_assert_eq!(observed, observed_in_phase(to));
    }

    /// Covers recovery from a reboot or a deleted device, even if the rules or the device cannot be created.
    #[test]
    fn no_step_exposes_traffic_once_clear_text_is_refused(
        phase in ENCRYPTED_PHASE..=6,
        deleted in proptest::option::of(prop_oneof![Just(First.link()), Just(Second.link()), Just(LinkName::of_overlay(0))]),
        failing in proptest::sample::subsequence(vec![Subject::Rules, Subject::Tunnel], 0..=2),
    ) {
        let mut observed = if deleted.is_some() { observed_in_phase(phase) } else { empty_host() };
        if let Some(link) = deleted {
            observed.absorb(&Action::DeleteLink { link });
        }
        for step in plan(&desired_in_phase(phase), &observed).steps.iter().filter(|step| !failing.contains(&step.subject)) {
            observed.absorb(&step.action);
            prop_assert!(cannot_leak(&observed), "after {:?}", step.action);
        }
        prop_assert_eq!(observed.forwarding.len(), 2);
    }
}
