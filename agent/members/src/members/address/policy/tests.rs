//! A node's decisions as its machine's addresses come and go.

use agent_cluster::config::short_timers::Timer;
use proptest::prelude::*;

use super::Decision::{Stay, Wait};
use super::*;

const DAY_S: u64 = 86_400;
const WIFI: &str = "wlan0=10.0.0.2";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn moves(to: &str, cause: Cause) -> Decision {
    Decision::Move(ip(to), cause)
}

fn delays(to: &str) -> Decision {
    Wait(Obstacle::Delay(ip(to)))
}

struct Node {
    situation: Situation,
    absence: Absence,
    now_ms: u64,
}

impl Node {
    /// A node that has joined with the first of these addresses.
    fn joined(addresses: &str, pin: Option<Pin>) -> Node {
        let host = Host::sample(addresses);
        let current = host.0[0].ip;
        let choice = record(&host, current, pin);

        let fallback_delay = Timer::AddressFallback.real();
        let situation =
            Situation { choice, current, configured: None, host, sources: Vec::new(), fallback_delay };
        Node { situation, absence: Absence::default(), now_ms: 0 }
    }

    fn upgraded(address: &str) -> Node {
        let mut node = Node::joined(&format!("unknown={address}"), None);
        node.situation.choice = Choice::new(ip(address), None);
        node
    }

    /// A node that has lost 10.0.0.1 on eth0.
    fn on_wifi() -> Node {
        let mut node = Node::joined("eth0=10.0.0.1 wlan0=10.0.0.2", None);
        node.sees(WIFI);
        assert_eq!(node.after(600), moves("10.0.0.2", Cause::Fallback));
        node
    }

    /// The first address is the source of all routes.
    fn sees(&mut self, addresses: &str) -> Decision {
        self.situation.host = Host::sample(addresses);
        self.situation.sources = self.situation.host.0.iter().take(1).map(|address| address.ip).collect();
        self.after(0)
    }

    fn after(&mut self, seconds: u64) -> Decision {
        self.now_ms += seconds * 1000;
        let decision = self.situation.decide(self.absence.measure(self.now_ms, &self.situation));
        self.situation.choice = self.situation.choice_after(decision);

        if let Decision::Move(to, _) = decision {
            self.situation.current = to;
            self.restart();
        }
        decision
    }

    fn restart(&mut self) {
        self.absence = Absence::default();
    }
}

#[test]
fn address_is_kept_while_it_exists() {
    let mut node = Node::joined("eth0=10.0.0.1", None);
    for addresses in
        ["eth1=10.0.0.2 eth0=10.0.0.1", "eth0=10.0.0.2 eth0=10.0.0.1", "eth1=10.0.0.2 !eth0=10.0.0.1"]
    {
        assert_eq!(node.sees(addresses), Stay);
        assert_eq!(node.after(DAY_S), Stay);
    }
}

#[test]
fn new_lease_is_followed_at_once_and_becomes_the_own_address() {
    let mut node = Node::joined("eth0=10.0.0.1", None);
    assert_eq!(node.sees(""), Wait(Obstacle::NoRoute));
    assert_eq!(node.sees("eth0=169.254.3.4"), Wait(Obstacle::NoRoute));
    assert_eq!(node.sees("eth0=192.168.1.7"), moves("192.168.1.7", Cause::Lease));
    assert_eq!(node.sees("eth0=10.0.0.1 eth0=192.168.1.7"), Stay);
}

#[test]
fn renumbered_network_is_followed_although_the_old_peers_are_routed_elsewhere() {
    let mut node = Node::joined("eth1=10.0.0.1 eth0=203.0.113.1", None);
    assert_eq!(node.sees("eth0=203.0.113.1 eth1=10.9.0.1"), moves("10.9.0.1", Cause::Lease));
}

#[test]
fn address_is_followed_onto_a_bridge_and_so_are_its_later_leases() {
    for pin in [None, Some(Pin::Interface)] {
        let mut node = Node::joined("eth0=10.0.0.1", pin);
        assert!(matches!(node.sees(WIFI), Wait(_)));
        assert_eq!(node.sees("br0=10.0.0.1"), Stay);
        assert_eq!(node.sees("br0=10.0.0.7"), moves("10.0.0.7", Cause::Lease));
        assert_eq!(node.situation.choice.pin, pin);
    }
}

#[test]
fn secondary_address_is_used_only_until_the_own_is_back() {
    let mut node = Node::joined("eth0=10.0.0.1 eth0=10.0.0.9", None);
    assert_eq!(node.sees("eth0=10.0.0.9"), moves("10.0.0.9", Cause::Substitute));
    assert_eq!(node.after(DAY_S), Stay);
    assert_eq!(node.sees("eth0=10.0.0.9 eth0=10.0.0.1"), moves("10.0.0.1", Cause::Return));
}

#[test]
fn other_interface_is_taken_after_ten_uninterrupted_minutes() {
    let mut node = Node::joined("eth0=10.0.0.1", None);
    node.sees(WIFI);
    assert_eq!(node.after(599), delays("10.0.0.2"));
    assert_eq!(node.sees("eth0=10.0.0.1"), Stay);

    node.sees(WIFI);
    assert_eq!(node.after(599), delays("10.0.0.2"));
    assert_eq!(node.after(1), moves("10.0.0.2", Cause::Fallback));
}

#[test]
fn time_without_a_running_agent_does_not_count() {
    let mut node = Node::joined("eth0=10.0.0.1", None);
    node.sees(WIFI);
    node.restart();
    assert_eq!(node.after(DAY_S), delays("10.0.0.2"));
    assert_eq!(node.after(600), moves("10.0.0.2", Cause::Fallback));
}

#[test]
fn node_returns_when_its_interface_works_again() {
    let mut node = Node::on_wifi();
    assert_eq!(node.after(DAY_S), Stay);
    assert_eq!(node.sees("wlan0=10.0.0.2 !eth0=10.0.0.1"), Stay);
    assert_eq!(node.sees("wlan0=10.0.0.2 eth0=10.0.0.1"), moves("10.0.0.1", Cause::Return));
    assert_eq!(node.sees(WIFI), delays("10.0.0.2"));

    assert_eq!(Node::on_wifi().sees("wlan0=10.0.0.2 eth0=10.0.0.7"), moves("10.0.0.7", Cause::Lease));
}

#[test]
fn lease_of_the_fallback_interface_is_followed() {
    let mut node = Node::on_wifi();
    assert_eq!(node.sees("wlan0=10.0.0.3"), moves("10.0.0.3", Cause::Substitute));
    assert_eq!(node.sees("eth2=10.0.0.4"), delays("10.0.0.4"));
    assert_eq!(node.sees("eth0=10.0.0.1"), moves("10.0.0.1", Cause::Return));
}

#[test]
fn tunnel_is_neither_left_nor_entered() {
    let mut node = Node::joined("wg0=10.8.0.1", None);
    node.sees(WIFI);
    assert_eq!(node.after(DAY_S), Wait(Obstacle::Tunnel));
    assert_eq!(node.sees("wlan0=10.0.0.2 wg0=10.8.0.5"), moves("10.8.0.5", Cause::Lease));

    let mut node = Node::joined(WIFI, None);
    node.sees("wg0=10.8.0.1");
    assert_eq!(node.after(DAY_S), Wait(Obstacle::OtherKind));
}

#[test]
fn explicit_choice_is_never_left() {
    for (pin, remaining) in [(Pin::Address, WIFI), (Pin::Address, "eth0=10.0.0.7"), (Pin::Interface, WIFI)] {
        let mut node = Node::joined("eth0=10.0.0.1", Some(pin));
        node.sees(remaining);
        assert_eq!(node.after(DAY_S), Wait(Obstacle::Pinned));
    }
}

#[test]
fn agent_flag_overrides_the_choice_once_its_address_exists() {
    let mut node = Node::joined("eth0=10.0.0.1", Some(Pin::Address));
    node.situation.configured = Some(ip("203.0.113.1"));
    assert_eq!(node.after(DAY_S), Wait(Obstacle::Flag(ip("203.0.113.1"))));
    assert_eq!(node.sees("eth0=10.0.0.1 eth1=203.0.113.1"), moves("203.0.113.1", Cause::Flag));
    assert_eq!(node.sees("eth0=10.0.0.1 eth1=203.0.113.2"), Wait(Obstacle::Flag(ip("203.0.113.1"))));

    node.situation.configured = None;
    assert_eq!(node.after(0), moves("203.0.113.2", Cause::Lease));
}

#[test]
fn private_range_is_never_left_for_a_public_one() {
    for private in ["10.0.0.1", "172.31.0.1", "192.168.0.1", "100.64.0.1", "100.127.255.1"] {
        for public in ["eth0=203.0.113.1", "eth1=203.0.113.1", "eth1=100.128.0.1", "eth1=100.63.0.1"] {
            let mut node = Node::joined(&format!("eth0={private}"), None);
            node.sees(public);
            assert_eq!(node.after(DAY_S), Wait(Obstacle::OtherKind), "{private} to {public}");
        }
    }
}

#[test]
fn public_node_returns_from_a_private_fallback() {
    let mut node = Node::joined("eth0=203.0.113.1", None);
    node.sees(WIFI);
    assert_eq!(node.after(600), moves("10.0.0.2", Cause::Fallback));
    assert_eq!(node.sees("eth0=203.0.113.1 wlan0=10.0.0.2"), moves("203.0.113.1", Cause::Return));
}

#[test]
fn upgraded_node_learns_its_interface_when_it_first_sees_its_address() {
    let mut node = Node::upgraded("10.8.0.1");
    assert_eq!(node.sees(WIFI), delays("10.0.0.2"));
    assert_eq!(node.sees("wlan0=10.0.0.2 wg0=10.8.0.1"), Stay);
    assert_eq!(node.sees(WIFI), Wait(Obstacle::Tunnel));
}

#[test]
fn upgraded_node_recognizes_a_lease_by_its_subnet() {
    let mut node = Node::upgraded("10.0.0.1");
    assert_eq!(node.sees("eth0=10.0.0.7"), moves("10.0.0.7", Cause::Substitute));
    assert_eq!(node.sees(WIFI), delays("10.0.0.2"));
    assert_eq!(node.sees("eth0=10.9.0.7"), moves("10.9.0.7", Cause::Substitute));
}

#[test]
fn move_is_completed_if_only_the_choice_was_saved() {
    let mut node = Node::joined("eth0=10.0.0.7", None);
    node.situation.current = ip("10.0.0.1");
    assert_eq!(node.after(0), moves("10.0.0.7", Cause::Return));
}

fn any_addresses() -> impl Strategy<Value = Vec<&'static str>> {
    let all = vec![
        "eth0=10.0.0.1",
        "eth0=10.0.0.7",
        "eth0=10.0.0.8",
        "eth0=203.0.113.1",
        WIFI,
        "wlan0=10.0.0.3",
        "wlan0=203.0.113.2",
        "wg0=10.8.0.1",
    ];
    proptest::sample::subsequence(all, 0..4).prop_shuffle()
}

proptest! {
    #[test]
    fn second_pass_changes_nothing_and_the_address_stays_private(
        steps in proptest::collection::vec((any_addresses(), 0..1200u64), 1..20),
    ) {
        let mut node = Node::joined("eth0=10.0.0.1", None);
        for (addresses, seconds) in steps {
            node.after(seconds);
            node.sees(&addresses.join(" "));
            let choice = node.situation.choice.clone();

            prop_assert!(!matches!(node.after(0), Decision::Move(..)));
            prop_assert_eq!(&node.situation.choice, &choice);
            prop_assert!(is_private(node.situation.current));
        }
    }
}
