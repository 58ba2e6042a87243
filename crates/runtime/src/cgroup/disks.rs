//! Reads a container's disk operations, by block device.

use std::collections::BTreeMap;
use std::fs;

use super::{Cgroups, directory_in};
use crate::ids::{ContainerName, PodUid};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
}

/// By `MAJOR:MINOR`.
type ByDevice = BTreeMap<String, DiskCounters>;

impl Cgroups {
    /// By the device's path. A device that the container has not used is left out.
    pub fn disk_counters(&self, uid: &PodUid, name: &ContainerName) -> BTreeMap<String, DiskCounters> {
        let path = self.container_path(uid, name);
        let read = |file: &str| {
            let directory = self.hierarchy("blkio").map(|hierarchy| directory_in(&hierarchy.mount, &path));
            directory.and_then(|directory| fs::read_to_string(directory.join(file)).ok()).unwrap_or_default()
        };

        let devices = if self.is_v2 {
            parse_v2(&read("io.stat"))
        } else {
            parse_v1(&read("blkio.throttle.io_serviced"), &read("blkio.throttle.io_service_bytes"))
        };

        let used = devices.into_iter().filter(|(_, counters)| *counters != DiskCounters::default());
        used.map(|(number, counters)| (device_path(&number), counters)).collect()
    }
}

fn device_path(number: &str) -> String {
    let target = fs::read_link(format!("/sys/dev/block/{number}")).unwrap_or_default();
    match target.file_name() {
        Some(name) => format!("/dev/{}", name.to_string_lossy()),
        None => number.into(),
    }
}

/// Lines are `MAJOR:MINOR rbytes=1 wbytes=2 rios=3 wios=4`, and further fields.
fn parse_v2(text: &str) -> ByDevice {
    let mut devices = ByDevice::new();
    for (device, fields) in text.lines().filter_map(|line| line.split_once(' ')) {
        let field = |prefix: &str| {
            let value = fields.split(' ').find_map(|field| field.strip_prefix(prefix)?.parse().ok());
            value.unwrap_or(0)
        };

        let counters = DiskCounters {
            reads: field("rios="),
            writes: field("wios="),
            read_bytes: field("rbytes="),
            written_bytes: field("wbytes="),
        };
        devices.insert(device.into(), counters);
    }

    devices
}

/// Lines of both files are `MAJOR:MINOR OPERATION NUMBER`.
fn parse_v1(operations: &str, bytes: &str) -> ByDevice {
    let field = |text: &str, device: &str, operation: &str| {
        let prefix = format!("{device} {operation} ");
        text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).unwrap_or(0)
    };

    let mut devices = ByDevice::new();
    for (device, _) in operations.lines().filter_map(|line| line.split_once(" Read ")) {
        let counters = DiskCounters {
            reads: field(operations, device, "Read"),
            writes: field(operations, device, "Write"),
            read_bytes: field(bytes, device, "Read"),
            written_bytes: field(bytes, device, "Write"),
        };
        devices.insert(device.into(), counters);
    }

    devices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_versions_give_the_same_counters() {
        let counters = DiskCounters { reads: 1, writes: 2, read_bytes: 512, written_bytes: 4096 };
        let expected = ByDevice::from([("8:0".into(), counters)]);
        assert_eq!(parse_v2("8:0 rbytes=512 wbytes=4096 rios=1 wios=2 dbytes=9 dios=9\n"), expected);

        let operations = "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\nTotal 3\n";
        assert_eq!(parse_v1(operations, "8:0 Read 512\n8:0 Write 4096\nTotal 4608\n"), expected);
    }
}
