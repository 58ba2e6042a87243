//! A container's resource limits: those of its cgroup and those of each process.

use std::collections::BTreeMap;

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{
    LinuxCpu, LinuxDeviceCgroup, LinuxDeviceCgroupBuilder, LinuxMemoryBuilder, LinuxPidsBuilder,
    LinuxResources, PosixRlimit, PosixRlimitBuilder, PosixRlimitType,
};
use nix::sys::resource::{Resource, getrlimit};

use super::{BundleError, BundleInput, HostFacts};
use crate::spec::{CPU_PERIOD_MICROS, Resources};

const DEFAULT_NOFILE: u64 = 65_536;

const RLIMITS: [(&str, Resource, PosixRlimitType); 15] = [
    ("core", Resource::RLIMIT_CORE, PosixRlimitType::RlimitCore),
    ("cpu", Resource::RLIMIT_CPU, PosixRlimitType::RlimitCpu),
    ("data", Resource::RLIMIT_DATA, PosixRlimitType::RlimitData),
    ("fsize", Resource::RLIMIT_FSIZE, PosixRlimitType::RlimitFsize),
    ("locks", Resource::RLIMIT_LOCKS, PosixRlimitType::RlimitLocks),
    ("memlock", Resource::RLIMIT_MEMLOCK, PosixRlimitType::RlimitMemlock),
    ("msgqueue", Resource::RLIMIT_MSGQUEUE, PosixRlimitType::RlimitMsgqueue),
    ("nice", Resource::RLIMIT_NICE, PosixRlimitType::RlimitNice),
    ("nofile", Resource::RLIMIT_NOFILE, PosixRlimitType::RlimitNofile),
    ("nproc", Resource::RLIMIT_NPROC, PosixRlimitType::RlimitNproc),
    ("rss", Resource::RLIMIT_RSS, PosixRlimitType::RlimitRss),
    ("rtprio", Resource::RLIMIT_RTPRIO, PosixRlimitType::RlimitRtprio),
    ("rttime", Resource::RLIMIT_RTTIME, PosixRlimitType::RlimitRttime),
    ("sigpending", Resource::RLIMIT_SIGPENDING, PosixRlimitType::RlimitSigpending),
    ("stack", Resource::RLIMIT_STACK, PosixRlimitType::RlimitStack),
];

/// The highest limits that this process can set, by name. `may_raise` is whether it has `CAP_SYS_RESOURCE`.
pub(crate) fn max_rlimits(may_raise: bool) -> BTreeMap<&'static str, u64> {
    let max_open_files =
        std::fs::read_to_string("/proc/sys/fs/nr_open").ok().and_then(|text| text.trim().parse().ok());
    let max_of = |resource| match (may_raise, resource, max_open_files) {
        (true, Resource::RLIMIT_NOFILE, Some(max)) => max,
        (true, ..) if resource != Resource::RLIMIT_NOFILE => u64::MAX,
        _ => getrlimit(resource).map_or(1024, |(_, hard)| hard),
    };

    RLIMITS.iter().map(|(name, resource, _)| (*name, max_of(*resource))).collect()
}

impl HostFacts {
    fn max_rlimit(&self, rlimit: &str) -> u64 {
        self.max_rlimits.get(rlimit).copied().unwrap_or(u64::MAX)
    }

    /// Describes the limits that this host applies only in part.
    pub fn unmet_limits(&self, requested: &Resources) -> Vec<String> {
        let mut warnings = Vec::new();

        for limit in &requested.rlimits {
            let max = self.max_rlimit(&limit.name);
            if limit.hard > max {
                warnings.push(format!(
                    "The ulimit {} is lowered to {max}, the most that this node allows",
                    limit.name
                ));
            }
        }

        if requested.swap_bytes > 0 && !self.swap_accounting {
            warnings.push("Swap is not limited, because this node's kernel does not account for it".into());
        }
        if requested.memory_reservation_bytes.is_some() && !self.has_cgroup_v2 {
            warnings.push(
                "The memory reservation may have no effect: recent kernels ignore it on cgroup v1".into(),
            );
        }

        warnings
    }
}

pub(super) fn rlimits(requested: &Resources, host: &HostFacts) -> Result<Vec<PosixRlimit>, BundleError> {
    let mut limits = BTreeMap::from([("nofile", (DEFAULT_NOFILE, DEFAULT_NOFILE))]);
    limits.extend(requested.rlimits.iter().map(|limit| (limit.name.as_str(), (limit.soft, limit.hard))));

    let rlimit = |(name, (soft, hard)): (&str, (u64, u64))| {
        let entry = RLIMITS.iter().find(|(known_name, ..)| *known_name == name);
        let (.., kind) = entry.ok_or_else(|| BundleError::UnknownRlimit(name.into()))?;
        let hard = hard.min(host.max_rlimit(name));
        Ok(PosixRlimitBuilder::default().typ(*kind).soft(soft.min(hard)).hard(hard).build()?)
    };

    limits.into_iter().map(rlimit).collect()
}

pub(super) fn resources(input: &BundleInput) -> Result<LinuxResources, BundleError> {
    let requested = &input.spec.resources;
    let host = input.host;
    let to_i64 = |limit: u64| i64::try_from(limit).unwrap_or(i64::MAX);
    let mut resources = LinuxResources::default();
    resources.set_devices(Some(device_rules(input)?));

    if requested.memory_limit_bytes.or(requested.memory_reservation_bytes).is_some() {
        // On v2 the agent sets the swap limit itself, because its file may be missing.
        let swap = if host.has_cgroup_v2 { 0 } else { requested.swap_bytes };
        let memory_and_swap =
            requested.memory_limit_bytes.map(|limit| i64::try_from(limit.saturating_add(swap)).unwrap_or(-1));

        let mut memory = LinuxMemoryBuilder::default().build()?;
        memory.set_limit(requested.memory_limit_bytes.map(to_i64));
        memory.set_swap(if host.swap_accounting { memory_and_swap } else { None });
        memory.set_reservation(requested.memory_reservation_bytes.map(to_i64));
        resources.set_memory(Some(memory));
    }

    if requested.cpu_shares.is_some() || requested.cpu_quota_millis.is_some() || requested.cpuset.is_some() {
        let quota = requested.cpu_quota_micros().map(to_i64);
        let mut cpu = LinuxCpu::default();
        // The range that the kernel accepts.
        cpu.set_shares(requested.cpu_shares.map(|shares| shares.clamp(2, 262_144)));
        cpu.set_quota(quota).set_period(quota.map(|_| CPU_PERIOD_MICROS));
        cpu.set_cpus(
            requested.cpuset.as_deref().map(|list| validate_cpuset(list, &host.online_cpus)).transpose()?,
        );
        resources.set_cpu(Some(cpu));
    }

    if let Some(limit) = requested.pids_limit {
        resources.set_pids(Some(LinuxPidsBuilder::default().limit(to_i64(limit)).build()?));
    }

    Ok(resources)
}

/// libcontainer applies these on cgroup v1, and adds the standard devices.
fn device_rules(input: &BundleInput) -> Result<Vec<LinuxDeviceCgroup>, OciSpecError> {
    let default_rule =
        LinuxDeviceCgroupBuilder::default().allow(input.spec.security.privileged).access("rwm").build();
    let granted_rules = input.granted_devices.iter().map(|granted_rules| {
        let device = &granted_rules.device;
        let rule = LinuxDeviceCgroupBuilder::default().allow(true);
        rule.typ(device.typ())
            .major(device.major())
            .minor(device.minor())
            .access(&granted_rules.permissions)
            .build()
    });

    [default_rule].into_iter().chain(granted_rules).collect()
}

pub(crate) fn validate_cpuset(list: &str, online: &str) -> Result<String, BundleError> {
    fn ranges(list: &str) -> impl Iterator<Item = Option<(u32, u32)>> {
        let ends = list.split(',').map(|range| range.split_once('-').unwrap_or((range, range)));
        ends.map(|(first, last)| {
            first.parse().ok().zip(last.parse().ok()).filter(|(first, last)| first <= last)
        })
    }

    let is_online = |(first, last)| ranges(online).flatten().any(|(from, to)| from <= first && last <= to);
    if online.is_empty() || ranges(list).all(|range| range.is_some_and(is_online)) {
        Ok(list.into())
    } else {
        Err(BundleError::NoSuchCpus { wanted: list.into(), online: online.into() })
    }
}
