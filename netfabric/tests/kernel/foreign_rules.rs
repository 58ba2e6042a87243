//! Tests with rules that iptables or a newer nft has written.

use libc::NETLINK_NETFILTER;
use netfabric::{Condition, Fabric, FabricConfig, Hook};
use netlink_sys::Socket;

use crate::harness::{Netns, VIP, World};

/// The rules of Oracle Cloud's images.
fn reject_all_but_ssh(netns: &Netns, iptables: &str) {
    let rules = [
        "INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT",
        "INPUT -p icmp -j ACCEPT",
        "INPUT -i lo -j ACCEPT",
        "INPUT -p tcp -m state --state NEW --dport 22 -j ACCEPT",
        "INPUT -j REJECT --reject-with icmp-host-prohibited",
        "FORWARD -j REJECT --reject-with icmp-host-prohibited",
    ];

    netns.sh(&rules.map(|rule| format!("{iptables} -A {rule}")).join("; "));
}

fn suggested_command(advice: &str) -> &str {
    advice.split_once(" with: ").unwrap().1
}

fn pods_connect(world: &World) -> bool {
    world.nodes[1].pods[0].netns.tcp_greeting(&format!("{}:8080", world.nodes[0].pods[0].address)).is_ok()
}

#[tokio::test]
async fn iptables_nft_rejects_are_reported_with_a_fix() {
    let mut world = World::running(2, 1).await;
    let netns = world.nodes[0].netns.clone();
    reject_all_but_ssh(&netns, "iptables-nft");

    let report = world.full_pass(0).await;
    let [Condition::NetworkBlocked(text)] = report.conditions.as_slice() else { panic!("{report:?}") };

    assert!(text.contains("ip filter INPUT and chain ip filter FORWARD drop"), "{text}");
    netns.sh(suggested_command(text));
    assert!(pods_connect(&world), "{text}");
    assert_eq!(world.full_pass(0).await.conditions, []);
    assert!(netns.sh("iptables-nft-save").contains("-A FORWARD -i skp+ -j ACCEPT"), "the fix can be saved");
}

#[tokio::test]
async fn iptables_legacy_rejects_are_reported_with_a_fix() {
    let world = World::running(2, 1).await;
    let netns = &world.nodes[0].netns;
    let find_advice = || netns.run(|| netfabric::blocking_legacy_firewall(&[(4789, "udp")]));
    assert_eq!(find_advice(), None);

    reject_all_but_ssh(netns, "iptables-legacy");
    netns.sh(suggested_command(&find_advice().unwrap()));
    assert!(pods_connect(&world));
    assert_eq!(find_advice(), None);
}

#[tokio::test]
async fn conditional_reject_is_only_suspected() {
    let mut world = World::running(2, 1).await;
    let netns = world.nodes[0].netns.clone();
    netns.sh("iptables-nft -N OWN; iptables-nft -A OWN -p tcp -j REJECT; iptables-nft -A FORWARD -j OWN");
    assert_eq!(world.full_pass(0).await.conditions, []);
    assert!(!pods_connect(&world));
    assert_eq!(netns.run(|| netfabric::suspected_firewall(Hook::Input)), None);

    netns.sh(suggested_command(&netns.run(|| netfabric::suspected_firewall(Hook::Forward)).unwrap()));
    assert!(pods_connect(&world));
}

/// Sends what nft 1.1.3 sends for `add set ip other s { type ipv4_addr; }`. Its user data crashes nft up to 1.1.1.
fn add_set_of_newer_nft(netns: &Netns) {
    let attribute = |kind: u16, value: &[u8]| {
        let mut bytes = [&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    };

    let message = |kind: u16, flags: u16, payload: &[u8]| {
        let length = (16 + payload.len() as u32).to_ne_bytes();
        [&length[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], payload].concat()
    };

    let user_data = [&[0, 4][..], &2u32.to_ne_bytes(), &[3, 8, 0, 4], &4u32.to_ne_bytes(), &[1, 0]].concat();
    let set = [
        vec![libc::NFPROTO_IPV4 as u8, 0, 0, 0],
        // The table, the name, the key's type and length, the set's ID, and the user data.
        attribute(1, b"other\0"),
        attribute(2, b"s\0"),
        attribute(4, &7u32.to_be_bytes()),
        attribute(5, &4u32.to_be_bytes()),
        attribute(10, &1u32.to_be_bytes()),
        attribute(13, &user_data),
    ];

    let subsystem = libc::NFNL_SUBSYS_NFTABLES as u8;
    let request = libc::NLM_F_REQUEST as u16;
    let new_set = u16::from(subsystem) << 8 | libc::NFT_MSG_NEWSET as u16;
    let batch = [
        message(libc::NFNL_MSG_BATCH_BEGIN as u16, request, &[0, 0, 0, subsystem]),
        message(new_set, request | (libc::NLM_F_CREATE | libc::NLM_F_ACK) as u16, &set.concat()),
        message(libc::NFNL_MSG_BATCH_END as u16, request, &[0, 0, 0, subsystem]),
    ];

    netns.sh("nft 'add table ip other; add chain ip other input { type filter hook input priority 0; }'");
    netns.run(move || {
        let socket = Socket::new(NETLINK_NETFILTER).unwrap();
        socket.send(&batch.concat(), 0).unwrap();
        // The error code follows the netlink header.
        assert_eq!(socket.recv_from_full().unwrap().0[16..20], [0; 4], "the kernel accepts the set");
    });
}

#[tokio::test]
async fn set_of_a_newer_nft_does_not_stop_rule_changes() {
    let mut world = World::running(1, 1).await;
    let netns = world.nodes[0].netns.clone();
    add_set_of_newer_nft(&netns);
    let is_served = |world: &World| world.nodes[0].pods[0].netns.tcp_greeting(&format!("{VIP}:80")).is_ok();

    let pod = world.nodes[0].add_serving_pod();
    world.set_web_endpoints(&[pod.address]);
    world.reconcile_all().await;
    assert!(is_served(&world));
    assert!(world.full_pass(0).await.is_quiet());

    let nft_crashes = !netns.try_sh("nft list ruleset").status.success();
    assert_eq!(netns.run(netfabric::unreadable_tables), Vec::from_iter(nft_crashes.then_some("ip other")));

    let held_addresses = [[192, 168, 77, 200].into()].into();
    netns.run(move || netfabric::arp::yield_when_announced(&held_addresses)).unwrap();
    assert!(netns.sh("nft list chains").contains("chain announced"));

    world.nodes[0].fabric = None;
    Fabric::reset(FabricConfig { netns: Some(netns.path()) }).await.unwrap();
    assert!(!netns.sh("nft list chains").contains("skein"));

    world.nodes[0].open_fabric().await;
    world.reconcile_all().await;
    assert!(is_served(&world), "the table is created next to the set");

    netns.sh("nft 'add table inet filter; add chain inet filter forward { type filter hook forward priority 0; policy drop; }'");
    assert_eq!(world.full_pass(0).await.conditions.len(), 1, "readable tables are still checked");
}
