//! Parses Kubernetes quantities, such as `500m`, `64Mi` and `1e3`, into thousandths.

use std::fmt;

/// An amount in thousandths, exact for every suffix from `m` up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Quantity(pub i128);

/// The text is not a quantity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a quantity: write a number with an optional suffix such as m, k, M, Ki, Mi or Gi")]
pub struct QuantityError(pub String);

/// Each suffix with its multiplier and divisor.
const SUFFIXES: [(&str, i128, i128); 16] = [
    ("Ki", 1 << 10, 1),
    ("Mi", 1 << 20, 1),
    ("Gi", 1 << 30, 1),
    ("Ti", 1 << 40, 1),
    ("Pi", 1 << 50, 1),
    ("Ei", 1 << 60, 1),
    ("n", 1, 1_000_000_000),
    ("u", 1, 1_000_000),
    ("m", 1, 1_000),
    ("k", 1_000, 1),
    ("M", 1_000_000, 1),
    ("G", 1_000_000_000, 1),
    ("T", 1_000_000_000_000, 1),
    ("P", 1_000_000_000_000_000, 1),
    ("E", 1_000_000_000_000_000_000, 1),
    ("", 1, 1),
];

impl Quantity {
    /// Parses the text form; parts below a thousandth are rounded up, as Kubernetes does.
    pub fn parse(text: &str) -> Result<Quantity, QuantityError> {
        let invalid = || QuantityError(text.chars().take(64).collect());
        let (number, multiplier, divisor) = split_suffix(text).ok_or_else(invalid)?;
        let (mantissa, exponent) = match number.split_once(['e', 'E']) {
            Some((head, tail)) => (head, tail.parse::<i32>().map_err(|_| invalid())?),
            None => (number, 0),
        };

        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = format!("{whole}{fraction}");
        if digits.trim_start_matches(['+', '-']).is_empty()
            || digits.len() > 24
            || !(-18..=18).contains(&exponent)
        {
            return Err(invalid());
        }

        let value: i128 = digits.parse().map_err(|_| invalid())?;
        let scale = exponent - fraction.len() as i32;
        let numerator =
            value.checked_mul(multiplier).and_then(|v| v.checked_mul(1000)).ok_or_else(invalid)?;
        let numerator = if scale > 0 {
            numerator.checked_mul(10i128.pow(scale as u32)).ok_or_else(invalid)?
        } else {
            numerator
        };
        let denominator =
            if scale < 0 { 10i128.checked_pow((-scale) as u32).ok_or_else(invalid)? } else { 1 };
        let denominator = denominator.checked_mul(divisor).ok_or_else(invalid)?;

        Ok(Quantity(round_up(numerator, denominator)))
    }

    /// Whether the text has both an exponent and a suffix (`1e2m`). This parser accepts that, but Kubernetes
    /// clients do not.
    pub fn is_scaled_twice(text: &str) -> bool {
        split_suffix(text)
            .is_some_and(|(number, ..)| number.len() < text.len() && number.contains(['e', 'E']))
    }

    /// The shortest spelling without a fraction, in the notation of `text`: binary, decimal or with an exponent.
    /// `None` if the text is invalid.
    pub fn canonical(text: &str) -> Option<String> {
        let Quantity(millis) = Quantity::parse(text).ok().filter(|_| !Quantity::is_scaled_twice(text))?;
        let is_binary = text.ends_with('i') && millis % 1000 == 0 && millis.abs() >= 1_024_000;
        let (mut number, base, units) = if is_binary {
            (millis / 1000, 1024, ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"].as_slice())
        } else if millis == 0 {
            return Some("0".into());
        } else if split_suffix(text)?.0.contains(['e', 'E']) {
            (millis, 1000, ["e-3", "", "e3", "e6", "e9", "e12", "e15", "e18"].as_slice())
        } else {
            (millis, 1000, ["m", "", "k", "M", "G", "T", "P", "E"].as_slice())
        };

        let mut unit = 0;
        while number % base == 0 && unit + 1 < units.len() {
            number /= base;
            unit += 1;
        }

        Some(format!("{number}{}", units[unit]))
    }

    /// Whole units, rounded up: bytes for memory, pods for pods. At most [`MAX_AMOUNT`].
    pub fn units(self) -> i64 {
        bounded(round_up(self.0, 1000))
    }

    /// Thousandths: millicores for cpu. At most [`MAX_AMOUNT`].
    pub fn millis(self) -> i64 {
        bounded(self.0)
    }
}

/// Exceeds any node's capacity (4 Pi). Adding a thousand such values, or multiplying one by a thousand,
/// cannot overflow.
pub const MAX_AMOUNT: i64 = 1 << 52;

fn bounded(value: i128) -> i64 {
    i64::try_from(value)
        .unwrap_or(if value < 0 { -MAX_AMOUNT } else { MAX_AMOUNT })
        .clamp(-MAX_AMOUNT, MAX_AMOUNT)
}

fn round_up(value: i128, divisor: i128) -> i128 {
    let quotient = value / divisor;
    let remainder = value % divisor;
    if remainder > 0 { quotient + 1 } else { quotient }
}

fn split_suffix(text: &str) -> Option<(&str, i128, i128)> {
    for (suffix, multiplier, divisor) in SUFFIXES {
        let Some(number) = text.strip_suffix(suffix) else { continue };
        let is_numeric =
            number.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'.' | b'+' | b'-' | b'e' | b'E'));
        if is_numeric && !number.is_empty() && number.ends_with(|c: char| c.is_ascii_digit() || c == '.') {
            return Some((number, multiplier, divisor));
        }
    }

    None
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 % 1000 == 0 { write!(f, "{}", self.0 / 1000) } else { write!(f, "{}m", self.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffixes_match_the_kubernetes_reference() {
        for (text, millis) in [
            ("500m", 500),
            ("1", 1000),
            ("0.5", 500),
            ("1e3", 1_000_000),
            ("1k", 1_000_000),
            ("64Mi", 67_108_864_000),
            ("100n", 1),
            ("-1", -1000),
            ("1.5Gi", 1_610_612_736_000),
        ] {
            assert_eq!(Quantity::parse(text), Ok(Quantity(millis)), "{text}");
        }
    }

    #[test]
    fn huge_quantities_can_still_be_added() {
        for text in ["8Ei", "99999999999999999999", "4Pi"] {
            let amount = Quantity::parse(text).unwrap();
            assert_eq!((amount.units(), amount.millis()), (MAX_AMOUNT, MAX_AMOUNT), "{text}");
        }
        assert!(MAX_AMOUNT.checked_mul(1024).is_some());
    }

    #[test]
    fn an_exponent_with_a_suffix_is_detected() {
        assert_eq!(["1e2m", "1E2Mi"].map(Quantity::is_scaled_twice), [true; 2]);
        assert_eq!(["1e2", "1E", "1Ei", "100m", "x"].map(Quantity::is_scaled_twice), [false; 5]);
    }

    #[test]
    fn invalid_quantities_are_rejected() {
        for text in ["", "m", "abc", "1x", "1.2.3", "--1", "1e99", "9999999999999999999999999999"] {
            assert!(Quantity::parse(text).is_err(), "{text}");
        }
    }
}
