//! Unpacks sparse files in GNU tar's PAX format 1.0: a map of the data regions, followed by the data. Regions
//! outside the file are rejected.

use std::collections::VecDeque;
use std::io::{self, Read};

use super::pax::Records;

/// A limit against resource exhaustion by malicious maps.
const MAX_REGIONS: u64 = 1 << 20;
const BLOCK: u64 = 512;

/// A sparse file's real size. `None` if the file is not sparse, and `Some(None)` if its format is unsupported.
pub(super) fn size(records: &Records<'_>) -> Option<Option<u64>> {
    let is_supported =
        records.get("GNU.sparse.major") == Some(b"1") && records.get("GNU.sparse.minor") == Some(b"0");
    let is_sparse = records.with_prefix("GNU.sparse.").next().is_some();
    is_sparse.then(|| records.number("GNU.sparse.realsize").filter(|_| is_supported))
}

/// Reads a sparse file with its holes filled with zeros.
pub(super) struct Expanded<R> {
    data: R,
    /// The offset and length of each data region.
    regions: VecDeque<(u64, u64)>,
    position: u64,
    size: u64,
}

impl<R: Read> Expanded<R> {
    pub fn new(mut data: R, size: u64) -> io::Result<Self> {
        let mut map_bytes = 0;
        let mut regions = VecDeque::new();
        let mut end = 0;

        let count = read_number(&mut data, &mut map_bytes)?;
        if count > MAX_REGIONS {
            return Err(malformed());
        }

        for _ in 0..count {
            let offset = read_number(&mut data, &mut map_bytes)?;
            let length = read_number(&mut data, &mut map_bytes)?;
            let fits = offset >= end && offset.checked_add(length).is_some_and(|end| end <= size);
            if !fits {
                return Err(malformed());
            }

            end = offset + length;
            regions.push_back((offset, length));
        }

        let padding = map_bytes.next_multiple_of(BLOCK) - map_bytes;
        io::copy(&mut data.by_ref().take(padding), &mut io::sink())?;
        Ok(Self { data, regions, position: 0, size })
    }
}

/// Reads a decimal number terminated by a newline.
fn read_number(data: &mut impl Read, map_bytes: &mut u64) -> io::Result<u64> {
    let mut number: u64 = 0;
    // At most 19 digits and the newline.
    for _ in 0..20 {
        let mut byte = [0];
        data.read_exact(&mut byte)?;
        *map_bytes += 1;

        number = match byte[0] {
            b'\n' => return Ok(number),
            digit @ b'0'..=b'9' => {
                let next =
                    number.checked_mul(10).and_then(|number| number.checked_add(u64::from(digit - b'0')));
                next.ok_or_else(malformed)?
            }
            _ => return Err(malformed()),
        };
    }

    Err(malformed())
}

impl<R: Read> Read for Expanded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.regions.front().is_some_and(|(from, length)| from + length <= self.position) {
            self.regions.pop_front();
        }

        let room_until =
            |end: u64| usize::try_from(end - self.position).unwrap_or(usize::MAX).min(buffer.len());
        let count = match self.regions.front() {
            Some((from, length)) if *from <= self.position => {
                let limit = room_until(from + length);
                let count = self.data.read(&mut buffer[..limit])?;
                if count == 0 && limit > 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                count
            }
            next_region => {
                let count = room_until(next_region.map_or(self.size, |(from, _)| *from));
                buffer[..count].fill(0);
                count
            }
        };

        self.position += count as u64;
        Ok(count)
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the map of a sparse file is malformed")
}
