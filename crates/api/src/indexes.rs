//! Sets of Job completion indexes, written as `0,2-5,7`. They are stored as ranges, so memory use depends on
//! the length of the text and not on the number of indexes.

use std::collections::BTreeMap;
use std::fmt;

/// Maps the first index of each range to its last. Ranges neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Indexes(BTreeMap<i64, i64>);

impl Indexes {
    /// Parses numbers and ranges in ascending order, all below `end`. Returns `None` for anything else.
    pub fn parse(text: &str, end: i64) -> Option<Indexes> {
        let mut indexes = Indexes::default();
        let mut next_allowed = 0;
        for part in text.split(',').filter(|_| !text.is_empty()) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first: i64 = first.parse().ok()?;
            let last: i64 = last.parse().ok()?;
            if first < next_allowed || last < first || last >= end {
                return None;
            }

            next_allowed = last + 1;
            indexes.insert(first, last);
        }

        Some(indexes)
    }

    /// Adds an inclusive range.
    pub fn insert(&mut self, mut first: i64, mut last: i64) {
        // Absorb every range that overlaps or touches the new one.
        while let Some((from, to)) = self.0.range(..=last.saturating_add(1)).next_back()
            && *to >= first.saturating_sub(1)
        {
            let from = *from;
            first = first.min(from);
            last = last.max(*to);
            self.0.remove(&from);
        }

        self.0.insert(first, last);
    }

    pub fn insert_all(&mut self, other: &Indexes) {
        for (first, last) in other.0.iter() {
            self.insert(*first, *last);
        }
    }

    /// Keeps only the indexes below `end`.
    pub fn below(mut self, end: i64) -> Indexes {
        self.0.split_off(&end);
        if let Some(mut highest) = self.0.last_entry() {
            let last = (*highest.get()).min(end - 1);
            highest.insert(last);
        }
        self
    }

    pub fn contains(&self, index: i64) -> bool {
        self.0.range(..=index).next_back().is_some_and(|(_, last)| *last >= index)
    }

    /// The number of indexes.
    pub fn count(&self) -> i64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// The size of the intersection with `other`.
    pub fn intersection_count(&self, other: &Indexes) -> i64 {
        let mut combined = self.clone();
        combined.insert_all(other);
        self.count() + other.count() - combined.count()
    }

    /// The indexes below `end` that are not in the set, in ascending order.
    pub fn missing(&self, end: i64) -> impl Iterator<Item = i64> + '_ {
        let gap_starts = std::iter::once(0).chain(self.0.values().map(|last| last + 1));
        let gap_ends = self.0.keys().copied().chain([end]);
        gap_starts.zip(gap_ends).flat_map(move |(from, to)| from..to.min(end))
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (first, last)) in self.0.iter().enumerate() {
            let comma = if position > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_or_more_consecutive_indexes_are_formatted_as_a_range() {
        let mut indexes = Indexes::default();
        for index in [7, 1, 3, 2, 9, 10, 1] {
            indexes.insert(index, index);
        }

        assert_eq!((indexes.to_string().as_str(), indexes.count()), ("1-3,7,9,10", 6));
        assert_eq!(Indexes::parse("1-3,7,9,10", 11), Some(indexes.clone()));
        assert_eq!(indexes.missing(13).collect::<Vec<_>>(), [0, 4, 5, 6, 8, 11, 12]);
        assert_eq!(indexes.missing(5).collect::<Vec<_>>(), [0, 4]);
        assert!(indexes.contains(2) && !indexes.contains(4) && !indexes.contains(0));
        assert_eq!(indexes.clone().below(3).to_string(), "1,2");
        assert_eq!(indexes.intersection_count(&Indexes::parse("0-2,8,9", 11).unwrap()), 3);
    }

    #[test]
    fn an_invalid_index_list_is_rejected() {
        for bad in ["a", "3-1", "2,1", "1,1", "-1", "0-99999999999999999999", "5", "1,", ","] {
            assert_eq!(Indexes::parse(bad, 5), None, "{bad}");
        }

        assert_eq!(Indexes::parse("", 5), Some(Indexes::default()));
        assert_eq!(Indexes::parse("0-4", 5).map(|all| all.count()), Some(5));
    }
}
