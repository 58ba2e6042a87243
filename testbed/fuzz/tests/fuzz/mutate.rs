//! Seeded mutations of fuzzer input: flipping bits, truncating, splicing two inputs and corrupting length fields.

use rand::RngExt;
use rand::rngs::SmallRng;

/// Boundary values.
const BOUNDARY_VALUES: &[u64] = &[
    0,
    1,
    2,
    127,
    128,
    250,
    251,
    252,
    253,
    254,
    255,
    256,
    0x7fff,
    0x8000,
    0xffff,
    0x1_0000,
    0x7fff_ffff,
    0x8000_0000,
    0xffff_ffff,
    1 << 32,
    i64::MAX as u64,
    u64::MAX - 1,
    u64::MAX,
];

/// Applies one random mutation.
pub fn mutate(bytes: &[u8], donor: &[u8], rng: &mut SmallRng) -> Vec<u8> {
    let mut mutant = bytes.to_vec();
    if mutant.is_empty() {
        return donor.to_vec();
    }

    let offset = rng.random_range(0..mutant.len());
    match rng.random_range(0..12) {
        0..2 => mutant[offset] ^= 1 << rng.random_range(0..8),
        2 => mutant[offset] = rng.random(),
        3 => mutant[offset] = mutant[offset].wrapping_add(rng.random_range(0..3u8).wrapping_sub(1)),
        4 => mutant.truncate(offset),
        5 => {
            mutant.drain(offset..(offset + rng.random_range(1..=16)).min(bytes.len()));
        }
        6 => {
            let chunk = mutant[offset..(offset + rng.random_range(1..=64)).min(bytes.len())].to_vec();
            let to = rng.random_range(0..=mutant.len());
            mutant.splice(to..to, chunk);
        }
        7 if !donor.is_empty() => {
            let from = rng.random_range(0..donor.len());
            let chunk = donor[from..(from + rng.random_range(1..=256)).min(donor.len())].to_vec();
            let end = (offset + rng.random_range(0..=chunk.len())).min(mutant.len());
            mutant.splice(offset..end, chunk);
        }
        8 => write_fixed_width(&mut mutant, offset, rng),
        9 => write_varint(&mut mutant, offset, rng),
        10 => write_text_token(&mut mutant, offset, rng),
        _ => {
            let from = rng.random_range(0..=donor.len());
            mutant.truncate(offset);
            mutant.extend_from_slice(&donor[from..]);
        }
    }

    mutant
}

fn boundary_value(rng: &mut SmallRng, length: usize) -> u64 {
    match rng.random_range(0..4) {
        0 => length as u64 + rng.random_range(0..3) - 1,
        1 => u64::from(rng.random::<u32>()) << rng.random_range(0..24),
        _ => BOUNDARY_VALUES[rng.random_range(0..BOUNDARY_VALUES.len())],
    }
}

/// Writes an integer of fixed width, in either byte order.
fn write_fixed_width(bytes: &mut [u8], offset: usize, rng: &mut SmallRng) {
    let number = boundary_value(rng, bytes.len());
    let width = [2, 4, 8][rng.random_range(0..3)];
    let raw =
        if rng.random_bool(0.7) { number.to_le_bytes() } else { (number << (64 - 8 * width)).to_be_bytes() };
    let end = (offset + width as usize).min(bytes.len());
    bytes[offset..end].copy_from_slice(&raw[..end - offset]);
}

/// Writes a bincode or protobuf varint.
fn write_varint(bytes: &mut Vec<u8>, offset: usize, rng: &mut SmallRng) {
    let mut number = boundary_value(rng, bytes.len());
    let mut raw = Vec::new();
    if rng.random_bool(0.5) {
        match number {
            ..=250 => raw.push(number as u8),
            251..=0xffff => raw.extend([&[251][..], &number.to_le_bytes()[..2]].concat()),
            0x1_0000..=0xffff_ffff => raw.extend([&[252][..], &number.to_le_bytes()[..4]].concat()),
            _ => raw.extend([&[253][..], &number.to_le_bytes()].concat()),
        }
    } else {
        while number >= 0x80 {
            raw.push(number as u8 | 0x80);
            number >>= 7;
        }
        raw.push(number as u8);
    }

    bytes.splice(offset..=offset, raw);
}

/// Writes a decimal number or a JSON token.
fn write_text_token(bytes: &mut Vec<u8>, offset: usize, rng: &mut SmallRng) {
    let text = match rng.random_range(0..4) {
        0 => ["null", "[", "]", "{", "}", "\"", "-", "1e999", "\\u0000", "[[[[[[[["][rng.random_range(0..10)]
            .to_string(),
        _ => boundary_value(rng, bytes.len()).to_string(),
    };

    let end = bytes[offset..]
        .iter()
        .position(|byte| !byte.is_ascii_digit())
        .map_or(bytes.len(), |length| offset + length);
    bytes.splice(offset..end, text.into_bytes());
}
