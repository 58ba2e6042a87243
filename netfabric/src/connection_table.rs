//! Sizes the kernel's table of tracked connections, and reports its use. Calls block.
//!
//! The limit belongs to the whole machine, so only a process in the machine's first network namespace changes it.

use std::path::Path;
use std::{fs, io};

use crate::kernel::conntrack;
use crate::kernel::socket::Requester;

const LIMIT: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
const BUCKETS: &str = "/proc/sys/net/netfilter/nf_conntrack_buckets";
const COUNT: &str = "/proc/sys/net/netfilter/nf_conntrack_count";
/// The kernel shows this setting in no other network namespace than its first.
const FIRST_NAMESPACE_SETTING: &str = "/proc/sys/net/core/netdev_max_backlog";

/// The same as kube-proxy's minimum.
const MIN_LIMIT: u64 = 1 << 17;
const MAX_LIMIT: u64 = 1 << 20;
/// An entry takes about 320 bytes, so a full table takes 2% of the memory.
const MEMORY_PER_ENTRY: u64 = 16 << 10;
/// More buckets would slow down the walks over the table that remove an endpoint's connections.
const ENTRIES_PER_BUCKET: u64 = 4;

/// The use of the table by the calling thread's network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The connections that are tracked now.
    pub entries: u64,
    /// The most that can be tracked, or 0 if there is no limit.
    pub limit: u64,
    /// How many packets the kernel could not track, and how many entries it evicted to make room.
    pub drops: u64,
}

/// Fails with [`io::ErrorKind::NotFound`] until the kernel has loaded connection tracking.
pub fn usage() -> io::Result<Usage> {
    let entries = read(COUNT)?;
    let limit = read(LIMIT)?;
    let drops = conntrack::drop_count(&Requester::open(libc::NETLINK_NETFILTER)?)?;

    Ok(Usage { entries, limit, drops })
}

/// Raises the limit to what suits a machine with this much memory, and returns it if it was lower.
///
/// Fails with [`io::ErrorKind::NotFound`] until the kernel has loaded connection tracking.
pub fn enlarge(memory_bytes: u64) -> io::Result<Option<u64>> {
    if !Path::new(FIRST_NAMESPACE_SETTING).exists() {
        return Ok(None);
    }

    let Some(limit) = raised_limit(read(LIMIT)?, memory_bytes) else { return Ok(None) };

    // The buckets come first, because the kernel refuses a connection whose bucket is too long.
    let buckets = limit / ENTRIES_PER_BUCKET;
    if read(BUCKETS)? < buckets {
        fs::write(BUCKETS, buckets.to_string())?;
    }

    fs::write(LIMIT, limit.to_string())?;
    Ok(Some(limit))
}

fn raised_limit(current: u64, memory_bytes: u64) -> Option<u64> {
    let wanted = (memory_bytes / MEMORY_PER_ENTRY).clamp(MIN_LIMIT, MAX_LIMIT);
    let is_unlimited = current == 0;

    (!is_unlimited && current < wanted).then_some(wanted)
}

fn read(path: &str) -> io::Result<u64> {
    fs::read_to_string(path)?.trim().parse().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_grows_with_the_memory_and_is_never_lowered() {
        assert_eq!(raised_limit(8_192, 1 << 30), Some(131_072));
        assert_eq!(raised_limit(262_144, 8 << 30), Some(524_288));
        assert_eq!(raised_limit(262_144, 512 << 30), Some(1_048_576));

        assert_eq!(raised_limit(131_072, 1 << 30), None);
        assert_eq!(raised_limit(4_000_000, 512 << 30), None);
        assert_eq!(raised_limit(0, 1 << 30), None);
    }
}
