//! No operation that the survey of obstacles permits ends the quorum, whatever faults the cluster has at that time.

use std::cell::Cell;
use std::rc::Rc;

use api::skein_v1::obstacles::Operation;
use raft_store::NodeId;

use crate::agent::Agent;
use crate::bug::Bug;
use crate::faults::Fault;
use crate::history::{Check, Violation};
use crate::objects;
use crate::run::Run;

/// Those that take a node down, unless it is the only voter.
const OPERATIONS: [Operation; 4] =
    [Operation::Reboot, Operation::Reset, Operation::Upgrade, Operation::Drill];
const ROUNDS: usize = 6;
const FAULT_MS: u64 = 3_600_000;
const SETTLE_MS: u64 = 2_000;
const ELECTION_MS: u64 = 60_000;
const RECOVERY_MS: u64 = 600_000;

#[derive(Debug, Default)]
struct Verdicts {
    permitted: usize,
    refused: usize,
}

/// Runs a task on an agent until it has ended.
fn complete(
    run: &mut Run,
    agent: &Rc<Agent>,
    task: impl Future<Output = bool> + 'static,
) -> Result<bool, Violation> {
    let result = Rc::new(Cell::new(None));
    let sender = result.clone();
    agent.spawn(async move { sender.set(Some(task.await)) });

    loop {
        run.advance(50)?;
        if let Some(result) = result.get() {
            return Ok(result);
        }
    }
}

fn accepts_write(run: &mut Run) -> Result<bool, Violation> {
    let end_ms = run.world.now_ms() + ELECTION_MS;

    while run.world.now_ms() < end_ms {
        for agent in run.world.agents() {
            let writer = agent.clone();
            if complete(run, &agent, async move {
                writer.transact(objects::put("probe", ""), None).await.is_ok()
            })? {
                return Ok(true);
            }
        }
    }

    Ok(false)
}

/// Takes a node down if an agent permits that. Returns whether it did.
fn attempt(run: &mut Run, operation: Operation, asked: &Rc<Agent>, node: NodeId) -> Result<bool, Violation> {
    let agent = asked.clone();
    if !complete(run, asked, async move { agent.permits(operation, &objects::node_name(node)).await })? {
        return Ok(false);
    }

    run.inject(Fault::PowerCut(vec![node]), FAULT_MS);
    if !accepts_write(run)? {
        let detail = format!("node{} permitted the {} of node{}", asked.id.0, operation.as_str(), node.0);
        return Err(Violation { check: Check::Quorum, detail });
    }

    Ok(true)
}

fn lasting_fault(run: &Run) -> Fault {
    let world = &run.world;
    let nodes: Vec<NodeId> = world.machines().iter().map(|machine| machine.id).collect();
    let node = world.pick(&nodes);
    let other = world.pick(&nodes);

    match world.random(0..6) {
        0 => Fault::PowerCut(vec![node]),
        1 => Fault::AgentKill(node),
        2 => Fault::Partition([node].into()),
        3 => Fault::BrokenLinks(vec![(node, other)]),
        _ => Fault::BrokenLinks(vec![(node, other), (other, node)]),
    }
}

fn play(seed: u64, nodes: usize, verdicts: &mut Verdicts) -> Result<(), Violation> {
    let mut run = Run::form_empty(seed, nodes, None)?;

    for _ in 0..ROUNDS {
        for _ in 0..run.world.random(0..nodes as u64) {
            run.inject(lasting_fault(&run), FAULT_MS);
        }
        run.advance(run.world.random(0..SETTLE_MS))?;

        // Each permitted operation leaves the next with less to spare.
        for _ in 0..3 {
            let agents = run.world.agents();
            if agents.is_empty() {
                break;
            }

            let operation = run.world.pick(&OPERATIONS);
            let asked = run.world.pick(&agents);
            let node = run.world.pick(&agents).id;
            if attempt(&mut run, operation, &asked, node)? {
                verdicts.permitted += 1;
            } else {
                verdicts.refused += 1;
            }
        }

        run.heal_and_form(RECOVERY_MS)?;
    }

    Ok(())
}

#[test]
fn no_permitted_operation_ends_the_quorum() {
    let mut verdicts = Verdicts::default();
    for (seed, nodes) in (0..6).zip([3, 5, 4].into_iter().cycle()) {
        assert_eq!(play(seed, nodes, &mut verdicts), Ok(()), "seed {seed} with {nodes} nodes");
    }

    assert!(verdicts.permitted > 20 && verdicts.refused > 20, "{verdicts:?}");
}

#[test]
fn ignored_links_let_a_drill_end_the_quorum() {
    let drill = |bug| {
        let mut run = Run::form_empty(1, 3, bug)?;
        run.inject(Fault::BrokenLinks(vec![(NodeId(2), NodeId(3)), (NodeId(3), NodeId(2))]), FAULT_MS);
        run.advance(SETTLE_MS)?;

        let agent = run.world.agent(NodeId(1)).unwrap();
        attempt(&mut run, Operation::Drill, &agent, NodeId(1))
    };

    assert_eq!(drill(None), Ok(false));
    assert_eq!(drill(Some(Bug::IgnoredLinks)).unwrap_err().check, Check::Quorum);
}
