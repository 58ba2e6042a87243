//! The argument of the `clock` fault, and where a node's skein finds it.

use std::ffi::CStr;
use std::fmt;
use std::str::FromStr;

/// On a node of the testbed, a symbolic link to the seconds that skein adds to the wall time.
pub const OFFSET_LINK: &CStr = c"/etc/skein-testbed-clock-offset";

const DAY_S: i64 = 86_400;
const UNITS: [(char, i64); 4] = [('d', DAY_S), ('h', 3600), ('m', 60), ('s', 1)];
/// Less than the time since 1970, before which no clock can be set.
const MAX_DAYS: i64 = 20_000;

/// The error of a node's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offset {
    /// Ahead, or behind if negative.
    Seconds(i64),
    /// Set back to the beginning of 1970, from where it runs on.
    Epoch,
}

impl Offset {
    /// The seconds to add to a correct clock that shows `now_s`.
    pub fn seconds(self, now_s: i64) -> i64 {
        match self {
            Offset::Seconds(seconds) => seconds,
            Offset::Epoch => -now_s,
        }
    }
}

impl FromStr for Offset {
    type Err = String;

    fn from_str(text: &str) -> Result<Offset, String> {
        if text == "1970" {
            return Ok(Offset::Epoch);
        }

        let in_unit =
            |(unit, size): (char, i64)| text.strip_suffix(unit)?.parse::<i64>().ok()?.checked_mul(size);
        match UNITS.into_iter().find_map(in_unit) {
            Some(seconds) if (-MAX_DAYS * DAY_S..=MAX_DAYS * DAY_S).contains(&seconds) => {
                Ok(Offset::Seconds(seconds))
            }
            _ => Err(format!(
                "expected up to {MAX_DAYS} days ahead or behind, such as +400d, -2h, +5m or -90s; or 1970; or 0s to end the fault"
            )),
        }
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Offset::Epoch => f.write_str("1970"),
            Offset::Seconds(0) => f.write_str("0s"),
            Offset::Seconds(seconds) => {
                let (unit, size) =
                    UNITS.into_iter().find(|(_, size)| seconds % size == 0).unwrap_or(('s', 1));
                write!(f, "{:+}{unit}", seconds / size)
            }
        }
    }
}
