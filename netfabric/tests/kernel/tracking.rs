//! Tests that VXLAN packets are tracked only if the host's firewall needs it.

use crate::harness::{Netns, World};

/// Opens a connection between the pods of two nodes, and returns whether the first node has tracked its outer packets.
fn is_tracked(world: &World) -> bool {
    let node = &world.nodes[0];
    node.netns.sh("conntrack -F");
    world.nodes[1].pods[0].netns.tcp_greeting(&format!("{}:8080", node.pods[0].address)).unwrap();

    let entries = node.netns.sh("conntrack -L");
    assert!(entries.contains("dport=8080 "), "{entries}");
    entries.contains("dport=4789 ")
}

fn nft_firewall(hook: &str, rules: &str) -> String {
    format!(
        "nft 'table inet host {{ set ports {{ type inet_service; }}; chain fresh {{ ct state new accept; }}
         chain base {{ type filter hook {hook} priority 0; policy drop; {rules}; }}; }}'"
    )
}

fn needs_tracking(script: &str) -> bool {
    let netns = Netns::new();
    netns.sh(script);
    netns.run(|| netfabric::overlay_tracking(4789)).is_some()
}

#[tokio::test]
async fn vxlan_is_tracked_only_behind_a_firewall_that_needs_it() {
    let mut world = World::running(2, 1).await;
    let netns = world.nodes[0].netns.clone();
    assert!(!is_tracked(&world));

    for hook in ["input", "output"] {
        netns.sh(&nft_firewall(hook, "udp dport 4789 ct state new accept"));
        world.full_pass(0).await;
        assert!(is_tracked(&world), "{hook}");

        netns.sh("nft flush ruleset");
        world.full_pass(0).await;
        assert!(is_tracked(&world), "the firewall may be reloading");

        netns.sh(&nft_firewall(hook, "ct state invalid drop; udp dport 4789 accept"));
        world.nodes[0].open_fabric().await;
        world.reconcile_all().await;
        assert!(!is_tracked(&world), "{hook}");

        netns.sh("nft delete table inet host");
    }
}

#[test]
fn nft_rules_that_depend_on_the_state_are_found() {
    for (rules, expected) in [
        ("ct state vmap { established : accept, invalid : drop }; udp dport 4789 accept", false),
        ("ct status dnat accept; udp dport 4789 ct state { new, untracked } accept", false),
        ("tcp dport 22 ct state new accept; udp dport 53 jump fresh; ip saddr 10.0.0.0/8 accept", false),
        ("ct state new log; jump fresh; udp dport 4000-5000 accept", false),
        ("ct state new,established udp dport { 53, 4000-5000 } accept", true),
        ("ct state vmap { new : accept }", true),
        ("ct state != new drop; accept", true),
        ("ct state untracked drop; accept", true),
        ("iifname vmap { eth0 : goto fresh }; accept", true),
        ("udp dport @ports jump fresh", true),
        ("udp dport . ct state { 4789 . new } accept", true),
        ("udp dport 4789 jump { ct state new accept; }", true),
        ("ct direction original accept", true),
        ("meta mark set ct mark; accept", true),
    ] {
        assert_eq!(needs_tracking(&nft_firewall("input", rules)), expected, "{rules}");
    }
}

#[test]
fn iptables_rules_that_depend_on_the_state_are_found() {
    let cases = [
        // As ufw and Docker write them.
        ("-A INPUT -m conntrack --ctstate INVALID -j DROP; -A INPUT -p udp --dport 4789 -j ACCEPT", false),
        ("-A OUTPUT -d 192.0.2.1 -j DROP; -A OUTPUT -p udp -m conntrack --ctstate NEW -j ACCEPT", false),
        ("-A INPUT -p tcp --dport 22 -m state --state NEW -j ACCEPT", false),
        (
            "-t nat -A POSTROUTING -j MASQUERADE; -t nat -A OUTPUT -p udp --dport 53 -j DNAT --to 192.0.2.1",
            false,
        ),
        ("-A INPUT -p udp -m multiport --dports 53,4000:5000 -m state --state NEW -j ACCEPT", true),
        ("-N OWN; -A INPUT -m conntrack --ctstate NEW -j OWN; -A OWN -p udp --dport 4789 -j ACCEPT", true),
        ("-A OUTPUT ! -p tcp -m conntrack ! --ctstate NEW -j REJECT", true),
        ("-t nat -A OUTPUT -d 192.0.2.2 -j DNAT --to 192.0.2.1", true),
    ];

    for program in ["iptables-nft", "iptables-legacy"] {
        for (rules, expected) in cases {
            let script = format!("{program} -P INPUT DROP; {rules}").replace("; ", &format!("; {program} "));
            assert_eq!(needs_tracking(&script), expected, "{script}");
        }
    }
}
