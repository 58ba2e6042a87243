//! Checks properties A4 and A5 with watchers that list once and then follow changes at any running node.
//! Their accumulated state must match a list, each change's old value must match what they had, and no
//! revision may be missed.

use std::collections::BTreeMap;

use raft_store::check::watch::WatcherState;
use raft_store::timing::{HISTORY_MS, HISTORY_SAMPLE_MS};
use raft_store::{Entry, Key, Revision, View};
use rand::RngExt;

use crate::scenarios;
use crate::world::World;

const WATCHERS: usize = 3;

#[derive(Default)]
struct Watcher {
    state: WatcherState<Key, Entry>,
}

#[derive(Default)]
pub struct Watchers {
    all: Vec<Watcher>,
    pub resumed: u64,
    pub relisted: u64,
}

/// One turn: one watcher resumes at some node.
pub fn step(world: &mut World) {
    let ids: Vec<u64> = world.nodes.keys().copied().filter(|id| world.is_awake(*id)).collect();
    if ids.is_empty() {
        return;
    }

    let node = ids[world.rng.random_range(0..ids.len())];
    let view = world.newest_view(node);
    let index = world.rng.random_range(0..WATCHERS);
    world.watchers.all.resize_with(WATCHERS, Watcher::default);

    let has_relisted = world.watchers.all[index].resume(&view);
    world.watchers.relisted += u64::from(has_relisted);
    world.watchers.resumed += u64::from(!has_relisted);
}

impl Watcher {
    /// Applies the view's changes after the watcher's revision. Returns true if it had to list again.
    fn resume(&mut self, view: &View) -> bool {
        let watched_revision = Revision(self.state.at);
        if view.revision() < watched_revision {
            // On a lagging node, a watch from a future revision must yield nothing, not old changes.
            let future = view.changes(watched_revision).map(|changes| changes.count());
            assert!(matches!(future, Ok(0) | Err(_)), "A4: old changes for a watch of the future");
            return false;
        }

        let Ok(changes) = view.changes(watched_revision) else {
            self.state = WatcherState { at: view.revision().0, entries: list_entries(view) };
            return true;
        };

        for change in changes {
            let revision = change.revision.0;
            let last_revision = self.state.at;
            assert!(revision <= last_revision + 1, "A4: revision {} is missing", last_revision + 1);

            let old_entry =
                self.state.apply(revision, Key::from(change.key()), change.after.clone()).unwrap();
            assert_eq!(
                old_entry,
                change.before,
                "A4: the old object of {:?} differs from the watcher's",
                change.key()
            );
        }

        assert_eq!(self.state.at, view.revision().0, "A4: the watch ends before the view");
        false
    }
}

fn list_entries(view: &View) -> BTreeMap<Key, Entry> {
    view.prefix(b"", None).map(|entry| (Key::from(entry.key()), entry.clone())).collect()
}

/// A5: at the end, every watcher's state matches the list.
pub fn verify(world: &mut World, view: &View) {
    let listed = list_entries(view);
    for watcher in &mut world.watchers.all {
        watcher.resume(view);
        assert_eq!(watcher.state.entries, listed, "A5: the watcher's state differs from a new list");
    }
}

#[test]
fn history_expires_on_time_after_a_change_of_leader() {
    let mut world = scenarios::world(3, &[2, 3], &[]);
    scenarios::propose(&mut world, scenarios::put(1, "a", "1", None));
    scenarios::settle(&mut world);

    let leader = world.leader().unwrap();
    let follower = leader % 3 + 1;
    let revision = world.view(leader).revision();
    let has_expired = |world: &World| world.view(follower).floor() >= revision;

    world.run_for(HISTORY_MS - HISTORY_SAMPLE_MS);
    assert!(!has_expired(&world));

    world.isolate(leader);
    assert!(world.run_until(4 * HISTORY_SAMPLE_MS, has_expired));
}
