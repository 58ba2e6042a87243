//! Tests which subscribers a change wakes.

use api::typed::Pod;
use futures_util::FutureExt;
use raft_store::Op;
use raft_store::timing::HISTORY_MS;

use super::*;
use crate::testing::Bed;

struct Fixture {
    bed: Bed,
    views: watch::Sender<View>,
    dispatcher: Dispatcher,
}

impl Fixture {
    fn new() -> Fixture {
        let bed = Bed::new(&[]);
        Fixture { views: watch::Sender::new(bed.view()), dispatcher: Dispatcher::new(&bed.view()), bed }
    }

    fn subscribe(&self) -> Subscription {
        self.dispatcher.subscriptions(self.views.subscribe()).subscribe()
    }

    fn write(&mut self, key: &str) {
        self.bed.write(vec![Op::Put { key: key.into(), value: b"{}".to_vec().into() }]);
    }

    fn publish(&mut self) {
        self.views.send_replace(self.bed.view());
        self.dispatcher.dispatch(&self.bed.view(), 0);
    }

    /// One subscriber each of a kind, of the key `a` and of the membership, with nothing pending.
    fn subscribers(&self) -> [Subscription; 3] {
        let mut subscribers =
            [self.subscribe().kinds(&[Pod::KIND]), self.subscribe().key("a"), self.subscribe().membership()];
        assert_eq!(take_wakeups(&mut subscribers), [true; 3], "subscribing counts as a change");
        subscribers
    }
}

fn take_wakeups<const N: usize>(subscriptions: &mut [Subscription; N]) -> [bool; N] {
    subscriptions.each_mut().map(|subscription| subscription.changed().now_or_never().is_some())
}

#[test]
fn a_write_wakes_only_the_subscribers_of_its_key() {
    let mut fixture = Fixture::new();
    let mut subscribers = fixture.subscribers();
    for (key, expected) in [
        ("o/core/configmaps/default/a", [false, false, false]),
        ("ab", [false, false, false]),
        ("o/core/pods/default/a", [true, false, false]),
        ("a", [false, true, false]),
    ] {
        fixture.write(key);
        fixture.publish();
        assert_eq!(take_wakeups(&mut subscribers), expected, "{key}");
    }
}

#[test]
fn replaced_keys_stop_waking_and_added_keys_miss_no_write() {
    let mut fixture = Fixture::new();
    let mut subscriber = [fixture.subscribe().key("a")];
    subscriber[0].view();
    fixture.write("b");
    fixture.publish();
    subscriber[0].set_keys(["b".to_string()]);
    assert_eq!(take_wakeups(&mut subscriber), [true]);

    subscriber[0].set_keys(["b".to_string()]);
    fixture.write("a");
    fixture.publish();
    assert_eq!(take_wakeups(&mut subscriber), [false]);

    drop(subscriber);
    let registry = fixture.dispatcher.registry.lock();
    assert!(registry.keys.is_empty() && registry.wakers.is_empty());
}

#[test]
fn a_gap_in_the_history_wakes_all_subscribers() {
    let mut fixture = Fixture::new();
    let mut subscribers = fixture.subscribers();
    fixture.write("other");
    fixture.bed.forget_history();
    fixture.publish();
    assert_eq!(take_wakeups(&mut subscribers), [true; 3]);
}

#[test]
fn a_new_cluster_version_wakes_the_membership_subscribers() {
    let mut fixture = Fixture::new();
    let mut subscribers = fixture.subscribers();
    // Makes the dispatcher remember another cluster version than the view has.
    fixture.dispatcher.membership.2 = Version(0);
    fixture.publish();
    assert_eq!(take_wakeups(&mut subscribers), [false, false, true]);
}

#[test]
fn prefix_subscribers_are_woken_before_they_fall_behind_the_history() {
    let mut fixture = Fixture::new();
    let mut subscribers = fixture.subscribers();
    fixture.write("other");
    fixture.publish();
    fixture.dispatcher.tick(HISTORY_MS / 2);
    assert_eq!(take_wakeups(&mut subscribers), [true, false, false]);

    fixture.dispatcher.tick(HISTORY_MS * 2);
    assert_eq!(take_wakeups(&mut subscribers), [false; 3], "an idle store wakes nobody");

    drop(fixture);
    assert_eq!(subscribers[0].changed().now_or_never(), Some(Err(Stopped)));
}
