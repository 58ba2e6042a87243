//! The store's streaming protocol, served on the API port next to HTTP: many requests on one connection, each
//! answered as it completes.
//!
//! Restricts the keys that a stream may access, and defines the order of its requests.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use agent_cluster::client_limits::Share;
use agent_cluster::mesh::wire::FrameError;
use agent_cluster::store::protocol;
use agent_cluster::store::protocol::{
    Answer, KEY_PREFIX, KeylessEntry, MAX_ENTRIES, Operation, Read, Reply, StoreRequest,
};
use agent_cluster::store::{Store, TransactError};
use agent_cores::timing;
use bytes::Buf;
use futures_util::stream::{FuturesUnordered, StreamExt};
use raft_store::{Entry, Key, Transaction, View};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tracing::debug;

/// Requests in flight on one connection. No more are read until some have completed.
const MAX_IN_FLIGHT: usize = 1024;
/// Bytes of a buffer that are kept between bursts.
const RETAINED_BUFFER_BYTES: usize = 256 << 10;
/// Bytes of keys and values in one range response, unless its first entry is larger. Far below the frame limit.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// No further request is started while this many response bytes are queued.
const MAX_OUTPUT_BYTES: usize = 8 << 20;
/// No further request is started while this many request bytes are in flight.
const MAX_REQUEST_BYTES: usize = 16 << 20;
/// A client that reads nothing for this long is disconnected.
const STALL_TIMEOUT: Duration = timing::CLIENT_STALL;
/// The minimum read rate in bytes per second. A client gets the same timeout plus its response's duration at this rate.
const MIN_READ_RATE: usize = 64 << 10;

/// Serves one connection until it ends. Its requests in flight and its unsent responses count for `share`.
pub async fn serve<S: AsyncRead + AsyncWrite + Unpin>(stream: S, store: Store, share: Share) {
    if let Err(error) = (Connection { share, ..Connection::new(stream, store) }).run().await {
        debug!(%error, "store stream ended");
    }
}

/// A request in flight. It runs in the connection's task, because a task for each would wake a second thread.
type InFlight = Pin<Box<dyn Future<Output = CompletedRequest> + Send>>;

/// A completed request. A large response is encoded from the newest state once there is capacity, so a slow
/// client pins no old state.
struct CompletedRequest {
    id: u64,
    /// The size of the request.
    request_bytes: usize,
    completion: Completion,
}

enum Completion {
    Answer(Answer),
    DeferredRead(Operation),
}

struct Connection<S> {
    store: Store,
    share: Share,
    stream: S,
    in_flight: FuturesUnordered<InFlight>,
    /// Not encoded yet.
    ready: VecDeque<CompletedRequest>,
    /// The total size of the requests in both queues.
    request_bytes: usize,
    input: Vec<u8>,
    /// The client has stopped sending. Its pending requests are still answered.
    has_input_ended: bool,
    /// [`STALL_TIMEOUT`], except in tests.
    stall_timeout: Duration,
    /// [`MIN_READ_RATE`], except in tests.
    min_read_rate: f64,
    /// What is sent next.
    output: Vec<u8>,
    /// The buffer being sent; empty once it is sent completely.
    sending: io::Cursor<Vec<u8>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    async fn run(&mut self) -> Result<(), FrameError> {
        let mut has_buffered_requests = false;
        loop {
            // Flush before starting more requests, or the output would grow.
            if self.has_output() {
                self.send().await.map_err(stream_ended)?;
                continue;
            }

            self.wait_for_memory().await;
            if self.encode_responses() {
                continue;
            }
            if self.has_input_ended && self.in_flight.is_empty() && !has_buffered_requests {
                return Ok(());
            }

            tokio::select! {
                // Buffered requests go before newly arriving ones.
                () = std::future::ready(()), if has_buffered_requests && self.may_begin() => {}
                Some(ready) = next_completed(&mut self.in_flight) => self.ready.extend(ready),
                read = self.stream.read_buf(&mut self.input), if !self.has_input_ended && self.may_begin() => {
                    self.has_input_ended = read.map_err(stream_ended)? == 0;
                }
            }

            self.wait_for_memory().await;
            has_buffered_requests = self.start_requests()?;
        }
    }

    /// Requests in flight continue meanwhile, because their end frees memory.
    async fn wait_for_memory(&mut self) {
        let mut is_free = std::pin::pin!(self.share.until_memory_is_free());

        loop {
            tokio::select! {
                biased;
                () = &mut is_free => return,
                Some(ready) = next_completed(&mut self.in_flight) => self.ready.extend(ready),
            }
        }
    }

    /// Flushes the output. Requests in flight continue meanwhile, so that a client that does not read cannot block others.
    async fn send(&mut self) -> io::Result<()> {
        if self.sending.get_ref().is_empty() {
            std::mem::swap(self.sending.get_mut(), &mut self.output);
        }

        {
            let _claim = self.share.charge(self.sending.remaining());
            let total_timeout = self.stall_timeout
                + Duration::from_secs_f64(self.sending.remaining() as f64 / self.min_read_rate);
            let mut sending = std::pin::pin!(tokio::time::timeout(total_timeout, async {
                while self.sending.has_remaining() {
                    let written =
                        tokio::time::timeout(self.stall_timeout, self.stream.write_buf(&mut self.sending));
                    if written.await.map_err(|_| io::ErrorKind::TimedOut)?? == 0 {
                        return Err(io::ErrorKind::WriteZero.into());
                    }
                }
                tokio::time::timeout(self.stall_timeout, self.stream.flush())
                    .await
                    .map_err(|_| io::ErrorKind::TimedOut)?
            }));

            loop {
                tokio::select! {
                    biased;
                    sent = &mut sending => {
                        sent.map_err(|_| io::ErrorKind::TimedOut)??;
                        break;
                    }
                    Some(ready) = next_completed(&mut self.in_flight) => self.ready.extend(ready),
                }
            }
        }

        self.sending.set_position(0);
        let sent = self.sending.get_mut();
        sent.clear();
        sent.shrink_to(RETAINED_BUFFER_BYTES);

        Ok(())
    }
}

impl<S> Connection<S> {
    fn new(stream: S, store: Store) -> Connection<S> {
        Connection {
            store,
            share: Share::default(),
            stream,
            in_flight: FuturesUnordered::new(),
            ready: VecDeque::new(),
            request_bytes: 0,
            input: Vec::new(),
            has_input_ended: false,
            stall_timeout: STALL_TIMEOUT,
            min_read_rate: MIN_READ_RATE as f64,
            output: Vec::new(),
            sending: io::Cursor::default(),
        }
    }

    fn has_output(&self) -> bool {
        !self.output.is_empty() || !self.sending.get_ref().is_empty()
    }

    /// Whether another request may be started.
    fn may_begin(&self) -> bool {
        self.in_flight.len() + self.ready.len() < MAX_IN_FLIGHT && self.request_bytes < MAX_REQUEST_BYTES
    }

    /// Encodes as many ready responses as fit. Returns whether there were any.
    fn encode_responses(&mut self) -> bool {
        while self.output.len() < MAX_OUTPUT_BYTES
            && let Some(CompletedRequest { id, request_bytes, completion }) = self.ready.pop_front()
        {
            self.request_bytes -= request_bytes;
            let answer = match completion {
                Completion::Answer(answer) => answer,
                Completion::DeferredRead(operation) => read_from_view(&self.store.view(), &operation),
            };
            protocol::put_frame(&Reply { id, answer }, &mut self.output);
        }

        self.has_output()
    }

    /// Starts the completely received requests, until enough responses are queued. Returns whether more may be left.
    fn start_requests(&mut self) -> Result<bool, FrameError> {
        let mut consumed_bytes = 0;
        let has_more = loop {
            if self.output.len() >= MAX_OUTPUT_BYTES || !self.may_begin() {
                break true;
            }

            let Some((request, length)) =
                protocol::take_frame::<StoreRequest>(&self.input[consumed_bytes..])?
            else {
                break false;
            };

            consumed_bytes += length;
            self.start_request(request, length);
        };

        self.input.drain(..consumed_bytes);
        if self.input.is_empty() {
            self.input.shrink_to(RETAINED_BUFFER_BYTES);
        }

        Ok(has_more && !self.input.is_empty())
    }

    fn start_request(&mut self, StoreRequest { id, operation }: StoreRequest, request_bytes: usize) {
        if !uses_only_stream_keys(&operation) {
            let text =
                format!("keys on a store stream must start with \"{}\"", String::from_utf8_lossy(KEY_PREFIX));
            return protocol::put_frame(&Reply { id, answer: Answer::Refused(text) }, &mut self.output);
        }

        // Local reads are answered at once.
        if let (Some(Read::Local), Some(view)) = (freshness_of(&operation), self.store.try_local_view()) {
            return protocol::put_frame(
                &Reply { id, answer: read_from_view(&view, &operation) },
                &mut self.output,
            );
        }

        let store = self.store.clone();
        let claim = self.share.charge(request_bytes);
        self.request_bytes += request_bytes;

        self.in_flight.push(Box::pin(async move {
            let _claim = claim;
            let completion = match operation {
                Operation::Transact(transaction) => Completion::Answer(transact(&store, transaction).await),
                operation => read(&store, operation).await,
            };
            CompletedRequest { id, request_bytes, completion }
        }));
    }
}

fn stream_ended(error: io::Error) -> FrameError {
    FrameError::Ended(error.to_string())
}

/// Waits for one response and returns all that are ready; `None` if nothing is in flight.
async fn next_completed(in_flight: &mut FuturesUnordered<InFlight>) -> Option<Vec<CompletedRequest>> {
    let batch_size = in_flight.len().max(1);
    in_flight.ready_chunks(batch_size).next().await
}

fn uses_only_stream_keys(operation: &Operation) -> bool {
    let is_allowed = |key: &Key| key.0.starts_with(KEY_PREFIX);
    match operation {
        Operation::Transact(Transaction { compares, ops }) => {
            compares.iter().all(|compare| is_allowed(&compare.key))
                && ops.iter().all(|op| is_allowed(op.key()))
        }
        Operation::Get { key, .. } => is_allowed(key),
        Operation::Range { start, end, .. } => is_allowed(start) && is_allowed(end),
    }
}

fn freshness_of(operation: &Operation) -> Option<Read> {
    match operation {
        Operation::Transact(_) => None,
        Operation::Get { read, .. } | Operation::Range { read, .. } => Some(*read),
    }
}

async fn transact(store: &Store, transaction: Transaction) -> Answer {
    match store.transact(transaction, None).await {
        Ok(revision) => Answer::Done { revision },
        Err(TransactError::CompareFailed { index, key, actual }) => {
            Answer::CompareFailed { index, key, actual }
        }
        Err(error @ TransactError::NoLeader) => Answer::NoLeader(error.to_string()),
        Err(error @ (TransactError::Unknown | TransactError::DiskFull(_))) => {
            Answer::Unknown(error.to_string())
        }
        Err(error) => Answer::Refused(error.to_string()),
    }
}

async fn read(store: &Store, operation: Operation) -> Completion {
    let view = match freshness_of(&operation) {
        Some(Read::AtLeast(revision)) => store.view_at_least(revision).await,
        Some(Read::Local) => store.local_view().await,
        _ => store.linearizable_view().await,
    };

    match view {
        Some(_) => Completion::DeferredRead(operation),
        None => Completion::Answer(Answer::NoLeader(
            "timed out after 3 s waiting for up-to-date state; see 'skein cluster status'".into(),
        )),
    }
}

fn entry_size(entry: &Entry) -> usize {
    entry.key().len() + entry.value().len()
}

fn read_from_view(view: &View, operation: &Operation) -> Answer {
    let revision = view.revision();
    match operation {
        Operation::Range { start, end, limit, .. } => {
            let max_entries = MAX_ENTRIES.min(*limit as usize);
            let mut range_entries = view.range(&start.0, &end.0).peekable();
            let mut entries = Vec::new();
            let mut bytes = 0;

            // At least one entry, or a paging client would never finish.
            while entries.len() < max_entries
                && let Some(entry) = range_entries
                    .next_if(|entry| entries.is_empty() || bytes + entry_size(entry) <= MAX_RESPONSE_BYTES)
            {
                bytes += entry_size(entry);
                entries.push(entry.clone());
            }

            let more = range_entries.next().is_some();
            Answer::Entries { revision, entries, more }
        }
        Operation::Get { key, .. } => {
            Answer::Entry { revision, entry: view.get(&key.0).cloned().map(KeylessEntry) }
        }
        Operation::Transact(_) => Answer::Refused("not a read request".into()),
    }
}

#[cfg(test)]
mod tests;
