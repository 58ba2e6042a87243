//! Compares the schedule with a driver that gives every timer its own alarm, in virtual time.

use raft_store::version::NEWEST;

use super::*;

const VOTERS: u64 = 5;

enum Event {
    Alarm,
    Input(Input),
    Digest(NodeId, u32),
}

#[derive(Default)]
struct World {
    nodes: BTreeMap<u64, Gossip>,
    members: Vec<u64>,
    version: Version,
    /// The cores are driven directly.
    is_unscheduled: bool,
    events: BTreeMap<(u64, u64), (u64, Event)>,
    event_count: u64,
    now_ms: u64,
    exchanges: u64,
    packets: u64,
}

impl World {
    fn settled(size: u64, seed: u64, mut world: World) -> World {
        world.members = (0..size).collect();
        for id in 0..size {
            let seed = seed * 1_000 + id;
            let (core, effects) = Membership::settled(NodeId(id), &world.members, seed);
            let mut gossip = Gossip::new(core, seed);

            let started_ms = (0..1_000).choose(&mut gossip.rng).unwrap();
            for effect in effects {
                let Effect::Wake { after, timer } = effect else { continue };
                if world.is_unscheduled {
                    world.push(started_ms + millis(after), id, Event::Input(Input::Timer(timer)));
                } else {
                    gossip.set_timer(started_ms + millis(after), timer);
                }
            }

            world.push(gossip.due_ms(), id, Event::Alarm);
            world.nodes.insert(id, gossip);
        }

        world.run_for(1_500);
        world
    }

    fn push(&mut self, at_ms: u64, node: u64, event: Event) {
        self.event_count += 1;
        // Equal alarms replace each other.
        let order = if matches!(event, Event::Alarm) { u64::MAX - node } else { self.event_count };
        self.events.insert((at_ms, order), (node, event));
    }

    fn send(&mut self, to: NodeId, event: Event) {
        self.packets += 1;
        self.push(self.now_ms + 1, to.0, event);
    }

    fn run_for(&mut self, duration_ms: u64) {
        let end_ms = self.now_ms + duration_ms;
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end_ms) {
            let ((at_ms, _), (id, event)) = entry.remove_entry();
            self.now_ms = at_ms;
            if self.is_unscheduled { self.deliver_to_core(id, event) } else { self.deliver(id, event) }
        }
        self.now_ms = end_ms;
    }

    fn deliver_to_core(&mut self, id: u64, event: Event) {
        let (Some(node), Event::Input(input)) = (self.nodes.get_mut(&id), event) else { return };
        for effect in node.core.handle(input) {
            match effect {
                Effect::Send { to, bytes } => self.send(to, Event::Input(Input::Datagram(bytes))),
                Effect::Wake { after, timer } => {
                    self.push(self.now_ms + millis(after), id, Event::Input(Input::Timer(timer)))
                }
                Effect::Suspects(_) => {}
            }
        }
    }

    fn deliver(&mut self, id: u64, event: Event) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        match event {
            Event::Alarm if self.now_ms < node.due_ms() => return,
            Event::Alarm => {}
            Event::Input(input) => node.handle(self.now_ms, input),
            Event::Digest(from, digest) => node.compare(from, digest),
        }

        let actions = node.poll(self.now_ms, || Surroundings {
            members: self.members.iter().copied().map(NodeId).collect(),
            version: self.version,
            is_voter: id < VOTERS,
        });
        let due_ms = node.due_ms();
        assert!(due_ms > self.now_ms, "the driver would spin");
        self.push(due_ms, id, Event::Alarm);

        for action in actions {
            match action {
                Action::Send { to, bytes } => self.send(to, Event::Input(Input::Datagram(bytes))),
                Action::SendDigest { to, digest } => self.send(to, Event::Digest(NodeId(id), digest)),
                Action::Exchange(_) => self.exchanges += 1,
                Action::Suspects(_) => {}
            }
        }
    }
}

fn at_version(version: Version) -> World {
    World { version, ..World::default() }
}

/// The mean time from an observer's death until a given voter suspects it.
fn detection_ms(size: u64, is_unscheduled: bool) -> u64 {
    const SEEDS: u64 = 40;

    let mut total_ms = 0;
    for seed in 0..SEEDS {
        let mut world = World::settled(size, seed, World { is_unscheduled, ..at_version(NEWEST) });
        world.nodes.pop_last();
        while world.nodes[&0].core.suspects.is_empty() {
            world.run_for(10);
            total_ms += 10;
        }
    }

    println!("{size} nodes, unscheduled {is_unscheduled}: {} ms", total_ms / SEEDS);
    total_ms / SEEDS
}

#[test]
fn death_is_noticed_no_later_up_to_20_nodes() {
    for size in [3, 6, 20] {
        assert!(detection_ms(size, false) <= detection_ms(size, true));
    }
}

#[test]
fn death_is_noticed_less_than_a_second_later_in_a_large_cluster() {
    assert!(detection_ms(60, false) < detection_ms(60, true) + 1_000);
}

#[test]
fn probes_slow_down_above_20_nodes_from_version_7() {
    let packets_per_second = |size, version| {
        let mut world = World::settled(size, 1, at_version(version));
        world.packets = 0;
        world.run_for(10_000);
        world.packets / size / 10
    };

    assert_eq!(packets_per_second(20, NEWEST), 8);
    assert_eq!(packets_per_second(21, Version(6)), 8);
    assert_eq!(packets_per_second(21, NEWEST), 3);
    assert_eq!(packets_per_second(100, NEWEST), 2);
}

#[test]
fn members_that_agree_exchange_their_state_only_before_version_7() {
    let exchanges = |version| {
        let mut world = World::settled(5, 1, at_version(version));
        world.nodes.pop_last();
        world.exchanges = 0;
        world.run_for(30_000);
        world.exchanges
    };

    assert_eq!(exchanges(Version(6)), 12);
    assert_eq!(exchanges(NEWEST), 0);
}

#[test]
fn different_digest_starts_an_exchange() {
    let mut world = World::settled(5, 1, at_version(NEWEST));
    let outdated = world.nodes[&1].core.digest(&world.members);
    world.nodes.pop_last();
    world.run_for(3_000);

    world.exchanges = 0;
    world.deliver(0, Event::Digest(NodeId(1), outdated));
    assert_eq!(world.exchanges, 1);
}
