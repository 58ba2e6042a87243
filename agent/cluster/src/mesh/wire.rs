//! The messages between nodes, their `bincode` 2 encoding and their size limits.
//!
//! For compatibility, these types may only gain variants, at the end. Names are not encoded, but order is.

use std::net::{IpAddr, SocketAddr};

use agent_cores::{fitness::Progress, liveness::ProbeResult};
use bincode::{Decode, Encode};
use portable::codec;
pub use portable::codec::encode;
pub use portable::frames::{ExecFrame, FileStat};
use quinn::{RecvStream, SendStream};

/// The maximum length of a received frame.
pub const MAX_FRAME_BYTES: usize = 8 << 20;
/// The maximum length of a received Raft message. Above `raft_store`'s own limit, which gives a more detailed error.
pub const MAX_RAFT_MESSAGE_BYTES: usize = 64 << 20;

/// Frames up to this size are copied into one buffer instead of being written in two parts.
const SMALL_FRAME_BYTES: usize = 64 << 10;

/// A small message that may be lost.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Datagram {
    /// A packet of the gossip protocol.
    Gossip(Vec<u8>),
    /// A liveness probe, answered by a `Pong` with the same number.
    Ping(u64),
    Pong(u64),
    /// Whether the disk of the sender's store is full (`crate::store::full_disks`).
    DiskFull(bool),
    /// Members that the sender has found at unlisted addresses (`crate::mesh::hints`). Version 0.1.0 ignores it.
    Hints(Vec<(u64, SocketAddr)>),
    /// The connection is still needed. From cluster version 5 on.
    InUse,
    /// A hash of the sender's gossip state. A receiver with another one starts an exchange. From cluster version 7 on.
    GossipDigest(u32),
}

/// A request between members.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Request {
    /// Propose a command (encoded by raft-store) at the leader.
    Propose(Vec<u8>),
    /// The sender's full gossip state (encoded by `membership`).
    Exchange(Vec<u8>),
    /// Probe a member for a while, and report whether it is alive. Before cluster version 4.
    Probe { node: u64 },
    /// Report which of these blobs the receiver has.
    HaveBlobs(Vec<String>),
    /// Send the blob: a `Response::Blob`, then its bytes.
    FetchBlob(String),
    /// Fetch a blob from a member and store it. Answered once it is synced.
    KeepBlob { digest: String, size: u64, from: u64 },
    /// To the leader: sign the administrator's certificate, for root on the sender.
    SignClient { user: String, groups: Vec<String> },
    /// To the leader: renew the sender's certificate, for its listed key.
    SignMember { signing_request: String, name: String, address: String },
    /// Send the logs of a container on the receiver, as lines ready for display.
    Logs { uid: String, container: String, options: LogSelection },
    /// Run a process in a container on the receiver. `ExecFrame`s follow in both directions.
    Exec { uid: String, container: String, args: Vec<String>, stdin: bool },
    /// Report the state of the store, and whether a leader is reachable (`agent_members::recovery`).
    Survey,
    /// Start a new cluster epoch from the receiver's log, without these members, if the receiver's own check agrees.
    Recover { lost: Vec<String> },
    /// Announces a new cluster epoch with these members (JSON). The receiver moves its store aside and joins it.
    NewEpoch { epoch: u64, members: String },
    /// Propose commands at the leader: `Forwarded`s follow on the stream, `ForwardOutcome`s come back in any order.
    Forward,
    /// To the leader: admit this node if its token is valid.
    Enrol(JoinRequest),
    /// To the leader: seal the keyring to a new recovery key, given as the public key in hex.
    SetRecovery { public: String },
    /// Report the checksums of the applied state (`agent_members::recovery::consistency`).
    Checksums,
    /// Announces the sender's incarnation and location (`agent_members::members::duplicate_members`).
    Incarnation { number: u64, place: String },
    /// To the leader: replace the sender's key, because its store cannot be trusted (`agent_members::recovery::rebuild`).
    Replace { signing_request: String, life: u64, place: String, why: String },
    /// The sender is about to start this cluster epoch, so the receiver must not start one. Supersedes the
    /// claims for the epochs in `instead_of` (`agent_members::recovery::claim`).
    ClaimEpoch { epoch: u64, instead_of: Vec<u64> },
    /// Probe a member's agent and kernel for a while. Answered by `ProbeResult`. From cluster version 4 on.
    Find { node: u64 },
    /// Respond once the receiver's network has caught up with this revision
    /// (`agent_network::network::draining`). From cluster version 4 on.
    WaitForNetwork { revision: u64 },
    /// Exec in or attach to a container on the receiver. `ExecFrame`s follow in both directions. From cluster
    /// version 4 on.
    Session { uid: String, container: String, mode: SessionMode },
    /// Connect to a port of a pod on the receiver. Raw bytes follow in both directions. From cluster version 4 on.
    Dial { uid: String, port: u16 },
    /// To a node that can open the keyring: send the data keys for Secrets. From cluster version 4 on.
    DataKeys,
    /// Pull an image from its registry (a `images::pulls::PullRequest`, JSON). From cluster version 4 on.
    Pull(Vec<u8>),
    /// Report the progress of a pull, identified by the hash of its request. From cluster version 4 on.
    PullProgress(Vec<u8>),
    /// Signal a container on the receiver. From cluster version 4 on.
    Signal { uid: String, container: String, signal: i32 },
    /// Report the resource usage of a container on the receiver. From cluster version 4 on.
    Usage { uid: String, container: String },
    /// Report the resource usage of the whole machine. From cluster version 4 on.
    NodeUsage,
    /// Report how the kernel's network configuration differs from the state at this revision. From cluster
    /// version 4 on.
    CheckNetwork { revision: u64 },
    /// Report the file changes of a container on the receiver. From cluster version 4 on.
    Changes { uid: String, container: String },
    /// Create an image from a container (a `builds::commit::PodCommit`, JSON). From cluster version 4 on.
    Commit(Vec<u8>),
    /// Run the `doctor` checks of the receiver and its paths to the other nodes, or only those of the path to
    /// a new node. From cluster version 4 on.
    Examine { revision: u64, newcomer: Option<u64> },
    /// Confirm the sender's leases with a linearizable read; answered by `Leases`. From cluster version 5 on.
    ConfirmLeases,
    /// Run the test pods of `doctor` until the sender closes the stream. Answered by `Done` once they are
    /// attached. From cluster version 5 on.
    RunTestPods,
    /// To a node that can open the keyring: sign a service account token (`agent_objects::access::tokens::issue`, JSON).
    /// From cluster version 5 on.
    SignToken(Vec<u8>),
    /// To the leader: sign a client certificate, which the sender will record. From cluster version 5 on.
    SignCredential { user: String, lifetime_s: u64 },
    /// Send the report at this path (`agent_operations::monitor::Report`). Answered by `Usage`. From cluster version 5 on.
    Report(String),
    /// Start a drill on the receiver (a `drills::Order`, JSON). Answered by `Drill`. From cluster version 5 on.
    StartDrill(Vec<u8>),
    /// End the receiver's drill if it has this ID. From cluster version 5 on.
    StopDrill { id: String },
    /// List the deleted pods with this name, or all if it is empty, whose logs the receiver has. Answered by
    /// `Usage`. From cluster version 5 on.
    DeletedPods { namespace_uid: String, name: String },
    /// Like `Logs`, for a deleted pod. From cluster version 5 on.
    DeletedLogs { namespace_uid: String, name: String, uid: String, container: String, options: LogSelection },
    /// Serve a volume of this move to its target. `volume_moves::tree::Message`s follow in both directions. From
    /// cluster version 5 on.
    CopyVolume { id: String, volume: String },
    /// To the target of a move: report its progress. Answered by `Usage`. From cluster version 5 on.
    MoveProgress { id: String },
    /// Do a part of a backup (a `backups::jobs::Job`, JSON). Answered by `Usage`. From cluster version 5 on.
    Backup(Vec<u8>),
    /// Serve the directory of the backup repository. HTTP follows in both directions. From cluster version 5 on.
    BackupDirectory,
    /// Report the voters' wall times (`agent_members::members::clock_check`). From cluster version 6 on.
    Clocks,
    /// Report how much of the log this node has applied. If it is not the receiver, the receiver asks it. Answered by
    /// `Progress`. From cluster version 6 on.
    Progress { node: u64 },
    /// To the leader: start, finish or force a rotation of the cluster's keys. From cluster version 6 on.
    RotateKeys(RotationOrder),
    /// Report the TCP addresses on which these pods of the receiver listen. From cluster version 6 on.
    Listeners { uids: Vec<String> },
    /// To the agent with the sender's own key: the sender's disk was last used by this start. Answered by
    /// `DuplicateIdentity` if that proves it a copy (`agent_members::recovery::copies`). Only on `mesh::original`.
    CheckCopy { last_start: u64, place: String },
    /// To the secondary of a replicated volume: read these bytes of its copy. From cluster version 7 on.
    BlockChecksums { volume: String, offset: u64, length: u64 },
    /// Connect to the sender's API port at this address. Answered by `Reached`. From cluster version 7 on.
    ConnectBack { ip: IpAddr },
    /// Report the receiver's boot for this run of reboots. Answered by `Boot`. From cluster version 7 on.
    ReportBoot { run_id: String, checks_requirement: bool },
    /// End this boot of the receiver, if the stored run orders that. From cluster version 7 on.
    Reboot { boot_id: String },
    /// Measure a directory of the receiver, and resolve the other paths. Answered by `Usage`. From cluster version 7 on.
    SurveyDirectory { path: String, other_paths: Vec<String> },
    /// Report what blocks the receiver's shutdown. Answered by `PackageWork`. From cluster version 8 on.
    PackageWork,
}

/// What a node reports for a run of reboots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BootReport {
    pub boot_id: String,
    /// Whether its operating system asks for a reboot. `None` if that was not asked, or is unknown.
    pub is_required: Option<bool>,
    /// It has accepted the run's order in this boot.
    pub is_rebooting: bool,
    /// Why it cannot reboot.
    pub failure: Option<String>,
}

/// What an operator wants done with the cluster's keys (`crate::keyring::rotation`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum RotationOrder {
    Start,
    Finish,
    /// Replace them at once, and seal them to this public recovery key.
    Replace {
        recovery: [u8; 32],
    },
}

/// The kind of session that a client opens in a container.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SessionMode {
    /// Start an additional process.
    Exec { args: Vec<String>, stdin: bool, tty: bool },
    /// Attach to the main process, including its standard input and terminal if it has them.
    Attach { stdin: bool },
    /// Start an additional process with extra environment variables, or another working directory or user.
    ExecWith {
        args: Vec<String>,
        stdin: bool,
        tty: bool,
        env: Vec<(String, String)>,
        cwd: Option<String>,
        user: Option<String>,
    },
    /// Start an additional process without input or output. The session ends once it has started.
    ExecDetached { args: Vec<String>, env: Vec<(String, String)>, cwd: Option<String>, user: Option<String> },
    /// Read a log, with its streams separate. From cluster version 5 on.
    Log(LogRequest),
    /// Access a path in the container, which need not be running. From cluster version 5 on.
    Files { path: String, action: FileAction },
}

/// The lines of a log that are sent as `Stdout` and `Stderr`, followed by `Exit`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LogRequest {
    pub selection: LogSelection,
    /// RFC 3339.
    pub until: Option<String>,
    /// Begin with the container's earlier runs.
    pub all_runs: bool,
}

/// What is done with a path. The first output is `Stat` or `Failed`, and only `Exit` reports success.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum FileAction {
    Stat,
    /// Send it as a tar archive in `Stdout` frames, under this name. With `.`, a directory's contents are at the top.
    Read {
        name: String,
    },
    /// Extract the tar archive in `Stdin` frames, up to `StdinEnd`, into this directory. Unless it `keeps_owners`,
    /// the files belong to the container's user.
    Write {
        keeps_owners: bool,
        allows_tmpfs: bool,
    },
    /// Like `Read` with the name `.`, but of the root file system without any mounts. It is never sent to another node.
    ReadUnmounted,
}

/// A command (encoded by raft-store) with the sender's ID for it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Forwarded {
    pub id: u64,
    pub command: Vec<u8>,
}

/// The outcome of a command (encoded by raft-store).
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ForwardOutcome {
    pub id: u64,
    pub outcome: Vec<u8>,
}

/// The requested part of a log.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LogSelection {
    pub follow: bool,
    pub previous: bool,
    pub timestamps: bool,
    pub tail: Option<u64>,
    /// RFC 3339.
    pub since: Option<String>,
    pub limit_bytes: Option<u64>,
}

/// The response to a request.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Response {
    Done,
    /// Outcome of a proposal, encoded by raft-store.
    Outcome(Vec<u8>),
    Exchanged(Vec<u8>),
    Reached(bool),
    Blobs(Vec<bool>),
    Blob {
        size: u64,
    },
    Signed {
        certificate: String,
        key: String,
    },
    Certificate(String),
    Refused(String),
    /// A `recovery::Survivor`, JSON.
    Survey(Vec<u8>),
    /// Send the request to the leader instead.
    NotLeader,
    /// The response for a joining node.
    Admitted(JoinResponse),
    /// A `raft_store::consistency::Checksums`.
    Checksums(Vec<u8>),
    /// Two machines are running with the requester's identity. Holds their locations.
    DuplicateIdentity(String),
    /// Retry shortly.
    NotYet,
    /// The cluster epoch that the responder is in.
    InEpoch(u64),
    /// The result of a probe.
    ProbeResult(ProbeResult),
    /// A `keyring::Secrets` without the CA's key, JSON.
    DataKeys(Vec<u8>),
    /// The image's record, JSON.
    Pulled(Vec<u8>),
    /// The reason. `settled` if the pull would fail in the same way on any other node.
    NotPulled {
        why: String,
        settled: bool,
    },
    /// JSON for clients.
    PullProgress(Vec<u8>),
    /// A `runtime::cgroup::Usage`, or a machine's CPU time and memory, in JSON; or a report.
    Usage(Vec<u8>),
    /// Human-readable, one line each.
    Differences(Vec<String>),
    /// The new image's id.
    Committed(String),
    /// The findings of `doctor`, JSON.
    Findings(Vec<u8>),
    /// A `control::fencing::Record`, JSON.
    Leases(String),
    /// A service account token.
    Token(String),
    /// The drill, or why it was not started, in JSON.
    Drill(Vec<u8>),
    /// The IDs of voters, and their Unix times in milliseconds.
    Clocks(Vec<(u64, i64)>),
    Progress(Progress),
    /// The UIDs of pods, and the TCP addresses on which they listen.
    Listeners(Vec<(String, Vec<SocketAddr>)>),
    /// The XXH3 of each 4 KiB, or `None` where the disk reports an error.
    BlockChecksums(Vec<Option<u64>>),
    Boot(BootReport),
    PackageWork(Option<String>),
}

/// The cluster versions that a joining node's binary supports. Sent before the `JoinRequest` from version 2 of
/// the join protocol on.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SupportedVersions {
    pub oldest: u32,
    pub newest: u32,
}

/// Sent by a joining node after it has verified the CA by its hash.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JoinRequest {
    pub secret: String,
    pub name: String,
    pub address: SocketAddr,
    pub api_port: u16,
    /// PEM.
    pub signing_request: String,
}

/// Precedes the secret of a node that must never vote. An older leader thus refuses the join, and cannot ignore the option.
pub const NO_VOTER_PREFIX: &str = "no-voter:";
/// The same for a witness.
pub const WITNESS_PREFIX: &str = "witness:";

/// Everything that a node needs to become a member.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum JoinResponse {
    Welcome {
        cluster: String,
        /// The cluster epoch, which changes with each recovery.
        epoch: u64,
        certificate: String,
        ca_certificate: String,
        /// Always absent: the CA's key is in the keyring.
        ca_key: Option<String>,
        /// The member's own record, JSON.
        member: String,
        /// All members, JSON.
        members: String,
    },
    Refused(String),
    /// A `crate::mesh::join::Greeting`, JSON. The response to `SupportedVersions` in version 3 of the join protocol.
    Network(String),
}

/// Reading a frame failed.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("the stream ended: {0}")]
    Ended(String),
    #[error("a frame of {0} bytes exceeds the size limit")]
    TooLong(usize),
    #[error("cannot decode the message: {0}")]
    Malformed(String),
}

/// A type that may be decoded from a peer's bytes. Implement it only in a crate's `fuzzing` module, together with a fuzz target.
pub trait Fuzzed: Encode + Decode<()> + PartialEq {}

/// Decodes a message that spans all of `bytes`, within the frame limit.
pub fn decode<T: Fuzzed>(bytes: &[u8]) -> Result<T, FrameError> {
    codec::decode::<T, MAX_FRAME_BYTES>(bytes).map_err(|error| FrameError::Malformed(error.to_string()))
}

/// Writes one length-prefixed message.
pub async fn write_frame<T: Encode>(stream: &mut SendStream, message: &T) -> Result<(), FrameError> {
    write_bytes(stream, &encode(message)).await
}

/// Writes a 32-bit big-endian length, followed by the bytes.
pub async fn write_bytes(stream: &mut SendStream, bytes: &[u8]) -> Result<(), FrameError> {
    let length = u32::try_from(bytes.len()).map_err(|_| FrameError::TooLong(bytes.len()))?;
    let stream_ended = |error: quinn::WriteError| FrameError::Ended(error.to_string());

    if bytes.len() <= SMALL_FRAME_BYTES {
        // A single write, because two can become two packets.
        let mut frame = Vec::with_capacity(4 + bytes.len());
        put_bytes(bytes, &mut frame);
        return stream.write_all(&frame).await.map_err(stream_ended);
    }

    stream.write_all(&length.to_be_bytes()).await.map_err(stream_ended)?;
    stream.write_all(bytes).await.map_err(stream_ended)
}

/// Appends the length and the bytes, which must be fewer than 4 GiB.
pub fn put_bytes(bytes: &[u8], frame: &mut Vec<u8>) {
    frame.extend_from_slice(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes());
    frame.extend_from_slice(bytes);
}

/// Appends one length-prefixed message.
pub fn put_frame<T: Encode>(message: &T, frame: &mut Vec<u8>) {
    put_bytes(&encode(message), frame);
}

/// Reads one length-prefixed message.
pub async fn read_frame<T: Fuzzed>(stream: &mut RecvStream) -> Result<T, FrameError> {
    decode(&read_bytes(stream, MAX_FRAME_BYTES).await?)
}

/// Reads length-prefixed bytes. Memory is allocated as bytes arrive, not according to the declared length.
pub async fn read_bytes(stream: &mut RecvStream, limit: usize) -> Result<Vec<u8>, FrameError> {
    let stream_ended = |error| match error {
        quinn::ReadExactError::ReadError(quinn::ReadError::ConnectionLost(why)) => {
            FrameError::Ended(format!("connection lost: {why}"))
        }
        error => FrameError::Ended(error.to_string()),
    };

    let mut length = [0u8; 4];
    stream.read_exact(&mut length).await.map_err(stream_ended)?;

    let length = u32::from_be_bytes(length) as usize;
    if length > limit {
        return Err(FrameError::TooLong(length));
    }

    let mut bytes = Vec::with_capacity(length.min(64 << 10));
    while bytes.len() < length {
        let max_chunk = (length - bytes.len()).min(64 << 10);
        // `true` reads the chunks in order.
        match stream.read_chunk(max_chunk, true).await {
            Ok(Some(chunk)) => bytes.extend_from_slice(&chunk.bytes),
            Ok(None) => return Err(FrameError::Ended("in the middle of a frame".into())),
            Err(error) => return Err(FrameError::Ended(error.to_string())),
        }
    }

    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_malformed_input_is_rejected() {
        let request = Request::SignClient { user: "a".into(), groups: vec!["b".into()] };
        assert_eq!(decode::<Request>(&encode(&request)).unwrap(), request);

        for cut in 0..encode(&request).len() {
            assert!(decode::<Request>(&encode(&request)[..cut]).is_err());
        }

        assert!(decode::<Request>(&[0xff; 32]).is_err());

        // A declared length above the limit is rejected before memory is allocated.
        assert!(decode::<Request>(&[0, 253, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]).is_err());
    }
}
