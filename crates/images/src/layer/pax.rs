//! Parses PAX extended headers. Records are split by their declared, bounds-checked length. The `tar` crate
//! splits them at newlines, which breaks on binary attribute values.

use std::cell::{Cell, RefCell};
use std::io::{self, Read};

use tar::{EntryType, Header};

const BLOCK: usize = 512;

/// Records the bytes read while `header_budget` is `Some`, which are the headers that precede an entry's data.
pub(super) struct HeaderRecorder<'a, R> {
    pub inner: R,
    pub header_budget: &'a Cell<Option<u64>>,
    pub headers: &'a RefCell<Vec<u8>>,
}

impl<R: Read> Read for HeaderRecorder<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        if self.header_budget.get().is_some() {
            self.headers.borrow_mut().extend_from_slice(&buffer[..count]);
        }
        Ok(count)
    }
}

/// The records of an entry's own extended header.
#[derive(Default)]
pub(super) struct Records<'a>(Vec<(&'a [u8], &'a [u8])>);

impl<'a> Records<'a> {
    /// `headers` ends with the entry's header, and may start with the previous entry's padding.
    pub fn from_headers(headers: &'a [u8]) -> io::Result<Records<'a>> {
        let mut rest = &headers[headers.len() % BLOCK..];
        while let Some((block, after)) = rest.split_at_checked(BLOCK) {
            let header = Header::from_byte_slice(block);
            let is_extended = header.entry_type() == EntryType::XHeader;
            if !is_extended
                && !matches!(
                    header.entry_type(),
                    EntryType::XGlobalHeader | EntryType::GNULongName | EntryType::GNULongLink
                )
            {
                break;
            }

            let size = usize::try_from(header.entry_size()?).unwrap_or(usize::MAX);
            let data = after.get(..size).ok_or_else(malformed)?;
            if is_extended {
                return Records::parse(data);
            }

            rest = after.get(size.next_multiple_of(BLOCK)..).ok_or_else(malformed)?;
        }

        Ok(Records::default())
    }

    /// Parses a sequence of `LENGTH KEY=VALUE\n` records. The length covers the whole record.
    fn parse(mut data: &'a [u8]) -> io::Result<Records<'a>> {
        let mut records = Vec::new();
        while data.first().is_some_and(|byte| *byte != 0) {
            let digit_count = data.iter().position(|byte| *byte == b' ').ok_or_else(malformed)?;
            let length = std::str::from_utf8(&data[..digit_count]).ok().and_then(|text| text.parse().ok());

            let (record, after) =
                length.and_then(|length| data.split_at_checked(length)).ok_or_else(malformed)?;
            let record = record.get(digit_count + 1..).and_then(|record| record.strip_suffix(b"\n"));
            let record = record.ok_or_else(malformed)?;
            let equals_index = record.iter().position(|byte| *byte == b'=').ok_or_else(malformed)?;
            records.push((&record[..equals_index], &record[equals_index + 1..]));
            data = after;
        }

        Ok(Records(records))
    }

    /// If a key is repeated, the last value wins.
    pub fn get(&self, key: &str) -> Option<&'a [u8]> {
        self.0.iter().rev().find(|(record_key, _)| *record_key == key.as_bytes()).map(|(_, value)| *value)
    }

    pub fn number(&self, key: &str) -> Option<u64> {
        std::str::from_utf8(self.get(key)?).ok()?.parse().ok()
    }

    /// The records whose keys start with `prefix`, with the prefix removed.
    pub fn with_prefix(&self, prefix: &'static str) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + '_ {
        self.0.iter().filter_map(move |(key, value)| Some((key.strip_prefix(prefix.as_bytes())?, *value)))
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "an extended header is malformed")
}
