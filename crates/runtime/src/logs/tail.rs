//! Finds the last lines of a log, with a bound on memory however many are requested.

use std::collections::VecDeque;
use std::ops::Range;

use super::LogLine;

const MAX_HELD_BYTES: usize = 256 << 10;

pub struct Tail {
    count: usize,
    seen_count: usize,
    /// `None` once they have exceeded [`MAX_HELD_BYTES`].
    held: Option<VecDeque<LogLine>>,
    held_bytes: usize,
}

pub enum Selection {
    Lines(VecDeque<LogLine>),
    /// Among the lines that were pushed.
    Positions(Range<usize>),
}

impl Tail {
    pub fn new(count: usize) -> Tail {
        Tail { count, seen_count: 0, held: Some(VecDeque::new()), held_bytes: 0 }
    }

    pub fn push(&mut self, line: LogLine) {
        self.seen_count += 1;
        let Some(held) = &mut self.held else { return };

        self.held_bytes += size(&line);
        held.push_back(line);
        if held.len() > self.count
            && let Some(oldest) = held.pop_front()
        {
            self.held_bytes -= size(&oldest);
        }

        if self.held_bytes > MAX_HELD_BYTES {
            self.held = None;
        }
    }

    pub fn finish(self) -> Selection {
        match self.held {
            Some(lines) => Selection::Lines(lines),
            None => Selection::Positions(self.seen_count.saturating_sub(self.count)..self.seen_count),
        }
    }
}

fn size(line: &LogLine) -> usize {
    size_of::<LogLine>() + line.text.len()
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use crate::logs::{LogOptions, read};

    #[tokio::test]
    async fn short_and_long_tails_span_rotations_and_attempts() {
        let directory = tempfile::tempdir().unwrap();
        for (name, numbers) in [("0.log", 0..4_000), ("1.log.1", 4_000..8_000), ("1.log", 8_000..12_000)] {
            let mut text = String::new();
            for number in numbers {
                writeln!(text, "2027-01-01T00:00:00.000000000Z stdout F {number:040}").unwrap();
            }
            std::fs::write(directory.path().join(name), text).unwrap();
        }

        for count in [0, 10, 9_000, 20_000] {
            let paths = ["0.log", "1.log"].map(|name| directory.path().join(name)).into();
            let options = LogOptions { tail: Some(count), ..LogOptions::default() };
            let mut receiver = read(paths, options, || true).unwrap();

            let mut numbers = Vec::new();
            while let Some(line) = receiver.recv().await {
                numbers.push(str::from_utf8(&line.text).unwrap().parse::<usize>().unwrap());
            }
            assert!(numbers.into_iter().eq(12_000usize.saturating_sub(count)..12_000), "{count}");
        }
    }
}
