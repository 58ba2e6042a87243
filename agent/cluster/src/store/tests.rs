//! Tests the store handle against a single replica.

use std::pin::pin;
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn sessions_of_removed_members_are_closed() {
    let fixture = testing::single_node_store("store-sessions").await;
    let store = &fixture.store;
    let me = store.0.me;

    let removed_node = NodeId(!store.0.me.0);
    let pool = SessionPool::new(removed_node);
    let orphaned_session =
        pool.first_session(async |id| store.open_session(id, Deadline::from_now()).await).await.unwrap();

    assert_eq!(
        store.close_sessions_of_non_members(&store.view(), &[me, removed_node]).await,
        0,
        "it is a member"
    );
    assert_eq!(store.close_sessions_of_non_members(&store.view(), &[]).await, 0, "the members are not known");
    assert!(store.view().has_session(orphaned_session));
    assert_eq!(store.close_sessions_of_non_members(&store.view(), &[me]).await, 1);
    assert!(!store.view().has_session(orphaned_session));

    let write = TransactionBuilder::new().put("c/x", "1").build();
    store.transact(write, None).await.expect("this node's own session is still open");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_startup_view_waits_for_the_first_state() {
    let fixture = testing::single_node_store("store-set-up").await;
    assert!(fixture.store.startup_view().await.applied().0 > 0);

    let joining = testing::joining_store("store-set-up-joining");
    let startup = joining.store.startup_view();
    let waited =
        tokio::time::timeout(timing::REQUEST_DEADLINE.get() + Duration::from_millis(200), startup).await;
    assert!(waited.is_err(), "an empty state was returned");
}

/// Records, at the moment of each wake-up, whether the state that caused it is already visible.
struct WakeRecorder {
    objects: watch::Receiver<View>,
    views: watch::Receiver<View>,
    was_visible: Mutex<Vec<bool>>,
}

impl Wake for WakeRecorder {
    fn wake(self: Arc<Self>) {
        let woken_by = self.objects.borrow().revision();
        self.was_visible.lock().push(self.views.borrow().revision() >= woken_by);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_woken_driver_sees_the_state_that_woke_it() {
    let fixture = testing::single_node_store("store-woken").await;
    let store = &fixture.store;
    let objects = store.objects();
    let views = store.views();
    let recorder = Arc::new(WakeRecorder { objects, views, was_visible: Mutex::default() });

    let waker = Waker::from(recorder.clone());
    let mut objects = store.objects();
    for index in 0..20 {
        objects.mark_unchanged();
        let mut changed = pin!(objects.changed());
        assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        store.transact(TransactionBuilder::new().put("c/x", index.to_string()).build(), None).await.unwrap();
    }

    let found = recorder.was_visible.lock().clone();
    assert!(found.len() >= 20 && !found.contains(&false), "{found:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn drivers_keep_up_with_large_stream_values() {
    let fixture = testing::single_node_store("store-drivers-behind").await;
    // The history does not shrink gradually: one large value displaces all the small ones.
    for index in 0..200 {
        fixture
            .store
            .transact(TransactionBuilder::new().put(&format!("stream/small/{index}"), "v").build(), None)
            .await
            .unwrap();
    }

    let small_revision =
        fixture.store.transact(TransactionBuilder::new().put("c/x", "1").build(), None).await.unwrap();
    fixture.store.view_at_least(small_revision).await.unwrap();

    let mut objects = fixture.store.objects();
    let mut drivers_revision = objects.borrow_and_update().revision();

    let value = "v".repeat(500_000);
    let key = |index: u32| format!("stream/{index}");
    let mut wakeups = 0;
    for index in 0..150 {
        let revision = fixture
            .store
            .transact(TransactionBuilder::new().put(&key(index), &value).build(), None)
            .await
            .unwrap();

        fixture.store.view_at_least(revision).await.unwrap();
        if objects.has_changed().unwrap() {
            let view = objects.borrow_and_update().clone();
            assert!(
                view.changes(drivers_revision).is_ok(),
                "at {index}: the drivers would have to reread everything"
            );
            drivers_revision = view.revision();
            wakeups += 1;
        }
    }

    assert!(fixture.store.view().floor() > Revision(0), "the history has been compacted");
    assert!(fixture.store.view().changes(drivers_revision).is_ok());
    assert!(wakeups < 20, "stream keys woke the drivers {wakeups} times");
}
