//! Multiplexes several streams over one client connection.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The largest chunk of a message that is passed on at once.
const CHUNK_BYTES: usize = 256 << 10;
/// In `v5.channel.k8s.io`, the channel whose messages name another one that the client closes.
const CLOSE_CHANNEL: u8 = 255;

/// An event decoded from a client's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Opened {
        stream: u32,
        headers: BTreeMap<String, String>,
    },
    Data {
        stream: u32,
        bytes: Bytes,
    },
    /// The client sends no more on this stream.
    Ended(u32),
    /// The client has also stopped reading it.
    Reset(u32),
    /// Must be sent back before anything else.
    Reply(Bytes),
}

/// A message of `channel.k8s.io`: its first byte is the channel's number.
pub fn channel_data(channel: u32, bytes: &[u8]) -> Bytes {
    [&[u8::try_from(channel).unwrap_or(CLOSE_CHANNEL)], bytes].concat().into()
}

/// Decodes a message of `channel.k8s.io`. From version 5 on, clients can close channels.
pub fn channel_message(mut message: Bytes, can_close_channels: bool) -> Vec<Event> {
    if message.is_empty() {
        return Vec::new();
    }

    let mut rest = message.split_off(1);
    if can_close_channels && message[0] == CLOSE_CHANNEL {
        return rest
            .first()
            .map(|closed_channel| Event::Ended((*closed_channel).into()))
            .into_iter()
            .collect();
    }

    let mut events = Vec::new();
    while !rest.is_empty() {
        let bytes = rest.split_to(rest.len().min(CHUNK_BYTES));
        events.push(Event::Data { stream: message[0].into(), bytes });
    }

    events
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_names_its_channel_and_version_five_closes_one() {
        let decode = |message: &'static [u8], can_close_channels| {
            channel_message(Bytes::from_static(message), can_close_channels)
        };
        assert_eq!(decode(b"\x00hello", false), [Event::Data { stream: 0, bytes: "hello".into() }]);
        assert_eq!(decode(b"\xff\x00", true), [Event::Ended(0)]);
        assert_eq!(decode(b"\xff\x00", false), [Event::Data { stream: 255, bytes: b"\0"[..].into() }]);
        assert_eq!(
            (decode(b"", true), decode(b"\x00", true), decode(b"\xff", true)),
            (vec![], vec![], vec![])
        );
        assert_eq!(channel_data(1, b"out"), b"\x01out"[..]);
    }

    #[test]
    fn a_long_message_is_passed_on_in_chunks() {
        let events = channel_message(vec![0; 1 + CHUNK_BYTES + 5].into(), true);
        let lengths: Vec<usize> = events
            .iter()
            .map(|event| if let Event::Data { bytes, .. } = event { bytes.len() } else { 0 })
            .collect();
        assert_eq!(lengths, [CHUNK_BYTES, 5]);
    }
}
