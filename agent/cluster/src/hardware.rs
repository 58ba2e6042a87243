//! Measures this node's memory and CPUs.

/// The node's total memory.
pub fn memory_bytes() -> i64 {
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kilobytes = memory.lines().find_map(|line| {
        line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.trim().parse::<i64>().ok()
    });
    kilobytes.unwrap_or(0) << 10
}

pub fn cpus() -> i64 {
    std::thread::available_parallelism().map_or(1, |count| count.get() as i64)
}
