//! Tests of the probes and, on a kernel that has WireGuard, of the overlay inside it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use netfabric::encryption::Slot::{self, First, Second};
use netfabric::encryption::probe::{Origin, Prober, Target};
use netfabric::encryption::{Encryption, PrivateKey, PublicKey, Tunnel};
use netfabric::{Desired, NetworkId};

use crate::harness::World;

/// The private and public keys of RFC 7748, section 6.1.
const KEYS: [[&str; 2]; 2] = [
    [
        "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a",
        "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
    ],
    [
        "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
        "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
    ],
];

/// Applies a phase to one of two nodes, and checks that the kernel then matches it.
async fn apply_phase(
    world: &mut World,
    index: usize,
    (slots, sends_through, refuses_clear_text): (&[Slot], Option<Slot>, bool),
) {
    let tunnel = |slot: &Slot| {
        let key = |node: usize, part: usize| -> [u8; 32] {
            let text = KEYS[(node + *slot as usize) % 2][part];
            hex::decode(text).unwrap().try_into().unwrap()
        };
        let peers = [(world.nodes[1 - index].name.as_str().into(), PublicKey(key(1 - index, 1)))].into();
        let private_key = PrivateKey(key(index, 0));
        let public_key = PublicKey(key(index, 1));

        Tunnel { slot: *slot, port: 7444 + *slot as u16, private_key, public_key, peers }
    };

    let numbers = world.nodes.iter().map(|node| (node.name.as_str().into(), node.number.into())).collect();
    let encryption = Encryption {
        tunnels: slots.iter().map(tunnel).collect(),
        sends_through,
        refuses_clear_text,
        numbers,
    };

    let desired = Arc::new(Desired { encryption, ..world.desired(index) });
    let fabric = world.nodes[index].fabric.as_mut().unwrap();
    assert_eq!(fabric.reconcile(desired.clone()).await.failures, []);
    assert_eq!(fabric.check(desired).await, [""; 0]);
}

/// Sends probes from the first node until one arrives at the second.
fn probe(world: &World, through: Option<Slot>) {
    let [from, to] = [&world.nodes[0], &world.nodes[1]];
    let [receiver, other_tag] = [7, 8].map(|tag| to.netns.run(move || Prober::open(tag).unwrap()));

    let deadline = Instant::now() + Duration::from_secs(30);
    while !receiver.received().contains(&from.overlay()) {
        assert!(Instant::now() < deadline, "no probe arrives through {through:?}");

        let origin = Origin {
            name: from.name.as_str().into(),
            overlay: from.overlay(),
            underlay: from.underlay().into(),
            network: NetworkId(0),
            vni: 4200,
            vxlan_port: 4789,
        };

        let through = through.map_or(to.underlay(), |slot| slot.address(to.number.into())).into();
        let target = Target { name: to.name.as_str().into(), overlay: to.overlay(), through };
        from.netns.run(move || Prober::open(7)?.send(&origin, &[target])).unwrap();
    }

    assert!(other_tag.received().is_empty());
}

#[tokio::test]
async fn clear_text_probe_arrives() {
    probe(&World::running(2, 0).await, None);
}

#[tokio::test]
#[ignore = "needs a kernel with WireGuard"]
async fn connection_survives_every_encryption_phase() {
    let mut world = World::running(2, 1).await;
    let client = world.nodes[0].pods[0].clone();
    let server = world.nodes[1].pods[0].address;
    let mut stream = client.netns.run(move || TcpStream::connect((server, 8080)).unwrap());
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    // Skip the server's greeting.
    stream.read_exact(&mut [0; "n2-10 10.42.1.10\n".len()]).unwrap();

    world.nodes[1].netns.sh("nft 'add table netdev wire; add counter netdev wire clear
        add chain netdev wire in { type filter hook ingress device u0 priority 0; }
        add rule netdev wire in udp dport 4789 counter name clear'");

    // A VPN must not divert the tunnel addresses either.
    world.nodes[0].netns.sh(crate::vpn::EXIT_NODE);

    // Each entry has the devices, the sender and whether clear text is refused; then the path to probe, if any.
    let phases: [((&[Slot], _, _), _); 9] = [
        ((&[First], None, false), Some(Some(First))),
        ((&[First], Some(First), false), None),
        ((&[First], Some(First), true), None),
        ((&[First, Second], Some(First), true), Some(Some(Second))),
        ((&[First, Second], Some(Second), true), None),
        ((&[Second], Some(Second), true), None),
        ((&[Second], Some(Second), false), Some(None)),
        ((&[Second], None, false), None),
        ((&[], None, false), None),
    ];

    for (phase, probe_path) in phases {
        world.nodes[1].netns.sh("nft reset counter netdev wire clear");
        for index in 0..2 {
            apply_phase(&mut world, index, phase).await;
            stream.write_all(&[7; 50_000]).unwrap();
            stream
                .read_exact(&mut [0; 50_000])
                .unwrap_or_else(|error| panic!("{phase:?} on {index}: {error}"));
        }

        let clear_text_counter = world.nodes[1].netns.sh("nft list counter netdev wire clear");
        assert!(!phase.2 || clear_text_counter.contains("packets 0"), "{phase:?}: {clear_text_counter}");
        assert!(
            phase.1.is_some() || !clear_text_counter.contains("packets 0"),
            "{phase:?}: {clear_text_counter}"
        );

        if let Some(slot) = phase.1 {
            let spoofed_counter = || world.nodes[0].netns.sh("nft list counter inet skein spoofed");
            let count_before = spoofed_counter();
            assert!(client.netns.udp_greeting(&format!("{}:4789", slot.address(2))).is_err());
            assert_ne!(spoofed_counter(), count_before);
        }

        if let Some(through) = probe_path {
            probe(&world, through);
        }
    }
}
