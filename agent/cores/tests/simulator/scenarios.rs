//! Runs with chosen faults. All durations are simulated.

use raft_store::NodeId;

use crate::bug::Bug;
use crate::convergence::running_pods;
use crate::faults::Fault;
use crate::run::Run;
use crate::user::WEB;

fn starve(run: &mut Run, nodes: impl Iterator<Item = u64>, duration_ms: u64) {
    run.inject(
        Fault::SlowCpu { nodes: nodes.map(NodeId).collect(), percent: 5, period_ms: 400 },
        duration_ms,
    );
}

/// Milliseconds from a power cut until as many stateless pods run as before.
fn failover_ms(run: &mut Run, victim: NodeId) -> u64 {
    let count = |run: &Run| running_pods(&run.world).iter().filter(|pod| pod.name.starts_with(WEB)).count();
    let wanted = count(run);
    let started_ms = run.world.now_ms();

    run.inject(Fault::PowerCut(vec![victim]), 600_000);
    assert!(count(run) < wanted, "the node had no pod");
    while count(run) < wanted {
        run.advance(20).unwrap();
    }

    run.world.now_ms() - started_ms
}

#[test]
fn starved_nodes_rarely_suspect_each_other() {
    let suspicions_in_a_minute = |bug| {
        let mut run = Run::form(1, 7, bug).unwrap();
        let before = run.world.history.borrow().counts.suspicions;
        starve(&mut run, 1..=7, 60_000);
        run.advance(60_000).unwrap();

        run.world.history.borrow().counts.suspicions - before
    };

    let without_slowdown = suspicions_in_a_minute(Some(Bug::IgnoredTimerDelay));
    let with_slowdown = suspicions_in_a_minute(None);
    println!("{with_slowdown} suspicions, and {without_slowdown} if late timers are ignored");
    assert!(with_slowdown * 10 < without_slowdown);
}

#[test]
fn starved_observer_does_not_delay_the_failover_of_another_node() {
    let mut run = Run::form(1, 4, None).unwrap();
    let view = run.view();
    let observer = (1..=4).find(|id| !view.members().is_voter(NodeId(*id))).unwrap();
    crate::user::set_cordoned(&run.world, NodeId(observer), true);
    starve(&mut run, [observer].into_iter(), 600_000);
    run.advance(20_000).unwrap();

    let follower = run
        .world
        .agents()
        .into_iter()
        .find(|agent| agent.id.0 != observer && agent.store.leadership.get().epoch.is_none());
    let took_ms = failover_ms(&mut run, follower.unwrap().id);
    assert!(took_ms < 2_000, "{took_ms} ms");
}

#[test]
fn starved_cluster_still_replaces_the_pods_of_a_dead_node() {
    let mut run = Run::form(1, 5, None).unwrap();
    starve(&mut run, 1..=5, 600_000);
    run.advance(30_000).unwrap();

    let took_ms = failover_ms(&mut run, NodeId(5));
    assert!(took_ms < 30_000, "{took_ms} ms");
}

/// Only about every second random run gets this far.
#[test]
fn fenced_pod_is_frozen_and_replaced_during_a_long_partition() {
    let mut run = Run::form(1, 3, None).unwrap();
    run.inject(Fault::Partition([NodeId(3)].into()), 600_000);
    run.advance(20_000).unwrap();
    run.heal_and_converge(60_000).unwrap();

    assert_eq!(run.world.history.borrow().counts.frozen_pods_replaced, 1);
}

/// The mean wake-ups and sent packets per second of the observers in an idle cluster.
fn idle_cost(nodes: usize) -> [f64; 2] {
    const SECONDS: u64 = 20;

    let mut run = Run::form_empty(1, nodes, None).unwrap();
    run.advance(20_000).unwrap();
    let mut observers = run.world.machines();
    observers.retain(|machine| !run.view().members().is_voter(machine.id));

    let take_rates = || {
        let wake_ups: u64 = observers.iter().map(|machine| machine.wake_ups.take()).sum();
        let packets: u64 = observers.iter().map(|machine| machine.sent_packets.take()).sum();
        [wake_ups, packets].map(|count| count as f64 / SECONDS as f64 / observers.len() as f64)
    };
    take_rates();
    run.advance(SECONDS * 1_000).unwrap();
    take_rates()
}

#[test]
fn idle_cost_of_an_observer_does_not_grow_with_the_cluster() {
    for (nodes, max_wake_ups, max_packets) in [(10, 17.0, 12.5), (21, 6.5, 5.2), (42, 6.5, 5.2)] {
        let [wake_ups, packets] = idle_cost(nodes);
        println!("{nodes} nodes: {wake_ups:.1} wake-ups and {packets:.1} packets per second");
        assert!(wake_ups <= max_wake_ups && packets <= max_packets);
    }
}

#[test]
fn quiet_observers_learn_of_a_new_leader_at_once() {
    let mut run = Run::form_empty(1, 22, None).unwrap();
    run.advance(20_000).unwrap();

    let leaders = |run: &Run| -> Vec<_> {
        run.world.agents().iter().map(|agent| agent.store.leadership.get().leader).collect()
    };
    let old_leader = leaders(&run)[0].unwrap();
    run.inject(Fault::PowerCut(vec![old_leader]), 600_000);
    run.advance(1_500).unwrap();

    assert!(leaders(&run).iter().all(|leader| leader.is_some_and(|leader| leader != old_leader)));
}
