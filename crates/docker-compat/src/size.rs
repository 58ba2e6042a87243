//! Parses Docker's sizes, whose units are powers of 1024.

use api::quantity::{MAX_AMOUNT, Quantity};

/// A smaller size of a volume is taken for a number that lacks its unit.
const MIN_VOLUME_BYTES: u64 = 1 << 20;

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

/// The size of a volume, in Docker's units or in those of Kubernetes. `10G` is valid in both, and means `10Gi`.
pub fn volume_bytes(text: &str) -> Result<u64, String> {
    let quantity_bytes = || u64::try_from(Quantity::parse(text).ok()?.units()).ok();
    let count = bytes(text).ok().or_else(quantity_bytes);

    count.filter(|count| (MIN_VOLUME_BYTES..MAX_AMOUNT.cast_unsigned()).contains(count)).ok_or_else(|| {
        format!("{text:?} is not a valid size of a volume: use at least 1M, such as 500M, 10G or 10Gi")
    })
}

/// A number of bytes as a Kubernetes quantity, in the largest binary unit that is exact.
pub fn quantity(bytes: u64) -> String {
    let units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")];
    match units.into_iter().find(|(shift, _)| bytes > 0 && bytes.trailing_zeros() >= *shift) {
        Some((shift, unit)) => format!("{}{unit}", bytes >> shift),
        None => bytes.to_string(),
    }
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

    #[test]
    fn a_volumes_size_has_the_units_of_docker_or_kubernetes() {
        for (text, expected) in [("10G", "10Gi"), ("10Gi", "10Gi"), ("500m", "500Mi"), ("1.5GB", "1536Mi")] {
            assert_eq!(quantity(volume_bytes(text).unwrap()), expected);
        }

        for text in ["", "10", "-1Gi", "big", "9000Ei"] {
            assert!(volume_bytes(text).is_err(), "{text}");
        }
    }
}
