//! Checks HTTP/1 request framing more strictly than hyper does (RFC 9112), to prevent request smuggling.
//!
//! hyper accepts a bare line feed and picks one of two conflicting lengths, which a proxy in front of skein
//! may interpret differently. From the first invalid byte on, hyper is given zeros, so it responds to that
//! request with 400 and closes the connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// The size limit for a request's head, and therefore for any single line.
pub const MAX_HEAD_BYTES: usize = 64 << 10;
/// How long input is drained before a close (lingering close). Closing with unread input could discard the
/// response.
pub const LINGER: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum State {
    #[default]
    BetweenRequests,
    /// In the request head, with the body length that its headers have declared so far.
    Head(Option<Length>),
    Body(u64),
    ChunkSize,
    Chunk(u64),
    ChunkEnd,
    Trailers,
    Invalid,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Length {
    Bytes(u64),
    Chunked,
}

#[derive(Default)]
pub struct Framing {
    state: State,
    line: Vec<u8>,
}

impl Framing {
    /// Consumes the next bytes of the stream. Returns how many of them are valid.
    pub fn consume(&mut self, bytes: &[u8]) -> usize {
        let mut offset = 0;
        while offset < bytes.len() {
            let rest = &bytes[offset..];
            match &mut self.state {
                State::Invalid => break,
                State::Body(remaining) | State::Chunk(remaining) => {
                    let length = (rest.len() as u64).min(*remaining);
                    *remaining -= length;
                    offset += length as usize;
                }
                _ => {
                    let line_end = rest.iter().position(|byte| *byte == b'\n');
                    self.line.extend_from_slice(&rest[..line_end.unwrap_or(rest.len())]);
                    offset += line_end.unwrap_or(rest.len());

                    if self.line.len() > MAX_HEAD_BYTES {
                        self.state = State::Invalid;
                    } else if line_end.is_some() {
                        self.state = self.state_after_line().unwrap_or(State::Invalid);
                        self.line.clear();
                        offset += usize::from(self.state != State::Invalid);
                    }
                }
            }

            self.state = match self.state {
                State::Body(0) => State::BetweenRequests,
                State::Chunk(0) => State::ChunkEnd,
                state => state,
            };
        }

        offset
    }

    fn state_after_line(&self) -> Option<State> {
        let line = self.line.strip_suffix(b"\r").filter(|line| !line.contains(&b'\r'))?;
        Some(match (self.state, line.is_empty()) {
            (State::BetweenRequests | State::Head(None) | State::Trailers, true) => State::BetweenRequests,
            (State::BetweenRequests, false) => State::Head(None),
            (State::Head(Some(Length::Bytes(count))), true) => State::Body(count),
            (State::Head(Some(Length::Chunked)) | State::ChunkEnd, true) => State::ChunkSize,
            (State::Head(length), false) => {
                match (
                    header_value(line, b"content-length:"),
                    header_value(line, b"transfer-encoding:"),
                    length,
                ) {
                    (None, None, _) => State::Head(length),
                    (Some(count), _, None) => State::Head(Some(Length::Bytes(parse_number(count, 10)?))),
                    (_, Some(coding), None) if coding.eq_ignore_ascii_case(b"chunked") => {
                        State::Head(Some(Length::Chunked))
                    }
                    _ => return None,
                }
            }
            (State::ChunkSize, _) => match parse_number(line.split(|byte| *byte == b';').next()?, 16)? {
                0 => State::Trailers,
                size => State::Chunk(size),
            },
            (State::Trailers, false) => State::Trailers,
            _ => return None,
        })
    }
}

fn header_value<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (prefix, value) = line.split_at_checked(name.len())?;
    prefix.eq_ignore_ascii_case(name).then(|| value.trim_ascii())
}

fn parse_number(digits: &[u8], radix: u32) -> Option<u64> {
    let text = std::str::from_utf8(digits).ok().filter(|text| !text.starts_with('+'))?;
    u64::from_str_radix(text, radix).ok()
}

/// Flags shared between a connection and its requests.
#[derive(Default)]
pub struct ConnectionFlags {
    pub is_malformed: AtomicBool,
    /// The connection has switched protocols, so framing is no longer checked.
    pub is_upgraded: AtomicBool,
}

/// A client connection whose request framing is validated as it is read.
pub struct StrictStream<S> {
    stream: S,
    framing: Framing,
    flags: Arc<ConnectionFlags>,
    linger_timer: Option<Pin<Box<Sleep>>>,
}

impl<S> StrictStream<S> {
    pub fn new(stream: S, flags: Arc<ConnectionFlags>) -> StrictStream<S> {
        StrictStream { stream, framing: Framing::default(), flags, linger_timer: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for StrictStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let old_length = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;

        if !self.flags.is_upgraded.load(Relaxed) {
            let new_bytes = &mut buffer.filled_mut()[old_length..];
            let valid_length = self.framing.consume(new_bytes);
            new_bytes[valid_length..].fill(0);

            if self.framing.state == State::Invalid {
                self.flags.is_malformed.store(true, Relaxed);

                // Append a blank line, because hyper parses a head again only once it appears complete.
                let invalid_length = buffer.filled().len() - old_length - valid_length;
                if invalid_length > 0 {
                    let length = buffer.remaining().min(4);
                    buffer.put_slice(&b"\r\n\r\n"[..length]);
                }
            }
        }

        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for StrictStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let StrictStream { stream, framing, flags, linger_timer } = self.get_mut();
        if linger_timer.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }

        if framing.state != State::BetweenRequests && !flags.is_upgraded.load(Relaxed) {
            let timer = linger_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
            let mut scratch = [0; 8192];
            while timer.as_mut().poll(cx).is_pending() {
                let mut discarded = ReadBuf::new(&mut scratch);
                ready!(Pin::new(&mut *stream).poll_read(cx, &mut discarded))?;
                if discarded.filled().is_empty() {
                    break;
                }
            }
        }

        Poll::Ready(Ok(()))
    }
}
