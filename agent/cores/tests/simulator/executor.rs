//! Runs tasks on one thread in virtual time. A woken task waits in the CPU queue of its machine.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::{Either, select};

use crate::cpu::{Cpu, Thread};

type TaskId = u64;
/// Microseconds, and a number that keeps simultaneous events in order.
type EventKey = (u64, u64);

/// Tasks end with their process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessId(pub u64);

struct Task {
    process: ProcessId,
    cpu: Rc<Cpu>,
    thread: Thread,
    is_queued: bool,
    waker: Waker,
    /// `None` while it is polled.
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

enum Event {
    Wake(Waker),
    Poll(TaskId),
    Call(Box<dyn FnOnce()>),
}

struct TaskWaker {
    id: TaskId,
    woken: Arc<Mutex<Vec<TaskId>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.lock().unwrap().push(self.id);
    }
}

#[derive(Default)]
pub struct Executor {
    now_us: Cell<u64>,
    last_number: Cell<u64>,
    events: RefCell<BTreeMap<EventKey, Event>>,
    tasks: RefCell<BTreeMap<TaskId, Task>>,
    woken: Arc<Mutex<Vec<TaskId>>>,
    trace: RefCell<DefaultHasher>,
}

impl Executor {
    pub fn now_ms(&self) -> u64 {
        self.now_us.get() / 1_000
    }

    /// A hash of which task ran when.
    pub fn trace(&self) -> u64 {
        self.trace.borrow().finish()
    }

    pub fn next_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    pub fn spawn(
        &self,
        process: ProcessId,
        cpu: Rc<Cpu>,
        thread: Thread,
        future: impl Future<Output = ()> + 'static,
    ) {
        let id = self.next_number();
        let waker = Waker::from(Arc::new(TaskWaker { id, woken: self.woken.clone() }));
        waker.wake_by_ref();

        let task = Task { process, cpu, thread, is_queued: false, waker, future: Some(Box::pin(future)) };
        self.tasks.borrow_mut().insert(id, task);
    }

    pub fn kill(&self, process: ProcessId) {
        self.tasks.borrow_mut().retain(|_, task| task.process != process);
    }

    /// Tasks and calls refer to the world, which owns the executor.
    pub fn clear(&self) {
        drop(self.tasks.take());
        drop(self.events.take());
    }

    /// For what takes no CPU time, such as the arrival of a packet.
    pub fn call_after(&self, delay_us: u64, action: impl FnOnce() + 'static) {
        self.schedule(self.now_us.get() + delay_us, Event::Call(Box::new(action)));
    }

    pub async fn sleep(&self, ms: u64) {
        self.sleep_us(ms * 1_000).await;
    }

    pub async fn sleep_us(&self, delay_us: u64) {
        let end_us = self.now_us.get() + delay_us;
        let mut alarm = None;

        poll_fn(|context| {
            // Even the shortest sleep yields, so that a busy loop lets time pass.
            if alarm.is_none() {
                let key = self.schedule(end_us, Event::Wake(context.waker().clone()));
                alarm = Some(Alarm { executor: self, key });
                return Poll::Pending;
            }

            if self.now_us.get() >= end_us { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// As with tokio, a result wins against a timeout that has expired while the task was queued.
    pub async fn timeout<T>(&self, ms: u64, work: impl Future<Output = T>) -> Option<T> {
        unless(self.sleep(ms), work).await
    }

    pub fn run_for(&self, ms: u64) {
        let end_us = self.now_us.get() + ms * 1_000;

        while let Some(event) = self.next_event(end_us) {
            match event {
                Event::Wake(waker) => waker.wake(),
                Event::Poll(id) => self.poll(id),
                Event::Call(action) => action(),
            }
        }

        self.now_us.set(end_us);
    }

    fn next_event(&self, end_us: u64) -> Option<Event> {
        self.queue_woken_tasks();

        let mut events = self.events.borrow_mut();
        let first = events.first_entry().filter(|first| first.key().0 <= end_us)?;
        self.now_us.set(first.key().0);
        Some(first.remove())
    }

    fn queue_woken_tasks(&self) {
        let mut tasks = self.tasks.borrow_mut();

        for id in self.woken.lock().unwrap().drain(..) {
            if let Some(task) = tasks.get_mut(&id).filter(|task| !task.is_queued) {
                task.is_queued = true;
                self.schedule(task.cpu.reserve(self.now_us.get(), task.thread), Event::Poll(id));
            }
        }
    }

    fn poll(&self, id: TaskId) {
        let mut tasks = self.tasks.borrow_mut();
        let Some(task) = tasks.get_mut(&id) else { return };
        task.is_queued = false;
        let waker = task.waker.clone();
        let mut future = task.future.take().unwrap();
        drop(tasks);

        (self.now_us.get(), id).hash(&mut *self.trace.borrow_mut());
        let is_finished = future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();

        let mut tasks = self.tasks.borrow_mut();
        if is_finished {
            tasks.remove(&id);
        } else if let Some(task) = tasks.get_mut(&id) {
            task.future = Some(future);
        }
    }

    fn schedule(&self, time_us: u64, event: Event) -> EventKey {
        let key = (time_us, self.next_number());
        self.events.borrow_mut().insert(key, event);
        key
    }
}

/// Dropping it cancels the wake-up.
struct Alarm<'a> {
    executor: &'a Executor,
    key: EventKey,
}

impl Drop for Alarm<'_> {
    fn drop(&mut self) {
        self.executor.events.borrow_mut().remove(&self.key);
    }
}

/// The result of `work`, or `None` if `interruption` ends first.
pub async fn unless<T>(interruption: impl Future, work: impl Future<Output = T>) -> Option<T> {
    match select(pin!(work), pin!(interruption)).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(_) => None,
    }
}
