//! Fuzz targets for what other nodes, joining nodes and the clients of a store stream send.
//!
//! The wire decoder accepts only types that a crate's `fuzzing` module lists (`wire::Fuzzed`). A decoder must not panic,
//! and whatever it accepts must survive a round trip.

mod envelope;

use agent_cores::fitness::Progress;
use api::manifest::fuzzing::Target;
use raft_store::consistency::Marks;
use raft_store::{
    Command, Compare, Expect, Key, NodeId, Op, Outcome, Refusal, Revision, SessionId, Transaction,
};

use crate::identity::pki::{self, Token};
use crate::mesh::wire::{
    self, Datagram, ExecFrame, FileAction, FileStat, ForwardOutcome, Forwarded, JoinRequest, JoinResponse,
    LogSelection, Request, Response, SessionMode, SupportedVersions,
};
use crate::store::protocol::{self, Answer, KeylessEntry, Operation, Read, Reply, StoreRequest};

macro_rules! decoders {
    (wire: {$($name:literal: $type:ty, $seeds:ident;)*} others: {$($other:expr;)*}) => {
        $(impl wire::Fuzzed for $type {})*

        /// All decoders.
        pub const TARGETS: &[Target] = &[$(($name, $seeds, check::<$type>),)* $($other,)*];
    };
}

decoders! {
    wire: {
        "mesh-datagram": Datagram, datagrams;
        "mesh-request": Request, requests;
        "mesh-response": Response, responses;
        "mesh-exec": ExecFrame, exec_frames;
        "mesh-join-request": JoinRequest, join_requests;
        "mesh-join-answer": JoinResponse, join_responses;
        "mesh-supports": SupportedVersions, supported_versions;
        "mesh-forwarded": Forwarded, forwarded;
        "mesh-settled": ForwardOutcome, forward_outcomes;
        "mesh-command": Command, commands;
        "mesh-outcome": Outcome, outcomes;
        "mesh-marks": Marks, marks;
        "stream-question": StoreRequest, stream_requests;
        "stream-reply": Reply, replies;
    }
    others: {
        ("stream-frame", frames, check_frame);
        ("join-token", tokens, check_token);
        ("signing-request", signing_requests, check_signing_request);
        ("gossip-envelope", envelope::seeds, envelope::check);
    }
}

/// The check of a message on the wire.
pub fn check<T: wire::Fuzzed>(bytes: &[u8]) -> Result<bool, String> {
    let Ok(message) = wire::decode::<T>(bytes) else { return Ok(false) };
    match wire::decode::<T>(&wire::encode(&message)) {
        Ok(decoded) if decoded == message => Ok(true),
        _ => Err("a message changed in an encode and decode round trip".into()),
    }
}

fn datagrams() -> Vec<Vec<u8>> {
    let samples =
        [Datagram::Gossip(vec![7; 40]), Datagram::Ping(1 << 40), Datagram::Pong(3), Datagram::DiskFull(true)];
    samples.iter().map(wire::encode).collect()
}

fn requests() -> Vec<Vec<u8>> {
    let text = || "sha256:0123456789abcdef".to_string();
    let options = LogSelection {
        follow: true,
        previous: false,
        timestamps: true,
        tail: Some(10),
        since: Some("2026-01-01T00:00:00Z".into()),
        limit_bytes: None,
    };

    let samples = [
        Request::Propose(vec![1; 30]),
        Request::Exchange(vec![2; 30]),
        Request::Probe { node: 77 },
        Request::HaveBlobs(vec![text(), text()]),
        Request::FetchBlob(text()),
        Request::Pull(b"{}".to_vec()),
        Request::PullProgress(vec![9; 32]),
        Request::KeepBlob { digest: text(), size: 1 << 33, from: 4 },
        Request::SignClient { user: "admin".into(), groups: vec!["g".into()] },
        Request::SignCredential { user: text(), lifetime_s: 60 },
        Request::SignMember { signing_request: text(), name: "m".into(), address: "10.0.0.1".into() },
        Request::Logs { uid: "u".into(), container: "c".into(), options },
        Request::Exec { uid: "u".into(), container: "c".into(), args: vec!["sh".into()], stdin: true },
        Request::Session {
            uid: "u".into(),
            container: "c".into(),
            mode: SessionMode::Exec { args: vec!["sh".into()], stdin: true, tty: true },
        },
        Request::Session {
            uid: "u".into(),
            container: "c".into(),
            mode: SessionMode::Files { path: "/a".into(), action: FileAction::Read { name: "a".into() } },
        },
        Request::Dial { uid: "u".into(), port: 80 },
        Request::Survey,
        Request::Recover { lost: vec!["host2".into()] },
        Request::NewEpoch { epoch: 2, members: "[]".into() },
        Request::ClaimEpoch { epoch: 1 << 33, instead_of: vec![1 << 32] },
        Request::Checksums,
        Request::Progress { node: 77 },
        Request::RotateKeys(wire::RotationOrder::Replace { recovery: [7; 32] }),
        Request::StartDrill(b"{}".to_vec()),
        Request::ReportBoot { run_id: text(), checks_requirement: true },
        Request::Reboot { boot_id: text() },
        Request::PackageWork,
        Request::SurveyDirectory { path: text(), other_paths: vec![text()] },
        Request::StopDrill { id: text() },
        Request::SignToken(b"{}".to_vec()),
        Request::Incarnation { number: 1 << 50, place: "host2 (10.0.0.2)".into() },
        Request::CheckCopy { last_start: 1 << 50, place: "host4 (10.0.0.4)".into() },
        Request::BlockChecksums { volume: text(), offset: 1 << 40, length: 1 << 25 },
        Request::ConnectBack { ip: [10, 0, 0, 4].into() },
    ];

    samples.iter().map(wire::encode).collect()
}

fn responses() -> Vec<Vec<u8>> {
    let samples = [
        Response::Done,
        Response::Outcome(vec![0; 9]),
        Response::Exchanged(vec![3; 20]),
        Response::Reached(true),
        Response::Blobs(vec![true, false]),
        Response::Blob { size: 1 << 20 },
        Response::Signed { certificate: "c".into(), key: "k".into() },
        Response::Certificate("c".into()),
        Response::Refused("why".into()),
        Response::Survey(b"{}".to_vec()),
        Response::Checksums(vec![0; 34]),
        Response::DuplicateIdentity("a and b".into()),
        Response::InEpoch(3),
        Response::Progress(Progress { applied: 1 << 33, is_loading: true }),
        Response::NotPulled { why: "why".into(), settled: true },
        Response::Boot(wire::BootReport::default()),
        Response::PullProgress(b"[]".to_vec()),
    ];

    samples.iter().map(wire::encode).collect()
}

fn exec_frames() -> Vec<Vec<u8>> {
    let samples = [
        ExecFrame::Stdin(vec![1; 20]),
        ExecFrame::StdinEnd,
        ExecFrame::Stat(Some(FileStat {
            mode: 0o120_777,
            size: 1,
            modified: (1, 2),
            link_target: Some("/a".into()),
        })),
        ExecFrame::Exit(-1),
        ExecFrame::Failed("f".into()),
        ExecFrame::Resize { width: 80, height: 24 },
    ];

    samples.iter().map(wire::encode).collect()
}

fn join_requests() -> Vec<Vec<u8>> {
    ["10.0.0.1:7443", "[fd00::1]:7443"]
        .iter()
        .filter_map(|address| address.parse().ok())
        .map(|address| JoinRequest {
            secret: "0123456789abcdef".into(),
            name: "host2".into(),
            address,
            api_port: 6443,
            signing_request: "-----BEGIN CERTIFICATE REQUEST-----".into(),
        })
        .map(|request| wire::encode(&request))
        .collect()
}

fn join_responses() -> Vec<Vec<u8>> {
    let welcome = JoinResponse::Welcome {
        cluster: "00".repeat(16),
        epoch: 1,
        certificate: "c".into(),
        ca_certificate: "a".into(),
        ca_key: Some("k".into()),
        member: "{}".into(),
        members: "[]".into(),
    };

    [welcome, JoinResponse::Refused("why".into())].iter().map(wire::encode).collect()
}

fn tokens() -> Vec<Vec<u8>> {
    let token = Token { ca_hash: [0xa5; 32], secret: "0123456789abcdef0123456789abcdef".into() };
    vec![token.to_string().into_bytes()]
}

fn check_token(bytes: &[u8]) -> Result<bool, String> {
    let text = String::from_utf8_lossy(bytes);
    let Ok(token) = Token::parse(&text) else { return Ok(false) };

    match Token::parse(&token.to_string()) {
        Ok(reparsed) if reparsed == token => Ok(true),
        other => Err(format!("the token {token} reads as {other:?}")),
    }
}

fn signing_requests() -> Vec<Vec<u8>> {
    let request = pki::new_key().and_then(|key| pki::signing_request(&key));
    vec![request.unwrap_or_default().into_bytes()]
}

fn check_signing_request(bytes: &[u8]) -> Result<bool, String> {
    Ok(pki::requests::Request::parse(bytes).is_ok())
}

fn supported_versions() -> Vec<Vec<u8>> {
    vec![wire::encode(&SupportedVersions { oldest: 1, newest: 2 })]
}

fn transaction() -> Transaction {
    let expects = [Expect::Absent, Expect::ModRevision(Revision(300))];
    let compares = expects.map(|expect| Compare { key: "stream/a".into(), expect }).to_vec();
    let ops = vec![
        Op::Put { key: "stream/a".into(), value: "1".repeat(40).into() },
        Op::Delete { key: "stream/b".into() },
        Op::PutFor { key: "stream/c".into(), value: "x".into(), seconds: 90 },
    ];

    Transaction { compares, ops }
}

fn commands() -> Vec<Vec<u8>> {
    let session = SessionId(5);
    let transact = Command::Transact { session, sequence: 2, epoch: None, transaction: transaction() };
    let samples = [Command::OpenSession { session }, transact, Command::CloseSession { session }];
    samples.iter().map(wire::encode).collect()
}

fn outcomes() -> Vec<Vec<u8>> {
    let samples = [
        Outcome::Applied { revision: Revision(300), changed: true },
        Outcome::CompareFailed { index: 1, key: Key::from("stream/a"), actual: Some(Revision(4)) },
        Outcome::NotLeader { leader: Some(NodeId(2)) },
        Outcome::MembersChanged { voters: vec![NodeId(1), NodeId(2)], learners: vec![NodeId(3)] },
        Outcome::Refused(Refusal::Busy),
    ];

    samples.iter().map(wire::encode).collect()
}

fn forwarded() -> Vec<Vec<u8>> {
    let samples = commands().into_iter().map(|command| Forwarded { id: 70_000, command });
    samples.map(|forwarded| wire::encode(&forwarded)).collect()
}

fn forward_outcomes() -> Vec<Vec<u8>> {
    let samples = outcomes().into_iter().map(|outcome| ForwardOutcome { id: 70_000, outcome });
    samples.map(|settled| wire::encode(&settled)).collect()
}

fn marks() -> Vec<Vec<u8>> {
    let every = (1..=3).map(|n| (n * 1_024, [n as u8; 32])).collect();
    [Marks::default(), Marks { newest: (5_000, [9; 32]), every }].iter().map(wire::encode).collect()
}

fn sample_requests() -> Vec<StoreRequest> {
    let key = || Key::from("stream/a");
    let range = Operation::Range { start: key(), end: "stream/z".into(), limit: 10, read: Read::Local };
    let operations = [
        Operation::Transact(transaction()),
        Operation::Get { key: key(), read: Read::Linearizable },
        Operation::Get { key: key(), read: Read::AtLeast(Revision(300)) },
        range,
    ];

    operations.into_iter().map(|operation| StoreRequest { id: 70_000, operation }).collect()
}

fn stream_requests() -> Vec<Vec<u8>> {
    sample_requests().iter().map(wire::encode).collect()
}

fn replies() -> Vec<Vec<u8>> {
    let revision = Revision(300);
    let entry = || raft_store::Entry::new(b"stream/a", b"value", Revision(2), revision);
    let answers = [
        Answer::Done { revision },
        Answer::CompareFailed { index: 0, key: "stream/a".into(), actual: None },
        Answer::Entry {
            revision,
            entry: Some(KeylessEntry(raft_store::Entry::new(&[], b"value", revision, revision))),
        },
        Answer::Entries { revision, entries: vec![entry(), entry()], more: true },
        Answer::NoLeader("no".into()),
    ];

    answers.into_iter().map(|answer| wire::encode(&Reply { id: 7, answer })).collect()
}

fn frames() -> Vec<Vec<u8>> {
    let mut bytes = Vec::new();
    for request in &sample_requests() {
        protocol::put_frame(request, &mut bytes);
    }
    vec![bytes]
}

/// Decodes the complete frames, as the server does. They must survive a round trip.
fn check_frame(bytes: &[u8]) -> Result<bool, String> {
    let decode_frames = |bytes: &[u8]| {
        let mut offset = 0;
        let mut requests = Vec::new();
        while let Ok(Some((request, length))) = protocol::take_frame::<StoreRequest>(&bytes[offset..]) {
            offset += length;
            requests.push(request);
        }

        requests
    };

    let requests = decode_frames(bytes);
    let mut reencoded = Vec::new();
    for request in &requests {
        protocol::put_frame(request, &mut reencoded);
    }

    if decode_frames(&reencoded) != requests {
        return Err("requests changed in an encode and decode round trip".into());
    }

    Ok(!requests.is_empty())
}
