//! The server side of SPDY/3.1, as the Kubernetes Go clients use it. There is no flow control, because those
//! clients do not implement it.

mod headers;

use bytes::{Buf, Bytes, BytesMut};

use self::headers::Headers;
use super::multiplex::Event;

const VERSION: u16 = 0x8003;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const HEADERS: u16 = 8;
/// The last frame of a stream.
const FIN: u8 = 1;
/// Longest control frame.
const MAX_CONTROL_FRAME_BYTES: usize = 16 << 10;

/// A protocol error that ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("not a SPDY/3 frame")]
    Version,
    #[error("a SPDY frame or its headers are too long")]
    TooLong,
    #[error("a SPDY frame is too short for its type")]
    TooShort,
    #[error("cannot decompress the SPDY headers")]
    Headers,
    #[error("a new SPDY stream has an out-of-order ID")]
    Stream,
}

/// Decodes a client's bytes from chunks of any length.
pub struct Decoder {
    unread: BytesMut,
    /// The data frame that is being read: its stream, how much is left of it, and whether it is the last.
    partial_data_frame: Option<(u32, usize, bool)>,
    headers: Headers,
    last_stream: u32,
}

impl Decoder {
    pub fn new() -> Decoder {
        Decoder { unread: BytesMut::new(), partial_data_frame: None, headers: Headers::new(), last_stream: 0 }
    }

    pub fn feed(&mut self, bytes: &[u8]) -> Result<Vec<Event>, ProtocolError> {
        self.unread.extend_from_slice(bytes);
        let mut events = Vec::new();
        loop {
            if let Some((stream, remaining, is_last)) = self.partial_data_frame {
                let bytes = self.unread.split_to(remaining.min(self.unread.len())).freeze();
                let remaining = remaining - bytes.len();

                if !bytes.is_empty() {
                    events.push(Event::Data { stream, bytes });
                }

                self.partial_data_frame = (remaining > 0).then_some((stream, remaining, is_last));
                if remaining > 0 {
                    return Ok(events);
                }
                if is_last {
                    events.push(Event::Ended(stream));
                }
            }

            // A frame's header: 32 bits that depend on its type, 8 bits of flags, and 24 bits of length.
            let Some(head) = self.unread.first_chunk::<8>().copied() else { return Ok(events) };
            let [flags, length @ ..] = [head[4], head[5], head[6], head[7]];
            let length = length.into_iter().fold(0, |length, byte| length << 8 | usize::from(byte));

            let first_word = u32::from_be_bytes([head[0], head[1], head[2], head[3]]);
            // The top bit is clear in a data frame, and the rest is the stream's ID.
            if first_word >> 31 == 0 {
                self.unread.advance(8);
                self.partial_data_frame = Some((first_word, length, flags & FIN != 0));
                continue;
            }

            // A control frame has the version in the upper half, and its type in the lower.
            if first_word >> 16 != u32::from(VERSION) {
                return Err(ProtocolError::Version);
            }
            if length > MAX_CONTROL_FRAME_BYTES {
                return Err(ProtocolError::TooLong);
            }
            if self.unread.len() < 8 + length {
                return Ok(events);
            }

            self.unread.advance(8);
            let body = self.unread.split_to(length).freeze();
            self.handle_control(first_word as u16, flags, body, &mut events)?;
        }
    }

    fn handle_control(
        &mut self,
        kind: u16,
        flags: u8,
        mut body: Bytes,
        events: &mut Vec<Event>,
    ) -> Result<(), ProtocolError> {
        if !matches!(kind, SYN_STREAM | SYN_REPLY | RST_STREAM | PING | HEADERS) {
            return Ok(());
        }

        let id = body.try_get_u32().map_err(|_| ProtocolError::TooShort)?;
        match kind {
            SYN_STREAM => {
                // The stream that it belongs to, its priority and its slot.
                body.try_get_u32().and_then(|_| body.try_get_u16()).map_err(|_| ProtocolError::TooShort)?;

                let headers = self.headers.read(&body)?;
                // A client's stream IDs are odd and increase.
                if id % 2 == 0 || id <= self.last_stream || id >> 31 != 0 {
                    return Err(ProtocolError::Stream);
                }

                events.push(Event::Reply(self.reply(id)));
                self.last_stream = id;
                events.push(Event::Opened { stream: id, headers });

                if flags & FIN != 0 {
                    events.push(Event::Ended(id));
                }
            }
            // Their headers are unused, but must be decompressed, because all blocks form one compressed stream.
            SYN_REPLY | HEADERS => {
                self.headers.read(&body)?;
            }
            RST_STREAM => events.push(Event::Reset(id)),
            // A ping with an odd ID is the client's, and is echoed.
            _ if id % 2 == 1 => events.push(Event::Reply(control_frame(PING, &id.to_be_bytes()))),
            _ => {}
        }

        Ok(())
    }

    fn reply(&self, stream: u32) -> Bytes {
        let start: &[u8] = if self.last_stream == 0 { &headers::ZLIB_HEADER } else { &[] };
        control_frame(SYN_REPLY, &[&stream.to_be_bytes(), start, &headers::EMPTY_BLOCK].concat())
    }
}

fn control_frame(kind: u16, body: &[u8]) -> Bytes {
    let length = u32::try_from(body.len()).unwrap_or(0);
    [&VERSION.to_be_bytes()[..], &kind.to_be_bytes(), &length.to_be_bytes(), body].concat().into()
}

fn data_frame(stream: u32, flags: u8, bytes: &[u8]) -> Bytes {
    // The length has three bytes, and all chunks are shorter than that allows.
    let [_, length @ ..] = u32::try_from(bytes.len()).unwrap_or(0).to_be_bytes();
    [&stream.to_be_bytes()[..], &[flags], &length, bytes].concat().into()
}

pub fn data(stream: u32, bytes: &[u8]) -> Bytes {
    data_frame(stream, 0, bytes)
}

/// Ends a stream.
pub fn end(stream: u32) -> Bytes {
    data_frame(stream, FIN, &[])
}

/// Rejects a stream.
pub fn refuse(stream: u32) -> Bytes {
    const REFUSED_STREAM: u32 = 3;
    control_frame(RST_STREAM, &[stream.to_be_bytes(), REFUSED_STREAM.to_be_bytes()].concat())
}

/// The client has broken the protocol, and the connection ends.
pub fn go_away() -> Bytes {
    const PROTOCOL_ERROR: u32 = 1;
    control_frame(GOAWAY, &[0u32.to_be_bytes(), PROTOCOL_ERROR.to_be_bytes()].concat())
}

/// For tests and fuzzing: the first bytes that a Go client sends to forward port 8080. They open its error
/// stream and its data stream.
pub(crate) const SAMPLE_CLIENT: &[u8] = b"\x80\x03\0\x01\x01\0\0\x3d\0\0\0\x01\0\0\0\0\0\0\x78\xf9\xe3\xc6\xa7\xc2\x02\x25\x3a\x48\xf9\x5b\x04\x4e\xea\x16\x06\x16\
    \x06\x40\x9a\xb3\x08\x12\x5f\x99\xa0\x74\xcc\x68\0\x4e\x89\x25\x45\xa9\x89\xb9\xd0\xc2\x86\x35\x15\x14\x15\0\0\0\0\xff\
    \xff\x80\x03\0\x01\0\0\0\x16\0\0\0\x03\0\0\0\0\0\0\x22\x53\x33\xa8\xa4\x4a\x04\0\0\0\xff\xff";

#[cfg(test)]
mod tests {
    use super::*;

    fn opened(stream: u32, kind: &str) -> Event {
        let headers = [("port", "8080"), ("requestid", "0"), ("streamtype", kind)];
        let headers = headers.map(|(name, value)| (name.to_string(), value.to_string())).into();
        Event::Opened { stream, headers }
    }

    #[test]
    fn a_client_opens_streams_and_sends_chunks_of_any_length() {
        let mut decoder = Decoder::new();
        let mut events = Vec::new();
        for byte in SAMPLE_CLIENT.iter().chain(&data(3, b"hi")[..]).chain(&end(3)[..]) {
            events.extend(decoder.feed(&[*byte]).unwrap());
        }

        let replies = events.extract_if(.., |event| matches!(event, Event::Reply(_)));
        assert_eq!(replies.count(), 2, "each stream is replied to");

        let data = |text: &str| Event::Data { stream: 3, bytes: text.to_string().into() };
        let expected =
            [opened(1, "error"), Event::Ended(1), opened(3, "data"), data("h"), data("i"), Event::Ended(3)];
        assert_eq!(events, expected);
    }

    #[test]
    fn pings_are_answered_and_irrelevant_frames_are_skipped() {
        let mut decoder = Decoder::new();
        let ping = control_frame(PING, &[0, 0, 0, 1]);
        assert_eq!(decoder.feed(&ping), Ok(vec![Event::Reply(ping)]));

        let window_update = control_frame(9, &[0; 8]);
        assert_eq!(
            decoder.feed(&[&window_update[..], &control_frame(PING, &[0, 0, 0, 2])].concat()),
            Ok(vec![])
        );
        assert_eq!(decoder.feed(&refuse(5)), Ok(vec![Event::Reset(5)]));
    }

    #[test]
    fn bad_bytes_are_refused_with_a_reason() {
        let error_for = |bytes: &[u8]| Decoder::new().feed(bytes).unwrap_err();
        assert_eq!(error_for(b"\x80\x02\0\x06\0\0\0\x04"), ProtocolError::Version);
        assert_eq!(error_for(b"\x80\x03\0\x01\0\xff\xff\xff"), ProtocolError::TooLong);
        assert_eq!(error_for(&control_frame(SYN_STREAM, &[0; 5])), ProtocolError::TooShort);
        assert_eq!(error_for(&control_frame(SYN_STREAM, &[0; 30])), ProtocolError::Headers);

        let mut decoder = Decoder::new();
        decoder.feed(SAMPLE_CLIENT).unwrap();
        let reused_stream_id =
            control_frame(SYN_STREAM, &[&[0, 0, 0, 3, 0, 0, 0, 0, 0, 0][..], &headers::EMPTY_BLOCK].concat());
        assert_eq!(decoder.feed(&reused_stream_id), Err(ProtocolError::Stream));
    }
}
