//! The DNS server's UDP and TCP loops, with their timeouts and per-client limits, and its heartbeat.

#![expect(clippy::disallowed_methods, reason = "driver: tasks end when their JoinSet is dropped")]

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_server::net::xfer::Protocol;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::HEARTBEAT;
use super::quota::Quota;
use super::server::{Handler, Outcome};

/// The limit on unanswered UDP queries. Excess queries are dropped before they are parsed.
static QUERY_QUOTA: Quota = Quota::new(1024, 8192);
/// The limit on TCP connections. Excess connections are closed immediately.
static CONNECTION_QUOTA: Quota = Quota::new(256, 2048);
/// The time for a TCP client to send a whole query, or to receive a whole response.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of datagrams read before any is answered. It exceeds one client's quota, so that the quota
/// drops a flood rather than the kernel.
const BATCH_SIZE: usize = 4096;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves both sockets until the result is dropped.
pub fn start(
    address: SocketAddr,
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
    handler: &Handler,
    sends_heartbeat: bool,
) -> io::Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    if sends_heartbeat {
        tasks.spawn(send_heartbeats(udp.try_clone()?, address));
    }

    tasks.spawn(serve_udp(Arc::new(UdpSocket::from_std(udp)?), handler.clone()));
    tasks.spawn(serve_tcp(TcpListener::from_std(tcp)?, handler.clone()));
    Ok(tasks)
}

/// An nftables rule records each heartbeat and drops it, so the send error is expected.
async fn send_heartbeats(socket: std::net::UdpSocket, address: SocketAddr) {
    loop {
        let _ = socket.send_to(&[], address);
        portable::clock::tick(HEARTBEAT).await;
    }
}

/// Only a query that is forwarded gets a task.
async fn serve_udp(socket: Arc<UdpSocket>, handler: Handler) {
    let mut tasks = JoinSet::new();
    let mut buffer = vec![0; 4096];
    let mut batch = Vec::new();
    while socket.readable().await.is_ok() {
        // Reap the tasks that have finished.
        while tasks.try_join_next().is_some() {}

        for _ in 0..BATCH_SIZE {
            let Ok((length, client)) = socket.try_recv_from(&mut buffer) else { break };
            let Some(permit) = QUERY_QUOTA.acquire(client.ip()) else { continue };
            batch.push((buffer.get(..length).unwrap_or_default().to_vec(), client, permit));
        }

        for (query, client, permit) in batch.drain(..) {
            match handler.answer_locally(query, client, Protocol::Udp) {
                Outcome::Done(None) => {}
                // If the send buffer is full, drop the response, so that one client's link cannot block the others.
                Outcome::Done(Some(response)) => {
                    _ = SockRef::from(&*socket).send_to(&response, &client.into())
                }
                Outcome::Forward(query_to_forward) => {
                    let socket = socket.clone();
                    let handler = handler.clone();
                    tasks.spawn(async move {
                        if let Some(response) = handler.answer_from_upstream(query_to_forward).await {
                            let _ = socket.send_to(&response, client).await;
                        }
                        drop(permit);
                    });
                }
            }

            tokio::task::coop::consume_budget().await;
        }

        tokio::task::coop::consume_budget().await;
    }
}

async fn serve_tcp(listener: TcpListener, handler: Handler) {
    let mut tasks = JoinSet::new();
    loop {
        let Ok((mut stream, client)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        // Reap the tasks that have finished.
        while tasks.try_join_next().is_some() {}
        let Some(permit) = CONNECTION_QUOTA.acquire(client.ip()) else { continue };

        let handler = handler.clone();
        tasks.spawn(async move {
            while answer_tcp_query(&mut stream, client, &handler).await.is_some() {}
            drop(permit);
        });
    }
}

/// Answers one query. `None` ends the connection.
async fn answer_tcp_query(stream: &mut TcpStream, client: SocketAddr, handler: &Handler) -> Option<()> {
    let read = async {
        let mut query = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut query).await.map(|_| query)
    };
    let query = timeout(TCP_TIMEOUT, read).await.ok()?.ok()?;
    let response = match handler.answer_locally(query, client, Protocol::Tcp) {
        Outcome::Done(response) => response?,
        Outcome::Forward(query_to_forward) => handler.answer_from_upstream(query_to_forward).await?,
    };

    let framed = [&u16::try_from(response.len()).ok()?.to_be_bytes(), response.as_slice()].concat();
    timeout(TCP_TIMEOUT, stream.write_all(&framed)).await.ok()?.ok()
}
