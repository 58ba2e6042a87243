//! Tests the store handle against a single replica.

use std::pin::pin;
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn sessions_of_removed_members_are_closed() {
    let alone = testing::alone("store-sessions").await;
    let store = &alone.store;
    let me = store.0.me;

    let removed = NodeId(!store.0.me.0);
    let pool = SessionPool::new(removed);
    let orphaned =
        pool.first_session(async |id| store.open_session(id, Deadline::from_now()).await).await.unwrap();

    assert_eq!(store.close_sessions_of_non_members(&store.view(), &[me, removed]).await, 0, "it is a member");
    assert_eq!(store.close_sessions_of_non_members(&store.view(), &[]).await, 0, "the members are not known");
    assert!(store.view().has_session(orphaned));
    assert_eq!(store.close_sessions_of_non_members(&store.view(), &[me]).await, 1);
    assert!(!store.view().has_session(orphaned));

    let write = TransactionBuilder::new().put("c/x", "1").build();
    store.transact(write, None).await.expect("this node's own session is still open");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_startup_view_waits_for_the_first_state() {
    let alone = testing::alone("store-set-up").await;
    assert!(alone.store.startup_view().await.applied().0 > 0);

    let joining = testing::joining("store-set-up-joining");
    let startup = joining.store.startup_view();
    let waited =
        tokio::time::timeout(timing::REQUEST_DEADLINE.get() + Duration::from_millis(200), startup).await;
    assert!(waited.is_err(), "an empty state was returned");
}

/// Records, at the moment of each wake-up, whether the state that caused it is already visible.
struct Woken {
    objects: watch::Receiver<View>,
    views: watch::Receiver<View>,
    found: Mutex<Vec<bool>>,
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        let woken_by = self.objects.borrow().revision();
        self.found.lock().push(self.views.borrow().revision() >= woken_by);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_woken_driver_sees_the_state_that_woke_it() {
    let alone = testing::alone("store-woken").await;
    let store = &alone.store;
    let objects = store.objects();
    let views = store.views();
    let woken = Arc::new(Woken { objects, views, found: Mutex::default() });

    let waker = Waker::from(woken.clone());
    let mut objects = store.objects();
    for at in 0..20 {
        objects.mark_unchanged();
        let mut changed = pin!(objects.changed());
        assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        store.transact(TransactionBuilder::new().put("c/x", at.to_string()).build(), None).await.unwrap();
    }

    let found = woken.found.lock().clone();
    assert!(found.len() >= 20 && !found.contains(&false), "{found:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn drivers_keep_up_with_large_stream_values() {
    let alone = testing::alone("store-drivers-behind").await;
    // The history does not shrink gradually: one large value displaces all the small ones.
    for at in 0..200 {
        alone
            .store
            .transact(TransactionBuilder::new().put(&format!("stream/small/{at}"), "v").build(), None)
            .await
            .unwrap();
    }

    let written =
        alone.store.transact(TransactionBuilder::new().put("c/x", "1").build(), None).await.unwrap();
    alone.store.at_least(written).await.unwrap();

    let mut objects = alone.store.objects();
    let mut seen = objects.borrow_and_update().revision();
    let value = "v".repeat(500_000);

    let key = |at: u32| format!("stream/{at}");
    let mut woken = 0;
    for at in 0..150 {
        let revision = alone
            .store
            .transact(TransactionBuilder::new().put(&key(at), &value).build(), None)
            .await
            .unwrap();

        alone.store.at_least(revision).await.unwrap();
        if objects.has_changed().unwrap() {
            let view = objects.borrow_and_update().clone();
            assert!(view.changes(seen).is_ok(), "at {at}: the drivers would have to reread everything");
            seen = view.revision();
            woken += 1;
        }
    }

    assert!(alone.store.view().floor() > Revision(0), "the history has been compacted");
    assert!(alone.store.view().changes(seen).is_ok());
    assert!(woken < 20, "stream keys woke the drivers {woken} times");
}
