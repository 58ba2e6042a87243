//! Tests the order and the number of grants.

use super::*;

fn queue(slots: usize) -> FairQueue {
    FairQueue::new(Limits { slots, stall_timeout_ms: 1000 })
}

fn flow(name: &str, priority: i64) -> Flow {
    Flow { priority, name: name.into() }
}

fn enter(queue: &mut FairQueue, flow: &Flow, count: usize) -> Vec<Ticket> {
    (0..count).map(|_| queue.enter(flow, Stage::New)).collect()
}

fn grant_all(queue: &mut FairQueue, now_ms: u64) -> Vec<Ticket> {
    std::iter::from_fn(|| queue.grant(now_ms)).collect()
}

/// The order in which the tickets run, one at a time.
fn drain(queue: &mut FairQueue) -> Vec<Ticket> {
    let mut order = Vec::new();
    while let Some(ticket) = queue.grant(0) {
        order.push(ticket);
        queue.finish(0, ticket);
    }

    order
}

#[test]
fn higher_priority_goes_first_and_equal_ones_take_turns() {
    let mut queue = queue(1);
    let job = enter(&mut queue, &flow("job", 0), 3);
    let web = enter(&mut queue, &flow("web", 0), 2);
    let dns = enter(&mut queue, &flow("dns", 9), 2);

    assert_eq!(drain(&mut queue), [dns[0], dns[1], job[0], web[0], job[1], web[1], job[2]]);
}

#[test]
fn begun_work_precedes_new_work_and_cancelled_work_never_runs() {
    let mut queue = queue(1);
    let new = enter(&mut queue, &flow("job", 0), 2);
    let continued = queue.enter(&flow("job", 0), Stage::Continued);
    let other = queue.enter(&flow("web", 0), Stage::New);
    queue.cancel(new[0]);
    queue.cancel(other);

    assert_eq!(drain(&mut queue), [continued, new[1]]);
    assert!(queue.backlogs.is_empty() && queue.holders.is_empty());
}

#[test]
fn one_flow_cannot_take_the_reserve() {
    let mut queue = queue(2);
    let job = enter(&mut queue, &flow("job", 0), 100);
    assert_eq!(grant_all(&mut queue, 0), job[..2]);
    assert_eq!(queue.waiting(), 98);

    let others = ["a", "b", "c"].map(|name| enter(&mut queue, &flow(name, 0), 2)[0]);
    assert_eq!(grant_all(&mut queue, 0), others[..2]);
}

#[test]
fn slots_are_given_out_again_only_if_nothing_finishes() {
    let mut queue = queue(2);
    let job = enter(&mut queue, &flow("job", 0), 100);
    grant_all(&mut queue, 0);
    assert_eq!(grant_all(&mut queue, 999), []);
    assert_eq!(grant_all(&mut queue, 1000), job[2..4]);

    // The node is only slow.
    queue.finish(1900, job[0]);
    assert_eq!(grant_all(&mut queue, 2899), []);
}
