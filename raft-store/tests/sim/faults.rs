//! Fault injection. Each run draws its own mix of faults, so some runs have mostly packet loss and others
//! mostly power loss.

use prost::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft_store::autopilot::{Candidate, Next};
use raft_store::*;
use rand::RngExt;

use crate::world::{Event, Faults, World};

/// The number of nodes in a run. Non-voters are observers.
pub const NODES: u64 = 7;

/// The range of clock rates, in thousandths of true time.
const CLOCK_RATES: std::ops::RangeInclusive<u64> = 950..=1_050;
/// The longest time for which a clock stops or a process is starved of CPU.
const STALL_MS: u64 = 5_000;

/// A run's fault mix: how often each fault occurs, and how unreliable the network is.
pub struct FaultMix {
    weights: Vec<(u32, Fault)>,
    pub faults: Faults,
    pub pause_ms: u64,
    /// The production autopilot changes the membership, instead of random changes.
    pub autopilot: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crash,
    Kill,
    CrashAfterOutbox,
    CrashAll,
    FailDiskStep,
    ReadError,
    Pause,
    ClockJump,
    StopClock,
    Starve,
    Isolate,
    CutOneWay,
    Partition,
    Heal,
    ChangeMembers,
    Transfer,
    Corrupt,
    Wipe,
    FillDisk,
    SlowDisk,
    MuteFeeds,
    Nothing,
}

impl FaultMix {
    pub fn draw(world: &mut World) -> FaultMix {
        let rng = &mut world.rng;
        let mut weight = |fault: Fault, max: u32| (rng.random_range(0..=max), fault);
        let weights = vec![
            weight(Fault::Crash, 3),
            weight(Fault::Kill, 2),
            weight(Fault::CrashAfterOutbox, 2),
            weight(Fault::CrashAll, 1),
            weight(Fault::FailDiskStep, 3),
            weight(Fault::ReadError, 1),
            weight(Fault::Pause, 3),
            weight(Fault::ClockJump, 1),
            weight(Fault::StopClock, 2),
            weight(Fault::Starve, 1),
            weight(Fault::Isolate, 2),
            weight(Fault::CutOneWay, 2),
            weight(Fault::Partition, 1),
            (3, Fault::Heal),
            weight(Fault::ChangeMembers, 3),
            weight(Fault::Transfer, 1),
            weight(Fault::Corrupt, 1),
            weight(Fault::Wipe, 1),
            weight(Fault::FillDisk, 1),
            weight(Fault::SlowDisk, 1),
            weight(Fault::MuteFeeds, 2),
            (2, Fault::Nothing),
        ];

        let faults = Faults {
            loss: rng.random_range(0.0..0.3),
            duplicate: rng.random_range(0.0..0.5),
            max_delay_ms: rng.random_range(1..200),
            long_delay: if rng.random_bool(0.3) { rng.random_range(0.0..0.02) } else { 0.0 },
            corruption: if rng.random_bool(0.3) { 0.01 } else { 0.0 },
            false_suspicion: if rng.random_bool(0.5) { rng.random_range(0.0..0.2) } else { 0.0 },
            crash_before_sync: if rng.random_bool(0.5) { rng.random_range(0.0..0.01) } else { 0.0 },
            snapshot_failure: if rng.random_bool(0.5) { rng.random_range(0.0..0.5) } else { 0.0 },
            forge: if rng.random_bool(0.3) { 0.003 } else { 0.0 },
        };

        let pause_ms = rng.random_range(100..1_500);
        for id in 1..=NODES {
            // One clock in four runs at an extreme of the allowed drift.
            let rate = match world.rng.random_range(0..8) {
                0 => *CLOCK_RATES.start(),
                1 => *CLOCK_RATES.end(),
                _ => world.rng.random_range(CLOCK_RATES),
            };

            let now = world.now;
            world.nodes.get_mut(&id).unwrap().clock.set_rate(now, rate);
        }

        let autopilot = world.rng.random_bool(0.5);
        world.ticks_per_batch = if world.rng.random_bool(0.5) { 3 } else { 1 };
        FaultMix { weights, faults, pause_ms, autopilot }
    }

    /// Injects one fault, chosen by weight.
    pub fn inject_random(&self, world: &mut World) {
        let total: u32 = self.weights.iter().map(|(weight, _)| weight).sum();
        let mut draw = world.rng.random_range(0..total);
        let mut fault = Fault::Nothing;
        for (weight, kind) in &self.weights {
            if draw < *weight {
                fault = *kind;
                break;
            }
            draw -= weight;
        }

        let ids: Vec<u64> = world.nodes.keys().copied().filter(|id| !world.nodes[id].broken).collect();
        let id = ids[world.rng.random_range(0..ids.len())];
        if self.inject(world, fault, id, &ids) {
            world.count(&format!("{fault:?}"));
        }
    }

    /// Injects a fault, and returns whether it had an effect. Delayed faults, such as a disk that will fail,
    /// are counted when they occur.
    fn inject(&self, world: &mut World, fault: Fault, id: u64, ids: &[u64]) -> bool {
        let now = world.now;
        let is_running = world.is_running(id);
        let cut_count = world.cut_links.len();

        match fault {
            Fault::Crash => crash_and_restart(world, id),
            Fault::Kill => {
                world.kill(id);
                restart_soon(world, id);
            }
            Fault::CrashAfterOutbox => {
                world.crash_after_outbox(id);
                restart_soon(world, id);
            }
            Fault::CrashAll => {
                for id in ids {
                    crash_and_restart(world, *id);
                }
            }
            Fault::FailDiskStep => {
                let after = world.rng.random_range(0..25);
                world.nodes[&id].disk.fail_step(Some(after));
                return false;
            }
            Fault::ReadError => {
                let after = world.rng.random_range(0..12);
                world.nodes[&id].disk.fail_read(Some(after));

                if world.rng.random_bool(0.5) {
                    world.kill(id);
                    restart_soon(world, id);
                }

                return false;
            }
            Fault::Pause => {
                let max = if world.rng.random_bool(0.1) { 30_000 } else { 3_000 };
                let until = now + world.rng.random_range(100..max);
                let node = world.nodes.get_mut(&id).unwrap();
                node.paused_until = node.paused_until.max(until);
            }
            Fault::ClockJump => {
                let ahead = world.rng.random_range(1..3_600_000);
                world.nodes.get_mut(&id).unwrap().clock.jump(now, ahead);
            }
            Fault::StopClock => stop_clock(world, id),
            Fault::Starve => {
                let until = now + world.rng.random_range(500..STALL_MS);
                world.nodes.get_mut(&id).unwrap().starved_until = until;
            }
            Fault::Isolate | Fault::CutOneWay | Fault::Partition => {
                partition(world, fault, id, ids);
                return world.cut_links.len() > cut_count;
            }
            Fault::Heal => {
                let had_faults = cut_count > 0 || !world.muted.is_empty();
                world.cut_links.clear();
                world.muted.clear();

                for node in world.nodes.values() {
                    node.disk.set_capacity(None);
                }

                return had_faults;
            }
            Fault::FillDisk => {
                let free_bytes = world.rng.random_range(0..16 << 10);
                let disk = &world.nodes[&id].disk;
                disk.set_capacity(Some(disk.used() + free_bytes));
                return false;
            }
            Fault::MuteFeeds => return world.muted.insert(id),
            Fault::SlowDisk => {
                let slow_ms =
                    if world.rng.random_bool(0.3) { world.rng.random_range(1_001..30_000) } else { 300 };
                let node = world.nodes.get_mut(&id).unwrap();
                node.slow_until = now + 5_000;
                node.slow_ms = slow_ms;
                return false;
            }
            Fault::ChangeMembers => return !self.autopilot && change_members(world),
            Fault::Transfer => {
                let to = NodeId(id);
                for node in ids {
                    world.input(*node, Input::TransferLeadership { to });
                }
                return world.leader().is_some_and(|leader| leader != id) && world.members().is_voter(to);
            }
            Fault::Corrupt => return corrupt_disk(world, id),
            Fault::Wipe => return wipe(world, id),
            Fault::Nothing => return false,
        }

        is_running
    }
}

fn partition(world: &mut World, fault: Fault, id: u64, ids: &[u64]) {
    match fault {
        Fault::Isolate => world.isolate(id),
        Fault::CutOneWay => {
            let other = ids[world.rng.random_range(0..ids.len())];
            if other != id {
                world.cut_links.insert((id, other));
            }
        }
        _ => {
            let (left, right): (Vec<u64>, Vec<u64>) =
                ids.iter().copied().partition(|_| world.rng.random_bool(0.5));
            for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
                world.cut_links.extend([(a, b), (b, a)]);
            }
        }
    }
}

/// Stops a node's clock, either alone or by pausing the whole machine.
fn stop_clock(world: &mut World, id: u64) {
    let now = world.now;
    let ms = world.rng.random_range(100..STALL_MS);
    let pauses_node = world.rng.random_bool(0.5);
    let node = world.nodes.get_mut(&id).unwrap();
    node.clock.stop(now, ms);

    if pauses_node {
        node.paused_until = node.paused_until.max(now + ms);
    }
}

pub fn crash_and_restart(world: &mut World, id: u64) {
    world.crash(id);
    restart_soon(world, id);
}

fn restart_soon(world: &mut World, id: u64) {
    let restart_at = world.now + world.rng.random_range(1..800);
    world.schedule(restart_at, Event::Restart(id));
}

/// Whether this node may be lost permanently. A second one is never lost before the first is replaced,
/// because that could really lose data.
fn may_break(world: &World, id: u64) -> bool {
    let members = world.members();
    // A pending membership change could promote the node that breaks now.
    let is_settled = world.leader().and_then(|leader| world.status(leader)).is_some_and(|status| {
        !status.joint && status.commit == status.last_index && status.voters == members.voters
    });
    if !is_settled {
        return false;
    }

    let broken_count =
        world.nodes.iter().filter(|(other, node)| node.broken && members.contains(NodeId(**other))).count();
    broken_count == 0 && (!members.is_voter(NodeId(id)) || (members.voters.len() >= 3 && !members.is_joint()))
}

/// Flips a bit, zeroes a sector, or overwrites one with another. The log's last batch is spared, because
/// damage there looks like a torn write. Opening the store must detect the damage and fail.
fn corrupt_disk(world: &mut World, id: u64) -> bool {
    if !may_break(world, id) {
        return false;
    }

    world.crash(id);
    let disk = world.nodes[&id].disk.clone();
    let Ok(mut names) = disk.list() else { return false };
    names.sort();

    // The reserve holds no data, and temporary or obsolete files are never read.
    names.retain(|name| ![".new", ".old"].iter().any(|end| name.ends_with(end)) && name != "reserve");

    let last_segment = names.iter().filter(|name| name.starts_with("log-")).max().cloned();
    let snapshot = names.iter().filter(|name| name.starts_with("snap-")).max().cloned();
    names.retain(|name| !name.starts_with("snap-") || Some(name) == snapshot.as_ref());

    let covered = covered(&disk, &names, snapshot.as_deref());
    names.retain(|name| !covered.contains(name));

    let restart_at = world.now + world.rng.random_range(1..800);
    if names.is_empty() {
        world.schedule(restart_at, Event::Restart(id));
        return false;
    }

    let name = names[world.rng.random_range(0..names.len())].clone();
    let bytes = disk.read(&name).unwrap_or_default();
    let length =
        if Some(&name) == last_segment.as_ref() { length_before_last_batches(&bytes) } else { bytes.len() };
    let offset = world.rng.random_range(0..length.max(1));

    let sector = offset / SECTOR;
    let sectors = length / SECTOR;
    let has_changed = length > 0
        && match world.rng.random_range(0..3) {
            1 if sector < sectors => disk.misplace(&name, sector, None),
            2 if sector < sectors => {
                let from = world.rng.random_range(0..sectors);
                disk.misplace(&name, sector, Some(from))
            }
            _ => disk.flip(&name, offset, 1 << world.rng.random_range(0..8)),
        };

    if !has_changed {
        world.schedule(restart_at, Event::Restart(id));
        return false;
    }

    match Replica::open(disk.image(), world.config(id, 9_999)) {
        Err(
            OpenError::Corrupt { .. }
            | OpenError::OtherVersion { .. }
            | OpenError::OtherCluster { .. }
            | OpenError::OtherNode { .. },
        ) => {}
        Err(other) => panic!("C8: damage in {name} at {offset} is reported as {other}"),
        Ok(_) => panic!("C8: damage in {name} at {offset} of {length} goes unnoticed"),
    }

    replace_broken(world, id);
    true
}

const SECTOR: usize = 512;
/// The offset of the base index in a segment's header (docs/formats).
const BASE_INDEX_OFFSET: usize = 60;

/// The segments that the snapshot covers, because the next one starts at or before its index. They are never
/// read again, only deleted.
fn covered(disk: &sim_disk::MemDisk, names: &[String], snapshot: Option<&str>) -> Vec<String> {
    let index =
        snapshot.and_then(|name| u64::from_str_radix(name.strip_prefix("snap-")?, 16).ok()).unwrap_or(0);
    let segments: Vec<&String> = names.iter().filter(|name| name.starts_with("log-")).collect();
    let base_index = |name: &String| {
        let header = disk.read(name).ok()?;
        Some(u64::from_le_bytes(header.get(BASE_INDEX_OFFSET..BASE_INDEX_OFFSET + 8)?.try_into().ok()?))
    };
    let pairs = segments.windows(2).take_while(|pair| base_index(pair[1]).is_some_and(|base| base <= index));

    pairs.map(|pair| pair[0].clone()).collect()
}

/// The length of a segment before its last three batches, one of which may be torn.
fn length_before_last_batches(segment: &[u8]) -> usize {
    let batch_offsets: Vec<usize> =
        (512..segment.len()).step_by(8).filter(|at| segment[*at..].starts_with(b"BAT1")).collect();
    batch_offsets.len().checked_sub(3).map_or(0, |third_last| batch_offsets[third_last])
}

/// Wipes a node's disk. The node must not come back under its old ID.
fn wipe(world: &mut World, id: u64) -> bool {
    if !may_break(world, id) {
        return false;
    }

    world.crash(id);
    let result = Replica::open(sim_disk::MemDisk::new(), world.config(id, 9_998));
    assert!(matches!(result, Err(OpenError::Empty)), "C10: a node without its disk starts again");

    replace_broken(world, id);
    true
}

/// Marks a node as permanently broken, and adds a new node to replace it.
fn replace_broken(world: &mut World, id: u64) {
    let node = world.nodes.get_mut(&id).unwrap();
    node.broken = true;
    node.replica = None;
    let new_id = world.nodes.keys().max().unwrap() + 1;
    world.add(new_id);
    world.count("node lost permanently");
}

/// Makes a random membership change, well timed or not: it replaces a broken node, or adds, promotes or demotes one.
pub fn change_members(world: &mut World) -> bool {
    let Some(leader) = world.leader() else { return false };
    let Some(status) = world.status(leader) else { return false };

    let members = world.view(leader).members().clone();
    let is_broken = |id: &NodeId| world.nodes.get(&id.0).is_none_or(|node| node.broken);
    let member_ids: Vec<NodeId> = members.voters.iter().chain(&members.learners).copied().collect();
    let broken: Vec<NodeId> = member_ids.iter().copied().filter(is_broken).collect();

    let spare: Vec<NodeId> = world
        .nodes
        .iter()
        .filter(|(_, node)| !node.broken)
        .map(|(id, _)| NodeId(*id))
        .filter(|id| !member_ids.contains(id))
        .collect();

    let has_caught_up =
        |id: &NodeId| status.peers.iter().any(|peer| peer.id == *id && peer.matched + 20 > status.last_index);
    let learner = members.learners.iter().copied().find(|id| has_caught_up(id) && !is_broken(id));

    let rng = &mut world.rng;
    let spare = (!spare.is_empty()).then(|| spare[rng.random_range(0..spare.len())]);
    let voter = members.voters[rng.random_range(0..members.voters.len())];
    let has_many_voters = members.voters.len() > 3;
    let changes = match (broken.first(), learner, spare) {
        (Some(broken), Some(learner), _) if members.is_voter(*broken) => {
            vec![MemberChange::Remove(*broken), MemberChange::AddVoter(learner)]
        }
        (Some(broken), None, Some(spare)) if members.is_voter(*broken) && rng.random_bool(0.7) => {
            vec![MemberChange::AddLearner(spare)]
        }
        (Some(broken), ..) => vec![MemberChange::Remove(*broken)],
        (None, Some(learner), _) => match rng.random_range(0..6) {
            0 | 1 => vec![MemberChange::AddLearner(voter), MemberChange::AddVoter(learner)],
            2 => vec![MemberChange::Remove(voter), MemberChange::AddVoter(learner)],
            3 => vec![MemberChange::Remove(learner)],
            _ => vec![MemberChange::AddVoter(learner)],
        },
        (None, None, Some(spare)) if rng.random_bool(0.6) => vec![MemberChange::AddLearner(spare)],
        (None, None, _) if has_many_voters && rng.random_bool(0.5) => vec![MemberChange::AddLearner(voter)],
        (None, None, _) if has_many_voters => vec![MemberChange::Remove(voter)],
        (None, None, _) => vec![MemberChange::Remove(NodeId(leader))],
    };

    let id = world.clients.next_proposal_id();
    world.checks.membership.record_request(&changes);
    world.input(leader, Input::ChangeMembers { id, changes });

    true
}

/// Runs one step of the autopilot on every node that considers itself the leader, including a deposed one.
pub fn step_autopilots(world: &mut World) {
    let is_leader =
        |id: &u64| world.is_awake(*id) && world.status(*id).is_some_and(|status| status.established);
    let leaders: Vec<u64> = world.nodes.keys().copied().filter(is_leader).collect();
    if leaders.len() > 1 {
        world.count("two autopilots at once");
    }

    for leader in leaders {
        step_autopilot(world, leader);
    }
}

/// Runs one leader's autopilot. Nodes that its side of the network cannot reach count as dead, and
/// permanently broken ones as removed.
fn step_autopilot(world: &mut World, leader: u64) {
    let Some(status) = world.status(leader) else { return };
    let candidates: Vec<Candidate> = world
        .nodes
        .iter()
        .filter(|(_, node)| !node.broken)
        .map(|(id, _)| Candidate {
            id: NodeId(*id),
            zone: ["a", "b"][(*id % 2) as usize].into(),
            may_vote: true,
            avoid_as_voter: false,
            dead: world.seems_dead(leader, &status.voters, *id),
        })
        .collect();

    let binaries: Vec<Supported> = candidates.iter().map(|member| world.supported(member.id.0)).collect();
    let view = world.view(leader);
    if let Some(version) = version::raise(view.version(), binaries) {
        world.count("raise of the version proposed");
        let id = world.clients.next_proposal_id();
        let command = Command::SetVersion { version, epoch: view.epoch() };
        world.input(leader, Input::Propose { id, command });
    }

    let now = world.clock(leader);
    let autopilot = world.autopilots.entry((leader, status.term)).or_default();
    match autopilot.next(now, &candidates, None, &status) {
        Next::Nothing => {}
        Next::HandOver(to) => world.input(leader, Input::TransferLeadership { to }),
        Next::Change(changes) => {
            let id = world.clients.next_proposal_id();
            world.count("change by the autopilot");
            world.input(leader, Input::ChangeMembers { id, changes });
        }
    }
}

/// A Raft proposal message, which no replica ever sends. Accepting it would let any node write arbitrary entries.
pub fn forged_proposal(envelope: &[u8], from: u64, to: u64, term: u64) -> Vec<u8> {
    let entry = Entry { data: b"forged".to_vec(), ..Entry::default() };
    let kind = MessageType::MsgPropose as i32;
    let message = Message { msg_type: kind, from, to, term, entries: vec![entry], ..Message::default() };
    let mut bytes = envelope.to_vec();
    message.encode(&mut bytes).unwrap();
    bytes
}
