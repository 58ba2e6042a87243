//! The setting that stretches the timeouts of the testbed and its tests on a slow machine.
//!
//! The few functions that wait apply it, so callers state their timeouts for an ordinary machine. The kernel
//! tests of other crates include this file, so it must not use the rest of the testbed.

use std::env;
use std::ops::RangeInclusive;
use std::sync::LazyLock;
use std::time::Duration;

const VARIABLE: &str = "SKEIN_TEST_SLOWDOWN";
const FACTORS: RangeInclusive<u32> = 1..=100;

static FACTOR: LazyLock<Result<u32, InvalidSlowdown>> = LazyLock::new(|| {
    let value = env::var_os(VARIABLE).unwrap_or_default();
    parse(&value.to_string_lossy())
});

/// The variable does not hold a factor.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{VARIABLE} is {0:?}: set it to a whole number from {min} to {max}", min = FACTORS.start(), max = FACTORS.end())]
pub struct InvalidSlowdown(String);

/// The configured factor. No testbed starts while it is invalid.
pub fn factor() -> Result<u32, InvalidSlowdown> {
    FACTOR.clone()
}

/// The time to allow on this machine for what takes at most `timeout` on an ordinary one.
pub fn stretch(timeout: Duration) -> Duration {
    timeout * factor().unwrap_or(1)
}

fn parse(value: &str) -> Result<u32, InvalidSlowdown> {
    if value.is_empty() {
        return Ok(1);
    }

    match value.parse() {
        Ok(factor) if FACTORS.contains(&factor) => Ok(factor),
        _ => Err(InvalidSlowdown(value.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_factor_is_a_whole_number_and_one_by_default() {
        assert_eq!(parse(""), Ok(1));
        assert_eq!(parse("10"), Ok(10));

        for invalid in ["0", "101", "1.5", "-2", "slow"] {
            let error = parse(invalid).unwrap_err().to_string();
            assert!(error.ends_with("set it to a whole number from 1 to 100"), "{error}");
        }
    }
}
