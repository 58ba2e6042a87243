//! Tests the responses on a store stream, and their order, against a single replica.

use agent_cluster::client_limits::{Limiter, Resource};
use agent_cluster::clock;
use agent_cluster::config::UserLimits;
use agent_cluster::store::testing::single_node_store;
use raft_store::Op;
use tokio::io::DuplexStream;

use super::*;

/// The client's end.
struct Client {
    stream: DuplexStream,
    input: Vec<u8>,
}

fn client(store: &Store) -> Client {
    client_with(store, Share::default())
}

fn client_with(store: &Store, share: Share) -> Client {
    let (client_end, server_end) = tokio::io::duplex(1 << 20);
    clock::spawn(serve(server_end, store.clone(), share));
    Client { stream: client_end, input: Vec::new() }
}

impl Client {
    async fn send(&mut self, operations: &[Operation]) {
        let bytes = frames(operations);
        self.stream.write_all(&bytes).await.unwrap();
    }

    async fn receive(&mut self) -> Answer {
        loop {
            if let Some((Reply { answer, .. }, length)) = protocol::take_frame(&self.input).unwrap() {
                self.input.drain(..length);
                return answer;
            }

            let read = self.stream.read_buf(&mut self.input);
            assert!(tokio::time::timeout(Duration::from_secs(10), read).await.unwrap().unwrap() > 0);
        }
    }

    async fn call(&mut self, operation: Operation) -> Answer {
        self.send(&[operation]).await;
        self.receive().await
    }
}

fn frames(operations: &[Operation]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (id, operation) in (0..).zip(operations) {
        protocol::put_frame(&StoreRequest { id, operation: operation.clone() }, &mut bytes);
    }
    bytes
}

fn get(key: &str) -> Operation {
    Operation::Get { key: Key::from(key), read: Read::Linearizable }
}

fn put(key: &str, bytes: usize) -> Operation {
    let op = Op::Put { key: Key::from(key), value: vec![7; bytes].into() };
    Operation::Transact(Transaction { compares: Vec::new(), ops: vec![op] })
}

/// A connection that is never polled, on a single node.
fn idle_connection(store: &Store) -> Connection<()> {
    Connection::new((), store.clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unread_responses_hold_up_only_the_streams_of_their_user() {
    let alone = single_node_store("stream-share").await;
    let limits = UserLimits { memory_bytes: 2 << 20, ..UserLimits::default() };
    let limiter: &Limiter = Box::leak(Box::new(Limiter::new(limits)));
    let client_of = |user: &str| client_with(&alone.store, limiter.share(user.into(), Default::default()));

    let mut hoarder = client_of("hoarder");
    assert!(matches!(hoarder.call(put("stream/large", 1_000_000)).await, Answer::Done { .. }));
    hoarder.send(&vec![Operation::Get { key: Key::from("stream/large"), read: Read::Local }; 4]).await;
    while limiter.in_use(Resource::ResponseBytes) < 2 << 20 {
        tokio::task::yield_now().await;
    }

    let mut second_stream = client_of("hoarder");
    second_stream.send(&[get("stream/small")]).await;
    while limiter.waiting().for_memory == 0 {
        tokio::task::yield_now().await;
    }
    assert!(matches!(client_of("other").call(get("stream/small")).await, Answer::Entry { .. }));

    drop(hoarder);
    assert!(matches!(second_stream.receive().await, Answer::Entry { .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn responses_are_encoded_only_when_there_is_capacity() {
    let alone = single_node_store("stream-room").await;
    let mut client = client(&alone.store);
    for n in 0..4 {
        assert!(matches!(client.call(put(&format!("stream/{n}"), 1_000_000)).await, Answer::Done { .. }));
    }

    let range = || {
        let start = Key::from("stream/");
        let end = Key::from("stream/z");
        Operation::Range { start, end, limit: u32::MAX, read: Read::Linearizable }
    };

    let mut connection = idle_connection(&alone.store);
    for id in 0..100 {
        let completion = Completion::DeferredRead(range());
        connection.request_bytes += 10;
        connection.ready.push_back(CompletedRequest { id, request_bytes: 10, completion });
    }

    let mut response_count = 0;
    while connection.encode_responses() {
        let bytes = std::mem::take(&mut connection.output);
        assert!(
            bytes.len() < MAX_OUTPUT_BYTES + MAX_RESPONSE_BYTES + (64 << 10),
            "{} bytes at once",
            bytes.len()
        );

        let mut rest = &bytes[..];
        while let Some((reply, length)) = protocol::take_frame::<Reply>(rest).unwrap() {
            assert_eq!(reply.id, response_count);
            assert!(matches!(reply.answer, Answer::Entries { entries, .. } if entries.len() == 4));
            response_count += 1;
            rest = &rest[length..];
        }
    }

    assert_eq!((response_count, connection.request_bytes), (100, 0));

    // The same over the wire: the maximum number of requests, from a client that reads late.
    client.send(&vec![range(); 50]).await;

    for _ in 0..50 {
        assert!(matches!(client.receive().await, Answer::Entries { .. }));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn requests_in_flight_are_bounded_by_their_size() {
    let alone = single_node_store("stream-weight").await;
    let mut connection = idle_connection(&alone.store);
    connection.input = frames(&vec![put("stream/a", 6 << 20); 5]);
    assert!(connection.start_requests().unwrap());
    assert_eq!(connection.in_flight.len(), 3, "the third exceeds the limit");
    assert!(!connection.may_begin() && !connection.input.is_empty());

    connection.request_bytes = 0;
    assert!(!connection.start_requests().unwrap());
    assert_eq!((connection.in_flight.len(), connection.input.len()), (5, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn requests_before_a_half_close_are_answered() {
    let alone = single_node_store("stream-goodbye").await;
    let mut client = client(&alone.store);
    let mut bytes = frames(&[put("stream/a", 1), get("stream/a"), get("stream/b")]);

    // An incomplete request is ignored.
    bytes.extend([0, 0, 0]);
    client.stream.write_all(&bytes).await.unwrap();
    client.stream.shutdown().await.unwrap();

    for _ in 0..3 {
        assert!(!matches!(client.receive().await, Answer::Refused(_) | Answer::NoLeader(_)));
    }

    let end = tokio::time::timeout(Duration::from_secs(10), client.stream.read_buf(&mut client.input));
    assert_eq!(end.await.unwrap().unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_client_that_reads_nothing_is_disconnected() {
    let alone = single_node_store("stream-stall").await;
    let (mut client_end, server_end) = tokio::io::duplex(1 << 10);
    let mut connection = Connection::new(server_end, alone.store.clone());
    connection.stall_timeout = Duration::from_millis(50);
    connection.output = vec![7; 3 << 10];

    let read_once = async {
        // A slow client stays connected as long as it reads something.
        let mut bytes = [0; 1 << 10];
        client_end.read_exact(&mut bytes).await.unwrap();
        client_end
    };

    let (send_result, _client_end) = tokio::join!(connection.send(), read_once);
    assert_eq!(send_result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!(connection.sending.position(), 2 << 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_client_that_reads_too_slowly_is_disconnected() {
    let alone = single_node_store("stream-trickle").await;
    let (mut client_end, server_end) = tokio::io::duplex(16);
    let mut connection = Connection::new(server_end, alone.store.clone());
    connection.stall_timeout = Duration::from_millis(300);
    connection.min_read_rate = 1e6;
    connection.output = vec![7; 3 << 10];

    let slow_reader = async {
        while client_end.read_u8().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };

    let send_result = tokio::select! {
        send_result = connection.send() => send_result,
        () = slow_reader => unreachable!("the connection is open"),
    };
    assert_eq!(send_result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert!(connection.sending.has_remaining());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_queued_response_pins_no_old_state() {
    let alone = single_node_store("stream-newest").await;
    let mut connection = idle_connection(&alone.store);
    let completion = read(&alone.store, get("stream/a")).await;
    let mut client = client(&alone.store);
    assert!(matches!(client.call(put("stream/a", 1)).await, Answer::Done { .. }));

    connection.ready.push_back(CompletedRequest { id: 1, request_bytes: 0, completion });
    assert!(connection.encode_responses());

    let (reply, _) = protocol::take_frame::<Reply>(&connection.output).unwrap().unwrap();
    assert!(
        matches!(reply.answer, Answer::Entry { entry: Some(_), .. }),
        "it is looked up when it can be sent"
    );
}
