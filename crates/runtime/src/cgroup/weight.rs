//! Converts the CPU shares of cgroup v1 (2 to 262,144) to the weights of cgroup v2 (1 to 10,000).

const MIN_SHARES: u64 = 2;
const MAX_SHARES: u64 = 262_144;
const MAX_WEIGHT: u64 = 10_000;

/// A cgroup's part of the CPU relative to its siblings, in the units of both versions.
#[derive(Debug, Clone, Copy)]
pub(super) struct CpuWeight {
    pub(super) v1_shares: u64,
    pub(super) v2_weight: u64,
}

impl CpuWeight {
    /// The scale is linear, so that pods divide a busy node in proportion to their requests.
    pub(super) fn of_pod(shares: u64) -> CpuWeight {
        let v1_shares = shares.clamp(MIN_SHARES, MAX_SHARES);
        let v2_weight = 1 + (v1_shares - MIN_SHARES) * (MAX_WEIGHT - 1) / (MAX_SHARES - MIN_SHARES);

        CpuWeight { v1_shares, v2_weight }
    }

    /// The scale is the one that libcontainer applies when it starts a container. On logarithmic axes, it is
    /// the parabola through both ends of the range and the defaults, 1,024 shares and weight 100.
    pub(super) fn of_container(shares: u64) -> CpuWeight {
        let v1_shares = shares.clamp(MIN_SHARES, MAX_SHARES);
        let doublings = (v1_shares as f64).log2();
        let decades = (doublings - 1.0) * (doublings + 126.0) / 612.0;

        CpuWeight { v1_shares, v2_weight: 10f64.powf(decades).ceil() as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_scales_span_the_kernels_range() {
        let shares = [0, 2, 1_024, 2_048, 262_144, u64::MAX];

        let pods = shares.map(|shares| CpuWeight::of_pod(shares).v2_weight);
        assert_eq!(pods, [1, 1, 39, 79, 10_000, 10_000]);

        let containers = shares.map(|shares| CpuWeight::of_container(shares).v2_weight);
        assert_eq!(containers, [1, 1, 100, 174, 10_000, 10_000]);
    }
}
