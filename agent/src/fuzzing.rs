//! Fuzzing entry points for every type that is decoded from peer or user input.
//!
//! The wire decoder accepts only types that are listed here (`wire::Fuzzed`). A decoder must not panic, and
//! whatever it accepts must survive a round trip.

mod admission;
mod envelope;
mod settings;
mod system_output;

use raft_store::consistency::Marks;
use raft_store::{
    Command, Compare, Expect, Key, NodeId, Op, Outcome, Refusal, Revision, SessionId, Transaction,
};

use crate::access::oidc::{self, configuration::Configuration};
use crate::access::tokens::claims::Claims;
use crate::identity::pki::{self, Token};
use crate::members::membership::{Effect, Input, Membership};
use crate::mesh::wire::{
    self, Datagram, ExecFrame, FileAction, FileStat, ForwardOutcome, Forwarded, JoinRequest, JoinResponse,
    LogSelection, Request, Response, SessionMode, SupportedVersions,
};
use crate::server::pod_streams::multiplex::Event;
use crate::server::pod_streams::spdy;
use crate::server::store_stream::protocol::{
    self, Answer, KeylessEntry, Operation, Read, Reply, StoreRequest,
};
use crate::volume_moves::tree::{Message, Meta};

/// A name, the seed inputs, and the check, which returns whether the input was accepted or what went wrong.
pub type Target = (&'static str, fn() -> Vec<Vec<u8>>, fn(&[u8]) -> Result<bool, String>);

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
        "mesh-volume-copy": Message, volume_copies;
        "stream-question": StoreRequest, stream_requests;
        "stream-reply": Reply, replies;
    }
    others: {
        ("stream-frame", frames, check_frame);
        ("spdy", spdy_clients, check_spdy);
        ("join-token", tokens, check_token);
        ("signing-request", signing_requests, check_signing_request);
        ("service-account-token", account_tokens, check_account_token);
        ("id-token", id_tokens, check_id_token);
        ("provider-document", provider_documents, check_provider_document);
        ("gossip-packet", gossip_packets, check_gossip_packet);
        ("gossip-knowledge", gossip_states, check_gossip_state);
        ("gossip-envelope", envelope::seeds, envelope::check);
        ("admission-cel", admission::seeds, admission::check);
        ("user-settings", settings::seeds, settings::check);
        ("system-output", system_output::seeds, system_output::check);
    }
}

fn check<T: wire::Fuzzed>(bytes: &[u8]) -> Result<bool, String> {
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

fn volume_copies() -> Vec<Vec<u8>> {
    let samples = [
        Message::Hashes(vec![0, 1 << 100]),
        Message::File { name: b"a".into(), size: 1 << 33, is_delta: true },
        Message::Special { name: b"b".into(), target: b"a".into(), device: 0, meta: Meta::default() },
        Message::Link { name: b"c".into(), first: b"d\0a".into() },
    ];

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
        Request::StopDrill { id: text() },
        Request::SignToken(b"{}".to_vec()),
        Request::Incarnation { number: 1 << 50, place: "host2 (10.0.0.2)".into() },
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
        Response::Progress(wire::Progress { applied: 1 << 33, is_loading: true }),
        Response::NotPulled { why: "why".into(), settled: true },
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

fn spdy_clients() -> Vec<Vec<u8>> {
    let session =
        [spdy::SAMPLE_CLIENT, &spdy::data(3, b"GET /"), &spdy::end(3), &spdy::refuse(3), &spdy::go_away()];
    vec![spdy::SAMPLE_CLIENT.into(), session.concat()]
}

/// The decoder must produce the same events however the input is chunked.
fn check_spdy(bytes: &[u8]) -> Result<bool, String> {
    let decode = |length: usize| {
        let mut decoder = spdy::Decoder::new();
        let mut events: Vec<(u32, Vec<u8>)> = Vec::new();
        for chunk in bytes.chunks(length) {
            for event in decoder.feed(chunk).ok()? {
                match (events.last_mut(), event) {
                    (Some((last, data)), Event::Data { stream, bytes }) if *last == stream => {
                        data.extend(bytes)
                    }
                    (_, Event::Data { stream, bytes }) => events.push((stream, bytes.to_vec())),
                    (_, event) => events.push((0, format!("{event:?}").into())),
                }
            }
        }

        Some(events)
    };

    let whole = decode(bytes.len().max(1));
    if whole != decode(7) {
        Err("chunked input produced different events".into())
    } else {
        Ok(whole.is_some())
    }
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

fn account_tokens() -> Vec<Vec<u8>> {
    use base64::Engine;
    let encode = |bytes: &[u8]| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes);
    let claims = Claims::of_secret("s", &api::Object(serde_json::json!({"metadata": {"name": "a"}})));
    let payload = serde_json::to_vec(&claims).unwrap_or_default();
    vec![[&br#"{"alg":"ES256"}"#[..], &payload, &[7; 64]].map(encode).join(".").into_bytes()]
}

/// The token of a Secret is decoded without a signature check.
fn check_account_token(bytes: &[u8]) -> Result<bool, String> {
    Ok(Claims::unverified(&String::from_utf8_lossy(bytes)).map(|claims| claims.user()).is_some())
}

const PROVIDER_URL: &str = "https://login.example";
const PROVIDER_KEYS: &[u8] = br#"{"keys": [
    {"kty": "RSA", "kid": "a", "alg": "RS256", "use": "sig", "n": "AMj3", "e": "AQAB"},
    {"kty": "EC", "crv": "P-256", "x": "AAAA", "y": "AAAA"},
    {"kty": "OKP", "crv": "Ed25519", "x": "AAAA"}
]}"#;

fn id_tokens() -> Vec<Vec<u8>> {
    use base64::Engine;
    let encode = |text: &str| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(text);
    let claims = serde_json::json!({"iss": PROVIDER_URL, "aud": "skein", "exp": 9, "sub": "a"}).to_string();

    let headers = [r#"{"alg":"RS256","kid":"a"}"#, r#"{"alg":"ES256"}"#, r#"{"alg":"EdDSA"}"#];
    headers.map(|header| [header, &claims, "signature"].map(encode).join(".").into_bytes()).into()
}

/// No input has a valid signature.
fn check_id_token(bytes: &[u8]) -> Result<bool, String> {
    let text = String::from_utf8_lossy(bytes);
    let Some(token) = oidc::verify::Token::read(&text) else { return Ok(false) };

    let document = serde_json::json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": [{
            "issuer": {"url": PROVIDER_URL, "audiences": ["skein"]},
            "claimMappings": {"username": {"claim": "sub", "prefix": "oidc:"}},
        }],
    });
    let configuration = Configuration::from_document(&document).map_err(|error| error.to_string())?;
    let keys = oidc::keys::signing_keys(PROVIDER_KEYS).map_err(|error| error.to_string())?;

    match token.verify(&configuration.jwt[0], &keys, 0) {
        Ok(user) => Err(format!("an unsigned token authenticates {}", user.name)),
        Err(_) => Ok(true),
    }
}

fn provider_documents() -> Vec<Vec<u8>> {
    let metadata = serde_json::json!({"issuer": PROVIDER_URL, "jwks_uri": PROVIDER_URL});
    vec![metadata.to_string().into(), PROVIDER_KEYS.into()]
}

fn check_provider_document(bytes: &[u8]) -> Result<bool, String> {
    let Ok(keys) = oidc::keys::signing_keys(bytes) else {
        return Ok(oidc::keys::key_set_url(bytes, PROVIDER_URL).is_ok());
    };

    match oidc::keys::signing_keys(serde_json::json!({"keys": keys}).to_string().as_bytes()) {
        Ok(stored_keys) if stored_keys == keys => Ok(true),
        _ => Err("the keys change when they are stored".into()),
    }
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

/// Member `id` of a small cluster, and its first packets.
fn gossip_member(id: u64) -> (Membership, Vec<Vec<u8>>) {
    let mut core = Membership::new(NodeId(id), 3, id);
    let effects = core.handle(Input::Members(vec![1, 2, 3, 4]));
    (core, packets(effects))
}

fn packets(effects: Vec<Effect>) -> Vec<Vec<u8>> {
    let bytes = |effect| if let Effect::Send { bytes, .. } = effect { Some(bytes) } else { None };
    effects.into_iter().filter_map(bytes).collect()
}

/// Three members, and the packets that they exchange until they know each other.
fn gossip() -> (Vec<Membership>, Vec<Vec<u8>>) {
    let (mut cores, mut sent): (Vec<Membership>, Vec<_>) = (1..=3).map(gossip_member).unzip();
    let mut all_packets = Vec::new();
    for _ in 0..3 {
        let received: Vec<Vec<u8>> = sent.drain(..).flatten().collect();
        for core in &mut cores {
            let replies =
                received.iter().flat_map(|bytes| packets(core.handle(Input::Datagram(bytes.clone()))));
            sent.push(replies.collect());
        }

        all_packets.extend(received);
    }

    all_packets.sort();
    all_packets.dedup();
    all_packets.truncate(40);

    (cores, all_packets)
}

fn gossip_packets() -> Vec<Vec<u8>> {
    gossip().1
}

fn gossip_states() -> Vec<Vec<u8>> {
    gossip().0.iter().map(Membership::state).collect()
}

/// After any input from a peer, a member must keep working and send only what others can decode.
fn check_gossip(input: Input) -> Result<bool, String> {
    let (mut core, _) = gossip_member(4);
    let before = core.state();
    let mut effects = core.handle(input);
    let accepted = core.state() != before;

    // Fire the resulting timers immediately.
    for _ in 0..3 {
        let timers = effects.into_iter().filter_map(|effect| match effect {
            Effect::Wake { timer, .. } => Some(timer),
            _ => None,
        });
        let timers: Vec<_> = timers.take(64).collect();
        effects = timers.into_iter().flat_map(|timer| core.handle(Input::Timer(timer))).collect();
    }

    core.handle(Input::Members(vec![1, 2, 3, 4]));
    let (mut other, _) = gossip_member(5);
    other.handle(Input::Exchange(core.state()));

    Ok(accepted)
}

fn check_gossip_packet(bytes: &[u8]) -> Result<bool, String> {
    check_gossip(Input::Datagram(bytes.to_vec()))
}

fn check_gossip_state(bytes: &[u8]) -> Result<bool, String> {
    check_gossip(Input::Exchange(bytes.to_vec()))
}
