//! Tests several membership cores with simulated packets and virtual time.

use rand::Rng;

use super::*;

struct World {
    cores: Vec<Option<Membership>>,
    queue: Vec<(u64, usize, Input)>,
    now: u64,
    /// All packets are dropped.
    partitioned: bool,
    delay_ms: u64,
    loss_percent: u64,
    packets: u64,
    suspicions: usize,
    /// The first member runs only at multiples of this, and then handles its timers before its packets.
    stall_ms: u64,
}

impl World {
    fn new(count: usize) -> World {
        let mut world = World {
            cores: (0..count).map(|n| Some(Membership::new(NodeId(n as u64 + 1), 1, n as u64))).collect(),
            queue: Vec::new(),
            now: 0,
            partitioned: false,
            delay_ms: 1,
            loss_percent: 0,
            packets: 0,
            suspicions: 0,
            stall_ms: 1,
        };

        let ids: Vec<u64> = (1..=count as u64).collect();
        for at in 0..count {
            world.deliver(at, Input::Members(ids.clone()));
        }

        world
    }

    fn deliver(&mut self, at: usize, input: Input) {
        let Some(core) = &mut self.cores[at] else { return };
        for effect in core.handle(input) {
            match effect {
                Effect::Send { .. } if self.partitioned => {}
                Effect::Send { to, bytes } => {
                    self.packets += 1;
                    if StdRng::seed_from_u64(self.packets).next_u64() % 100 >= self.loss_percent {
                        self.queue.push((self.now + self.delay_ms, to.0 as usize - 1, Input::Datagram(bytes)))
                    }
                }
                Effect::Wake { after, timer } => {
                    self.queue.push((self.now + after.as_millis() as u64, at, Input::Timer(timer)))
                }
                Effect::Suspects(_) => self.suspicions += 1,
            }
        }
    }

    fn run_until(&mut self, end: u64) {
        loop {
            let next = (0..self.queue.len()).min_by_key(|at| self.turn_of(*at));
            match next {
                Some(at) if self.turn_of(at).0 <= end => {
                    self.now = self.turn_of(at).0;
                    let (due, to, input) = self.queue.remove(at);
                    let input = match input {
                        Input::Timer(timer) => {
                            Input::DelayedTimer(timer, Duration::from_millis(self.now - due))
                        }
                        input => input,
                    };
                    self.deliver(to, input);
                }
                _ => break,
            }
        }

        self.now = end;
    }

    /// When a queued input is handled, and its rank at that time.
    fn turn_of(&self, at: usize) -> (u64, bool, u64) {
        let (due, to, input) = &self.queue[at];
        if *to != 0 || self.stall_ms == 1 {
            return (*due, false, *due);
        }

        (due.next_multiple_of(self.stall_ms), matches!(input, Input::Datagram(_)), *due)
    }

    fn slowdown(&self, at: usize) -> u32 {
        self.cores[at].as_ref().unwrap().slowdown()
    }

    fn suspects(&self, at: usize) -> Vec<u64> {
        self.cores[at].as_ref().map(|core| core.suspects.iter().map(|id| id.0).collect()).unwrap_or_default()
    }
}

#[test]
fn a_silent_member_is_suspected_within_a_second_by_all() {
    let mut world = World::new(5);
    world.run_until(3_000);

    for at in 0..5 {
        assert_eq!(world.suspects(at), Vec::<u64>::new(), "no node is suspected while all respond");
    }

    world.cores[2] = None;
    world.run_until(4_500);

    for at in [0, 1, 3, 4] {
        assert_eq!(world.suspects(at), [3], "seen by member {}", at + 1);
    }
}

#[test]
fn a_member_that_comes_back_with_its_next_boot_is_trusted_again() {
    let mut world = World::new(3);
    world.run_until(2_000);
    world.cores[2] = None;
    world.run_until(8_000);
    assert_eq!(world.suspects(0), [3]);

    world.cores[2] = Some(Membership::new(NodeId(3), 2, 77));
    world.deliver(2, Input::Members(vec![1, 2, 3]));
    world.run_until(12_000);
    assert_eq!(world.suspects(0), Vec::<u64>::new());
    assert_eq!(world.suspects(1), Vec::<u64>::new());
    assert_eq!(world.suspects(2), Vec::<u64>::new(), "nor does it suspect its own earlier boot");
}

#[test]
fn malformed_input_is_ignored() {
    let mut core = Membership::new(NodeId(1), 1, 1);
    assert_eq!(core.handle(Input::Datagram(vec![0xff; 100])), []);
    assert_eq!(core.handle(Input::Exchange(b"{".to_vec())), []);
}

#[test]
fn an_exchange_repairs_what_gossip_missed() {
    let mut world = World::new(3);
    world.run_until(3_000);

    // The second node receives nothing meanwhile and sends no probes, so only the exchange can tell it of the failure.
    let mut isolated = world.cores[1].take().unwrap();
    world.cores[2] = None;
    world.run_until(8_000);
    assert!(world.suspects(0).contains(&3));
    assert!(isolated.suspects.is_empty());

    let known = world.cores[0].as_ref().unwrap().state();
    let effects = isolated.handle(Input::Exchange(known));
    let third = BTreeSet::from([NodeId(3)]);
    assert!(effects.contains(&Effect::Suspects(third.clone())), "{effects:?}");
    assert_eq!(isolated.suspects, third, "it suspects the dead node, but not itself");
}

#[test]
fn a_member_that_was_never_met_is_suspected_until_it_responds() {
    let mut world = World::new(3);
    world.cores[2] = None;
    world.queue.clear();

    let ids = vec![1, 2, 3];
    for second in 1..=4 {
        world.deliver(0, Input::Members(ids.clone()));
        world.deliver(1, Input::Members(ids.clone()));
        world.run_until(second * 1_000);
    }

    assert_eq!(world.suspects(0), [3], "it died before this node started, so no gossip mentions it");

    world.cores[2] = Some(Membership::new(NodeId(3), 2, 9));
    world.deliver(2, Input::Members(ids));
    world.run_until(6_000);
    assert_eq!(world.suspects(0), Vec::<u64>::new());
}

#[test]
fn all_members_reconnect_after_a_total_network_outage() {
    for count in [2, 5] {
        let mut world = World::new(count);
        let ids: Vec<u64> = (1..=count as u64).collect();
        let run_one_second = |world: &mut World| {
            let end = world.now + 1_000;
            world.run_until(end);
            for at in 0..count {
                world.deliver(at, Input::Members(ids.clone()));
            }
        };

        for _ in 0..3 {
            run_one_second(&mut world);
        }

        world.partitioned = true;
        for _ in 0..20 {
            run_one_second(&mut world);
        }

        assert!((0..count).all(|at| world.suspects(at).len() == count - 1), "each node is isolated");

        world.partitioned = false;
        for _ in 0..10 {
            run_one_second(&mut world);
        }

        assert!((0..count).all(|at| world.suspects(at).is_empty()), "{count} nodes");
    }
}

#[test]
fn the_timeout_factor_prevents_suspicions_on_slow_links_that_lose_packets() {
    let suspicions_in_an_hour = |factor| {
        let mut world = World::new(3);
        for core in world.cores.iter_mut().flatten() {
            core.set_timeout_factor(factor);
        }

        world.run_until(3_000);
        world.delay_ms = 50;
        world.loss_percent = 1;
        world.run_until(3_600_000);

        world.suspicions
    };

    assert!(suspicions_in_an_hour(1) > 100);
    assert_eq!(suspicions_in_an_hour(4), 0);
}

#[test]
fn a_starved_member_suspects_only_the_dead() {
    let mut world = World::new(3);
    world.run_until(3_000);
    world.stall_ms = 700;

    for step in 5..100 {
        world.run_until(step * 700);
        assert_eq!(world.suspects(0), Vec::<u64>::new(), "after {step} stalls");
    }
    assert_eq!(world.slowdown(0), timing::GOSSIP_MAX_SLOWDOWN);
    assert_eq!(world.slowdown(1), 1, "a slow peer does not slow down the others");

    world.cores[1] = None;
    world.cores[2] = None;
    world.run_until(world.now + 15_000);
    assert_eq!(world.suspects(0), [2, 3]);
}

#[test]
fn the_timeouts_return_to_normal_once_timers_are_on_time() {
    let mut world = World::new(3);
    world.run_until(3_000);
    world.stall_ms = 200;
    world.run_until(30_000);
    assert!(world.slowdown(0) > 1);

    world.stall_ms = 1;
    world.run_until(45_000);
    assert_eq!(world.slowdown(0), 1);
}
