//! Parses Docker's sizes, whose units are powers of 1024.

/// `512m`, `1.5g`, `1000` (bytes).
pub fn bytes(text: &str) -> Result<u64, String> {
    let invalid_size = || format!("{text:?} is not a size: use a value such as 512m or 2g");
    let lower = text.trim().to_ascii_lowercase();
    let number = lower.trim_end_matches("ib").trim_end_matches('b');
    let (number, shift) = match number.chars().last() {
        Some('k') => (&number[..number.len() - 1], 10),
        Some('m') => (&number[..number.len() - 1], 20),
        Some('g') => (&number[..number.len() - 1], 30),
        Some('t') => (&number[..number.len() - 1], 40),
        _ => (number, 0),
    };

    let number: f64 = number.trim_end().parse().map_err(|_| invalid_size())?;
    let count = number * (1u64 << shift) as f64;
    if count >= 1.0 && count < i64::MAX as f64 { Ok(count as u64) } else { Err(invalid_size()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_powers_of_1024() {
        let sizes = ["512m", "1.5g", "1000", "2GiB", "64KB"].map(|text| bytes(text).unwrap());
        assert_eq!(sizes, [512 << 20, 3 << 29, 1000, 2 << 30, 64 << 10]);
        assert!(["", "m", "-1", "0", "12x", "1e30"].iter().all(|bad| bytes(bad).is_err()));
    }
}
