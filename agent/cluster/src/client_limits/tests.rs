//! Tests what a share lets through, and that nothing of a user remains.

use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::*;

const LIMITS: UserLimits =
    UserLimits { requests: 2, watches: 0, streams: 1, connections: 1, memory_bytes: 100 };

fn new_limiter() -> &'static Limiter {
    Box::leak(Box::new(Limiter::new(LIMITS)))
}

fn share_of(limiter: &'static Limiter, user: &str) -> Share {
    limiter.share(user.into(), Arc::default())
}

#[test]
fn resources_are_listed_in_the_order_of_their_variants() {
    assert_eq!(Resource::ALL.map(|resource| resource as usize), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
}

#[test]
fn claims_are_limited_per_user_and_resource() {
    let limiter = new_limiter();
    let greedy = share_of(limiter, "greedy");
    let reads = [(); 2].map(|()| greedy.claim(Resource::Reads).unwrap());

    let refusal = greedy.claim(Resource::Reads).err();
    assert_eq!(refusal, Some(Refusal { resource: Resource::Reads, scope: Scope::User }));
    assert_eq!(limiter.refusals(Resource::Reads), 1);

    assert!(greedy.claim(Resource::Writes).is_ok());
    assert!(share_of(limiter, "other").claim(Resource::Reads).is_ok());
    assert!(greedy.empty_claim(Resource::Watches).grow_to(1 << 40).is_ok(), "0 turns a limit off");

    drop(reads);
    assert!(limiter.users().is_empty());
}

#[tokio::test]
async fn waiters_for_memory_go_in_order_and_block_no_other_user() {
    let limiter = new_limiter();
    let hoarder = share_of(limiter, "hoarder");
    let chunk = hoarder.charge(150);

    let mut first = Box::pin(hoarder.until_memory_is_free());
    assert!(first.as_mut().now_or_never().is_none());
    assert!(share_of(limiter, "other").until_memory_is_free().now_or_never().is_some());
    assert_eq!(limiter.waiting().for_memory, 1);

    drop(chunk);
    assert!(hoarder.until_memory_is_free().now_or_never().is_none(), "a newcomer goes last");
    assert!(first.now_or_never().is_some());
    assert!(limiter.users().is_empty());
}

#[tokio::test]
async fn request_that_waits_holds_no_slot() {
    let share = share_of(new_limiter(), "user");

    // Each stands for a write whose webhook calls back as the same user.
    let mut callers = Vec::new();
    for _ in 0..40 {
        let (reply, response) = oneshot::channel::<()>();
        let mut request = Box::pin(share.run(response));
        assert!(tokio::task::unconstrained(request.as_mut()).now_or_never().is_none());
        callers.push((reply, request));
    }

    let callback = share.run(std::future::ready(7));
    assert_eq!(tokio::task::unconstrained(callback).now_or_never(), Some(7));

    for (reply, request) in callers {
        reply.send(()).unwrap();
        request.await.unwrap();
    }
}

#[tokio::test]
async fn one_user_cannot_take_all_writes() {
    let limiter = new_limiter();
    let greedy = share_of(limiter, "greedy");
    let mut slots = Vec::new();
    for _ in 0..WRITE_SLOTS {
        slots.push(greedy.write_slot().await);
    }

    let mut waiting_write = Box::pin(greedy.write_slot());
    assert!(waiting_write.as_mut().now_or_never().is_none());
    assert_eq!(limiter.waiting().for_store, 1);
    assert!(share_of(limiter, "other").write_slot().await.is_some());
}
