//! A multiplexing client for the store's stream protocol. It does not retry.

use std::collections::HashMap;
use std::net::SocketAddr;

use agent_cluster::store::protocol::{self, Answer, Operation, Read, Reply, StoreRequest};
use raft_store::{Key, Op, Transaction};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::ClientSettings;
use crate::clock;

type PendingRequest = (Operation, oneshot::Sender<Answer>);

/// A connection; clones share it.
#[derive(Clone)]
pub struct Client {
    requests: mpsc::UnboundedSender<PendingRequest>,
}

impl Client {
    pub async fn connect(settings: &ClientSettings, address: SocketAddr) -> Result<Client, String> {
        let to_message = |error: std::io::Error| error.to_string();
        let tcp = TcpStream::connect(address).await.map_err(to_message)?;
        tcp.set_nodelay(true).map_err(to_message)?;

        let name = ServerName::try_from(settings.server_name.unwrap_or_default())
            .map_err(|error| error.to_string())?;
        let tls = TlsConnector::from(settings.tls.clone()).connect(name, tcp).await.map_err(to_message)?;
        let (requests, receiver) = mpsc::unbounded_channel();
        clock::spawn(async move {
            if let Err(error) = drive(tls, receiver).await {
                tracing::debug!(%error, "a store stream ended");
            }
        });

        Ok(Client { requests })
    }

    pub async fn request(&self, operation: Operation) -> Result<Answer, String> {
        let (reply, answer) = oneshot::channel();
        let _ = self.requests.send((operation, reply));
        answer.await.map_err(|_| "the connection ended".into())
    }

    pub async fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let ops = vec![Op::Put { key: key.into(), value: value.into() }];
        self.transact(Transaction { compares: Vec::new(), ops }).await
    }

    pub async fn put_all(&self, objects: Vec<(Vec<u8>, Vec<u8>)>) -> Result<(), String> {
        let put = |(key, value): (Vec<u8>, Vec<u8>)| Op::Put { key: key.into(), value: value.into() };
        let ops = objects.into_iter().map(put).collect();
        self.transact(Transaction { compares: Vec::new(), ops }).await
    }

    pub async fn transact(&self, transaction: Transaction) -> Result<(), String> {
        match self.request(Operation::Transact(transaction)).await? {
            Answer::Done { .. } => Ok(()),
            answer => Err(format!("{answer:?}")),
        }
    }

    /// Reads a key and returns the size of its value in bytes.
    pub async fn get(&self, key: &[u8], local: bool) -> Result<usize, String> {
        let read = if local { Read::Local } else { Read::Linearizable };
        match self.request(Operation::Get { key: Key::from(key), read }).await? {
            Answer::Entry { entry, .. } => Ok(entry.map_or(0, |entry| entry.0.value().len())),
            answer => Err(format!("{answer:?}")),
        }
    }
}

async fn drive(
    mut stream: TlsStream<TcpStream>,
    mut requests: mpsc::UnboundedReceiver<PendingRequest>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let mut pending_replies: HashMap<u64, oneshot::Sender<Answer>> = HashMap::new();
    let mut input = Vec::new();
    let mut output = Vec::new();
    let mut batch = Vec::new();
    let mut last_id = 0u64;
    loop {
        tokio::select! {
            count = requests.recv_many(&mut batch, 1024) => {
                if count == 0 {
                    return Ok(());
                }
                for (operation, reply) in batch.drain(..) {
                    last_id += 1;
                    pending_replies.insert(last_id, reply);
                    protocol::put_frame(&StoreRequest { id: last_id, operation }, &mut output);
                }
                stream.write_all(&output).await?;
                stream.flush().await?;
                output.clear();
            }
            read = stream.read_buf(&mut input) => {
                if read? == 0 {
                    return Ok(());
                }
                let mut consumed_bytes = 0;
                while let Some((Reply { id, answer }, length)) = protocol::take_frame(&input[consumed_bytes..])? {
                    consumed_bytes += length;
                    if let Some(reply) = pending_replies.remove(&id) {
                        let _ = reply.send(answer);
                    }
                }
                input.drain(..consumed_bytes);
            }
        }
    }
}
