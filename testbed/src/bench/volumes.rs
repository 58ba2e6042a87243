//! Compares `skein volume move` with rsync over SSH between the same two nodes, for one large file and for many small ones.

use std::time::Duration;

use serde_json::json;

use super::idle::agent_pid_on_machine;
use super::{BenchConfig, BenchError, Cluster, median, proc_kilobytes, start};
use crate::clock;
use crate::host::Process;

const LARGE_FILE_BYTES: u64 = 5_000_000_000;
const SMALL_FILE_COUNT: u64 = 100_000;
const ROUNDS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(1800);
/// Beside the volumes, so that rsync writes to the same file system.
const RSYNC_TARGET: &str = "/var/lib/skein/rsync";
const SSHD_CONFIG: &str = "HostKey /srv/key\nAuthorizedKeysFile /srv/authorized_keys\nStrictModes no\nPidFile none\n\
    PasswordAuthentication no\nKbdInteractiveAuthentication no\n";
/// AES-GCM, which the mesh uses too, is faster than SSH's default cipher.
const SSH: &str = "ssh -F none -i /srv/key -c aes128-gcm@openssh.com -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null";
/// Logs the node's uptime, which all nodes share, twenty times a second.
const HEARTBEAT_SCRIPT: &str =
    "trap exit TERM; while read now idle < /proc/uptime; do echo $now >> /data/beats; sleep 0.05; done";

/// The argument, if any, divides both sizes.
pub fn run(config: &BenchConfig, arguments: &[String]) -> Result<(), BenchError> {
    let divisor = match arguments {
        [] => Some(1),
        [number] => number.parse().ok().filter(|divisor| (1..=1000).contains(divisor)),
        _ => None,
    };
    let divisor: u64 = divisor.ok_or_else(|| BenchError::Unknown(arguments.join(" ")))?;

    let bytes = LARGE_FILE_BYTES / divisor;
    let files = SMALL_FILE_COUNT / divisor;
    let create_small_files = format!(
        "for d in $(seq 100); do mkdir $d; head -c {} /dev/urandom | split -b 4096 -a 4 - $d/; done",
        files / 100 * 4096
    );

    for (case, fill_script) in [
        (format!("one file of {} MB", bytes / 1_000_000), format!("head -c {bytes} /dev/urandom > large")),
        (format!("{} files of 4 KiB", files / 100 * 100), create_small_files),
    ] {
        // A cluster for each, so that the peak memory is its own.
        measure(&Cluster::start(config)?, &case, &fill_script)?;
    }

    Ok(())
}

pub(super) fn shell(cluster: &Cluster, index: usize, line: &str) -> Result<String, BenchError> {
    Ok(cluster.host(index).command(["sh", "-ec", line]).timeout(TIMEOUT).run_ok()?)
}

/// The index of the volume's node, and its directory.
fn locate_volume(cluster: &Cluster) -> Result<(usize, String), BenchError> {
    let text = shell(cluster, 0, "skein volume inspect -f '{{.Node}} {{.Mountpoint}}' data")?;
    let (node, path) = text.trim().split_once(' ').unwrap_or_default();
    Ok((cluster.testbed.hosts().iter().position(|host| host.name() == node).unwrap_or(0), path.into()))
}

fn peak_megabytes(cluster: &Cluster, index: usize) -> f64 {
    agent_pid_on_machine(cluster, index)
        .map_or(0.0, |pid| proc_kilobytes(&format!("/proc/{pid}/status"), "VmHWM:") / 1000.0)
}

fn measure(cluster: &Cluster, case: &str, fill_script: &str) -> Result<(), BenchError> {
    shell(cluster, 0, "skein volume create data")?;
    let mut writer = start::deployment(&cluster.image, "writer", 1);
    let spec = &mut writer["spec"]["template"]["spec"];
    spec["terminationGracePeriodSeconds"] = json!(30);
    spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    spec["containers"][0]["command"] = json!(["sh", "-c", HEARTBEAT_SCRIPT]);
    cluster.api(0).post(start::DEPLOYMENTS, &writer)?;
    cluster.wait_until("the writer", || Ok(cluster.running_pod_count("writer")? == 1))?;

    let (first_node, path) = locate_volume(cluster)?;
    let nodes = [first_node, (first_node + 1) % 3];
    shell(cluster, first_node, &format!("cd {path}; {fill_script}; sync -f ."))?;

    let peak_before = nodes.map(|index| peak_megabytes(cluster, index));
    let mut rsync = Vec::new();
    let mut move_times = Vec::new();
    let mut downtimes = Vec::new();
    for round in 0..ROUNDS {
        let from = nodes[round % 2];
        let to = nodes[1 - round % 2];
        rsync.push(time_rsync(cluster, from, to)?);
        let (seconds, downtime) = time_volume_move(cluster, from, to)?;
        move_times.push(seconds);
        downtimes.push(downtime);
    }

    let rsync = median(&rsync);
    let move_time = median(&move_times);
    let max_downtime = downtimes.iter().copied().fold(0.0, f64::max);
    println!(
        "volumes, {case}: move {move_time:.2} s, rsync {rsync:.2} s, speed ratio {:.2} (n {ROUNDS})",
        rsync / move_time
    );
    println!("volumes, {case}: pod stopped for {:.2} s (max {max_downtime:.2})", median(&downtimes));

    let peak_after = nodes.map(|index| peak_megabytes(cluster, index));
    println!(
        "volumes, {case}: peak RSS of the two agents {peak_after:.0?} MB, before the moves {peak_before:.0?} MB"
    );
    shell(cluster, locate_volume(cluster)?.0, &format!("cd {}; rm -rf ./*", locate_volume(cluster)?.1))
        .map(drop)
}

/// Reads the volume, so that both tools find as much of it in the page cache as fits.
fn warm_page_cache(cluster: &Cluster, from: usize) -> Result<String, BenchError> {
    let path = locate_volume(cluster)?.1;
    shell(cluster, from, &format!("cd {path}; find . -type f -exec cat {{}} + > /dev/null; sync -f ."))?;
    Ok(path)
}

/// Starts an SSH server on one host that accepts a new key of the other.
fn start_sshd(cluster: &Cluster, server: usize, client: usize) -> Result<Process, BenchError> {
    for index in [server, client] {
        shell(cluster, index, "rm -f /srv/key*; ssh-keygen -q -t ed25519 -N '' -f /srv/key")?;
    }

    let directory = cluster.host(server).srv_path();
    std::fs::copy(cluster.host(client).srv_path().join("key.pub"), directory.join("authorized_keys"))?;
    std::fs::write(directory.join("sshd.conf"), SSHD_CONFIG)?;
    shell(cluster, server, "mkdir -p /run/sshd")?;

    let daemon = cluster.host(server).spawn(["/usr/sbin/sshd", "-D", "-e", "-f", "/srv/sshd.conf"])?;
    let login = format!("{SSH} {} true", cluster.host(server).address());
    cluster.wait_until("the SSH server", || shell(cluster, client, &login).map(|_| true))?;
    Ok(daemon)
}

/// Seconds to pull the volume with rsync over SSH, and to sync the copy.
fn time_rsync(cluster: &Cluster, from: usize, to: usize) -> Result<f64, BenchError> {
    let source = format!("{}:{}/", cluster.host(from).address(), warm_page_cache(cluster, from)?);
    let daemon = start_sshd(cluster, from, to)?;

    let started_at = clock::now();
    shell(
        cluster,
        to,
        &format!("rsync -aHAX --numeric-ids -e '{SSH}' {source} {RSYNC_TARGET}; sync -f {RSYNC_TARGET}"),
    )?;

    let seconds = started_at.elapsed().as_secs_f64();
    shell(cluster, to, &format!("rm -r {RSYNC_TARGET}; sync -f /var/lib/skein"))?;
    drop(daemon);
    Ok(seconds)
}

/// Seconds that the command took, and the longest gap between two of the pod's heartbeats.
fn time_volume_move(cluster: &Cluster, from: usize, to: usize) -> Result<(f64, f64), BenchError> {
    let old_path = warm_page_cache(cluster, from)?;
    shell(cluster, from, &format!(": > {old_path}/beats"))?;

    let started_at = clock::now();
    shell(cluster, to, &format!("skein volume move data {}", cluster.host(to).name()))?;

    let seconds = started_at.elapsed().as_secs_f64();
    let path = locate_volume(cluster)?.1;
    let beats = || shell(cluster, to, &format!("cat {path}/beats"));
    let copied_length = beats()?.len();
    cluster.wait_until("the pod's next heartbeat", || Ok(beats()?.len() > copied_length))?;

    let times: Vec<f64> = beats()?.lines().filter_map(|line| line.parse().ok()).collect();
    cluster.wait_until("the old copy's removal", || {
        Ok(!cluster.host(from).run(["test", "-e", &old_path])?.success())
    })?;

    Ok((seconds, times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)))
}
