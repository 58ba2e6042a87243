//! Incremental snapshot decoder that accepts chunks split at any byte.
//!
//! Memory use grows with the data received, not with the lengths that it declares. The state is valid only
//! after the last chunk.

use std::sync::Arc;

use super::{CHECKSUM_BYTES, FORMAT_VERSION, Head, SnapshotError};
use crate::codec::{self, CodecError, Decoded};
use crate::command::Key;
use crate::ids::SessionId;
use crate::state::content::ContentChecksum;
use crate::state::history::History;
use crate::state::objects::Objects;
use crate::state::sessions::{Session, SessionRecord};
use crate::state::{Change, Entry, State};
use crate::version::Version;

/// The lists in a snapshot, in order.
#[derive(Clone, Copy)]
enum List {
    Objects,
    History,
    Sessions,
    Ttls,
}

impl List {
    fn next(self) -> Position {
        match self {
            List::Objects => Position::Length(List::History),
            List::History => Position::Length(List::Sessions),
            List::Sessions => Position::Length(List::Ttls),
            List::Ttls => Position::End,
        }
    }
}

/// The next item to decode.
#[derive(Clone, Copy)]
enum Position {
    FormatVersion,
    Version,
    Head,
    Length(List),
    /// This many items of the list remain.
    Items(List, usize),
    End,
}

/// The objects decoded so far, in key order, with their checksum.
#[derive(Default)]
pub(super) struct ObjectsBuilder {
    ordered: Objects,
    content: ContentChecksum,
    /// The objects of another state. Entries that are equal in both share memory.
    shared_objects: Objects,
}

impl ObjectsBuilder {
    pub(super) fn add(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            let equal_entry = self.shared_objects.get(entry.key()).filter(|other| **other == entry);
            let entry = equal_entry.cloned().unwrap_or(entry);
            self.content.insert(&entry);

            if let Some(duplicate) = self.ordered.insert(entry) {
                self.content.remove(&duplicate);
            }
        }
    }
}

/// The running checksum of all bytes except the last four, which should contain it.
#[derive(Default)]
pub(super) struct TrailingChecksum {
    checksum: u32,
    last_bytes: Vec<u8>,
}

impl TrailingChecksum {
    /// Adds the next bytes.
    pub(super) fn add(&mut self, bytes: &[u8]) {
        let covered_length = (self.last_bytes.len() + bytes.len()).saturating_sub(CHECKSUM_BYTES);
        let released_length = covered_length.min(self.last_bytes.len());
        self.checksum = crc32c::crc32c_append(self.checksum, &self.last_bytes[..released_length]);
        self.last_bytes.drain(..released_length);

        let (covered_bytes, last) = bytes.split_at(covered_length - released_length);
        self.checksum = crc32c::crc32c_append(self.checksum, covered_bytes);
        self.last_bytes.extend_from_slice(last);
    }

    fn is_valid(&self) -> bool {
        self.last_bytes == self.checksum.to_le_bytes()
    }
}

/// Builds a state from the chunks of a snapshot.
pub(crate) struct Decoder {
    state: State,
    objects: ObjectsBuilder,
    /// Decoded entries that have not been added to `objects` yet.
    new_entries: Vec<Entry>,
    position: Position,
    /// Undecoded bytes: the start of an incomplete item, and the last bytes, which may be the checksum.
    buffer: Vec<u8>,
    /// The buffer length at which decoding is worth trying again.
    retry_at_length: usize,
    checksum: TrailingChecksum,
    trailing_bytes: usize,
    error: Option<CodecError>,
}

impl Decoder {
    pub(crate) fn new() -> Decoder {
        Decoder {
            state: State::default(),
            objects: ObjectsBuilder::default(),
            new_entries: Vec::new(),
            position: Position::FormatVersion,
            buffer: Vec::new(),
            retry_at_length: 0,
            checksum: TrailingChecksum::default(),
            trailing_bytes: 0,
            error: None,
        }
    }

    /// Like `new`, but shares memory with `others`, which probably contains much of the state already.
    pub(crate) fn sharing_with(others: Objects) -> Decoder {
        Decoder {
            objects: ObjectsBuilder { shared_objects: others, ..ObjectsBuilder::default() },
            ..Decoder::new()
        }
    }

    /// Decodes the next bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.checksum.add(bytes);
        self.parse(bytes);
        self.objects.add(self.new_entries.drain(..));
    }

    /// Decodes the next bytes and returns their objects. The caller accumulates the objects and the checksum
    /// for `finish_with`.
    pub(super) fn push_for_entries(&mut self, bytes: &[u8]) -> Vec<Entry> {
        self.parse(bytes);
        std::mem::take(&mut self.new_entries)
    }

    /// Copies the bytes before decoding them, because data written by another CPU is faster to read in bulk
    /// than entry by entry.
    fn parse(&mut self, bytes: &[u8]) {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.extend_from_slice(bytes);
        let end = buffer.len().saturating_sub(CHECKSUM_BYTES);
        let consumed =
            if buffer.len() < self.retry_at_length { 0 } else { self.consume_items(&buffer[..end]) };
        buffer.drain(..consumed);
        self.buffer = buffer;
    }

    /// The decoding error so far, if any.
    pub(crate) fn error(&self) -> Option<&CodecError> {
        self.error.as_ref()
    }

    /// Like `finish`, with the objects and checksum that the caller of `push_for_entries` accumulated.
    pub(super) fn finish_with(
        self,
        objects: ObjectsBuilder,
        checksum: TrailingChecksum,
    ) -> Result<State, SnapshotError> {
        Decoder { objects, checksum, ..self }.finish()
    }

    /// Returns the state after the last chunk.
    pub(crate) fn finish(mut self) -> Result<State, SnapshotError> {
        // Report a checksum mismatch first, because it explains any decoding error.
        if !self.checksum.is_valid() {
            return Err(SnapshotError::Checksum);
        }
        if let Some(error) = self.error.take() {
            return Err(error.into());
        }

        match self.position {
            Position::End if self.trailing_bytes > 0 => Err(CodecError::Trailing(self.trailing_bytes).into()),
            Position::End if self.state.members.is_valid() => Ok(State {
                objects: self.objects.ordered,
                content_checksum: self.objects.content,
                ..self.state
            }),
            Position::End => Err(SnapshotError::Members),
            _ => Err(CodecError::Malformed("UnexpectedEnd: the snapshot is truncated".into()).into()),
        }
    }

    /// Decodes all complete items, and returns the number of bytes consumed.
    fn consume_items(&mut self, bytes: &[u8]) -> usize {
        // Reset the threshold, so that even a few trailing bytes are detected.
        self.retry_at_length = 0;

        let mut offset = 0;
        while self.error.is_none() {
            match self.consume_item(&bytes[offset..]) {
                Ok(Decoded::Complete((), consumed)) if consumed > 0 => offset += consumed,
                Ok(Decoded::Complete((), _)) if matches!(self.position, Position::End) => {
                    self.trailing_bytes += bytes.len() - offset;
                    return bytes.len();
                }
                Ok(Decoded::Complete((), _)) => {}
                Ok(Decoded::Incomplete(missing)) => {
                    self.retry_at_length = bytes.len() - offset + missing + CHECKSUM_BYTES;
                    return offset;
                }
                Err(error) => self.error = Some(error),
            }
        }

        bytes.len()
    }

    /// Decodes one item.
    fn consume_item(&mut self, bytes: &[u8]) -> Result<Decoded<()>, CodecError> {
        Ok(match self.position {
            Position::FormatVersion => {
                codec::next_item::<u8>(bytes)?.try_map(|format| self.check_format(format))?
            }
            Position::Version => codec::next_item::<Version>(bytes)?.map(|version| {
                self.state.version = version;
                self.position = Position::Head;
            }),
            Position::Head => codec::next_item::<Head>(bytes)?.map(|head| self.apply_head(head)),
            Position::Length(list) => {
                codec::next_item::<usize>(bytes)?.map(|length| self.position = Position::Items(list, length))
            }
            Position::Items(list, 0) => {
                self.position = list.next();
                Decoded::Complete((), 0)
            }
            Position::Items(list, remaining) => {
                let part = self.consume_list_item(list, bytes)?;
                if let Decoded::Complete(..) = part {
                    self.position = Position::Items(list, remaining - 1);
                }
                part
            }
            Position::End => Decoded::Complete((), 0),
        })
    }

    fn check_format(&mut self, format: u8) -> Result<(), CodecError> {
        self.position = match format {
            FORMAT_VERSION => Position::Version,
            format => return Err(CodecError::Version(format)),
        };
        Ok(())
    }

    fn apply_head(&mut self, head: Head) {
        let version = self.state.version;
        self.state = State {
            members: Arc::new(head.members),
            version,
            history: History::from_parts(Vec::new(), head.floor),
            revision: head.revision,
            epoch: head.epoch,
            applied_index: head.applied_index,
            applied_term: head.applied_term,
            hash: head.hash,
            ..State::default()
        };

        self.position = Position::Length(List::Objects);
    }

    fn consume_list_item(&mut self, list: List, bytes: &[u8]) -> Result<Decoded<()>, CodecError> {
        let state = &mut self.state;
        Ok(match list {
            List::Objects => codec::next_item::<Entry>(bytes)?.map(|entry| self.new_entries.push(entry)),
            List::History => codec::next_item::<Change>(bytes)?.map(|change| state.history.push(change)),
            List::Sessions => codec::next_item::<(SessionId, SessionRecord)>(bytes)?.map(|(id, record)| {
                state.sessions.insert(id, Session::from_record(record));
            }),
            List::Ttls => codec::next_item::<(Key, u32)>(bytes)?.map(|(key, seconds)| {
                state.ttls.insert(key, seconds);
            }),
        })
    }
}
