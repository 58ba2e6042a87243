//! Forwards commands to the leader over one stream, and receives each outcome as it completes.
//!
//! Each Raft term gets a new stream, because the stream to a leader that was killed and re-elected can look
//! open for seconds. Retries are left to the caller, which reuses the sequence number.

use std::collections::HashMap;

use agent_cores::retry::Attempt;
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use raft_store::{Command, NodeId, Outcome};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use crate::clock::spawn;
use crate::mesh::wire::{self, ForwardOutcome, Forwarded, Request};
use crate::mesh::{Class, Mesh};

/// The maximum number of commands in one write.
const MAX_BURST: usize = 256;

type QueuedCommand = (Vec<u8>, oneshot::Sender<Attempt>);

/// The leader and its term.
pub type Leader = (NodeId, u64);

/// The stream to the last known leader.
pub struct Forwarder {
    mesh: Mesh,
    /// The runtime that serves the streams, whichever runtime sent the first command.
    workers: Handle,
    stream: Mutex<Option<(Leader, mpsc::UnboundedSender<QueuedCommand>)>>,
}

impl Forwarder {
    /// Must be called on the runtime that is to serve the streams.
    pub fn new(mesh: Mesh) -> Forwarder {
        Forwarder { mesh, workers: Handle::current(), stream: Mutex::default() }
    }

    /// Proposes at the leader, and waits for the outcome or the end of the stream.
    pub async fn propose(&self, leader: Leader, command: &Command) -> Attempt {
        let (reply, attempt) = oneshot::channel();
        self.enqueue(leader, (wire::encode(command), reply));

        attempt.await.unwrap_or(Attempt::NoAnswer)
    }

    fn enqueue(&self, leader: Leader, queued: QueuedCommand) {
        let mut stream = self.stream.lock();
        let queued = match stream.as_ref() {
            Some((stream_leader, sender)) if *stream_leader == leader => match sender.send(queued) {
                Ok(()) => return,
                Err(mpsc::error::SendError(queued)) => queued,
            },
            _ => queued,
        };

        let (sender, receiver) = mpsc::unbounded_channel();
        let _ = sender.send(queued);
        *stream = Some((leader, sender));

        let _guard = self.workers.enter();
        spawn(run_stream(self.mesh.clone(), leader.0, receiver));
    }
}

/// Runs until its stream ends. Commands that are still pending then get no response.
async fn run_stream(mesh: Mesh, leader: NodeId, mut queued: mpsc::UnboundedReceiver<QueuedCommand>) {
    match mesh.open(leader, Class::Control, &Request::Forward).await {
        Ok((send, receive)) => relay(send, receive, queued).await,
        Err(_) => {
            queued.close();
            while let Some((_, reply)) = queued.recv().await {
                let _ = reply.send(Attempt::NotSent);
            }
        }
    }
}

async fn relay(
    mut send: SendStream,
    receive: RecvStream,
    mut queued: mpsc::UnboundedReceiver<QueuedCommand>,
) {
    let (outcome_sender, mut outcomes) = mpsc::unbounded_channel();
    let reader = spawn(read_outcomes(receive, outcome_sender));

    let mut pending_replies: HashMap<u64, oneshot::Sender<Attempt>> = HashMap::new();
    let mut last_id = 0;
    let mut burst = Vec::new();
    let mut bytes = Vec::new();
    loop {
        tokio::select! {
            count = queued.recv_many(&mut burst, MAX_BURST) => {
                if count == 0 {
                    break;
                }
                pending_replies.retain(|_, reply| !reply.is_closed());
                // Skips commands whose callers have given up.
                for (command, reply) in burst.drain(..).filter(|(_, reply)| !reply.is_closed()) {
                    last_id += 1;
                    pending_replies.insert(last_id, reply);
                    wire::put_frame(&Forwarded { id: last_id, command }, &mut bytes);
                }
                if send.write_all(&bytes).await.is_err() {
                    break;
                }
                bytes.clear();
            }
            received = outcomes.recv() => {
                let Some(ForwardOutcome { id, outcome }) = received else { break };
                if let Some(reply) = pending_replies.remove(&id) {
                    let _ = reply.send(wire::decode::<Outcome>(&outcome).map_or(Attempt::NoAnswer, Attempt::Answered));
                }
            }
        }
    }

    reader.abort();
}

async fn read_outcomes(mut receive: RecvStream, outcomes: mpsc::UnboundedSender<ForwardOutcome>) {
    while let Ok(outcome) = wire::read_frame::<ForwardOutcome>(&mut receive).await {
        if outcomes.send(outcome).is_err() {
            return;
        }
    }
}
