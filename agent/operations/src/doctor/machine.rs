//! Checks of the local machine: kernel, modules, cgroups, firewall, disk sync speed and free space.

use std::fs::File;
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use agent_cluster::clock::{self, blocking};
use agent_cluster::config::{Config, short_timers};
use agent_disks::disks;
use agent_objects::objects::guards::list_shared;
use api::typed::{PersistentVolume, Pod};
use netfabric::{Fabric, FabricConfig, TrackingReason};
use nix::sys::statfs::{NFS_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, statfs};
use runtime::CgroupVersion;

use super::{Finding, saved_rules, selinux};

/// The OCI runtime calls mount_setattr(2).
const OLDEST_KERNEL: [u32; 2] = [5, 12];
/// With cgroup v2, containers are stopped through `cgroup.kill`.
const OLDEST_KERNEL_WITH_CGROUP_V2: [u32; 2] = [5, 14];
/// Where a Raspberry Pi has its kernel command line. On newer systems the second file is only a notice.
const PI_COMMAND_LINES: [&str; 2] = ["/boot/firmware/cmdline.txt", "/boot/cmdline.txt"];
/// Every write to the cluster waits for a sync.
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// A disk that hangs must not hold up the rest of the report.
const DISK_TIMEOUT: Duration = Duration::from_secs(15);

type CheckResult = Result<String, String>;

pub async fn examine(config: &Config, overlay_ports: &[u16]) -> Vec<Finding> {
    let network = Fabric::open(FabricConfig::default()).await.map(drop).map_err(|error| error.to_string());
    let data = config.data.ancestors().find(|path| path.exists()).unwrap_or(Path::new(".")).to_owned();
    let disk = check_disk_with_timeout(&data).await;
    let checks = blocking(move || {
        let release = read_or_empty("/proc/sys/kernel/osrelease");
        [
            ("kernel", check_kernel(release.trim(), CgroupVersion::of_host() == Some(CgroupVersion::V2))),
            ("modules", network.and_then(|()| check_overlay_module())),
            ("cgroups", check_cgroups()),
            ("disk", disk),
            ("space", check_free_space(&data)),
        ]
    });

    let results = checks.await.into_iter().flatten();
    let mut findings = Vec::from_iter(user_namespace_fault());
    findings.extend(results.map(|(topic, result)| Finding::of(topic, result)));
    findings.push(firewall(config, overlay_ports).await);
    findings.extend(unreadable_tables().await);
    findings.extend(blocking(|| saved_rules::examine(Path::new("/etc"))).await.unwrap_or_default());
    findings.extend(selinux::examine());
    findings.extend(short_timers::warning().map(|text| Finding::note("timers", text)));
    findings
}

fn user_namespace_fault() -> Option<Finding> {
    let error = runtime::check_user_namespace().err()?;
    Some(Finding::of("privileges", Err(error.to_string())))
}

async fn unreadable_tables() -> Option<Finding> {
    let tables = blocking(netfabric::unreadable_tables).await.ok().filter(|tables| !tables.is_empty())?;
    let text = format!(
        "not checked: nft cannot list table {}, which a newer nft may have created; upgrade the nftables package",
        tables.join(", ")
    );
    Some(Finding::note("firewall", text))
}

/// A note if the host's rules keep VXLAN packets from being untracked.
pub(super) async fn overlay_tracking(vxlan_port: u16) -> Option<Finding> {
    let reason = blocking(move || netfabric::overlay_tracking(vxlan_port)).await.ok()??;
    let remedy = match reason {
        TrackingReason::Chain(_) => {
            format!("accept {vxlan_port}/udp in any state at the start of that chain")
        }
        TrackingReason::Unreadable(program) => format!("install or upgrade {program}"),
    };
    let text = format!(
        "VXLAN packets are tracked, because {reason}. To save two conntrack entries for each connection between nodes, {remedy}, and restart the agent"
    );

    Some(Finding::note("firewall", text))
}

pub async fn firewall(config: &Config, overlay_ports: &[u16]) -> Finding {
    let mut ports = vec![(config.api_port, "tcp"), (config.mesh_port, "udp")];
    ports.extend(overlay_ports.iter().map(|port| (*port, "udp")));

    let find =
        move || netfabric::blocking_firewall(&ports).or_else(|| netfabric::blocking_legacy_firewall(&ports));
    let obstacle = blocking(find).await.ok().flatten();

    Finding::of(
        "firewall",
        obstacle.map_or(Ok("no nftables or iptables chain drops all pod traffic".into()), Err),
    )
}

/// Checks that the ports are free, on a machine that is not a member.
pub(super) fn check_ports(config: &Config, vxlan_port: u16) -> Finding {
    let any_address = Ipv4Addr::UNSPECIFIED;
    let in_use_message = |port: u16, protocol: &str| {
        format!(
            "{port}/{protocol} is in use: stop the program that 'ss -lnp --{protocol} sport = :{port}' shows"
        )
    };

    // An overlay outlives its agent.
    let has_our_overlay = nix::ifaddrs::getifaddrs()
        .is_ok_and(|mut links| links.any(|link| netfabric::is_our_link(&link.interface_name)));

    let result = if TcpListener::bind((any_address, config.api_port)).is_err() {
        Err(in_use_message(config.api_port, "tcp"))
    } else if UdpSocket::bind((any_address, config.mesh_port)).is_err() {
        Err(in_use_message(config.mesh_port, "udp"))
    } else if !has_our_overlay && UdpSocket::bind((any_address, vxlan_port)).is_err() {
        Err(format!("{vxlan_port}/udp is in use: remove the overlay that 'ip -d link show type vxlan' shows"))
    } else {
        Ok(format!("{}/tcp, {}/udp and {vxlan_port}/udp are free", config.api_port, config.mesh_port))
    };

    Finding::of("ports", result)
}

fn read_or_empty(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn check_kernel(release: &str, has_cgroup_v2: bool) -> CheckResult {
    let oldest @ [major, minor] = if has_cgroup_v2 { OLDEST_KERNEL_WITH_CGROUP_V2 } else { OLDEST_KERNEL };
    if release.split(['.', '-', '+']).map_while(|part| part.parse::<u32>().ok()).ge(oldest) {
        Ok(release.into())
    } else {
        Err(format!(
            "{release} is older than {major}.{minor}, which containers need: install a newer kernel and reboot"
        ))
    }
}

fn has_file_system(name: &str) -> bool {
    read_or_empty("/proc/filesystems").contains(&format!("\t{name}\n"))
        || std::process::Command::new("modprobe")
            .args(["-nq", name])
            .status()
            .is_ok_and(|status| status.success())
}

/// Checks for the NFS client, if a PersistentVolume or a pod uses an export.
pub(super) async fn nfs_client(view: &raft_store::View) -> Option<Finding> {
    let is_nfs = |source: &serde_json::Value| source["nfs"].is_object();
    let is_used = list_shared(view, PersistentVolume::KIND, None)
        .iter()
        .any(|volume| is_nfs(&volume.0["spec"]))
        || list_shared(view, Pod::KIND, None).iter().any(|pod| pod.list("/spec/volumes").iter().any(is_nfs));
    if !is_used {
        return None;
    }

    let result = if blocking(|| has_file_system("nfs")).await.ok()? {
        Ok("the kernel has an NFS client".into())
    } else {
        Err("the kernel has no NFS client, so pods with NFS volumes cannot start here: install the kernel's full module package, then run 'modprobe nfs'".into())
    };

    Some(Finding::of("nfs", result))
}

fn check_overlay_module() -> CheckResult {
    if has_file_system("overlay") {
        Ok("vxlan, nf_tables, overlay".into())
    } else {
        Err("overlayfs is not available: install the kernel's full module package, then run 'modprobe overlay'"
                .into())
    }
}

fn check_cgroups() -> CheckResult {
    let version = CgroupVersion::of_host().ok_or_else(|| runtime::CgroupError::NotMounted.to_string())?;

    match ["cpu", "memory", "pids"].into_iter().find(|name| !version.has_controller(name)) {
        None => Ok(format!("version {}, with cpu, memory and pids", version.number())),
        Some(name) => {
            let pi_command_line = PI_COMMAND_LINES.into_iter().find(|path| Path::new(path).exists());
            Err(format!(
                "/sys/fs/cgroup has no {name} controller: {}",
                controller_advice(name, pi_command_line)
            ))
        }
    }
}

/// How to enable a cgroup controller. A Raspberry Pi's firmware disables `memory` with a parameter that cannot be
/// removed, only overridden.
fn controller_advice(controller: &str, pi_command_line: Option<&str>) -> String {
    match pi_command_line {
        Some(path) => format!(
            "append it to the only line of {path} and reboot, with: sed -i '1s/$/ cgroup_enable={controller}/' {path}"
        ),
        None => format!(
            "remove 'cgroup_disable={controller}' from the kernel command line, or install a kernel that has the controller, and reboot"
        ),
    }
}

async fn check_disk_with_timeout(data: &Path) -> CheckResult {
    let directory = data.to_owned();

    match tokio::time::timeout(DISK_TIMEOUT, blocking(move || check_disk(&directory))).await {
        Ok(result) => result.map_err(|error| format!("the check failed: {error}"))?,
        Err(_) => Err(format!(
            "{} hangs, or takes seconds to sync a write: check the disk and 'dmesg'",
            data.display()
        )),
    }
}

fn check_disk(data: &Path) -> CheckResult {
    let with_remedy = |problem: String| {
        format!(
            "{} {problem}: mount a local SSD with ext4 or XFS there, or choose another directory with 'skein agent --data'",
            data.display()
        )
    };

    if statfs(data).is_ok_and(|disk| {
        [OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, NFS_SUPER_MAGIC].contains(&disk.filesystem_type())
    }) {
        return Err(with_remedy("is in memory, on an overlay or on NFS".into()));
    }

    let time = median_sync_time(data).map_err(|error| with_remedy(format!("is not writable ({error})")))?;
    // A missing module and a user namespace are reported separately.
    if check_overlay_module().is_ok() && runtime::check_user_namespace().is_ok() {
        runtime::check_overlay(data).map_err(|error| {
            with_remedy(format!(
                "cannot hold the overlay file systems of containers ({error}; ZFS needs version 2.2, and XFS needs ftype=1)"
            ))
        })?;
    }

    match time {
        time if time > SLOW_SYNC => Err(with_remedy(format!("takes {time:.0?} to sync a write"))),
        time => Ok(format!("syncing a write takes {time:.1?}")),
    }
}

/// The median of seven syncs, measured on an unnamed temporary file.
fn median_sync_time(directory: &Path) -> io::Result<Duration> {
    let mut file = File::options().write(true).custom_flags(nix::libc::O_TMPFILE).open(directory)?;
    let mut times = [Duration::ZERO; 7];
    for time in &mut times {
        let started = clock::monotonic();
        file.write_all(&[1; 4096])?;
        file.sync_data()?;
        *time = started.elapsed();
    }

    times.sort();
    Ok(times[3])
}

fn check_free_space(data: &Path) -> CheckResult {
    let free = statfs(data).map_or(0.0, |disk| disk.blocks_available() as f64 * disk.block_size() as f64);
    let free = format!("{:.1} GB free", free / 1e9);
    match disks::shortage_message(data, false) {
        Some(why) => Err(format!("{free}; {why}")),
        None => Ok(free),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_kernel_depends_on_the_cgroup_version() {
        let releases = ["4.19.0-26-amd64", "5.4.0", "5.10.0-8", "5.12+", "5.14.0-70.el9", "6.1-rc1"];
        let supported = |v2| releases.map(|release| check_kernel(release, v2).is_ok());
        assert_eq!(supported(false), [false, false, false, true, true, true]);
        assert_eq!(supported(true), [false, false, false, false, true, true]);
    }

    #[test]
    fn the_command_for_a_raspberry_pi_extends_the_first_line() {
        let path = std::env::temp_dir().join(format!("skein-cmdline-{}", std::process::id()));
        std::fs::write(&path, "console=tty1 rootwait\n").unwrap();

        let advice = controller_advice("memory", path.to_str());
        let command = advice.split_once(" with: ").unwrap().1;
        assert!(std::process::Command::new("sh").args(["-c", command]).status().unwrap().success());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "console=tty1 rootwait cgroup_enable=memory\n");

        std::fs::remove_file(path).unwrap();
    }
}
