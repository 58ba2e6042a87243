//! Computes a container's capabilities: the default set, plus and minus the pod's changes. A capability that
//! the agent itself lacks, for example on a confined host, is never granted.

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{
    Capabilities, Capability as Cap, LinuxCapabilities, LinuxCapabilitiesBuilder,
};

use super::{BundleError, HostFacts};
use crate::spec::Security;

/// Docker's default set without MKNOD, which would open the host's disks where devices cannot be filtered.
const DEFAULT_CAPABILITIES: &[Cap] = &[
    Cap::AuditWrite,
    Cap::Chown,
    Cap::DacOverride,
    Cap::Fowner,
    Cap::Fsetid,
    Cap::Kill,
    Cap::NetBindService,
    Cap::NetRaw,
    Cap::Setfcap,
    Cap::Setgid,
    Cap::Setpcap,
    Cap::Setuid,
    Cap::SysChroot,
];

/// Indexed by kernel capability number.
const ALL: [Cap; 41] = [
    Cap::Chown,
    Cap::DacOverride,
    Cap::DacReadSearch,
    Cap::Fowner,
    Cap::Fsetid,
    Cap::Kill,
    Cap::Setgid,
    Cap::Setuid,
    Cap::Setpcap,
    Cap::LinuxImmutable,
    Cap::NetBindService,
    Cap::NetBroadcast,
    Cap::NetAdmin,
    Cap::NetRaw,
    Cap::IpcLock,
    Cap::IpcOwner,
    Cap::SysModule,
    Cap::SysRawio,
    Cap::SysChroot,
    Cap::SysPtrace,
    Cap::SysPacct,
    Cap::SysAdmin,
    Cap::SysBoot,
    Cap::SysNice,
    Cap::SysResource,
    Cap::SysTime,
    Cap::SysTtyConfig,
    Cap::Mknod,
    Cap::Lease,
    Cap::AuditWrite,
    Cap::AuditControl,
    Cap::Setfcap,
    Cap::MacOverride,
    Cap::MacAdmin,
    Cap::Syslog,
    Cap::WakeAlarm,
    Cap::BlockSuspend,
    Cap::AuditRead,
    Cap::Perfmon,
    Cap::Bpf,
    Cap::CheckpointRestore,
];

/// An explicitly added capability that cannot be granted is an error. One that comes with a set is left out
/// silently.
pub(super) fn capabilities(security: &Security, host: &HostFacts) -> Result<Capabilities, BundleError> {
    let is_available = |capability: &Cap| is_held(*capability, host.capabilities);
    if security.privileged {
        return Ok(ALL.into_iter().filter(is_available).collect());
    }

    let mknod = (security.may_create_devices && host.filters_devices).then_some(Cap::Mknod);
    let mut set: Capabilities =
        DEFAULT_CAPABILITIES.iter().copied().chain(mknod).filter(is_available).collect();
    for name in &security.drop_capabilities {
        if name.eq_ignore_ascii_case("ALL") {
            set.clear();
        } else {
            set.remove(&parse(name)?);
        }
    }

    for name in &security.add_capabilities {
        if name.eq_ignore_ascii_case("ALL") {
            set.extend(ALL.into_iter().filter(is_available));
            continue;
        }

        let capability = parse(name)?;
        if !is_available(&capability) {
            return Err(BundleError::CapabilityNotHeld(capability));
        }
        set.insert(capability);
    }

    Ok(set)
}

/// The inheritable and ambient sets are empty, so a non-root program without file capabilities gets none
/// (CVE-2022-29162).
pub(super) fn process_sets(set: &Capabilities) -> Result<LinuxCapabilities, OciSpecError> {
    LinuxCapabilitiesBuilder::default()
        .bounding(set.clone())
        .effective(set.clone())
        .permitted(set.clone())
        .inheritable(Capabilities::new())
        .ambient(Capabilities::new())
        .build()
}

fn parse(name: &str) -> Result<Cap, BundleError> {
    let upper_case_name = name.to_ascii_uppercase();
    let short_name = upper_case_name.strip_prefix("CAP_").unwrap_or(&upper_case_name);
    short_name.parse().map_err(|_| BundleError::UnknownCapability(name.to_owned()))
}

fn is_held(capability: Cap, held_bits: u64) -> bool {
    ALL.iter().position(|candidate| *candidate == capability).is_some_and(|bit| held_bits >> bit & 1 == 1)
}
