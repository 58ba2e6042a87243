//! Batches this node's linearizable reads: those that arrive while a read index request is in flight share
//! the next one.
//!
//! A read never uses an index that was requested before it arrived.

use std::sync::Arc;

use parking_lot::Mutex;
use raft_store::View;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::clock::spawn;

pub struct ReadBatches {
    /// The runtime that serves the rounds, whichever runtime made the first read.
    workers: Handle,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    in_flight: bool,
    reads: Vec<oneshot::Sender<View>>,
}

impl ReadBatches {
    /// Must be called on the runtime that is to serve the rounds.
    pub fn new() -> Arc<ReadBatches> {
        Arc::new(ReadBatches { workers: Handle::current(), waiting: Mutex::default() })
    }

    /// Joins the next round, and starts it if none is in flight. `request` runs one round, and returns a view
    /// that includes everything from before it started.
    pub fn join<F>(
        self: &Arc<ReadBatches>,
        request: impl Fn() -> F + Send + 'static,
    ) -> oneshot::Receiver<View>
    where
        F: Future<Output = Option<View>> + Send + 'static,
    {
        let (reply, answer) = oneshot::channel();
        let mut waiting = self.waiting.lock();

        // Without a leader no round finishes, so readers that have given up must not accumulate.
        if waiting.reads.len() == waiting.reads.capacity() {
            waiting.reads.retain(|read| !read.is_closed());
        }

        waiting.reads.push(reply);
        if !waiting.in_flight {
            waiting.in_flight = true;
            let _guard = self.workers.enter();
            spawn(serve(self.clone(), request));
        }

        answer
    }

    /// Takes all waiting reads. If there are none, the serving task stops.
    fn take_waiting_reads(&self) -> Vec<oneshot::Sender<View>> {
        let mut waiting = self.waiting.lock();
        let mut reads = std::mem::take(&mut waiting.reads);

        // Drops readers that have given up.
        reads.retain(|read| !read.is_closed());
        waiting.in_flight = !reads.is_empty();

        reads
    }
}

async fn serve<F: Future<Output = Option<View>>>(rounds: Arc<ReadBatches>, request: impl Fn() -> F) {
    loop {
        let reads = rounds.take_waiting_reads();
        if reads.is_empty() {
            return;
        }

        // No view means that the store has stopped, and the readers see their channel close.
        if let Some(view) = request().await {
            for read in reads {
                let _ = read.send(view.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    /// A round that the test completes.
    type Round = oneshot::Sender<Option<View>>;

    fn join(rounds: &Arc<ReadBatches>, sender: &mpsc::UnboundedSender<Round>) -> oneshot::Receiver<View> {
        let sender = sender.clone();
        rounds.join(move || {
            let (reply, answer) = oneshot::channel();
            sender.send(reply).unwrap();
            async move { answer.await.unwrap() }
        })
    }

    #[tokio::test]
    async fn reads_that_arrive_during_a_round_share_the_next_one() {
        let rounds = ReadBatches::new();
        let (sender, mut requests) = mpsc::unbounded_channel();
        let first = join(&rounds, &sender);
        let first_round = requests.recv().await.unwrap();
        let later: Vec<_> = (0..500).map(|_| join(&rounds, &sender)).collect();
        tokio::task::yield_now().await;
        assert!(requests.try_recv().is_err(), "one round at a time");

        first_round.send(Some(crate::testing::view(&[]))).unwrap();
        first.await.unwrap();

        let second = requests.recv().await.unwrap();
        let mut later = later.into_iter();
        let mut given_up = later.next().unwrap();
        assert!(given_up.try_recv().is_err(), "a later read is not served by an earlier request");

        drop(given_up);
        second.send(Some(crate::testing::view(&[("k".into(), vec![1])]))).unwrap();

        for read in later {
            assert_eq!(read.await.unwrap().len(), 1);
        }

        let third = join(&rounds, &sender);
        requests.recv().await.unwrap().send(None).unwrap();
        assert!(third.await.is_err(), "the store has stopped");
        assert!(requests.try_recv().is_err(), "three rounds for 502 reads");
    }

    #[test]
    fn a_round_outlives_the_runtime_that_started_it() {
        let new_runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let workers = new_runtime();
        let caller_runtime = new_runtime();

        let (sender, mut requests) = mpsc::unbounded_channel();
        let rounds = workers.block_on(async { ReadBatches::new() });
        let read = {
            let _guard = caller_runtime.enter();
            join(&rounds, &sender)
        };
        drop(caller_runtime);
        workers.block_on(async {
            requests.recv().await.unwrap().send(Some(crate::testing::view(&[]))).unwrap();
            read.await.unwrap();
        });
    }
}
