//! The store's stream protocol, which bypasses the Kubernetes API.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_cluster::store::protocol::{Answer, Operation, Read};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use raft_store::{Compare, Expect, Key, Op, Revision, Transaction};
use testbed::bench::store::stream::Client;
use testbed::bench::store::{ClientSettings, skein};
use testbed::clock;

use crate::support::world::World;

fn put_if_absent(key: &str, value: &str) -> Transaction {
    let compares = vec![Compare { key: Key::from(key), expect: Expect::Absent }];
    Transaction { compares, ops: vec![Op::Put { key: Key::from(key), value: value.into() }] }
}

fn get(key: &str, read: Read) -> Operation {
    Operation::Get { key: Key::from(key), read }
}

pub fn store_stream_serves_only_stream_keys(world: &World) {
    let access = skein::access(&world.api(0)).unwrap();
    let address = |index: usize| SocketAddr::new(world.host(index).address().into(), access.port);
    let steps = async {
        let mut clients = Vec::new();
        for index in 0..3 {
            clients.push(Client::connect(&access, address(index)).await.unwrap());
        }

        for (index, client) in clients.iter().enumerate() {
            let key = format!("stream/{index}");
            let answer = client.request(Operation::Transact(put_if_absent(&key, "value"))).await.unwrap();
            let Answer::Done { revision } = answer else { panic!("{answer:?}") };

            for reader in &clients {
                for read in [Read::Linearizable, Read::AtLeast(revision)] {
                    let answer = reader.request(get(&key, read)).await.unwrap();
                    assert!(matches!(answer, Answer::Entry { entry: Some(_), .. }), "{answer:?}");
                }
            }

            let second_answer =
                client.request(Operation::Transact(put_if_absent(&key, "value"))).await.unwrap();
            assert!(matches!(second_answer, Answer::CompareFailed { index: 0, .. }), "{second_answer:?}");
        }

        let start = Key::from("stream/");
        let end = Key::from("stream0");
        let answer = clients[1]
            .request(Operation::Range { start: start.clone(), end, limit: 2, read: Read::Local })
            .await;
        assert!(matches!(answer, Ok(Answer::Refused(_))), "the end lies outside: {answer:?}");

        let range =
            Operation::Range { start, end: Key::from("stream/~"), limit: 2, read: Read::Linearizable };
        match clients[1].request(range).await.unwrap() {
            Answer::Entries { entries, more: true, .. } => assert_eq!(entries.len(), 2),
            answer => panic!("{answer:?}"),
        }

        for operation in
            [get("o/core/namespaces/default", Read::Local), Operation::Transact(put_if_absent("o/x", "y"))]
        {
            let answer = clients[0].request(operation).await.unwrap();
            assert!(matches!(answer, Answer::Refused(_)), "{answer:?}");
        }

        let anonymous = ClientSettings {
            tls: Arc::new(skein::without_certificate(&access.tls)),
            server_name: access.server_name,
            port: access.port,
        };

        let answer = match Client::connect(&anonymous, address(0)).await {
            Ok(client) => client.request(get("stream/0", Read::Local)).await,
            Err(error) => Err(error),
        };
        assert!(answer.is_err(), "{answer:?}");
    };

    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    world.testbed.outside().within(|| runtime().block_on(steps)).unwrap();
}

/// The awaited revision is so far ahead that background writes alone do not reach it.
const REVISIONS_AHEAD: u64 = 40;

#[test]
fn stream_waits_for_a_revision_until_timeout() {
    let world = World::cluster(3, "atleast");
    let access = skein::access(&world.api(0)).unwrap();
    let address = |index: usize| SocketAddr::new(world.host(index).address().into(), access.port);
    let steps = async {
        let writer = Client::connect(&access, address(0)).await.unwrap();
        let reader = Client::connect(&access, address(2)).await.unwrap();
        let current_revision =
            match writer.request(Operation::Transact(put_if_absent("stream/first", "1"))).await.unwrap() {
                Answer::Done { revision } => revision,
                answer => panic!("{answer:?}"),
            };
        let expected = Revision(current_revision.0 + REVISIONS_AHEAD);
        let mut pending = std::pin::pin!(reader.request(get("stream/last", Read::AtLeast(expected))));

        // A later request is answered while this one is pending.
        let local_answer = tokio::select! {
            biased;
            answer = &mut pending => panic!("it did not wait: {answer:?}"),
            answer = reader.request(get("stream/first", Read::Local)) => answer.unwrap(),
        };
        assert!(
            matches!(local_answer, Answer::Entry { revision, .. } if revision < expected),
            "{local_answer:?}"
        );

        for n in 0..REVISIONS_AHEAD {
            writer.put(b"stream/last", n.to_string().as_bytes()).await.unwrap();
        }

        match pending.await.unwrap() {
            Answer::Entry { revision, entry: Some(_) } => assert!(revision >= expected, "{revision:?}"),
            answer => panic!("{answer:?}"),
        }

        let started = clock::now();
        let answer =
            reader.request(get("stream/last", Read::AtLeast(Revision(expected.0 + 1_000_000)))).await;
        assert!(matches!(answer, Ok(Answer::NoLeader(_))), "{answer:?}");

        let waited = started.elapsed();
        assert!((2_500..8_000).contains(&waited.as_millis()), "it gave up after {waited:?}");
    };

    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    world.testbed.outside().within(|| runtime().block_on(steps)).unwrap();
}

#[test]
fn leader_without_followers_fails_and_recovers() {
    let world = World::cluster(3, "silence");
    let access = skein::access(&world.api(0)).unwrap();
    let mut leader = None;
    world.until("somebody leads", || {
        leader = world.leader(0);
        leader.is_some()
    });

    let leader = leader.unwrap();
    let steps = async {
        let address = SocketAddr::new(world.host(leader).address().into(), access.port);
        let client = Client::connect(&access, address).await.unwrap();
        client.put(b"stream/before", b"value").await.unwrap();

        let others = (0..3).filter(|index| *index != leader).map(|index| Paused::new(&world, index));
        let others: Vec<Paused> = others.collect();
        let answer =
            client.request(Operation::Transact(put_if_absent("stream/silence", "value"))).await.unwrap();
        assert!(matches!(answer, Answer::NoLeader(_) | Answer::Unknown(_)), "{answer:?}");

        drop(others);

        // Until they return, requests fail because there is no leader.
        loop {
            match client.request(get("stream/before", Read::Linearizable)).await.unwrap() {
                Answer::NoLeader(_) => {}
                answer => {
                    assert!(matches!(answer, Answer::Entry { entry: Some(_), .. }), "{answer:?}");
                    break;
                }
            }
        }
    };

    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    world.testbed.outside().within(|| runtime().block_on(steps)).unwrap();
}

/// Pauses an agent until this is dropped.
struct Paused(Pid);

impl Paused {
    fn new(world: &World, index: usize) -> Paused {
        let namespaced_pid = world.host(index).agent_pid().unwrap().unwrap();
        let paused = Paused(Pid::from_raw(world.host(index).machine_pid(namespaced_pid).unwrap().unwrap()));
        kill(paused.0, Signal::SIGSTOP).unwrap();

        // The signal is asynchronous: the other threads keep running until one thread has received it.
        world.until("all threads of the agent are stopped", || {
            let mut threads = std::fs::read_dir(format!("/proc/{}/task", paused.0)).unwrap().flatten();
            threads.all(|thread| {
                let status = std::fs::read_to_string(thread.path().join("status"));
                status.is_ok_and(|status| status.contains("State:\tT"))
            })
        });

        paused
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}
