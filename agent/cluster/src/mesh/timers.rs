//! Multiplexes a thread's timers (QUIC, gossip, replica) onto one `timerfd`, which wakes the thread only at
//! the earliest deadline.
//!
//! tokio's timers are designed for many deadlines that never fire. They add a wake-up for a deadline more
//! than 64 ms away, and another for a new earliest deadline, which would be a third of an idle agent's
//! wake-ups. A timer that fires only wakes its waiter.
//!
//! A later deadline rearms the timer only when the thread is about to sleep, so postponing one is free. For
//! the same reason, `udp.rs` polls only for readability: the kernel signals writability after every packet.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::sys;
use crate::clock;

/// Milliseconds since the timers were created, rounded up. Deadlines within the same tick fire together.
type Tick = u64;

/// A thread's timers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Timers(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    started: Instant,
    alarm: TimerFd,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: BTreeMap<(Tick, u64), Waker>,
    /// The alarm's deadline, which is never later than the earliest pending timer.
    armed_for: Option<Tick>,
    next_id: u64,
}

impl Queue {
    fn earliest_tick(&self) -> Option<Tick> {
        self.waiting.first_key_value().map(|((tick, _), _)| *tick)
    }
}

impl Timers {
    pub fn new() -> io::Result<Timers> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let alarm = TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?;
        let shared = Shared { started: clock::monotonic(), alarm, queue: Mutex::default() };
        Ok(Timers(Arc::new(shared)))
    }

    /// Wakes the tasks whose timers expire. Must run on the thread that owns these timers.
    pub async fn run(self) -> io::Result<()> {
        let alarm: OwnedFd = self.0.alarm.as_fd().try_clone_to_owned()?;
        let watched: AsyncFd<OwnedFd> = sys::watch(alarm, Interest::READABLE)?;
        loop {
            // The kernel signals each expiry separately, so the expiry count need not be read.
            watched.readable().await?.clear_ready();
            self.fire();
        }
    }

    fn fire(&self) {
        let now = self.current_tick();
        let mut queue = self.lock();
        queue.armed_for = None;

        let pending_timers = queue.waiting.split_off(&(now + 1, 0));
        let due_timers = std::mem::replace(&mut queue.waiting, pending_timers);
        self.arm(&mut queue);
        drop(queue);

        for waker in due_timers.into_values() {
            waker.wake();
        }
    }

    /// Call before the thread sleeps. Postpones the alarm if its timer was cancelled.
    pub fn before_sleep(&self) {
        let mut queue = self.lock();
        if queue.armed_for != queue.earliest_tick() {
            self.arm(&mut queue);
        }
    }

    /// Sets the alarm to the earliest pending deadline.
    fn arm(&self, queue: &mut Queue) {
        let first = queue.earliest_tick();
        let outcome = match first {
            Some(tick) => {
                let elapsed = clock::monotonic().saturating_duration_since(self.0.started);
                // Zero would turn the alarm off.
                let remaining =
                    Duration::from_millis(tick).saturating_sub(elapsed).max(Duration::from_nanos(1));
                let expiration = Expiration::OneShot(TimeSpec::from_duration(remaining));
                self.0.alarm.set(expiration, TimerSetTimeFlags::empty())
            }
            None => self.0.alarm.unset(),
        };

        // timerfd_settime(2) fails only for an invalid descriptor or time.
        outcome.expect("an open timerfd can be set");
        queue.armed_for = first;
    }

    /// A timer that fires at this time.
    pub fn at(&self, at: Instant) -> Timer {
        Timer { timers: self.clone(), at: self.tick_at(at), registration: None }
    }

    /// A timer that fires after this delay.
    pub fn after(&self, wait: Duration) -> Timer {
        self.at(clock::monotonic() + wait)
    }

    fn tick_at(&self, at: Instant) -> Tick {
        let elapsed = at.saturating_duration_since(self.0.started).as_nanos();
        Tick::try_from(elapsed.div_ceil(1_000_000)).unwrap_or(Tick::MAX)
    }

    /// The latest tick that has elapsed.
    fn current_tick(&self) -> Tick {
        let elapsed = clock::monotonic().saturating_duration_since(self.0.started).as_millis();
        Tick::try_from(elapsed).unwrap_or(Tick::MAX)
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.queue.lock()
    }
}

/// One deadline. Costs nothing until it is polled.
#[derive(Debug)]
pub struct Timer {
    timers: Timers,
    at: Tick,
    /// Its key in the queue, if it is registered. The key may be for an earlier deadline, which causes one
    /// spurious wake-up.
    registration: Option<(Tick, u64)>,
}

impl Timer {
    /// Changes the deadline.
    pub fn set(&mut self, at: Instant) {
        self.at = self.timers.tick_at(at);
    }

    /// Sets the deadline to this long from now.
    pub fn set_after(&mut self, wait: Duration) {
        self.set(clock::monotonic() + wait);
    }

    fn poll_at(&mut self, context: &Context<'_>) -> Poll<()> {
        if self.timers.current_tick() >= self.at {
            self.deregister();
            return Poll::Ready(());
        }

        let Timer { timers, at, registration } = self;
        let mut queue = timers.lock();
        if let Some(key) = registration.filter(|(tick, _)| tick == at)
            && let Some(waker) = queue.waiting.get_mut(&key)
        {
            waker.clone_from(context.waker());
            return Poll::Pending;
        }

        let key = (*at, queue.next_id);
        queue.next_id += 1;
        queue.waiting.insert(key, context.waker().clone());

        if let Some(old_key) = registration.replace(key) {
            queue.waiting.remove(&old_key);
        }
        if queue.armed_for.is_none_or(|armed| *at < armed) {
            timers.arm(&mut queue);
        }

        Poll::Pending
    }

    fn deregister(&mut self) {
        if let Some(key) = self.registration.take() {
            // Dropped after the queue is unlocked, because dropping the last reference to a task also drops
            // whatever it holds.
            let waker = self.timers.lock().waiting.remove(&key);
            drop(waker);
        }
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.deregister();
    }
}

impl Future for Timer {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.get_mut().poll_at(context)
    }
}

impl quinn::AsyncTimer for Timer {
    fn reset(self: Pin<&mut Self>, at: Instant) {
        self.get_mut().set(at);
    }

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.get_mut().poll_at(context)
    }
}

/// The runtime for quinn: these timers, tokio's tasks and the mesh's own sockets.
#[derive(Debug)]
pub struct Runtime(pub Timers);

impl quinn::Runtime for Runtime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn quinn::AsyncTimer>> {
        Box::pin(self.0.at(at))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        clock::spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        Ok(Arc::new(super::udp::MeshSocket::new(socket, tokio::sync::mpsc::channel(1).0)?))
    }

    fn now(&self) -> Instant {
        clock::monotonic()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(30);
    const LONG: Duration = Duration::from_millis(500);
    const HOUR: Duration = Duration::from_secs(3_600);

    /// Runs the timers until the test finishes.
    async fn with_timers<T>(timers: &Timers, test: impl Future<Output = T>) -> T {
        tokio::select! {
            ended = timers.clone().run() => panic!("the timers ended: {ended:?}"),
            outcome = test => outcome,
        }
    }

    #[tokio::test]
    async fn timers_fire_in_order_and_never_early() {
        let timers = Timers::new().unwrap();
        with_timers(&timers, async {
            let started = clock::monotonic();
            let (sender, mut order) = tokio::sync::mpsc::unbounded_channel();

            // The deadlines are far enough away that all are registered before the first fires.
            for wait in [800u64, 500, 700, 600, 500] {
                let timer = timers.at(started + Duration::from_millis(wait));
                let sender = sender.clone();
                clock::spawn(async move {
                    timer.await;
                    sender.send((wait, clock::monotonic())).unwrap();
                });
            }

            let mut seen = Vec::new();
            while seen.len() < 5 {
                let (wait, at) = order.recv().await.unwrap();
                assert!(
                    at - started >= Duration::from_millis(wait),
                    "{wait} ms came after {:?}",
                    at - started
                );

                seen.push(wait);
            }

            assert_eq!(seen, [500, 500, 600, 700, 800]);
        })
        .await;

        assert!(timers.lock().waiting.is_empty());
    }

    #[tokio::test]
    async fn a_pending_deadline_can_move_earlier_or_later() {
        let timers = Timers::new().unwrap();
        with_timers(&timers, async {
            let started = clock::monotonic();
            let mut timer = timers.after(HOUR);
            assert!(poll_once(&mut timer).await.is_pending());

            timer.set(started + SHORT);
            (&mut timer).await;
            assert!(clock::monotonic() - started >= SHORT);

            timer.set(started + SHORT);
            (&mut timer).await;

            let restarted_at = clock::monotonic();
            timer.set(restarted_at + LONG);
            assert!(poll_once(&mut timer).await.is_pending());

            timer.set(restarted_at + LONG + SHORT);
            (&mut timer).await;
            assert!(clock::monotonic() - restarted_at >= LONG + SHORT);
        })
        .await;
    }

    #[tokio::test]
    async fn dropped_timer_moves_the_alarm_to_the_next() {
        let timers = Timers::new().unwrap();
        with_timers(&timers, async {
            let mut first = timers.after(HOUR);
            let mut second = timers.after(HOUR * 2);
            assert!(poll_once(&mut first).await.is_pending());
            assert!(poll_once(&mut second).await.is_pending());

            drop(first);
            assert_eq!(timers.lock().waiting.len(), 1);

            timers.before_sleep();
            let armed = timers.lock().armed_for;
            assert_eq!(armed, Some(second.at));

            second.set_after(SHORT);
            (&mut second).await;
            timers.before_sleep();
            assert_eq!(timers.lock().armed_for, None);
        })
        .await;
    }

    /// A mesh thread's park hook postpones the alarm of a cancelled timer.
    #[test]
    fn a_sleeping_thread_is_not_woken_for_a_cancelled_timer() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();

        let listen = |timers| {
            let socket =
                Arc::new(super::super::udp::MeshSocket::new(socket, tokio::sync::mpsc::channel(1).0)?);
            quinn::Endpoint::new_with_abstract_socket(
                quinn::EndpointConfig::default(),
                None,
                socket,
                Arc::new(Runtime(timers)),
            )
        };

        let (thread, _endpoint) = super::super::thread::start("timers", listen).unwrap();
        let timers = thread.timers().clone();
        let (sender, waits) = std::sync::mpsc::channel();

        let mut timer = timers.after(HOUR);
        thread.spawn(async move {
            assert!(poll_once(&mut timer).await.is_pending());
            let armed = timer.timers.lock().armed_for;
            drop(timer);
            sender.send(armed).unwrap();
        });

        assert!(waits.recv().unwrap().is_some());

        // The thread parks right after that, or already has.
        while timers.lock().armed_for.is_some() {
            std::thread::yield_now();
        }

        thread.stop();
    }

    async fn poll_once(timer: &mut Timer) -> Poll<()> {
        std::future::poll_fn(|context| Poll::Ready(timer.poll_at(context))).await
    }
}
