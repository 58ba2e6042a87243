//! Incremental snapshot decoder that accepts chunks split at any byte.
//!
//! Memory use grows with the data received, not with the lengths that it declares. The state is valid only
//! after the last chunk.

use std::sync::Arc;

use super::{CHECKSUM_BYTES, FORM, Head, SnapshotError};
use crate::codec::{self, CodecError, Part};
use crate::command::Key;
use crate::ids::SessionId;
use crate::state::content::Content;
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
    fn next(self) -> Place {
        match self {
            List::Objects => Place::Length(List::History),
            List::History => Place::Length(List::Sessions),
            List::Sessions => Place::Length(List::Ttls),
            List::Ttls => Place::Over,
        }
    }
}

/// The next item to decode.
#[derive(Clone, Copy)]
enum Place {
    Form,
    Version,
    Head,
    Length(List),
    /// This many items of the list remain.
    Items(List, usize),
    Over,
}

/// The objects decoded so far, in key order, with their checksum.
#[derive(Default)]
pub(super) struct Summed {
    ordered: Objects,
    content: Content,
    /// The objects of another state. Entries that are equal in both share memory.
    others: Objects,
}

impl Summed {
    pub(super) fn add(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            let same = self.others.get(entry.key()).filter(|other| **other == entry);
            let entry = same.cloned().unwrap_or(entry);
            self.content.put(&entry);

            if let Some(duplicate) = self.ordered.insert(entry) {
                self.content.take(&duplicate);
            }
        }
    }
}

/// The running checksum of all bytes except the last four, which should contain it.
#[derive(Default)]
pub(super) struct Seal {
    checksum: u32,
    last: Vec<u8>,
}

impl Seal {
    /// Adds the next bytes.
    pub(super) fn add(&mut self, bytes: &[u8]) {
        let before = (self.last.len() + bytes.len()).saturating_sub(CHECKSUM_BYTES);
        let passed = before.min(self.last.len());
        self.checksum = crc32c::crc32c_append(self.checksum, &self.last[..passed]);
        self.last.drain(..passed);

        let (before, last) = bytes.split_at(before - passed);
        self.checksum = crc32c::crc32c_append(self.checksum, before);
        self.last.extend_from_slice(last);
    }

    fn is_right(&self) -> bool {
        self.last == self.checksum.to_le_bytes()
    }
}

/// Builds a state from the chunks of a snapshot.
pub(crate) struct Decoder {
    state: State,
    objects: Summed,
    /// Decoded entries that have not been added to `objects` yet.
    fresh: Vec<Entry>,
    place: Place,
    /// Undecoded bytes: the start of an incomplete item, and the last bytes, which may be the checksum.
    buffer: Vec<u8>,
    /// The buffer length at which decoding is worth trying again.
    wanted: usize,
    seal: Seal,
    trailing: usize,
    error: Option<CodecError>,
}

impl Decoder {
    pub(crate) fn new() -> Decoder {
        Decoder {
            state: State::default(),
            objects: Summed::default(),
            fresh: Vec::new(),
            place: Place::Form,
            buffer: Vec::new(),
            wanted: 0,
            seal: Seal::default(),
            trailing: 0,
            error: None,
        }
    }

    /// Like `new`, but shares memory with `others`, which probably contains much of the state already.
    pub(crate) fn beside(others: Objects) -> Decoder {
        Decoder { objects: Summed { others, ..Summed::default() }, ..Decoder::new() }
    }

    /// Decodes the next bytes.
    pub(crate) fn take(&mut self, bytes: &[u8]) {
        self.seal.add(bytes);
        self.parse(bytes);
        self.objects.add(self.fresh.drain(..));
    }

    /// Decodes the next bytes and returns their objects. The caller accumulates the objects and the checksum
    /// for `finish_with`.
    pub(super) fn take_apart(&mut self, bytes: &[u8]) -> Vec<Entry> {
        self.parse(bytes);
        std::mem::take(&mut self.fresh)
    }

    /// Copies the bytes before decoding them, because data written by another CPU is faster to read in bulk
    /// than entry by entry.
    fn parse(&mut self, bytes: &[u8]) {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.extend_from_slice(bytes);
        let end = buffer.len().saturating_sub(CHECKSUM_BYTES);
        let used = if buffer.len() < self.wanted { 0 } else { self.take_parts(&buffer[..end]) };
        buffer.drain(..used);
        self.buffer = buffer;
    }

    /// The decoding error so far, if any.
    pub(crate) fn error(&self) -> Option<&CodecError> {
        self.error.as_ref()
    }

    /// Like `finish`, with the objects and checksum that the caller of `take_apart` accumulated.
    pub(super) fn finish_with(self, objects: Summed, checksum: Seal) -> Result<State, SnapshotError> {
        Decoder { objects, seal: checksum, ..self }.finish()
    }

    /// Returns the state after the last chunk.
    pub(crate) fn finish(mut self) -> Result<State, SnapshotError> {
        // Report a checksum mismatch first, because it explains any decoding error.
        if !self.seal.is_right() {
            return Err(SnapshotError::Checksum);
        }
        if let Some(error) = self.error.take() {
            return Err(error.into());
        }

        match self.place {
            Place::Over if self.trailing > 0 => Err(CodecError::Trailing(self.trailing).into()),
            Place::Over if self.state.members.is_sound() => {
                Ok(State { objects: self.objects.ordered, content: self.objects.content, ..self.state })
            }
            Place::Over => Err(SnapshotError::Members),
            _ => Err(CodecError::Malformed("UnexpectedEnd: the snapshot is truncated".into()).into()),
        }
    }

    /// Decodes all complete items, and returns the number of bytes consumed.
    fn take_parts(&mut self, bytes: &[u8]) -> usize {
        // Reset the threshold, so that even a few trailing bytes are detected.
        self.wanted = 0;

        let mut at = 0;
        while self.error.is_none() {
            match self.part(&bytes[at..]) {
                Ok(Part::Whole((), used)) if used > 0 => at += used,
                Ok(Part::Whole((), _)) if matches!(self.place, Place::Over) => {
                    self.trailing += bytes.len() - at;
                    return bytes.len();
                }
                Ok(Part::Whole((), _)) => {}
                Ok(Part::Short(missing)) => {
                    self.wanted = bytes.len() - at + missing + CHECKSUM_BYTES;
                    return at;
                }
                Err(error) => self.error = Some(error),
            }
        }

        bytes.len()
    }

    /// Decodes one item.
    fn part(&mut self, bytes: &[u8]) -> Result<Part<()>, CodecError> {
        Ok(match self.place {
            Place::Form => codec::part::<u8>(bytes)?.try_map(|format| self.begin(format))?,
            Place::Version => codec::part::<Version>(bytes)?.map(|version| {
                self.state.version = version;
                self.place = Place::Head;
            }),
            Place::Head => codec::part::<Head>(bytes)?.map(|head| self.head(head)),
            Place::Length(list) => {
                codec::part::<usize>(bytes)?.map(|length| self.place = Place::Items(list, length))
            }
            Place::Items(list, 0) => {
                self.place = list.next();
                Part::Whole((), 0)
            }
            Place::Items(list, remaining) => {
                let part = self.item(list, bytes)?;
                if let Part::Whole(..) = part {
                    self.place = Place::Items(list, remaining - 1);
                }
                part
            }
            Place::Over => Part::Whole((), 0),
        })
    }

    fn begin(&mut self, format: u8) -> Result<(), CodecError> {
        self.place = match format {
            FORM => Place::Version,
            format => return Err(CodecError::Version(format)),
        };
        Ok(())
    }

    fn head(&mut self, head: Head) {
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

        self.place = Place::Length(List::Objects);
    }

    fn item(&mut self, list: List, bytes: &[u8]) -> Result<Part<()>, CodecError> {
        let state = &mut self.state;
        Ok(match list {
            List::Objects => codec::part::<Entry>(bytes)?.map(|entry| self.fresh.push(entry)),
            List::History => codec::part::<Change>(bytes)?.map(|change| state.history.push(change)),
            List::Sessions => codec::part::<(SessionId, SessionRecord)>(bytes)?.map(|(id, record)| {
                state.sessions.insert(id, Session::from_record(record));
            }),
            List::Ttls => codec::part::<(Key, u32)>(bytes)?.map(|(key, seconds)| {
                state.ttls.insert(key, seconds);
            }),
        })
    }
}
