//! The faults of a run, each of which lasts until it is healed.

use std::collections::BTreeSet;
use std::rc::Rc;

use raft_store::NodeId;

use crate::cpu::Quota;
use crate::world::World;

const DAY_MS: i64 = 86_400_000;

#[derive(Debug, Clone)]
pub enum Fault {
    PowerCut(Vec<NodeId>),
    AgentKill(NodeId),
    Partition(BTreeSet<NodeId>),
    BrokenLinks(Vec<(NodeId, NodeId)>),
    PacketLoss { node: NodeId, percent: u64 },
    SlowDisk { node: NodeId, sync_ms: u64 },
    WrongClock { node: NodeId, offset_ms: i64 },
    SlowCpu { nodes: Vec<NodeId>, percent: u64, period_ms: u64 },
}

impl Fault {
    pub fn random(world: &World) -> Fault {
        let nodes: Vec<NodeId> = world.machines().iter().map(|machine| machine.id).collect();
        let node = pick_victim(world, &nodes);
        let other = world.pick(&nodes);
        let several = || {
            let others = (0..world.random(0..nodes.len() as u64)).map(|_| world.pick(&nodes));
            BTreeSet::from_iter(others.chain([node]))
        };

        match world.random(0..16) {
            0..=2 => Fault::PowerCut(vec![node]),
            3 => Fault::PowerCut(several().into_iter().collect()),
            4 => Fault::AgentKill(node),
            5 | 6 => Fault::Partition([node].into()),
            7 => Fault::Partition(several()),
            8 => Fault::BrokenLinks(world.pick(&[vec![(node, other)], vec![(node, other), (other, node)]])),
            9 => Fault::PacketLoss { node, percent: world.random(1..40) },
            10 | 11 => Fault::SlowDisk { node, sync_ms: world.pick(&[200, 2_000, 40_000]) },
            12 => {
                let offset_ms = world.pick(&[30_000, 3_600_000, 400 * DAY_MS]);
                Fault::WrongClock { node, offset_ms: offset_ms * world.pick(&[1, -1]) }
            }
            _ => Fault::SlowCpu {
                nodes: world.pick(&[vec![node], several().into_iter().collect()]),
                percent: world.pick(&[2, 5, 10]),
                period_ms: world.pick(&[100, 100, 400, 1_500]),
            },
        }
    }

    pub fn inject(&self, world: &World) {
        let mut network = world.network.borrow_mut();

        match self {
            Fault::PowerCut(nodes) => {
                for node in nodes {
                    world.cut_power(*node);
                }
            }
            Fault::AgentKill(node) => world.kill_agent(*node),
            Fault::Partition(group) => network.partitions.push(group.clone()),
            Fault::BrokenLinks(links) => network.broken_links.extend(links),
            Fault::PacketLoss { node, percent } => {
                network.loss_percent.insert(*node, *percent);
            }
            Fault::SlowDisk { node, sync_ms } => world.machine(*node).slow_sync_ms.set(Some(*sync_ms)),
            Fault::WrongClock { node, offset_ms } => world.machine(*node).wall_offset_ms.set(*offset_ms),
            Fault::SlowCpu { nodes, percent, period_ms } => {
                for node in nodes {
                    let quota = Quota {
                        percent: *percent,
                        period_ms: *period_ms,
                        phase_ms: world.random(0..*period_ms),
                    };
                    world.machine(*node).cpu.quota.set(Some(quota));
                }
            }
        }
    }

    pub fn heal(&self, world: &Rc<World>) {
        match self {
            Fault::PowerCut(nodes) => {
                for node in nodes {
                    world.start(*node);
                }
            }
            Fault::AgentKill(node) => world.start(*node),
            Fault::Partition(group) => world.network.borrow_mut().partitions.retain(|other| other != group),
            Fault::BrokenLinks(links) => {
                world.network.borrow_mut().broken_links.retain(|link| !links.contains(link))
            }
            Fault::PacketLoss { node, .. } => {
                world.network.borrow_mut().loss_percent.remove(node);
            }
            Fault::SlowDisk { node, .. } => world.machine(*node).slow_sync_ms.set(None),
            Fault::WrongClock { node, .. } => world.machine(*node).wall_offset_ms.set(0),
            Fault::SlowCpu { nodes, .. } => {
                for node in nodes {
                    world.machine(*node).cpu.quota.set(None);
                }
            }
        }
    }
}

/// The leader and the voters are hit more often than their share, also in a large cluster.
fn pick_victim(world: &World, nodes: &[NodeId]) -> NodeId {
    let agents = world.agents();
    let leaders = agents.iter().filter(|agent| agent.store.leadership.get().epoch.is_some());
    let leaders: Vec<NodeId> = leaders.map(|agent| agent.id).collect();
    let voters = world.history.borrow().view.as_ref().unwrap().members().voters.clone();

    match world.random(0..4) {
        0 if !leaders.is_empty() => world.pick(&leaders),
        1 => world.pick(&voters),
        _ => world.pick(nodes),
    }
}
