//! What the simulations of the cores share.

/// The seeds of a simulation. `SKEIN_MEMBERS_SEEDS` raises their number.
pub fn seeds(count: u64) -> std::ops::Range<u64> {
    let requested = std::env::var("SKEIN_MEMBERS_SEEDS").map_or(0, |count| count.parse().unwrap());
    0..count.max(requested)
}
