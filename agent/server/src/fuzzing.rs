//! Fuzz targets for SPDY, users' settings, and the output of a node's kernel and tools.

mod settings;
mod system_output;

use api::manifest::fuzzing::Target;

use crate::server::pod_streams::multiplex::Event;
use crate::server::pod_streams::spdy;

pub const TARGETS: &[Target] = &[
    ("spdy", spdy_clients, check_spdy),
    ("user-settings", settings::seeds, settings::check),
    ("system-output", system_output::seeds, system_output::check),
];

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
