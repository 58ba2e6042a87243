//! Fuzz targets for the shim protocol and CDI files: no input may cause a panic, and accepted input must survive a round
//! trip.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cdi::{self, Catalog};
use crate::ids::ContainerName;
use crate::shim::protocol::{Answer, Call, Create, Message, Refusal, Request};

/// A name, the seed inputs, and a check that returns whether the input was accepted, or the violation found.
pub type Target = (&'static str, fn() -> Vec<Vec<u8>>, fn(&[u8]) -> Result<bool, String>);

/// All decoders.
pub const TARGETS: &[Target] = &[
    ("shim-request", request_seeds, check_round_trip::<Request>),
    ("shim-message", message_seeds, check_round_trip::<Message>),
    ("cdi-file", || vec![cdi::SAMPLE.into()], check_cdi_file),
];

/// Every name that is published for a device must lead to that device.
fn check_cdi_file(bytes: &[u8]) -> Result<bool, String> {
    let catalog = Catalog::on_fake_host(&[&String::from_utf8_lossy(bytes)]);

    for device in catalog.kinds().iter().flat_map(|kind| catalog.devices(kind)) {
        for name in catalog.names(device) {
            if !catalog.find(&device.kind, &name).is_some_and(|grant| grant.footprints.contains(device)) {
                return Err(format!("the name {name} does not reserve its device"));
            }
        }
    }

    Ok(catalog.problems().is_empty())
}

/// Checks the round trip by comparing the encoded bytes, because not all types implement `PartialEq`.
fn check_round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<bool, String> {
    let Ok(value) = serde_json::from_slice::<T>(bytes) else { return Ok(false) };
    let describe =
        |error: serde_json::Error| format!("a decoded message cannot be encoded and decoded again: {error}");
    let first_encoding = serde_json::to_vec(&value).map_err(describe)?;
    let second_encoding =
        serde_json::to_vec(&serde_json::from_slice::<T>(&first_encoding).map_err(describe)?)
            .map_err(describe)?;
    if first_encoding == second_encoding {
        Ok(true)
    } else {
        Err("a message changed in an encode/decode round trip".into())
    }
}

fn encode_all(values: &[impl Serialize]) -> Vec<Vec<u8>> {
    values.iter().filter_map(|value| serde_json::to_vec(value).ok()).collect()
}

fn name() -> Option<ContainerName> {
    serde_json::from_str("\"web\"").ok()
}

fn request_seeds() -> Vec<Vec<u8>> {
    let Some(name) = name() else { return Vec::new() };
    let create = Create {
        name: name.clone(),
        attempt: 1,
        bundle: "/b".into(),
        log: "/l".into(),
        log_max_bytes: 1 << 20,
        log_max_files: 3,
        exit_file: "/e".into(),
        oom_file: Some("/o".into()),
        limit_ms: 60_000,
        shared_pid: false,
        message_from_log: false,
        awaits_viewer: false,
        stdin: true,
        stdin_once: true,
        tty: false,
    };

    let calls = [
        Call::Create(create),
        Call::Start { name: name.clone(), limit_ms: 10 },
        Call::Exec { name: name.clone(), session: 3, process: "/p".into(), limit_ms: 10, tty: true },
        Call::Attach { name: name.clone(), stdin: true },
        Call::CloseInput { name: name.clone() },
        Call::Signal { name: name.clone(), signal: 15 },
        Call::SignalSession { session: 3, signal: 9 },
        Call::Delete { name, limit_ms: 10 },
        Call::Status,
        Call::Quit,
    ];

    encode_all(&(1..).zip(calls).map(|(id, call)| Request { id, call }).collect::<Vec<_>>())
}

fn message_seeds() -> Vec<Vec<u8>> {
    let Some(name) = name() else { return Vec::new() };
    let report = crate::shim::protocol::ContainerReport { name, attempt: 1, started: None, exit: None };
    encode_all(&[
        Message::Reply { id: 1, answer: Ok(Answer::Done) },
        Message::Reply { id: 2, answer: Ok(Answer::Containers(vec![report])) },
        Message::Reply { id: 3, answer: Ok(Answer::Pid(4)) },
        Message::Reply { id: 4, answer: Err(Refusal::TimedOut { operation: "start".into(), limit_ms: 5 }) },
        Message::SessionExited { session: 3, code: 137 },
    ])
}
